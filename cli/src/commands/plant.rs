//! `morpheus plant`: creates a forest and waits until its nodes are healthy.

use std::ffi::OsStr;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Args, ValueEnum};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::args::{self, Monitoring, Timeout};
use crate::config::{Config, EngineKind, Provider as Place, find};
use crate::failure::Failure;
use crate::forest::gifts::Brought;
use crate::forest::planting::{Outcome, Planting};
use crate::forest::probe::Target;
use crate::forest::provider::{Provider, change};
use crate::forest::record::{self, Plan, Request, Worker};
use crate::forest::report::{ActionReport, NodeAction, client_urls};
use crate::forest::server_download::ServerDownloader;
use crate::names;
use crate::provider::{self, Anywhere, Context};
use crate::ui::Done;
use crate::ui::interrupt::Halfway;

/// A positional argument of `plant`: a target, a size or an SSH destination.
#[derive(Debug, Clone, PartialEq, Eq, ValueEnum)]
pub enum Word {
    /// New machines at the cloud provider
    Cloud,
    /// This machine
    Local,
    /// Existing machines, listed as user@host; each becomes a node
    Ssh,
    /// 1 node
    Small,
    /// 3 nodes
    Medium,
    /// 5 nodes
    Large,
    /// The SSH destination of an existing machine.
    #[value(skip)]
    Machine(String),
}

/// Parses a [`Word`]. An argument that contains `@` is an ssh destination.
#[derive(Debug, Clone)]
struct Words;

impl TypedValueParser for Words {
    type Value = Word;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Word, clap::Error> {
        match value.to_str().filter(|text| text.contains('@')) {
            Some(machine) => Ok(Word::Machine(machine.to_owned())),
            None => EnumValueParser::<Word>::new().parse_ref(command, arg, value),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Word::value_variants().iter().filter_map(ValueEnum::to_possible_value)))
    }
}

/// Arguments of `morpheus plant`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus plant local medium --name grove
  morpheus plant ssh root@host1 root@host2 root@host3")]
pub struct Plant {
    /// Target (local, ssh or cloud) and size (small is 1 node, medium 3, large 5)
    #[arg(value_name = "TARGET|SIZE", num_args = 0.., value_parser = Words)]
    pub words: Vec<Word>,
    /// Number of nodes, instead of a size
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    pub nodes: Option<u8>,
    /// Name of the forest (default: a generated name)
    #[arg(long, value_name = "NAME", value_parser = args::forest_name)]
    pub name: Option<ForestId>,
    /// Access to the unauthenticated NATS monitoring port (8222) of remote machines: open to any address
    /// (default), or closed to all but the forest's nodes
    #[arg(long, value_name = "open|closed", hide_possible_values = true)]
    pub monitoring: Option<Monitoring>,
    /// Show what would be created, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// How long to wait until all nodes are healthy
    #[command(flatten)]
    pub timeout: Timeout,
    /// Binaries that the nodes run
    #[command(flatten)]
    pub programs: args::Programs,
    /// Environment variables and files for the engines
    #[command(flatten)]
    pub gifts: args::Gifts,
}

/// The error message for when neither the command line nor the configuration names a target.
const WAYS: &str = "specify a target: local, ssh or cloud
  morpheus plant local                       on this machine; needs only nats-server
  morpheus plant ssh root@a root@b root@c    on existing machines
  morpheus plant cloud                       on new machines at a cloud provider
ssh and cloud need a configuration file; create it with `morpheus init`";
/// The error message for when a size is given together with a list of machines.
const ONE_EACH: &str = "each listed machine becomes one node, so omit the size and --nodes";

pub(super) async fn run(args: &Plant, cx: &Context<'_>) -> Result<Done, Failure> {
    let config = match find(cx.named, cx.env).path {
        Some(path) => Config::load(&path, cx.env)?,
        None => Config::default(),
    };
    let (place, size) = words(&args.words)?;
    let mut programs = args.programs.clone();
    programs.machines.extend(args.words.iter().filter_map(|word| match word {
        Word::Machine(machine) => Some(machine.clone()),
        _ => None,
    }));
    let count = match u8::try_from(programs.machines.len()).unwrap_or(u8::MAX) {
        0 => count(size, args.nodes)?,
        _ if place != Some(Place::Ssh) => {
            return Err(Failure::new(Reason::Usage, "machines can be listed only with `morpheus plant ssh`"));
        }
        _ if size.or(args.nodes).is_some() => return Err(Failure::new(Reason::Usage, ONE_EACH)),
        machines => machines,
    };
    let place = place.or(config.provider).ok_or_else(|| Failure::new(Reason::Usage, WAYS))?;
    provider::at(place, config.engine, &Wish { args, programs, count }, cx).await
}

fn words(words: &[Word]) -> Result<(Option<Place>, Option<u8>), Failure> {
    let (mut place, mut size) = (None, None);
    for word in words {
        let before = match word {
            Word::Cloud => place.replace(Place::Hetzner).is_some(),
            Word::Local => place.replace(Place::Local).is_some(),
            Word::Ssh => place.replace(Place::Ssh).is_some(),
            Word::Machine(_) => false,
            Word::Small => size.replace(1).is_some(),
            Word::Medium => size.replace(3).is_some(),
            Word::Large => size.replace(5).is_some(),
        };
        if before {
            let message = "specify at most one target (cloud, local, ssh) and one size (small, medium, large)";
            return Err(Failure::new(Reason::Usage, message));
        }
    }
    Ok((place, size))
}

fn count(size: Option<u8>, nodes: Option<u8>) -> Result<u8, Failure> {
    match (size, nodes) {
        (Some(_), Some(_)) => {
            Err(Failure::new(Reason::Usage, "specify either a size or --nodes, not both"))
        }
        (size, nodes) => Ok(size.or(nodes).unwrap_or(1)),
    }
}

/// The forest that the operator asked for.
struct Wish<'a> {
    args: &'a Plant,
    programs: args::Programs,
    count: u8,
}

impl Anywhere for Wish<'_> {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        taken: &[String],
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let (args, registry) = (self.args, provider.read()?);
        let forest = self.name(&registry, taken)?;
        let downloader = ServerDownloader { ui: cx.ui, env: cx.env, dry_run: args.dry_run };
        let prepared = provider
            .prepare(&registry, &forest, None, usize::from(self.count), &self.programs, downloader)
            .await?;
        let brought = Brought::read(&args.gifts, cx.env)?;
        let request = |registry: &Registry| {
            let request = provider.request(registry, &forest, &prepared)?;
            let (monitoring, gifts) = (args.monitoring.unwrap_or_default(), brought.gifts.clone());
            Ok::<_, Failure>(Request { count: self.count, monitoring, gifts, ..request })
        };
        // Compute the record without storing it, so that a name conflict is found before anything costs money.
        let (_, plan, nodes) = record::plant(&registry, &forest, &request(&registry)?, &Worker::current())?;
        self.fits(&plan, &brought)?;
        provider.is_free(&plan, &nodes).await?;
        if args.dry_run {
            return preview(provider, &plan, &prepared);
        }
        for note in provider.notes(&prepared) {
            cx.ui.tell(&format!("note: {note}"));
        }
        let _held = provider.hold(&forest, true)?;
        let mut progress = cx.ui.progress();
        let words = format!("--nodes {} --name {forest}{}", self.count, args.gifts.again());
        let next = P::resume(progress.again(&[("--name", forest.as_str())]), &words);
        let undo = Some(format!("morpheus teardown {forest}"));
        progress.leaves(Halfway { rest: P::rest(&forest), next: next.clone(), undo });
        let recorded = change(provider, |registry| {
            record::plant(registry, &forest, &request(registry)?, &Worker::current())
        })?;
        let limit = args.timeout.or(P::PLANTING);
        let planting = Planting { provider, prepared: &prepared, brought: &brought, limit };
        let outcome = planting.run(recorded, &mut progress).await;
        Ok(done(provider, &forest, &outcome, &next).await)
    }
}

impl Wish<'_> {
    fn name(&self, registry: &Registry, taken: &[String]) -> Result<ForestId, Failure> {
        let is_elsewhere = |name: &ForestId| taken.iter().any(|taken| taken == name.as_str());
        let Some(name) = &self.args.name else {
            let here = registry.forest_names();
            let is_taken =
                |name: &ForestId| is_elsewhere(name) || here.iter().any(|here| here == name.as_str());
            return Ok(names::fresh(rand::random(), is_taken));
        };
        if is_elsewhere(name) {
            let message = format!("a local forest named {name} already exists; choose another --name");
            return Err(Failure::new(Reason::NameTaken, message));
        }
        Ok(name.clone())
    }

    /// Rejects options that do not apply to this kind of forest, or that contradict the interrupted plant being
    /// resumed.
    fn fits<P: record::Programs>(&self, plan: &Plan<P>, brought: &Brought) -> Result<(), Failure> {
        let message = if plan.programs.engine() == Some(EngineKind::NatsServer)
            && !brought.contents.is_empty()
        {
            "--file applies only to NimsForest; nats-server reads no additional files".to_owned()
        } else if self.args.monitoring.is_some() && plan.network.is_some() {
            "--monitoring applies only to remote machines; local nodes listen on loopback"
                .to_owned()
        } else if self.args.monitoring.is_some_and(|wished| wished != plan.monitoring) {
            format!(
                "the unfinished plant of forest {} used a different --monitoring value; resume without \
                 --monitoring, or tear the forest down and plant it again",
                plan.id
            )
        } else {
            return Ok(());
        };
        Err(Failure::new(Reason::Usage, message))
    }
}

/// Returns the output of a dry run.
fn preview<P: Provider>(
    provider: &P,
    plan: &Plan<P::Programs>,
    prepared: &P::Prepared,
) -> Result<Done, Failure> {
    let nodes = plan.members.iter().map(|node| NodeAction {
        node_id: node.to_string(),
        ip: plan.address(node).map(|ip| ip.to_string()).unwrap_or_default(),
        status: "planned".to_owned(),
    });
    let mut report = ActionReport::new(&plan.id, "plant", nodes.collect(), None);
    let text = match provider.preview(plan, prepared)? {
        Some((details, text)) => {
            report.plan = Some(details);
            text
        }
        None => format!("would plant forest {}:\n{}", plan.id, report.table()),
    };
    Ok(Done::new(super::json(&report), text))
}

/// Builds the output of the command. `resume_command` is the command that resumes an unfinished plant.
async fn done<P: Provider>(provider: &P, forest: &ForestId, outcome: &Outcome, next: &str) -> Done {
    let nodes = outcome.nodes.iter().map(|node| NodeAction {
        node_id: node.to_string(),
        ip: outcome.addresses.get(node).map(ToString::to_string).unwrap_or_default(),
        status: outcome.ends.get(node).map_or("planned", |end| end.word()).to_owned(),
    });
    let problem = outcome.problem(next);
    let report = ActionReport::new(forest, "plant", nodes.collect(), problem.as_ref());
    let mut text = report.table();
    if problem.is_none() {
        // Only local nodes accept clients directly. Remote nodes need a tunnel.
        let here = outcome.addresses.iter().filter(|(_, ip)| ip.is_loopback());
        let here: Vec<Target> = here.map(|(node, ip)| Target::at(node.clone(), *ip)).collect();
        let way = match connect(&client_urls(&provider.http().look(&here).await)) {
            way if way.is_empty() => {
                format!("\n\nclients:  morpheus connect {forest}\nhealth:   morpheus status {forest}")
            }
            way => way,
        };
        text = format!("{forest} is ready\n{text}{way}");
    }
    let report = report.billed(provider.bill().await, &mut text);
    Done::new(super::json(&report), text).with_problem(problem)
}

/// Returns the client URLs and a sample `nats` command, or an empty string if there is no URL.
pub(super) fn connect(urls: &[String]) -> String {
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
    fn target_and_size_may_each_be_given_only_once() {
        assert_eq!(words(&[Word::Local, Word::Large]).unwrap(), (Some(Place::Local), Some(5)));
        assert_eq!(words(&[Word::Medium]).unwrap(), (None, Some(3)));
        for wrong in [[Word::Local, Word::Cloud], [Word::Small, Word::Large]] {
            assert_eq!(words(&wrong).unwrap_err().reason, Reason::Usage);
        }
        assert_eq!((count(None, None), count(None, Some(7)), count(Some(3), None)), (Ok(1), Ok(7), Ok(3)));
        assert_eq!(count(Some(3), Some(3)).unwrap_err().reason, Reason::Usage);
    }
}
