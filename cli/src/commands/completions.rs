//! Shell completion for commands, options, and the forest and node names that are currently in the registries.
//!
//! The script that `morpheus config completions` prints requests candidates by running morpheus with an environment
//! variable set.

use std::ffi::{OsStr, OsString};
use std::process::ExitCode;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use clap::{Args, CommandFactory as _};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate};
use clap_complete::env::Shells;
use clap_complete::{CompleteEnv, Shell};
use forest_core::output::CompletionsOutput;
use forest_core::registry::Registry;

use super::Cli;
use crate::clients::keyring::ClientCredentialStore;
use crate::config::{locate_config, registry};
use crate::host::environment::EnvironmentVariables;
use crate::machines::listing::forest_members;
use crate::machines::local::{layout, open_registry};
use crate::share::registry_client::RegistryClient;
use crate::ui::CliCommandResult;

/// Arguments of `morpheus config completions`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus config completions bash >> ~/.bashrc
  morpheus config completions fish > ~/.config/fish/completions/morpheus.fish")]
pub struct CompletionsArgs {
    /// Shell to generate the completion script for
    pub shell: Shell,
}

/// The environment variable with which the shell's completion script requests completions.
const COMPLETION_VARIABLE: &str = "COMPLETE";
/// Maximum wait for a remote registry while completing a command line.
const REGISTRY_READ_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn run(args: &CompletionsArgs) -> CliCommandResult {
    let output = CompletionsOutput { shell: args.shell.to_string(), script: registration_script(args.shell) };
    CliCommandResult::new(&output, &output.script).verbatim()
}

/// Returns the script that registers morpheus as its own completer in `shell`.
fn registration_script(shell: Shell) -> String {
    let mut script = Vec::new();
    let name = "morpheus";
    if let Some(shell) = Shells::builtins().completer(&shell.to_string()) {
        // Writing to a vector cannot fail.
        let _ = shell.write_registration(COMPLETION_VARIABLE, name, name, name, &mut script);
    }
    String::from_utf8_lossy(&script).trim().to_owned()
}

/// Handles a completion request and returns the exit code. Returns `None` if this run is not a completion request.
pub fn handle_request(env: &EnvironmentVariables, args: &[OsString]) -> Option<ExitCode> {
    env.get(COMPLETION_VARIABLE)?;
    let working_dir = std::env::current_dir().ok();
    let completion =
        CompleteEnv::with_factory(|| with_completers(Cli::command(), env, args)).var(COMPLETION_VARIABLE);
    match completion.try_complete(args.iter().cloned(), working_dir.as_deref()) {
        Ok(true) => Some(ExitCode::SUCCESS),
        Ok(false) => None,
        Err(err) => {
            // There is nowhere to report a failure to print during completion.
            let _ = err.print();
            Some(ExitCode::FAILURE)
        }
    }
}

/// Adds completers for forest, node and user names to `command` and all its subcommands.
fn with_completers(command: clap::Command, env: &EnvironmentVariables, args: &[OsString]) -> clap::Command {
    command
        .mut_args(|arg| match completer(&arg, env.clone(), args.to_vec()) {
            Some(completer) => arg.add(completer),
            None => arg,
        })
        .mut_subcommands(|subcommand| with_completers(subcommand, env, args))
}

/// Returns the shell completer for `arg`, if it has one. It offers the names that start with the typed prefix and are
/// not already on the command line.
fn completer(arg: &clap::Arg, env: EnvironmentVariables, args: Vec<OsString>) -> Option<ArgValueCompleter> {
    let takes_node = arg.get_value_names().is_some_and(|names| names == ["NODE"]);
    let list_names = match arg.get_id().as_str() {
        "forest" => forest_names,
        _ if takes_node => node_names,
        "user" => user_names,
        _ => return None,
    };
    Some(ArgValueCompleter::new(move |prefix: &OsStr| -> Vec<CompletionCandidate> {
        let prefix = prefix.to_string_lossy();
        let is_new = |name: &String| *name == prefix || !args.iter().any(|typed| typed == name.as_str());
        let mut names = list_names(&env, &args);
        names.retain(|name| name.starts_with(&*prefix) && is_new(name));
        names.into_iter().map(CompletionCandidate::new).collect()
    }))
}

fn forest_names(env: &EnvironmentVariables, _: &[OsString]) -> Vec<String> {
    known_forests(env).into_iter().map(|forest| forest.name).collect()
}

fn node_names(env: &EnvironmentVariables, args: &[OsString]) -> Vec<String> {
    let forests = known_forests(env).into_iter();
    let selected = forests.filter(|forest| args.iter().any(|typed| typed == forest.name.as_str()));
    selected.flat_map(|forest| forest.nodes).collect()
}

/// Returns the users whose keys are on this machine, so that completion never reads the forest's secrets.
fn user_names(env: &EnvironmentVariables, args: &[OsString]) -> Vec<String> {
    let open = |typed: &OsString| ClientCredentialStore::for_forest(&typed.to_str()?.parse().ok()?, env).ok();
    args.iter().filter_map(open).flat_map(|keyring| keyring.users()).map(|user| user.to_string()).collect()
}

/// The names that a registry has for one forest.
struct KnownForest {
    name: String,
    nodes: Vec<String>,
}

/// Returns all forests with their nodes, from the local registry and from the configured one if it responds in time.
fn known_forests(env: &EnvironmentVariables) -> Vec<KnownForest> {
    let local = layout(env).ok().filter(|layout| layout.registry().exists());
    let local = local.and_then(|layout| open_registry(&layout).ok()?.read_unverified().ok());
    let (sender, receiver) = mpsc::channel();
    let env = env.clone();
    // After a timeout the thread is abandoned, and it stops when the process exits.
    thread::spawn(move || sender.send(read_configured_registry(&env)));
    let remote = receiver.recv_timeout(REGISTRY_READ_TIMEOUT).ok().flatten();
    local.iter().chain(&remote).flat_map(forests_with_nodes).collect()
}

fn read_configured_registry(env: &EnvironmentVariables) -> Option<Registry> {
    let path = locate_config(None, env).path?;
    RegistryClient::open_configured(registry::load(&path, env).ok()??).ok()?.read_unverified().ok()
}

fn forests_with_nodes(registry: &Registry) -> Vec<KnownForest> {
    let names = registry.forest_names().into_iter().filter_map(|name| name.parse().ok());
    let with_nodes = names.map(|forest| {
        let members = forest_members(registry, &forest).into_iter().flatten();
        let mut nodes: Vec<String> = members.map(|node| node.to_string()).collect();
        nodes.extend(registry.entries(&forest).into_iter().map(|entry| entry.id));
        nodes.sort();
        nodes.dedup();
        KnownForest { name: forest.to_string(), nodes }
    });
    with_nodes.collect()
}
