//! Computes the engine's desired state from the settings and the observed state. Writes nothing.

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

/// The engine's desired state.
pub(super) enum Wanted {
    Run(Box<Run>),
    /// Start NimsForest once on an empty store. The fault explains why no standby server could prepare the store for a
    /// restart.
    Alone(Box<Planned>, Fault),
    /// Acquire a join slot, revoking those of the listed nodes. The number is the expected voter count, or `None` for
    /// an exclusive slot.
    Turn(Vec<String>, Option<usize>),
    /// Become the founder's bootstrap peer.
    Pair,
    /// Do not start the engine, for this reason. A running engine is left alone.
    Hold(Fault),
    /// Stop the engine and report this fault, because another machine has this node's id.
    Displaced(Fault),
    /// Stop the engine, for this reason.
    Stop(String),
    /// Put the engine into lame duck mode and then stop it, for this reason.
    Retire(String),
}

/// The nats-server to run, either as the engine or as NimsForest's standby server.
#[derive(Clone, Copy)]
pub(super) struct Server<'a> {
    pub(super) program: &'a Path,
    /// See [`needs_door`](crate::jetstream::version::needs_door).
    pub(super) has_door: bool,
}

/// Everything needed to start the engine or keep it running.
pub(super) struct Run {
    pub(super) planned: Planned,
    /// The launch spec of NimsForest, which replaces the standby server, if this node should run it.
    pub(super) application: Option<Planned>,
    /// The storage limits in the configuration. They are fixed, because recomputed limits would vary with free space
    /// and a running server rejects changes to them.
    pub(super) limits: Limits,
    /// The bootstrap id and phase to write to the join marker first.
    pub(super) note: Option<(String, Phase)>,
    /// Whether the node has joined and must release its join slot.
    pub(super) ends_turn: bool,
    /// Route address of a server that must be listening before this one starts.
    pub(super) after: Option<SocketAddr>,
}

impl Run {
    /// Returns the launch spec for a process of this kind, if there is one.
    pub(super) fn by(&self, runs: Option<EngineKind>) -> Option<&Planned> {
        match runs? {
            EngineKind::NatsServer => Some(&self.planned),
            EngineKind::Nimsforest => self.application.as_ref(),
        }
    }
}

/// Computes the engine's desired state from the settings and the observed state. Writes nothing.
///
/// # Errors
/// Fails with `engine_waits_for_registry` if the registry has never been read and is not cached. Also fails if a launch
/// spec cannot be built.
pub(super) fn wanted(
    settings: &Settings,
    server: Result<Server<'_>, Fault>,
    seen: &Seen,
    renewed: bool,
    certificates: &Certificates,
) -> Result<Wanted, Fault> {
    if let Some(since) = &seen.removed {
        return Ok(Wanted::Stop(format!("the node was removed from the forest at {since}")));
    }
    if let Some(since) = retired(settings, seen) {
        return Ok(Wanted::Retire(format!("the node is leaving the forest (since {since})")));
    }
    if seen.registry.is_none() {
        let message =
            "the registry has not been read yet and is not cached; starting the engine now could create \
             an isolated node";
        return Err(Fault::new(Reason::EngineWaitsForRegistry, message));
    }
    let Some(address) = seen.address else {
        return Err(Fault::new(Reason::AddressNone, "the node's address is not known yet"));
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
            // Start standalone, because a single node in cluster mode has no quorum and would never elect a leader.
            return Ok(Wanted::Alone(Box::new(plan(nimsforest::Lone::Standalone)?), fault));
        }
        Err(fault) => return Ok(Wanted::Hold(fault)),
    };
    let unknown = || {
        let message = "waiting for the running engine to report its JetStream storage limits";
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
            let advice = "remove the other nodes with `morpheus shrink`: NimsForest's store on this node is \
                 standalone and cannot join a cluster. NimsForest then starts automatically";
            Ok(Wanted::Hold(Wait::Standalone.fault().advise(advice)))
        }
        (EnginePlan::Wait(wait), _) => Ok(Wanted::Hold(wait.fault())),
        (EnginePlan::TakeTurn(stale), _) => {
            Ok(Wanted::Turn(stale.clone(), expected(situation.nodes.len(), situation.is_new())))
        }
        (EnginePlan::Pair, _) => Ok(Wanted::Pair),
        (EnginePlan::Yield(node), _) => Ok(Wanted::Stop(format!(
            "{node} holds the slot to join the meta group, and this node has not joined yet"
        ))),
        (EnginePlan::Run, None) => Ok(Wanted::Hold(Wait::Secrets.fault())),
        (EnginePlan::Run, Some(record)) => {
            let note = situation.plan.phase.map(|phase| (record.founding.clone(), phase));
            let Some(limits) = limits(settings, seen)? else { return Ok(unknown()) };
            let tls = certificates.current(record, address)?;
            let routes = Routes { address, renewed, tls: tls.as_ref() };
            let planned = member_plan(settings, server, &situation, record, limits, routes);
            // The launch options apply to the engine only, and not to a standby server.
            let is_engine = settings.engine.kind == EngineKind::NatsServer;
            let planned = if is_engine { given(planned)? } else { planned };
            let application = seen.is_active(settings).then(|| plan(nimsforest::Lone::Listen)).transpose()?;
            let ends_turn = situation.plan.ends_turn;
            let run = Run { planned, application, limits, note, ends_turn, after: situation.founder };
            Ok(Wanted::Run(Box::new(run)))
        }
    }
}

/// Returns the engine's storage limits as reported by the server, or else as persisted or derived. Returns `None` if
/// none are persisted and the running server has not responded yet.
fn limits(settings: &Settings, seen: &Seen) -> Result<Option<Limits>, Fault> {
    // Ignore the limits that NimsForest reports, because they do not come from the agent's configuration.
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

/// Returns when this node began leaving, if it has been evacuated and its engine should stop.
fn retired(settings: &Settings, seen: &Seen) -> Option<String> {
    let leaving = seen.record()?.leaving.as_ref()?;
    let due = leaving.node == settings.node.as_str() && leaving.stage >= Stage::Stopping;
    due.then(|| leaving.since.clone())
}

/// The inputs for a member's route configuration.
struct Routes<'a> {
    address: Address,
    /// See [`routes::dials`].
    renewed: bool,
    tls: Option<&'a Tls>,
}

/// Returns the launch spec of a cluster member. Routes in a NimsForest cluster have no password, because NimsForest
/// cannot send one.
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
