//! Forests as the planner observes them. The tests that execute plans are in `commands::change::tests`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use forest_basics::id::NodeId;
use forest_core::health::{HealthReport, JetStreamUsageReport};
use forest_core::keys::{NodeKey, NodePublicKey, OperatorKey};
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus, Membership};
use forest_core::spec::ForestSpec;
use forest_core::spec::server_config::{ServerConfig, ServerConfigProgress, ServerConfigState};

use crate::error::CliError;
use crate::machines::{MachineDrift, NodeMachine};
use crate::observe::readiness::tests::passing_report;
use crate::observe::state::{ObservedForest, ObservedNode};
use crate::plan::members::PruneOptions;
use crate::plan::{self, Plan, Target};
use crate::share::registry_client::first_document;

/// A command's edits of the target.
pub(crate) trait TargetEdit: Fn(&mut Target, &ObservedForest) -> Result<(), CliError> + Sync {}

impl<F: Fn(&mut Target, &ObservedForest) -> Result<(), CliError> + Sync> TargetEdit for F {}

pub(crate) fn node(number: usize) -> NodeId {
    format!("grove-node-{number}").parse().unwrap()
}

pub(crate) fn new_key() -> NodePublicKey {
    NodeKey::generate().unwrap().public_key().clone()
}

pub(crate) fn spec(keys: &str) -> ForestSpec {
    ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap()
}

/// Returns the edits of `apply --prune` for a spec with these `keys`.
pub(crate) fn apply(keys: &str) -> impl TargetEdit + use<> {
    let spec = spec(keys);
    move |target: &mut Target, observed: &ObservedForest| {
        target.set_settings(spec.clone(), None, observed)?;
        target.set_server_config(ServerConfig {
            jetstream: spec.jetstream,
            options: spec.server.clone(),
            secrets: BTreeMap::new(),
        });
        target.match_members(&spec, PruneOptions { prune: true, force: false }, observed)
    }
}

/// The state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Power {
    Running,
    /// The provider can start the node again.
    Stopped,
    /// The node never answers again.
    Dead,
}

/// A machine with a node on it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ModelNode {
    pub(crate) machine: NodeMachine,
    pub(crate) power: Power,
    pub(crate) is_protected: bool,
}

/// A forest at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ModelForest {
    pub(crate) document: ForestDocument,
    pub(crate) nodes: BTreeMap<NodeId, ModelNode>,
    /// The nodes that have a tombstone.
    pub(crate) departed: BTreeSet<NodeId>,
}

impl ModelForest {
    /// Returns a healthy forest with a `machine` for each of `names`.
    pub(crate) fn on(machine: fn(String) -> NodeMachine, names: &[&str]) -> Self {
        let mut document =
            first_document(&spec("").name, "a".to_owned(), &OperatorKey::generate().unwrap()).unwrap();
        document.membership.status = ForestLifecycleStatus::Active;
        let mut nodes = BTreeMap::new();
        for (name, id) in names.iter().zip((1..).map(node)) {
            document.admit(&id, &new_key()).unwrap();
            document.membership.next_node += 1;
            let machine = machine((*name).to_owned());
            nodes.insert(id, ModelNode { machine, power: Power::Running, is_protected: false });
        }
        Self { document, nodes, departed: BTreeSet::new() }
    }

    /// Returns a healthy forest of `size` cloud servers of the type `old`.
    pub(crate) fn of(size: usize) -> Self {
        Self::on(NodeMachine::cloud, &vec!["old"; size])
    }

    pub(crate) fn with_power(mut self, number: usize, power: Power) -> Self {
        self.node_mut(&node(number)).power = power;
        self
    }

    pub(crate) fn node_mut(&mut self, id: &NodeId) -> &mut ModelNode {
        self.nodes.get_mut(id).unwrap()
    }

    pub(crate) fn nodes_with(&self, power: Power) -> Vec<NodeId> {
        let nodes = self.nodes.iter().filter(|(id, node)| node.power == power && !self.departed.contains(id));
        nodes.map(|(id, _)| id.clone()).collect()
    }

    fn membership(&self) -> &Membership {
        &self.document.membership
    }

    fn report(&self, id: &NodeId) -> HealthReport {
        static PASSING: LazyLock<HealthReport> = LazyLock::new(|| passing_report("ready"));
        HealthReport {
            node_id: id.clone(),
            leader: self.nodes_with(Power::Running).first().map(ToString::to_string),
            server_config: Some(ServerConfigProgress {
                counter: self.document.counter,
                state: ServerConfigState::Applied,
            }),
            jetstream: Some(JetStreamUsageReport::default()),
            ..PASSING.clone()
        }
    }

    pub(crate) fn observe(&self) -> ObservedForest {
        let mut observed = ObservedForest::new(self.document.clone());
        for id in &self.membership().ids() {
            let node = self.nodes.get(id);
            let is_departing = self.departed.contains(id);
            observed.nodes.entry(id.clone()).or_insert_with(|| ObservedNode {
                machine: node.map(|node| node.machine.clone()),
                is_protected: node.is_some_and(|node| node.is_protected),
                is_registered: node.is_some(),
                hosts_witness: false,
                is_departing,
                report: node.filter(|node| node.power == Power::Running).map(|_| self.report(id)),
            });
        }
        observed
    }

    /// Like [`Self::observe`], with what the provider finds for a repair.
    pub(crate) fn inspect(&self) -> ObservedForest {
        let mut without_store = self.membership().ids();
        without_store.retain(|id| !self.nodes.contains_key(id) && !self.departed.contains(id));
        let drift = MachineDrift {
            stopped: self.nodes_with(Power::Stopped),
            without_store,
            ..MachineDrift::default()
        };
        ObservedForest { drift: Some(drift), ..self.observe() }
    }
}

pub(crate) fn plan_edit(observed: &ObservedForest, edit: &dyn TargetEdit) -> Result<Plan, CliError> {
    let mut target = Target::new(observed);
    edit(&mut target, observed)?;
    plan::plan(&target, observed)
}
