//! The subcommands of morpheus. Each has its own file, which also defines its arguments.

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
mod examination;
mod export;
mod failure_cause;
mod grow;
mod help;
mod init;
mod list;
mod lock_policy;
mod logs;
mod nested;
mod notify;
mod open;
mod operator;
mod plant;
mod promote;
mod queue;
mod read;
mod rebalance;
mod repair;
mod replace;
mod replay;
mod restart;
mod revoke;
mod rollback;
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
mod user;
mod verify;

use std::path::Path;
use std::sync::atomic::Ordering;

use clap::{Parser, Subcommand};
use forest_basics::build;
use forest_basics::reason::Reason;
use futures::FutureExt as _;
use schemars::JsonSchema;
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::context::CliCommandContext;
use crate::machines::context::ForestAccess::{Manage, Observe};
use crate::machines::ssh::pool::SshConnections;
use crate::record::deployment::RECREATED_ADVICE;
use crate::share::operation_lock::OperationLock;
use crate::ui::{CliCommandResult, CommandResult, Ui};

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
    /// Create a forest on this machine, over SSH or in the cloud
    Plant(plant::PlantForestArgs),
    /// Create or change a forest so that it matches a spec file
    Apply(apply::ApplySpecArgs),
    /// Show the health of a forest
    Status(status::StatusArgs),
    /// List all forests
    #[command(after_help = "Examples:\n  morpheus list\n  morpheus list --json")]
    List,
    /// Print a client URL, and open an SSH tunnel to a remote forest
    Connect(connect::ConnectToForestCommandArgs),
    /// Manage the users of external clients
    #[command(subcommand)]
    User(user::UserCommand),
    /// Create, list, verify and restore encrypted backups of a forest
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Diagnose a forest, and list its problems with remedies
    Doctor(doctor::DoctorArgs),
    /// Destroy a forest; over SSH, keep its machines and data
    Teardown(teardown::TeardownArgs),

    /// Show a forest's nodes, streams, clients and backups in a browser
    Open(open::OpenStatusPageArgs),
    /// Print the logs of a forest's agents and engines
    Logs(logs::LogsArgs),
    /// Show the recent events of all nodes in chronological order
    Events(events::EventsArgs),
    /// List, read, replay, verify or rebalance streams
    #[command(subcommand)]
    Stream(nested::StreamCommand),
    /// Open a shell on a node, or run a command there
    Ssh(ssh::NodeShellArgs),
    /// List, show, replay or discard NimsForest's events
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    /// Send a test notification and a heartbeat to the URLs in the spec
    Notify(notify::TestNotificationsArgs),

    /// Show the load of a forest, or add nodes
    Grow(grow::GrowForestArgs),
    /// Move the stream replicas off nodes, and remove those nodes
    Shrink(shrink::ShrinkForestArgs),
    /// Upgrade forest-agent or nats-server, one node at a time
    Upgrade(upgrade::UpgradeArgs),
    /// Return to NimsForest's previous files
    Rollback(rollback::RollbackArgs),
    /// Start, stop, restart, repair, replace or promote nodes
    #[command(subcommand)]
    Node(nested::NodeCommand),
    /// List, set or unset the environment variables of the engines
    Env(env::EngineEnvArgs),
    /// Print the spec of a forest, for `morpheus apply`
    Export(export::ExportSpecArgs),
    /// Manage operator keys, revoke nodes, and rotate secrets
    #[command(subcommand)]
    Auth(nested::AuthCommand),
    /// Create, check and edit this machine's configuration
    #[command(subcommand)]
    Config(nested::ConfigCommand),

    /// Print the version (same as --version)
    #[command(hide = true, after_help = "Examples:\n  morpheus version\n  morpheus version --json")]
    Version,
}

pub(crate) use help::with_grouped_help;

/// Runs the morpheus subcommand that was given on the command line.
///
/// # Errors
/// Returns the command's [`CliError`], which determines the exit code of the process.
pub(crate) async fn run(
    cli: Cli,
    env: &EnvironmentVariables,
    ui: &Ui,
    lock: &OperationLock,
) -> CommandResult {
    let config_path = cli.global.config.as_deref();
    if let Some(warning) = ignored_sections_warning(config_path, env) {
        ui.print_info(warning);
    }

    let cx = CliCommandContext { config_path, env, ui, lock, ssh: SshConnections::default() };
    // These commands show the diagnosis themselves, or have no working forest to compare with.
    let needs_no_cause = matches!(
        cli.command,
        Command::Status(_)
            | Command::Doctor(_)
            | Command::Stream(nested::StreamCommand::List(_))
            | Command::Plant(_)
            | Command::Teardown(_)
    );
    let result = dispatch(cli.command, &cx).await;

    let error = result.as_ref().map_or_else(Some, |result| result.error.as_ref());
    // That error already says what to do about a forest that was planted again.
    let lacks_advice = error.is_some_and(|error| error.reason != Reason::DocumentForeign);
    // Lost machines cannot report that their forest now runs elsewhere.
    if lacks_advice && cx.ssh.found_no_member.load(Ordering::Relaxed) {
        ui.print_warning(&format!("no known machine of the forest responds; {RECREATED_ADVICE}"));
    }

    if needs_no_cause { result } else { failure_cause::explain(result, cx).await }
}

async fn dispatch(command: Command, cx: &CliCommandContext<'_>) -> CommandResult {
    match command {
        Command::Plant(args) => plant::run(&args, cx).boxed_local().await,
        Command::Apply(args) => apply::run(&args, cx).boxed_local().await,
        Command::Export(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx.ui)).await,
        Command::Grow(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Upgrade(args) if !args.selects_a_binary() => {
            let message = "specify what to upgrade: the agent (--bundled-agent or --agent-binary FILE), the engine \
                           (--engine-version VERSION or --engine-binary FILE), or both";
            Err(CliError::usage(message))
        }
        Command::Upgrade(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Rollback(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Env(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Shrink(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Teardown(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Ssh(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::List => list::run(cx),
        Command::Status(args) => args.run_or_watch(cx).await,
        Command::Backup(command) => backup::run(&command, cx).boxed_local().await,
        Command::Queue(command) => {
            cx.with_forest(command.forest(), Manage, |forest| command.run(forest, cx)).await
        }
        Command::Open(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Doctor(args) => cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx)).await,
        Command::Notify(args) => cx.with_forest(&args.forest, Manage, |forest| notify::run(forest, cx)).await,
        Command::Events(args) => {
            cx.with_forest(&args.forest, Observe, |forest| args.run(forest, cx.ui)).await
        }
        Command::Logs(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::Connect(args) => cx.with_forest(&args.forest, Manage, |forest| args.run(forest, cx)).await,
        Command::User(args) => cx.with_forest(args.forest(), Manage, |forest| args.run(forest, cx)).await,
        Command::Stream(command) => command.run(cx).await,
        Command::Node(command) => command.run(cx).await,
        Command::Auth(command) => command.run(cx).await,
        Command::Config(command) => command.run(cx).await,
        Command::Version => Ok(version_output()),
    }
}

/// Returns a warning about legacy configuration sections that morpheus ignores. An unreadable file is not reported
/// here, because the commands that need it report it.
fn ignored_sections_warning(config_path: Option<&Path>, env: &EnvironmentVariables) -> Option<String> {
    let path = crate::config::locate_config(config_path, env).path?;
    let sections = crate::config::legacy::ignored_sections(&crate::config::read_config_file(&path).ok()?);
    let path = path.display();
    let sections = sections.join(", ");
    if sections.is_empty() {
        return None;
    }
    Some(format!("{path}: these settings are ignored and can be deleted: {sections}"))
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
