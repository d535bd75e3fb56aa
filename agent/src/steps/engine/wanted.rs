//! What should be with the engine, by the settings and what was seen. Writes nothing.

use std::net::SocketAddr;
use std::path::Path;

use forest_core::address::Address;
use forest_core::reason::Reason;
use forest_core::registry::Node;
use forest_core::secrets::{Record, Stage};

use crate::cluster::machine::{EnginePlan, Wait, expected};
use crate::cluster::marker::Phase;
use crate::cluster::situation::Situation;
use crate::engine::certificate::{Certificates, Tls};
use crate::engine::nats_config::{Cluster, NatsConfig, Role};
use crate::engine::planned::Planned;
use crate::engine::{gifts, nats_server, nimsforest, routes};
use crate::fault::Fault;
use crate::node::{Limits, Seen};
use crate::settings::{EngineKind, Settings};

/// What should be with the engine.
pub(super) enum Wanted {
    Run(Box<Run>),
    /// NimsForest starts on an empty store, this once: for this reason no server could make its store ready later.
    Alone(Box<Planned>, Fault),
    /// It joins once it is its turn, which those lose who are named; it will expect so many voters, or be alone.
    Turn(Vec<String>, Option<usize>),
    /// It founds the group once this node is the founder's partner.
    Pair,
    /// It is not started, for this reason; one that runs is left alone.
    Hold(Fault),
    /// It does not run, for this reason; one that runs is stopped.
    Displaced(Fault),
    /// It does not run, for this reason.
    Stop(String),
    /// The same, but it lets its clients go first.
    Retire(String),
}

/// The nats-server that is to run: the engine itself, or the one in NimsForest's place.
#[derive(Clone, Copy)]
pub(super) struct Server<'a> {
    pub(super) program: &'a Path,
    /// See [`needs_door`](crate::jetstream::version::needs_door).
    pub(super) has_door: bool,
}

/// A start, or a run, of the engine.
pub(super) struct Run {
    pub(super) planned: Planned,
    /// NimsForest, which takes that one's place, where this node is to run it.
    pub(super) application: Option<Planned>,
    /// Those that the configuration bears: worked out anew, they would follow the free space of the moment, and
    /// no server takes other ones while it runs.
    pub(super) limits: Limits,
    /// What is to be noted first: the founding, and how far this node has come.
    pub(super) note: Option<(String, Phase)>,
    /// It has joined, and others may.
    pub(super) ends_turn: bool,
    /// It starts after the server that takes routes there.
    pub(super) after: Option<SocketAddr>,
}

impl Run {
    /// The plan by which a process of this kind runs, if there is one.
    pub(super) fn by(&self, runs: Option<EngineKind>) -> Option<&Planned> {
        match runs? {
            EngineKind::NatsServer => Some(&self.planned),
            EngineKind::Nimsforest => self.application.as_ref(),
        }
    }
}

/// What should be with the engine, by the settings and what was seen. Writes nothing.
///
/// # Errors
/// `engine_waits_for_registry` while neither a fresh registry nor a kept one is there; why a plan cannot be made.
///
pub(super) fn wanted(
    settings: &Settings,
    server: Result<Server<'_>, Fault>,
    seen: &Seen,
    renewed: bool,
    certificates: &Certificates,
) -> Result<Wanted, Fault> {
    if let Some(since) = &seen.removed {
        return Ok(Wanted::Stop(format!("the node was taken out on purpose at {since}")));
    }
    if let Some(since) = retired(settings, seen) {
        return Ok(Wanted::Retire(format!("the node leaves for good, since {since}")));
    }
    if seen.registry.is_none() {
        let message =
            "the registry was never read, and no copy of it is kept; a start now could make a lone node";
        return Err(Fault::new(Reason::EngineWaitsForRegistry, message));
    }
    let Some(address) = seen.address else {
        return Err(Fault::new(Reason::AddressNone, "the node's address is not known"));
    };
    let situation = Situation::of(settings, seen)?;
    let given = |planned: Planned| -> Result<Planned, Fault> {
        let secrets = seen.secrets.as_ref().map(|read| &read.secrets);
        Ok(Planned { command: gifts::give(planned.command, settings, secrets)?, ..planned })
    };
    let followed = seen.followed();
    let plan = |lone| given(nimsforest_plan(settings, &followed.others, address, lone)?);
    let server = match server {
        Ok(server) => server,
        Err(fault) if situation.is_new() && situation.plan.engine == EnginePlan::Run => {
            // With nobody to make up a quorum with, a lone node that expects a cluster would never elect a leader.
            return Ok(Wanted::Alone(Box::new(plan(nimsforest::Lone::Standalone)?), fault));
        }
        Err(fault) => return Ok(Wanted::Hold(fault)),
    };
    let unknown = || {
        let message = "how much the running engine may store is not known yet: it has not answered";
        Wanted::Hold(Fault::new(Reason::EngineStarting, message))
    };
    if situation.is_alone_for_good(settings) {
        let Some(limits) = limits(settings, seen)? else { return Ok(unknown()) };
        let planned = server_plan(settings, server, limits, true, None);
        let application = Some(plan(nimsforest::Lone::Standalone)?);
        let run = Run { planned, application, limits, note: None, ends_turn: false, after: None };
        return Ok(Wanted::Run(Box::new(run)));
    }
    match (&situation.plan.engine, &situation.record) {
        (EnginePlan::Wait(Wait::Standalone), _) if settings.engine.kind == EngineKind::Nimsforest => {
            let advice = "NimsForest began alone here, and goes on only alone: let the other nodes leave the forest \
                          (morpheus shrink), and it starts by itself";
            Ok(Wanted::Hold(Wait::Standalone.fault().advise(advice)))
        }
        (EnginePlan::Wait(wait), _) => Ok(Wanted::Hold(wait.fault())),
        (EnginePlan::TakeTurn(stale), _) => {
            Ok(Wanted::Turn(stale.clone(), expected(situation.nodes.len(), situation.is_new())))
        }
        (EnginePlan::Pair, _) => Ok(Wanted::Pair),
        (EnginePlan::Yield(node), _) => Ok(Wanted::Stop(format!(
            "it is {node}'s turn to join the group, and this one has not joined yet"
        ))),
        (EnginePlan::Run, None) => Ok(Wanted::Hold(Wait::Secrets.fault())),
        (EnginePlan::Run, Some(record)) => {
            let note = situation.plan.phase.map(|phase| (record.founding.clone(), phase));
            let Some(limits) = limits(settings, seen)? else { return Ok(unknown()) };
            let tls = certificates.current(record, address)?;
            let routes = Routes { address, renewed, tls: tls.as_ref() };
            let planned = member_plan(settings, server, &situation, record, limits, routes);
            // What is given is for the engine, and not for the server in its place.
            let is_engine = settings.engine.kind == EngineKind::NatsServer;
            let planned = if is_engine { given(planned)? } else { planned };
            let application = seen.is_active(settings).then(|| plan(nimsforest::Lone::Listen)).transpose()?;
            let ends_turn = situation.plan.ends_turn;
            let run = Run { planned, application, limits, note, ends_turn, after: situation.founder };
            Ok(Wanted::Run(Box::new(run)))
        }
    }
}

/// How much the engine may store: what it says itself, or what is kept. `None`: nothing is, and it runs and has not
/// been asked yet.
fn limits(settings: &Settings, seen: &Seen) -> Result<Option<Limits>, Fault> {
    // NimsForest's own are others, and are no configuration's.
    let runs = seen.runs_server(settings);
    let answers = runs && seen.view.answers == seen.engine.pid;
    if let Some(limits) = seen.view.limits.filter(|_| answers) {
        return Ok(Some(limits));
    }
    match Limits::kept(settings)? {
        None if runs && !answers => Ok(None),
        _ => Limits::kept_or_derived(settings).map(Some),
    }
}

/// Since when this node leaves, where nothing is left on it that has to be kept.
fn retired(settings: &Settings, seen: &Seen) -> Option<String> {
    let leaving = seen.record()?.leaving.as_ref()?;
    let due = leaving.node == settings.node.as_str() && leaving.stage >= Stage::Stopping;
    due.then(|| leaving.since.clone())
}

/// How a member gets to the others.
struct Routes<'a> {
    address: Address,
    /// See [`routes::dials`].
    renewed: bool,
    tls: Option<&'a Tls>,
}

/// A member of the forest's group. Beside NimsForest nobody asks for a password, for it knows none.
fn member_plan(
    settings: &Settings,
    server: Server<'_>,
    situation: &Situation,
    record: &Record,
    limits: Limits,
    Routes { address, renewed, tls }: Routes<'_>,
) -> Planned {
    let (force, listen) = (record.in_force(), settings.listen);
    let asks = settings.engine.kind == EngineKind::NatsServer;
    let dial = if asks { routes::dials(record, renewed) } else { Vec::new() };
    let takes_streams = record.leaving.as_ref().is_none_or(|leaving| leaving.node != settings.node.as_str());
    let cluster = Cluster {
        name: settings.forest.as_str(),
        listen: listen.cluster,
        advertise: SocketAddr::new(address.ip(), listen.cluster.port()),
        routes: &situation.routes,
        expects: situation.plan.expects.unwrap_or_default(),
        route: asks.then_some(force.accept),
        dial: &dial,
        sys: force.sys,
        tls,
    };
    server_plan(settings, server, limits, takes_streams, Some(cluster))
}

fn server_plan(
    settings: &Settings,
    Server { program, has_door }: Server<'_>,
    limits: Limits,
    takes_streams: bool,
    cluster: Option<Cluster<'_>>,
) -> Planned {
    let (engine, listen) = (&settings.engine, settings.listen);
    let config = NatsConfig {
        name: settings.node.as_str(),
        role: Role::Engine { monitor: listen.monitor, takes_streams, has_door },
        client: listen.client,
        store_dir: &engine.data_dir,
        limits,
        cluster,
    };
    let file = settings.runtime_dir.join(nats_server::FILE_NAME);
    let command = nats_server::command(program, &file, &engine.data_dir)
        .run_by(engine.user.as_deref(), Some(&engine.data_dir));
    let beside = cluster.and_then(|cluster| cluster.tls).map(Tls::files).unwrap_or_default();
    Planned { command, file, text: config.render(), beside }
}

fn nimsforest_plan(
    settings: &Settings,
    others: &[Node],
    address: Address,
    lone: nimsforest::Lone,
) -> Result<Planned, Fault> {
    let first = nimsforest::own_ipv6()?;
    let text = nimsforest::view(&settings.forest, &settings.node, address, first, others, lone);
    let file = settings.runtime_dir.join(nimsforest::FILE_NAME);
    let command = nimsforest::command(nimsforest::Paths {
        binary: &settings.engine.binary,
        node_info: &settings.node_info,
        view: &file,
        data_dir: &settings.engine.data_dir,
    });
    let command = command.run_by(settings.engine.user.as_deref(), Some(&settings.engine.data_dir));
    Ok(Planned { command, text: text.into(), file, beside: Vec::new() })
}
