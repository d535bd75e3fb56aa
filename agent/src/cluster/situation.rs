//! Collects the inputs of the membership plan from the observed state and the local disk.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_core::address::Address;
use forest_core::registry::Node;
use forest_core::secrets::Record;
use jiff::Timestamp;

use crate::cluster::machine::{Inputs, Plan, WitnessPlan, WitnessState, decide, kept_duty};
use crate::cluster::marker::MarkerFile;
use crate::cluster::witness;
use crate::engine::store::{self, Store};
use crate::fault::Fault;
use crate::node::Seen;
use crate::settings::{EngineKind, Settings};

/// Data from the share is stale once it is older than this many poll intervals plus the slack below.
const FRESH_INTERVALS: u32 = 3;
const FRESH_SLACK: Duration = Duration::from_secs(5);
/// Maximum time that the founder waits for a bootstrap peer. Starting a witness costs less than waiting longer.
const PAIRING: Duration = Duration::from_secs(10);

/// The membership plan and the inputs that it was derived from.
#[derive(Debug, Clone)]
pub struct Situation {
    /// The planned actions.
    pub plan: Plan,
    /// The cluster record, if it is known.
    pub record: Option<Record>,
    /// The nodes of the forest, except those that were deliberately removed.
    pub nodes: BTreeSet<String>,
    /// Route addresses to put in the server configuration, including this node's own.
    pub routes: Vec<SocketAddr>,
    /// The founder's route address, if this node is its bootstrap peer.
    pub founder: Option<SocketAddr>,
    store: Store,
    has_peers: bool,
}

impl Situation {
    /// Computes the current plan. Reads this node's join marker and inspects its stores.
    ///
    /// # Errors
    /// Fails if a store or the marker cannot be read, because no decision is safe without them.
    pub fn of(settings: &Settings, seen: &Seen) -> Result<Self, Fault> {
        let stale = seen.turns.stale(Instant::now());
        let record = seen.secrets.as_ref().and_then(|read| read.secrets.record().cloned());
        let marker = MarkerFile::new(settings).look()?;
        let followed = seen.followed();
        let nodes = followed.names();
        let duty = record.as_ref().and_then(|record| kept_duty(record, settings.node.as_str()));
        let stored = match duty {
            Some(duty) => store::look(&witness::store_dir(settings, &duty.name))? != Store::Empty,
            None => false,
        };
        let store = store::look(&settings.engine.data_dir)?;
        let view = &seen.view;
        let plan = decide(&Inputs {
            me: settings.node.as_str(),
            nodes: &nodes,
            record: record.as_ref(),
            fresh: is_fresh(settings, seen),
            marker: marker.as_ref(),
            store,
            engine_runs: seen.engine.pid.is_some(),
            witness: WitnessState { runs: seen.witness.active, stored },
            member_reports_leader: view.member.is_some(),
            stale: &stale,
            overdue: record.as_ref().is_some_and(is_overdue),
            own_reports_leader: view.own_leader.is_some() && view.answers == seen.engine.pid,
            group: view.group.as_ref(),
        });
        let mut plan = plan;
        let has_peers = !followed.others.is_empty();
        let beside = has_peers && settings.engine.kind == EngineKind::Nimsforest;
        if plan.witness == WitnessPlan::Take && beside && !seen.is_active(settings) {
            // With fewer than three nodes, all data is on the node that runs NimsForest, so the witness belongs there
            // too.
            plan.witness = WitnessPlan::Leave;
        }
        let founder = followed.others.iter().find(|node| plan.beside.as_deref() == Some(node.id.as_str()));
        let listed =
            if plan.alone { founder.map_or(&[][..], std::slice::from_ref) } else { &followed.others };
        let (routes, founder) = (routes(settings, seen.address, listed), founder.map(Node::routes));
        Ok(Self { routes, founder, plan, record, nodes, store, has_peers })
    }

    /// Returns whether the engine will bootstrap a meta group. Otherwise an engine with an empty store joins one.
    #[must_use]
    pub fn founds(&self) -> bool {
        self.store == Store::Empty && self.plan.alone
    }

    /// Returns whether this is a NimsForest that started standalone and has no peers. It keeps running standalone.
    #[must_use]
    pub fn is_alone_for_good(&self, settings: &Settings) -> bool {
        let began_alone = self.store == Store::Standalone && !self.has_peers;
        began_alone && settings.engine.kind == EngineKind::Nimsforest
    }

    /// Returns whether the engine's store is empty.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.store == Store::Empty
    }
}

/// Returns whether the wait for a bootstrap peer has timed out. A new machine's clock may jump in either direction,
/// which also ends the wait.
fn is_overdue(record: &Record) -> bool {
    record.founded_at.is_none_or(|at| Timestamp::now().duration_since(at).unsigned_abs() >= PAIRING)
}

/// Returns the sorted route addresses of the engines on this node and on `others`.
pub(crate) fn routes(settings: &Settings, own: Option<Address>, others: &[Node]) -> Vec<SocketAddr> {
    let own = own.map(|own| SocketAddr::new(own.ip(), settings.listen.cluster.port()));
    let routes: BTreeSet<_> = own.into_iter().chain(others.iter().map(Node::routes)).collect();
    routes.into_iter().collect()
}

/// Returns whether both the registry and the cluster record were read recently.
pub(crate) fn is_fresh(settings: &Settings, seen: &Seen) -> bool {
    let limit = settings.poll_interval * FRESH_INTERVALS + FRESH_SLACK;
    let recent = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() <= limit);
    recent(seen.registry.as_ref().and_then(|read| read.at))
        && recent(seen.secrets.as_ref().and_then(|read| read.at))
}
