//! `morpheus plant`: creates a forest and waits until its nodes are healthy.

use std::ffi::OsStr;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Args, ValueEnum};
use forest_basics::id::ForestId;
use forest_basics::platform;
use forest_basics::reason::Reason;
use forest_core::nats::jetstream_config::{JetStreamSection, JetStreamSyncPolicy};
use forest_core::spec::{ForestSpec, HetznerSpec, MachineProviderKind};

use crate::args::{self, MonitoringPortAccess, TimeoutArg};
use crate::commands::change::{Change, ChangeResult, NewForestInputs};
use crate::commands::user::required_login_command;
use crate::config::{CliConfig, locate_config};
use crate::error::CliError;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::context::CliCommandContext;
use crate::machines::local::REMOTE_FOREST_ADVICE;
use crate::machines::ssh::share::built_in_forests;
use crate::machines::{dispatch, listing, name_generator};
use crate::transport::probe::client_urls;
use crate::ui::{CommandResult, Text};

/// A positional argument of `plant`: a target, a size or an SSH destination.
#[derive(Debug, Clone, PartialEq, Eq, ValueEnum)]
pub enum PlantCommandPositionalArg {
    /// Plant on new machines at the cloud provider
    Cloud,
    /// Plant on this machine
    Local,
    /// Plant on existing machines, listed as host or user@host; each becomes a node
    Ssh,
    /// A forest of 1 node
    Small,
    /// A forest of 3 nodes
    Medium,
    /// A forest of 5 nodes
    Large,
    /// The SSH destination of an existing machine.
    #[value(skip)]
    Machine(String),
}

/// Parses a [`PlantCommandPositionalArg`]. An argument that is neither a target nor a size is an ssh destination.
#[derive(Debug, Clone)]
struct PlantTargetOrSizeParser;

impl TypedValueParser for PlantTargetOrSizeParser {
    type Value = PlantCommandPositionalArg;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<PlantCommandPositionalArg, clap::Error> {
        let parsed = EnumValueParser::<PlantCommandPositionalArg>::new().parse_ref(command, arg, value);
        parsed.or_else(|err| {
            value.to_str().map(|machine| PlantCommandPositionalArg::Machine(machine.to_owned())).ok_or(err)
        })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(
            PlantCommandPositionalArg::value_variants().iter().filter_map(ValueEnum::to_possible_value),
        ))
    }
}

/// Arguments of `morpheus plant`.
#[derive(Debug, Args)]
// A new forest has no revoked machines.
#[command(mut_arg("accept_revoked_machine", |arg| arg.hide(true)))]
#[command(after_help = "Examples:
  morpheus plant local medium --name grove
  morpheus plant ssh root@host1 ops@host2:2222 ops@host3,address=10.0.0.3")]
pub struct PlantForestArgs {
    /// Target (local, ssh or cloud) and size (small is 1 node, medium 3, large 5)
    #[arg(value_name = "TARGET|SIZE", num_args = 0.., value_parser = PlantTargetOrSizeParser)]
    pub positionals: Vec<PlantCommandPositionalArg>,
    /// Number of nodes, instead of a size such as small or large
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub nodes: Option<u8>,
    /// Name of the forest (default: a generated name)
    #[arg(long, value_name = "NAME", value_parser = args::parse_forest_name)]
    pub name: Option<ForestId>,
    /// Access to the unauthenticated NATS monitoring port (8222) of remote machines: only for the forest's nodes
    /// (closed, the default), also for your current address (operator), or for any address (open)
    #[arg(long, value_name = "operator|open|closed", hide_possible_values = true)]
    pub monitoring: Option<MonitoringPortAccess>,
    /// When the servers sync messages to disk: always, before each acknowledgement (default), or at an interval
    /// such as 2m, which is faster but can lose acknowledged messages in a power failure. NimsForest takes only an
    /// interval (default: 1s)
    #[arg(long, value_name = "always|DURATION")]
    pub sync: Option<JetStreamSyncPolicy>,
    /// Plant a local NimsForest although it accepts NATS clients from the whole network without a password
    #[arg(long)]
    pub accept_exposure: bool,
    /// Type of the cloud servers, such as cpx22 (default: machine.hetzner.server_type, or the cheapest adequate type)
    #[arg(long, value_name = "TYPE")]
    pub server_type: Option<String>,
    /// Preferred location of the cloud servers, such as hel1 (default: machine.hetzner.location)
    #[arg(long, value_name = "LOCATION")]
    pub location: Option<String>,
    /// Show what would be created, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait until all nodes are healthy
    #[command(flatten)]
    pub timeout: TimeoutArg,
    /// Binaries that the nodes run
    #[command(flatten)]
    pub binaries: args::NodeBinaryAndMachineArgs,
    /// Environment variables and files for the engines
    #[command(flatten)]
    pub launch_options: args::EngineEnvAndFileArgs,
}

/// The error message for when neither the command line nor the configuration names where to plant the forest.
const MISSING_TARGET_MESSAGE: &str = "specify a target: local, ssh or cloud
  morpheus plant local                       on this machine; needs only nats-server
  morpheus plant ssh root@a root@b root@c    on existing machines
  morpheus plant cloud                       on new machines at a cloud provider
only cloud needs a configuration file; create it with `morpheus config init cloud`";
/// The error message for when a size is given together with a list of machines.
const SIZE_WITH_MACHINES_MESSAGE: &str = "each listed machine becomes one node, so omit the size and --nodes";

pub(super) async fn run(args: &PlantForestArgs, cx: &CliCommandContext<'_>) -> CommandResult {
    let config = load_config(cx)?;
    let TargetAndSize { target, size } = parse_target_and_size(&args.positionals)?;
    let mut binaries = args.binaries.clone();
    for positional in &args.positionals {
        if let PlantCommandPositionalArg::Machine(machine) = positional {
            binaries.machines.push(machine.clone());
        }
    }

    let node_count = match u8::try_from(binaries.machines.len()).unwrap_or(u8::MAX) {
        0 => node_count(size, args.nodes)?,
        _ if target != Some(MachineProviderKind::Ssh) => {
            return Err(CliError::usage(format!(
                "{} is neither a target (cloud, local, ssh) nor a size (small, medium, large), and machines can be \
                 listed only with `morpheus plant ssh`",
                binaries.machines[0]
            )));
        }
        _ if size.or(args.nodes).is_some() => {
            return Err(CliError::usage(SIZE_WITH_MACHINES_MESSAGE));
        }
        machines => machines,
    };

    let target = target.or(config.provider).ok_or_else(missing_target_error)?;
    if target != MachineProviderKind::Hetzner && (args.server_type.is_some() || args.location.is_some()) {
        return Err(CliError::usage("--server-type and --location apply only to `plant cloud`"));
    }
    if target == MachineProviderKind::Local && args.monitoring.is_some() {
        return Err(CliError::usage(
            "--monitoring applies only to remote machines; local nodes listen on loopback",
        ));
    }

    binaries.hetzner = HetznerSpec {
        server_type: args.server_type.clone(),
        locations: Vec::from_iter(args.location.clone()),
        ..HetznerSpec::default()
    };
    let jetstream = JetStreamSection { sync: args.sync.or(config.jetstream.sync), ..config.jetstream };

    let mut forest = args.choose_name(target, cx)?;
    let provider = dispatch::open_provider(target, &forest, config.engine, cx)?;
    while args.name.is_none() && provider.registry_client().read_or_empty()?.forest(&forest).is_some() {
        forest = args.choose_name(target, cx)?;
    }

    let options = ExecutionOptions {
        timeout: args.timeout,
        binaries: binaries.clone(),
        opens_monitoring_port: args.monitoring == Some(MonitoringPortAccess::Operator),
        ..ExecutionOptions::with_dry_run(args.dry_run)
    };
    let mut change = Change::open_or_create(&provider, &forest, cx, options).await?;
    change.named = binaries.clone();

    let is_resumed = !change.executor.is_new && change.target.is_planting();
    let base = match is_resumed {
        true => change.observed.document.spec.clone(),
        false => ForestSpec { jetstream, ..ForestSpec::new(forest.clone()) },
    };
    let hetzner = HetznerSpec {
        network: base.hetzner.network.clone(),
        load_balancer: base.hetzner.load_balancer,
        ..binaries.hetzner
    };
    let spec = args.to_spec(ForestSpec { nodes: Some(node_count), hetzner, ..base })?;
    let launch_options = args.launch_options.clone();
    change
        .plant(spec, &NewForestInputs { launch_options, accept_exposure: args.accept_exposure, lost: None })
        .await?;

    let mut report = change.run().await?;
    if report.result == ChangeResult::Applied {
        report.text = Text::from_iter([format!("{forest} is ready").into(), report.text]);
        report.text.push_paragraph(client_hint(&change.executor).await);
    }
    Ok(report.into_result())
}

fn missing_target_error() -> CliError {
    match platform::is_linux() {
        true => CliError::usage(MISSING_TARGET_MESSAGE),
        false => CliError::usage("specify a target: ssh or cloud").with_next(REMOTE_FOREST_ADVICE),
    }
}

/// Loads the configuration file, which a local forest does not need.
pub(super) fn load_config(cx: &CliCommandContext<'_>) -> Result<CliConfig, CliError> {
    match locate_config(cx.config_path, cx.env).path {
        Some(path) => Ok(CliConfig::load(&path, cx.env)?),
        None => Ok(CliConfig::default()),
    }
}

/// What the positional arguments select, apart from machines.
#[derive(Debug, PartialEq, Eq)]
struct TargetAndSize {
    target: Option<MachineProviderKind>,
    /// The number of nodes that `small`, `medium` or `large` stands for.
    size: Option<u8>,
}

fn parse_target_and_size(positionals: &[PlantCommandPositionalArg]) -> Result<TargetAndSize, CliError> {
    let mut target = None;
    let mut size = None;
    for positional in positionals {
        let is_duplicate = match positional {
            PlantCommandPositionalArg::Cloud => target.replace(MachineProviderKind::Hetzner).is_some(),
            PlantCommandPositionalArg::Local => target.replace(MachineProviderKind::Local).is_some(),
            PlantCommandPositionalArg::Ssh => target.replace(MachineProviderKind::Ssh).is_some(),
            PlantCommandPositionalArg::Machine(_) => false,
            PlantCommandPositionalArg::Small => size.replace(1).is_some(),
            PlantCommandPositionalArg::Medium => size.replace(3).is_some(),
            PlantCommandPositionalArg::Large => size.replace(5).is_some(),
        };
        if is_duplicate {
            let message =
                "specify at most one target (cloud, local, ssh) and one size (small, medium, large)";
            return Err(CliError::usage(message));
        }
    }
    Ok(TargetAndSize { target, size })
}

fn node_count(size: Option<u8>, nodes: Option<u8>) -> Result<u8, CliError> {
    match (size, nodes) {
        (Some(_), Some(_)) => Err(CliError::usage("specify either a size or --nodes, not both")),
        (size, nodes) => Ok(size.or(nodes).unwrap_or(1)),
    }
}

/// Returns how to connect to the forest. Only local nodes accept clients without a tunnel.
pub(super) async fn client_hint(executor: &Executor<'_>) -> Text {
    let Executor { forest, document, .. } = executor;
    let id = &forest.record.id;
    let health = Text::command("health:   ", format!("morpheus status {id}"));
    if let Some(command) = required_login_command(&document.spec) {
        return Text::from_iter([Text::command("clients:  ", command), health]);
    }

    let mut local = forest.nodes.targets.clone();
    local.retain(|target| target.ip.is_loopback());
    let urls = client_urls(&forest.provider.http().probe_all(&local).await);
    Text::from_iter(match urls.first() {
        None => [Text::command("clients:  ", format!("morpheus connect {id}")), health],
        Some(first) => [
            Text::field("clients", urls.join(",")),
            Text::command("try:      ", format!("nats --server {first} pub hello world")),
        ],
    })
}

impl PlantForestArgs {
    /// Returns a name that no forest of another provider has on this machine.
    fn choose_name(
        &self,
        target: MachineProviderKind,
        cx: &CliCommandContext<'_>,
    ) -> Result<ForestId, CliError> {
        let local = listing::local_forest_names(cx.env)?;
        let built_in = built_in_forests(cx.env);
        let is_local = |name: &ForestId| local.contains(&name.to_string());
        let Some(name) = &self.name else {
            return Ok(name_generator::generate_unused(rand::random(), |name| {
                is_local(name) || built_in.contains(name)
            }));
        };
        let other = if is_local(name) && target != MachineProviderKind::Local {
            "a local"
        } else if built_in.contains(name) && target != MachineProviderKind::Ssh {
            "an ssh"
        } else {
            return Ok(name.clone());
        };
        let message = format!("{other} forest named {name} already exists");
        Err(CliError::new(Reason::NameTaken, message).with_next("choose another --name"))
    }

    /// Adds the options to `base`, which is the unfinished spec if the plant is resumed.
    fn to_spec(&self, base: ForestSpec) -> Result<ForestSpec, CliError> {
        let forest = &base.name;
        if self.sync.is_some_and(|requested| requested != base.jetstream.sync_policy()) {
            let message = format!(
                "the unfinished plant of forest {forest} used {}",
                base.jetstream.sync.map_or_else(|| "no --sync".to_owned(), |sync| format!("--sync {sync}"))
            );
            let next = "resume without --sync, or tear the forest down and plant it again";
            return Err(CliError::usage(message).with_next(next));
        }
        if self.monitoring == Some(MonitoringPortAccess::Operator)
            && base.monitoring_from == MonitoringPortAccess::Open.networks()
        {
            let message = format!("the unfinished plant of forest {forest} used --monitoring open");
            let next = "resume with --monitoring closed, and then set monitoring_from with \
                `morpheus apply -f FILE`";
            return Err(CliError::usage(message).with_next(next));
        }
        Ok(ForestSpec { monitoring_from: self.monitoring.and_then(MonitoringPortAccess::networks), ..base })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plant_command_rejects_more_than_one_provider_or_cluster_size_argument() {
        assert_eq!(
            parse_target_and_size(&[PlantCommandPositionalArg::Local, PlantCommandPositionalArg::Large])
                .unwrap(),
            TargetAndSize { target: Some(MachineProviderKind::Local), size: Some(5) }
        );
        assert_eq!(
            parse_target_and_size(&[PlantCommandPositionalArg::Medium]).unwrap(),
            TargetAndSize { target: None, size: Some(3) }
        );
        for conflicting in [
            [PlantCommandPositionalArg::Local, PlantCommandPositionalArg::Cloud],
            [PlantCommandPositionalArg::Small, PlantCommandPositionalArg::Large],
        ] {
            assert_eq!(parse_target_and_size(&conflicting).unwrap_err().reason, Reason::Usage);
        }
        assert_eq!(
            (node_count(None, None), node_count(None, Some(7)), node_count(Some(3), None)),
            (Ok(1), Ok(7), Ok(3))
        );
        assert_eq!(node_count(Some(3), Some(3)).unwrap_err().reason, Reason::Usage);
    }
}
