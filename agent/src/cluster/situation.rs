//! The inputs of the decision, gathered: what was seen, and what lies on this machine's own disk.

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

/// What was read longer ago than so many intervals, and this, is no fresh knowledge.
const FRESH_INTERVALS: u32 = 3;
const FRESH_SLACK: Duration = Duration::from_secs(5);
/// So long a founder waits for those that were planted with it. Going by way of a witness costs less than waiting longer.
const PAIRING: Duration = Duration::from_secs(10);

/// The decision, and what it was made of.
#[derive(Debug, Clone)]
pub struct Situation {
    /// What is to be done.
    pub plan: Plan,
    /// The founding, if it is known.
    pub record: Option<Record>,
    /// The nodes of the forest, but those taken out on purpose.
    pub nodes: BTreeSet<String>,
    /// Where the servers that are to be listed take routes, this one's too.
    pub routes: Vec<SocketAddr>,
    /// Where the founder's does, whose partner this node is.
    pub founder: Option<SocketAddr>,
    store: Store,
    has_peers: bool,
}

impl Situation {
    /// As it is now. Reads the markers and the stores of this node.
    ///
    /// # Errors
    /// A store or a marker cannot be read: then nothing must be decided on it.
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
            // With fewer than three nodes all lies where NimsForest runs: what it needs to go on is to be there, too.
            plan.witness = WitnessPlan::Leave;
        }
        let founder = followed.others.iter().find(|node| plan.beside.as_deref() == Some(node.id.as_str()));
        let listed =
            if plan.alone { founder.map_or(&[][..], std::slice::from_ref) } else { &followed.others };
        let (routes, founder) = (routes(settings, seen.address, listed), founder.map(Node::routes));
        Ok(Self { routes, founder, plan, record, nodes, store, has_peers })
    }

    /// Is the engine to found a group? One whose store is new joins else.
    #[must_use]
    pub fn founds(&self) -> bool {
        self.store == Store::Empty && self.plan.alone
    }

    /// Is this a NimsForest that began without a cluster, and has no peers? It goes on as it is.
    #[must_use]
    pub fn is_alone_for_good(&self, settings: &Settings) -> bool {
        let began_alone = self.store == Store::Standalone && !self.has_peers;
        began_alone && settings.engine.kind == EngineKind::Nimsforest
    }

    /// Is the engine's store new?
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.store == Store::Empty
    }
}

/// The clock of a new machine may be set meanwhile, either way: that ends the waiting too.
fn is_overdue(record: &Record) -> bool {
    record.founded_at.is_none_or(|at| Timestamp::now().duration_since(at).unsigned_abs() >= PAIRING)
}

/// Where the engines of this node and of `others` take routes.
pub(crate) fn routes(settings: &Settings, own: Option<Address>, others: &[Node]) -> Vec<SocketAddr> {
    let own = own.map(|own| SocketAddr::new(own.ip(), settings.listen.cluster.port()));
    let routes: BTreeSet<_> = own.into_iter().chain(others.iter().map(Node::routes)).collect();
    routes.into_iter().collect()
}

/// Were registry and secrets read just now?
pub(crate) fn is_fresh(settings: &Settings, seen: &Seen) -> bool {
    let limit = settings.poll_interval * FRESH_INTERVALS + FRESH_SLACK;
    let recent = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() <= limit);
    recent(seen.registry.as_ref().and_then(|read| read.at))
        && recent(seen.secrets.as_ref().and_then(|read| read.at))
}
