//! The subcommands of morpheus. Each has its own file, which also defines its arguments.

mod check;
pub mod completions;
mod config;
mod connect;
mod doctor;
mod env;
mod events;
mod grow;
mod init;
mod list;
mod logs;
mod open;
mod plant;
mod promote;
mod repair;
mod rotate;
mod shrink;
mod status;
mod teardown;
mod upgrade;
mod user;
mod usual;
mod watch;

use std::path::Path;

use clap::{Parser, Subcommand};
use forest_core::build;
use forest_core::reason::Reason;
use serde_json::{Value, json};

use crate::args::Global;
use crate::environment::Environment;
use crate::failure::Failure;
use crate::provider::{Context, on};
use crate::ui::{Done, Ui};

/// Create, grow, monitor and tear down NATS clusters, called forests
#[derive(Debug, Parser)]
#[command(name = "morpheus", version = build::FULL.as_str(), arg_required_else_help = true)]
#[command(after_help = "Examples:
  morpheus plant local medium --name grove
  morpheus status grove")]
pub struct Cli {
    /// Options that every command accepts.
    #[command(flatten)]
    pub global: Global,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of morpheus.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a forest (a NATS cluster) on this machine, over SSH or in the cloud
    Plant(plant::Plant),
    /// Show the load of a forest, or add nodes
    Grow(grow::Grow),
    /// Restart stopped agents (for example after a reboot), recreate missing machines and clean up leftovers
    Repair(repair::RepairArgs),
    /// Permanently remove nodes from a forest, after moving their stream replicas to other nodes
    Shrink(shrink::Shrink),
    /// Upgrade forest-agent or nats-server, one node at a time
    Upgrade(upgrade::Upgrade),
    /// List or set the environment variables of a forest's engines
    Env(env::Env),
    /// Switch NimsForest over to a standby node
    Promote(promote::Promote),
    /// Rotate the route and system account passwords of a forest without disrupting clients
    RotateSecrets(rotate::RotateSecrets),
    /// Destroy a forest, including its machines or processes and its data
    Teardown(teardown::Teardown),
    /// List all forests
    #[command(after_help = "Examples:\n  morpheus list\n  morpheus list --json")]
    List,
    /// Show or set the default forest for commands that do not name one
    Use(usual::Use),
    /// Show the health of a forest
    Status(status::Status),
    /// Show a live dashboard of a forest's nodes, load and events
    Watch(watch::Watch),
    /// Diagnose a forest and list its problems with remedies, the most urgent first
    Doctor(doctor::Doctor),
    /// Show the recent events of all nodes in chronological order
    Events(events::Events),
    /// Open the status page of a forest in a browser
    Open(open::Open),
    /// Print the logs of a forest's agents and engines
    Logs(logs::Logs),
    /// Print a client URL for a forest, opening an SSH tunnel if its nodes are remote
    Connect(connect::Connect),
    /// Manage the users of external clients, which connect with TLS and an nkey
    #[command(subcommand)]
    User(user::User),
    /// Check this machine's setup for remote forests, and suggest fixes
    Check(check::Check),
    /// Write a configuration template, or set up Hetzner Cloud from an API token
    Init(init::Init),
    /// Show or edit the configuration
    #[command(subcommand)]
    Config(config::Action),
    /// Print the version (same as --version)
    #[command(after_help = "Examples:\n  morpheus version\n  morpheus version --json")]
    Version,
    /// Print a shell script that completes commands, forest names and node names
    Completions(completions::Completions),
}

pub(crate) use usual::meant;

/// Runs the command.
///
/// # Errors
/// Returns the command's [`Failure`], which determines the exit code of the process.
pub async fn run(cli: Cli, env: &Environment, ui: &Ui) -> Result<Done, Failure> {
    let named = cli.global.config.as_deref();
    if let Some(found) = left_aside(named, env) {
        ui.tell(&found);
    }
    let cx = &Context { named, env, ui };
    match cli.command {
        Command::Plant(args) => plant::run(&args, cx).await,
        Command::Grow(args) => on(&args.forest, &args, cx).await,
        Command::Repair(args) => on(&args.forest, &args, cx).await,
        Command::Upgrade(args) if args.agent.is_none() && args.engine.is_none() => {
            let message = "specify what to upgrade: --agent-binary FILE, --engine-binary FILE, or both";
            Err(Failure::new(Reason::Usage, message))
        }
        Command::Upgrade(args) => on(&args.forest, &args, cx).await,
        Command::RotateSecrets(args) => on(&args.forest, &args, cx).await,
        Command::Env(args) => on(&args.forest, &args, cx).await,
        Command::Shrink(args) => on(&args.forest, &args, cx).await,
        Command::Teardown(args) => on(&args.forest, &args, cx).await,
        Command::List => list::run(cx),
        Command::Use(args) => usual::run(&args, cx),
        Command::Status(args) => args.told(cx).await,
        Command::Watch(args) => on(&args.forest, &args, cx).await,
        Command::Open(args) => on(&args.forest, &args, cx).await,
        Command::Doctor(args) => on(&args.forest, &args, cx).await,
        Command::Events(args) => on(&args.forest, &args, cx).await,
        Command::Logs(args) => on(&args.forest, &args, cx).await,
        Command::Promote(args) => on(&args.forest, &args, cx).await,
        Command::Connect(args) => on(&args.forest, &args, cx).await,
        Command::User(args) => on(args.forest(), &args, cx).await,
        Command::Check(args) => Ok(check::run(&args, named, env).await),
        Command::Init(args) => init::run(&args, cx).await,
        Command::Config(args) => config::run(&args, named, env),
        Command::Version => Ok(version()),
        Command::Completions(args) => {
            let script = completions::script(args.shell);
            Ok(Done::new(json!({"shell": args.shell.to_string(), "script": script}), script))
        }
    }
}

/// Returns a warning about legacy configuration sections that morpheus ignores. An unreadable file is not reported
/// here, because the commands that need it report it.
fn left_aside(named: Option<&Path>, env: &Environment) -> Option<String> {
    let path = crate::config::find(named, env).path?;
    let sections = crate::config::earlier::left_aside(&crate::config::load(&path).ok()?);
    let (path, sections) = (path.display(), sections.join(", "));
    (!sections.is_empty()).then(|| format!("{path}: these sections are ignored and can be deleted: {sections}"))
}

fn version() -> Done {
    let (version, commit, date) = (build::VERSION, build::COMMIT, build::DATE);
    let shape = json!({"version": version, "commit": commit, "date": date, "target": build::target()});
    Done::new(shape, format!("morpheus {}", *build::FULL))
}

/// Serializes a report to JSON.
fn json(report: &impl serde::Serialize) -> Value {
    serde_json::to_value(report).unwrap_or_default()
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
