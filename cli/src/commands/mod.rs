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

/// Plants, grows, watches and tears down forests of NATS servers.
#[derive(Debug, Parser)]
#[command(name = "morpheus", version = build::FULL.as_str(), arg_required_else_help = true)]
pub struct Cli {
    /// What every command takes.
    #[command(flatten)]
    pub global: Global,
    /// The command.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Plant a forest: `plant local medium` on this machine, `plant cloud medium` on a provider's
    Plant(plant::Plant),
    /// Show how loaded a forest is; add nodes; start dead ones
    Grow(grow::Grow),
    /// Let nodes leave a forest for good: what they alone have is moved first
    Shrink(shrink::Shrink),
    /// Give the nodes of a forest newer programs, one node at a time
    Upgrade(upgrade::Upgrade),
    /// Show which variables the engines of a forest are given, or replace values
    Env(env::Env),
    /// Move NimsForest to another node of its forest, which stands by
    Promote(promote::Promote),
    /// Replace the passwords by which the servers of a forest know each other; clients notice nothing
    RotateSecrets(rotate::RotateSecrets),
    /// Take a forest down: machines or processes, data, everything
    Teardown(teardown::Teardown),
    /// List the forests
    List,
    /// Choose the forest that is meant where a command names none
    Use(usual::Use),
    /// Show the health of a forest
    Status(status::Status),
    /// Watch a forest live: its nodes, their load, what changes
    Watch(watch::Watch),
    /// Say what to do about a forest, the most urgent first
    Doctor(doctor::Doctor),
    /// Show what changed on the nodes of a forest lately, in its order
    Events(events::Events),
    /// Show a forest in the browser: any node has a page of it
    Open(open::Open),
    /// Show what the agents and engines of a forest wrote
    Logs(logs::Logs),
    /// Open a way for clients to a forest: an ssh tunnel where its nodes are other machines
    Connect(connect::Connect),
    /// Let clients in from outside, each with TLS and a key of its own
    #[command(subcommand)]
    User(user::User),
    /// Say what is wrong with the set-up of this laptop, and the fix
    Check(check::Check),
    /// Write a configuration file: one to fill in, or for the cloud, from an API token alone
    Init(init::Init),
    /// Look into the configuration, or change it
    #[command(subcommand)]
    Config(config::Action),
    /// Print the version, as --version does
    Version,
    /// Print a script for a shell's start-up file: it completes commands, forests and nodes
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
        Command::Upgrade(args) if args.agent.is_none() && args.engine.is_none() => {
            let message = "say what to upgrade: --agent FILE, --engine FILE, or both";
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
    (!sections.is_empty()).then(|| format!("{path}: not used here, and may be deleted: {sections}"))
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
}
