//! `morpheus plant`: creates a forest and waits until its nodes are healthy.

use std::ffi::OsStr;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Args, ValueEnum};
use forest_core::id::{ForestId, NodeId};
use forest_core::jetstream_config::{JetStreamSection, JetStreamSyncPolicy};
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::args::{self, MonitoringPortAccess, TimeoutArg};
use crate::config::{CliConfig, EngineKind, MachineProviderKind, locate_config};
use crate::error::CliError;
use crate::forest::launch_options::EngineEnvAndFiles;
use crate::forest::plant_preview::render_machine_installs;
use crate::forest::probe::NodeProbeAddress;
use crate::forest::provider::{MachineProvisioning, ProviderExtras};
use crate::forest::provision::{NodeProvisioner, ProvisionOutcome, sign_new_forest, update_record};
use crate::forest::record::{self, ForestRegistryRecord, NewForestSettings, RegistryChangeAuthor};
use crate::forest::report::{MultiNodeCommandReport, PerNodeCommandResult, client_urls};
use crate::forest::server_download::NatsServerDownloader;
use crate::name_generator;
use crate::provider::{self, CliCommandContext, PlantForestCommand};
use crate::ui::CliCommandResult;
use crate::ui::interrupt::InterruptedCommandHint;

/// A positional argument of `plant`: a target, a size or an SSH destination.
#[derive(Debug, Clone, PartialEq, Eq, ValueEnum)]
pub enum PlantCommandPositionalArg {
    /// Plant on new machines at the cloud provider
    Cloud,
    /// Plant on this machine
    Local,
    /// Plant on existing machines, listed as user@host; each becomes a node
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

/// Parses a [`PlantCommandPositionalArg`]. An argument that contains `@` is an ssh destination.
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
        match value.to_str().filter(|text| text.contains('@')) {
            Some(machine) => Ok(PlantCommandPositionalArg::Machine(machine.to_owned())),
            None => EnumValueParser::<PlantCommandPositionalArg>::new()
                .parse_ref(command, arg, value)
                .map_err(|mut err| {
                    // The value may be a host name, for which a similar target or size would be bad advice.
                    err.remove(ContextKind::SuggestedValue);
                    err.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![MACHINE_TIP.into()]));
                    err
                }),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(
            PlantCommandPositionalArg::value_variants().iter().filter_map(ValueEnum::to_possible_value),
        ))
    }
}

/// Arguments of `morpheus plant`.
#[derive(Debug, Args)]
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
    /// Access to the unauthenticated NATS monitoring port (8222) of remote machines: for the forest's nodes and
    /// your current address (operator, the default), for any address (open), or only for the nodes (closed)
    #[arg(long, value_name = "operator|open|closed", hide_possible_values = true)]
    pub monitoring: Option<MonitoringPortAccess>,
    /// When the servers sync messages to disk: always, before each acknowledgement (default), or at an interval
    /// such as 2m, which is faster but can lose acknowledged messages in a power failure
    #[arg(long, value_name = "always|DURATION")]
    pub sync: Option<JetStreamSyncPolicy>,
    /// Plant a local NimsForest although it accepts NATS clients from the whole network without a password
    #[arg(long)]
    pub accept_exposure: bool,
    /// Type and location of cloud servers
    #[command(flatten)]
    pub cloud_servers: args::CloudServerArgs,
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
ssh and cloud need a configuration file; create it with `morpheus init` or `morpheus init cloud`";
/// The tip for a positional argument that is not a target, a size or an SSH destination.
const MACHINE_TIP: &str = "to name a machine for `plant ssh`, write USER@HOST or --machine HOST";
/// The error message for when a size is given together with a list of machines.
const SIZE_WITH_MACHINES_MESSAGE: &str = "each listed machine becomes one node, so omit the size and --nodes";
/// The error message for a local NimsForest forest whose open ports the operator has not accepted.
const EXPOSURE_MESSAGE: &str = "NimsForest listens on all of this machine's addresses without a password, so anyone who can \
    reach the machine could read, change and delete its data, and a local forest cannot close those ports. Add \
    --accept-exposure if this machine's firewall blocks incoming connections or you trust its network, or use \
    `morpheus plant ssh` or `morpheus plant cloud`, whose nodes close the ports";

pub(super) async fn run(
    args: &PlantForestArgs,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let config = match locate_config(cx.config_path, cx.env).path {
        Some(path) => CliConfig::load(&path, cx.env)?,
        None => CliConfig::default(),
    };
    let (target, size) = parse_target_and_size(&args.positionals)?;
    let mut binaries = args.binaries.clone();
    binaries.machines.extend(args.positionals.iter().filter_map(|positional| match positional {
        PlantCommandPositionalArg::Machine(machine) => Some(machine.clone()),
        _ => None,
    }));
    let node_count = match u8::try_from(binaries.machines.len()).unwrap_or(u8::MAX) {
        0 => node_count(size, args.nodes)?,
        _ if target != Some(MachineProviderKind::Ssh) => {
            return Err(CliError::usage("machines can be listed only with `morpheus plant ssh`"));
        }
        _ if size.or(args.nodes).is_some() => {
            return Err(CliError::usage(SIZE_WITH_MACHINES_MESSAGE));
        }
        machines => machines,
    };
    let target = target.or(config.provider).ok_or_else(|| CliError::usage(MISSING_TARGET_MESSAGE))?;
    if target != MachineProviderKind::Hetzner && !args.cloud_servers.to_command_line().is_empty() {
        return Err(CliError::usage("--server-type and --location apply only to `morpheus plant cloud`"));
    }
    let jetstream = JetStreamSection { sync: args.sync.or(config.jetstream.sync), ..config.jetstream };
    provider::run_with_provider(
        target,
        config.engine,
        &args.cloud_servers,
        &PlantForestOperation { args, binaries, node_count, jetstream },
        cx,
    )
    .await
}

fn parse_target_and_size(
    positionals: &[PlantCommandPositionalArg],
) -> Result<(Option<MachineProviderKind>, Option<u8>), CliError> {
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
    Ok((target, size))
}

fn node_count(size: Option<u8>, nodes: Option<u8>) -> Result<u8, CliError> {
    match (size, nodes) {
        (Some(_), Some(_)) => Err(CliError::usage("specify either a size or --nodes, not both")),
        (size, nodes) => Ok(size.or(nodes).unwrap_or(1)),
    }
}

/// One run of `morpheus plant`, with the forest that the operator asked for.
struct PlantForestOperation<'a> {
    args: &'a PlantForestArgs,
    binaries: args::NodeBinaryAndMachineArgs,
    node_count: u8,
    /// The `jetstream` section of the configuration file, overridden by the command line.
    jetstream: JetStreamSection,
}

impl PlantForestCommand for PlantForestOperation<'_> {
    async fn run<P: MachineProvisioning + ProviderExtras>(
        &self,
        provider: &P,
        taken_names: &[String],
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let args = self.args;
        let registry = provider.registry_client().read_or_empty()?;
        let forest = self.choose_name(&registry, taken_names)?;
        let downloader = NatsServerDownloader { ui: cx.ui, env: cx.env, dry_run: args.dry_run };
        let prepared = provider
            .prepare(&registry, &forest, None, usize::from(self.node_count), &self.binaries, downloader)
            .await?;
        let launch_inputs = EngineEnvAndFiles::read(&args.launch_options, cx.env)?;
        let request = |registry: &Registry| {
            let request = provider.plant_request(registry, &forest, &prepared)?;
            let launch_options = launch_inputs.launch_options.clone();
            Ok::<_, CliError>(NewForestSettings {
                count: self.node_count,
                launch_options,
                jetstream: self.jetstream,
                ..request
            })
        };
        // Compute the record without storing it, so that a name conflict is found before anything costs money.
        let (_, record, nodes) =
            record::plant(&registry, &forest, &request(&registry)?, &RegistryChangeAuthor::current())?;
        self.validate_options(&record, &launch_inputs)?;
        provider.check_available(&record, &nodes).await?;
        if args.dry_run {
            return dry_run_output(provider, (&record, &nodes), &prepared);
        }
        for note in provider.notes(&prepared) {
            cx.ui.print_info(&format!("note: {note}"));
        }
        let _lock = provider.lock(&forest)?;
        super::operator::ensure_key(cx).await?;
        provider.prepare_share(&forest)?;
        let mut progress = cx.ui.progress();
        let sync_arg = args.sync.map(|sync| format!(" --sync {sync}")).unwrap_or_default();
        let resume_args = format!(
            "--nodes {} --name {forest}{sync_arg}{}{}",
            self.node_count,
            args.cloud_servers.to_command_line(),
            args.launch_options.to_command_line()
        );
        let resume_command =
            P::resume_command(progress.resume_command(&[("--name", forest.as_str())]), &resume_args);
        let undo_command = Some(format!("morpheus teardown {forest}"));
        progress.set_resume_hint(InterruptedCommandHint {
            notice: P::interrupt_notice(&forest),
            resume_command: resume_command.clone(),
            undo_command,
        });
        let recorded = update_record(provider.registry_client(), |registry| {
            record::plant(registry, &forest, &request(registry)?, &RegistryChangeAuthor::current())
        })?;
        sign_new_forest(
            provider.registry_client(),
            &recorded.0,
            &launch_inputs,
            args.monitoring.unwrap_or_default(),
        )
        .map_err(|err| {
            CliError::new(err.reason, format!("{}\nnext: resume with `{resume_command}`", err.message))
        })?;
        let timeout = args.timeout.unwrap_or(P::PROVISION_TIMEOUT);
        let provisioner =
            NodeProvisioner { provider, prepared: &prepared, launch_inputs: &launch_inputs, timeout };
        let outcome = provisioner.run(recorded, &mut progress).await;
        Ok(build_output(provider, &forest, &outcome, &resume_command).await)
    }
}

impl PlantForestOperation<'_> {
    fn choose_name(&self, registry: &Registry, taken_names: &[String]) -> Result<ForestId, CliError> {
        let is_taken_elsewhere = |name: &ForestId| taken_names.iter().any(|taken| taken == name.as_str());
        let Some(name) = &self.args.name else {
            let existing = registry.forest_names();
            let is_taken = |name: &ForestId| {
                is_taken_elsewhere(name) || existing.iter().any(|other| other == name.as_str())
            };
            return Ok(name_generator::generate_unused(rand::random(), is_taken));
        };
        if is_taken_elsewhere(name) {
            let message = format!("a local forest named {name} already exists; choose another --name");
            return Err(CliError::new(Reason::NameTaken, message));
        }
        Ok(name.clone())
    }

    /// Rejects options that do not apply to this kind of forest, or that contradict the interrupted plant being
    /// resumed.
    fn validate_options<P: record::ForestBinariesSpec>(
        &self,
        record: &ForestRegistryRecord<P>,
        launch_inputs: &EngineEnvAndFiles,
    ) -> Result<(), CliError> {
        let message = if record.binaries.engine_kind() == Some(EngineKind::NatsServer)
            && !launch_inputs.contents.is_empty()
        {
            "--file applies only to NimsForest; nats-server reads no additional files".to_owned()
        } else if self.args.monitoring.is_some() && record.network.is_some() {
            "--monitoring applies only to remote machines; local nodes listen on loopback".to_owned()
        } else if record.binaries.engine_kind() == Some(EngineKind::Nimsforest)
            && let Some(key) = self.jetstream.key_ignored_by_embedded_server()
        {
            format!(
                "{key} cannot be applied, because NimsForest's embedded server syncs every 2m and chooses its own \
                 limits; plant without --sync and without the `jetstream` section of config.yaml, or use nats-server"
            )
        } else if self.args.sync.is_some_and(|requested| requested != record.jetstream.sync_policy()) {
            format!(
                "the unfinished plant of forest {} used --sync {}; resume without --sync, or tear the forest down \
                 and plant it again",
                record.id,
                record.jetstream.sync_policy()
            )
        } else if record.network.is_some()
            && record.binaries.engine_kind() == Some(EngineKind::Nimsforest)
            && !self.args.accept_exposure
        {
            EXPOSURE_MESSAGE.to_owned()
        } else {
            return Ok(());
        };
        Err(CliError::usage(message))
    }
}

/// Returns the output of `plant --dry-run`.
fn dry_run_output<P: MachineProvisioning>(
    provider: &P,
    (record, nodes_to_create): (&ForestRegistryRecord<P::Binaries>, &[NodeId]),
    prepared: &P::Preflight,
) -> Result<CliCommandResult, CliError> {
    let nodes = record.members.iter().map(|node| PerNodeCommandResult {
        node_id: node.to_string(),
        ip: record.address(node).map(|ip| ip.to_string()).unwrap_or_default(),
        status: "planned".to_owned(),
    });
    let mut report = MultiNodeCommandReport::new(&record.id, "plant", nodes.collect(), None);
    report.machines = provider.describe_machines(record, nodes_to_create, prepared)?;
    let text = match provider.preview(record, prepared)? {
        Some((details, text)) => {
            report.plan = Some(details);
            text
        }
        None if !report.machines.is_empty() => {
            format!("would plant forest {}:\n{}", record.id, render_machine_installs(&report.machines))
        }
        None => format!("would plant forest {}:\n{}", record.id, report.render_table()),
    };
    Ok(CliCommandResult::new(&report, text))
}

/// Builds the output of `plant`. `resume_command` is the command that resumes an unfinished plant.
async fn build_output<P: MachineProvisioning + ProviderExtras>(
    provider: &P,
    forest: &ForestId,
    outcome: &ProvisionOutcome,
    resume_command: &str,
) -> CliCommandResult {
    let nodes = outcome.nodes.iter().map(|node| PerNodeCommandResult {
        node_id: node.to_string(),
        ip: outcome.addresses.get(node).map(ToString::to_string).unwrap_or_default(),
        status: outcome
            .wait_outcomes
            .get(node)
            .map_or("planned", |wait_outcome| wait_outcome.status_label())
            .to_owned(),
    });
    let problem = outcome.to_error(resume_command);
    let report = MultiNodeCommandReport::new(forest, "plant", nodes.collect(), problem.as_ref());
    let mut text = report.render_table();
    if problem.is_none() {
        // Only local nodes accept clients directly. Remote nodes need a tunnel.
        let local = outcome.addresses.iter().filter(|(_, ip)| ip.is_loopback());
        let local: Vec<NodeProbeAddress> =
            local.map(|(node, ip)| NodeProbeAddress::with_default_ports(node.clone(), *ip)).collect();
        let client_hint = match format_client_hint(&client_urls(&provider.http().probe_all(&local).await)) {
            client_hint if client_hint.is_empty() => {
                format!("\n\nclients:  morpheus connect {forest}\nhealth:   morpheus status {forest}")
            }
            client_hint => client_hint,
        };
        text = format!("{forest} is ready\n{text}{client_hint}");
    }
    let report = report.with_cost(provider.cost().await, &mut text);
    CliCommandResult::new(&report, text).with_error(problem)
}

/// Returns the client URLs and a sample `nats` command, or an empty string if there is no URL.
pub(super) fn format_client_hint(urls: &[String]) -> String {
    match urls.first() {
        None => String::new(),
        Some(first) => {
            format!("\n\nclients:  {}\ntry:      nats --server {first} pub hello world", urls.join(","))
        }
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
            (Some(MachineProviderKind::Local), Some(5))
        );
        assert_eq!(parse_target_and_size(&[PlantCommandPositionalArg::Medium]).unwrap(), (None, Some(3)));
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
