//! The subcommands of morpheus. Each has its own file, which also defines its arguments.

mod admit;
mod apply;
mod backup;
mod change;
mod check;
pub mod completions;
mod config;
mod connect;
mod doctor;
mod env;
mod events;
mod export;
mod grow;
mod init;
mod list;
mod lock_policy;
mod logs;
mod notify;
mod open;
mod operator;
mod plant;
mod promote;
mod rebalance;
mod repair;
mod replace;
mod restart;
mod revoke;
mod rotate;
pub mod schema;
mod shrink;
mod ssh;
mod start;
mod status;
mod stop;
mod streams;
mod teardown;
mod upgrade;
mod use_forest;
mod user;
mod verify;
mod watch;

use std::path::Path;

use clap::{Parser, Subcommand};
use forest_core::build;
use forest_core::output::CompletionsOutput;
use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::machines::dispatch::ForestAccess::{Manage, Observe, Sign};
use crate::machines::dispatch::{CliCommandContext, SshConnections};
use crate::operation_lock::OperationLock;
use crate::ui::{CliCommandResult, Ui};

/// Create, grow, monitor and tear down NATS clusters, called forests
#[derive(Debug, Parser)]
#[command(name = "morpheus", version = build::FULL_VERSION.as_str(), arg_required_else_help = true)]
#[command(after_help = "Examples:
  morpheus plant local medium --name grove
  morpheus status grove")]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of morpheus.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a forest (a NATS cluster) on this machine, over SSH or in the cloud
    Plant(plant::PlantForestArgs),
    /// Create or change a forest so that it matches a spec file
    Apply(apply::ApplySpecArgs),
    /// Print the spec of a forest, for `morpheus apply`
    Export(export::ExportSpecArgs),
    /// Show the load of a forest, or add nodes
    Grow(grow::GrowForestArgs),
    /// Admit a node that was set up by hand, or that has lost its key
    Admit(admit::AdmitNodeArgs),
    /// Even out the stream replicas and the leaders among the nodes of a forest
    Rebalance(rebalance::RebalanceForestArgs),
    /// Restart stopped agents, recreate missing machines and clean up leftovers
    Repair(repair::RepairForestArgs),
    /// Permanently remove nodes from a forest, after moving their stream replicas to other nodes
    Shrink(shrink::ShrinkForestArgs),
    /// Restart the engines of a forest or reboot its machines, one node at a time and without losing data
    Restart(restart::RestartEnginesArgs),
    /// Replace a running or dead node: add a new node, move or rebuild the replicas, then remove the old node
    Replace(replace::ReplaceNodeArgs),
    /// Upgrade forest-agent or nats-server, one node at a time
    Upgrade(upgrade::UpgradeArgs),
    /// List, set or unset the environment variables of a forest's engines
    Env(env::EngineEnvArgs),
    /// Switch NimsForest over to a standby node
    Promote(promote::PromoteStandbyNodeArgs),
    /// Rotate the root CA of a forest, or the share accounts of its nodes
    RotateSecrets(rotate::RotateSecretsArgs),
    /// Lock a compromised node out: revoke its key, close its routes and remove it
    Revoke(revoke::RevokeNodeArgs),
    /// Stop a local forest, and keep its data on disk
    Stop(stop::StopForestArgs),
    /// Start a local forest after `morpheus stop` or a reboot
    Start(start::StartForestArgs),
    /// Destroy a forest, including its machines or processes and its data
    Teardown(teardown::TeardownArgs),
    /// List all forests
    #[command(after_help = "Examples:\n  morpheus list\n  morpheus list --json")]
    List,
    /// Show or set the default forest for commands that do not name one
    Use(use_forest::SetDefaultForestArgs),
    /// Show the health of a forest
    Status(status::StatusArgs),
    /// List the streams and consumers of a forest, and the state of their replicas
    Streams(streams::ListStreamsArgs),
    /// Compare the contents of each stream's replicas, and optionally repair them
    Verify(verify::VerifyStreamsArgs),
    /// Create, list, verify and restore encrypted backups of a forest
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Show a live dashboard of a forest's nodes, load and events
    Watch(watch::WatchDashboardArgs),
    /// Diagnose a forest and list its problems with remedies, the most urgent first
    Doctor(doctor::DoctorArgs),
    /// Send a test message and a heartbeat to the URLs in the spec's `notify` section
    Notify(notify::TestNotificationsArgs),
    /// Show the recent events of all nodes in chronological order
    Events(events::EventsArgs),
    /// Show a forest's nodes, streams, clients and backups in a browser, until you press Ctrl-C
    Open(open::OpenStatusPageArgs),
    /// Print the logs of a forest's agents and engines
    Logs(logs::LogsArgs),
    /// Open a shell on a node, or run a command there
    Ssh(ssh::NodeShellArgs),
    /// Print a client URL for a forest, opening an SSH tunnel if its nodes are remote
    Connect(connect::ConnectToForestCommandArgs),
    /// Manage the users of external clients, which connect with TLS and an nkey
    #[command(subcommand)]
    User(user::UserCommand),
    /// Manage the operator keys, which sign a forest's members and settings, and unseal its secrets
    Operator(operator::OperatorArgs),
    /// Check this machine's setup for remote forests, and suggest fixes
    Check(check::CheckSetupArgs),
    /// Write a configuration template, or set up Hetzner Cloud from an API token
    Init(init::InitConfigArgs),
    /// Show or edit the configuration
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// List the JSON schemas of morpheus and forest-agent, or print one
    Schema(schema::SchemaArgs),
    /// Print the version (same as --version)
    #[command(after_help = "Examples:\n  morpheus version\n  morpheus version --json")]
    Version,
    /// Print a shell script that completes commands, forest names and node names
    Completions(completions::CompletionsArgs),
}

pub(crate) use use_forest::default_forest;

/// Runs the morpheus subcommand that was given on the command line.
///
/// # Errors
/// Returns the command's [`CliError`], which determines the exit code of the process.
pub(crate) async fn run(
    cli: Cli,
    env: &EnvironmentVariables,
    ui: &Ui,
    lock: &OperationLock,
) -> Result<CliCommandResult, CliError> {
    let config_path = cli.global.config.as_deref();
    if let Some(warning) = ignored_sections_warning(config_path, env) {
        ui.print_info(&warning);
    }
    let cx = &CliCommandContext { config_path, env, ui, lock, ssh: SshConnections::default() };
    match cli.command {
        Command::Plant(args) => plant::run(&args, cx).boxed_local().await,
        Command::Apply(args) => apply::run(&args, cx).boxed_local().await,
        Command::Export(args) => cx.with_forest(&args.forest, Sign, |forest| args.run(forest)).await,
        Command::Grow(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Admit(args) => cx.with_forest(&args.forest, Sign, |forest| args.run(forest, cx)).await,
        Command::Rebalance(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Repair(args) => cx.with_forest(&args.forest, Sign, |forest| args.run(forest, cx)).await,
        Command::Upgrade(args) if !args.selects_a_binary() => {
            let message = "specify what to upgrade: the agent (--bundled-agent or --agent-binary FILE), the engine \
                           (--engine-version VERSION or --engine-binary FILE), or both";
            Err(CliError::usage(message))
        }
        Command::Upgrade(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Restart(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::RotateSecrets(args) => {
            cx.with_forest(&args.forest, Sign, |forest| args.run(forest, cx)).await
        }
        Command::Revoke(args) => revoke::run(&args, cx).boxed_local().await,
        Command::Env(args) => cx.with_forest(&args.forest, Sign, |forest| args.run(forest, cx)).await,
        Command::Shrink(args) => cx.with_forest(&args.forest, Sign, |forest| args.run(forest, cx)).await,
        Command::Replace(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Teardown(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Stop(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Start(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Ssh(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::List => list::run(cx),
        Command::Use(args) => use_forest::run(&args, cx),
        Command::Status(args) => args.run_or_watch(cx).await,
        Command::Streams(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Verify(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Backup(command) => backup::run(&command, cx).boxed_local().await,
        Command::Watch(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Open(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Doctor(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Notify(args) => cx.with_forest(&args.forest, Manage, |forest| notify::run(forest, cx)).await,
        Command::Events(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, ui)).await,
        Command::Logs(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Promote(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Connect(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::User(args) => cx.with_forest(args.forest(), Sign, |forest| args.run(forest, cx)).await,
        Command::Operator(args) => operator::run(&args, cx).boxed_local().await,
        Command::Check(args) => Ok(check::run(&args, cx).await),
        Command::Init(args) => init::run(&args, cx).boxed_local().await,
        Command::Config(args) => config::run(&args, config_path, env),
        Command::Schema(args) => schema::run(&args),
        Command::Version => Ok(version_output()),
        Command::Completions(args) => {
            let output = CompletionsOutput {
                shell: args.shell.to_string(),
                script: completions::registration_script(args.shell),
            };
            Ok(CliCommandResult::new(&output, &output.script))
        }
    }
}

/// Returns a warning about legacy configuration sections that morpheus ignores. An unreadable file is not reported
/// here, because the commands that need it report it.
fn ignored_sections_warning(config_path: Option<&Path>, env: &EnvironmentVariables) -> Option<String> {
    let path = crate::config::locate_config(config_path, env).path?;
    let sections = crate::config::legacy::ignored_sections(&crate::config::read_config_file(&path).ok()?);
    let path = path.display();
    let sections = sections.join(", ");
    (!sections.is_empty())
        .then(|| format!("{path}: these sections are ignored and can be deleted: {sections}"))
}

/// The version of morpheus.
#[derive(Debug, Serialize, JsonSchema)]
struct VersionOutput {
    version: &'static str,
    /// The commit from which morpheus was built.
    commit: Option<&'static str>,
    /// The date of that commit.
    date: Option<&'static str>,
    /// The platform for which the binary was built, such as `x86_64-linux`.
    target: String,
}

fn version_output() -> CliCommandResult {
    let output = VersionOutput {
        version: build::VERSION,
        commit: build::commit().hash,
        date: build::commit().date,
        target: build::target(),
    };
    CliCommandResult::new(&output, format!("morpheus {}", *build::FULL_VERSION))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_command_definition_is_valid() {
        use clap::CommandFactory as _;
        Cli::command().debug_assert();
    }

    #[test]
    fn help_of_every_command_has_examples_that_parse() {
        use clap::CommandFactory as _;
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let examples = help.strip_prefix("Examples:\n");
            let examples = examples.unwrap_or_else(|| panic!("`{}` has no examples", command.get_name()));
            for example in examples.lines() {
                // Arguments end at a shell redirection.
                let arguments = example.split_whitespace().take_while(|argument| !argument.starts_with('>'));
                let parsed = Cli::try_parse_from(arguments.map(|argument| argument.trim_matches('\'')));
                assert!(parsed.is_ok(), "{example}: {parsed:?}");
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
