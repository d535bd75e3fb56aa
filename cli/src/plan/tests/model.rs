//! A model of a forest's machines and of the executor. The target, the planner and the journal are the real ones.
//!
//! A run keeps a copy of the forest after every side effect and every signature. Each copy is what a kill at that point
//! would leave behind.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::LazyLock;

use forest_core::binary::EngineKind;
use forest_core::engine_files::EngineFiles;
use forest_core::health::{GateState, HealthReport, JetStreamUsageReport, NimsforestRole, RunningBinaries};
use forest_core::id::NodeId;
use forest_core::node_key::{NodeKey, NodePublicKey};
use forest_core::server_config::{ServerConfig, ServerConfigProgress, ServerConfigState};
use forest_core::signed_document::{
    ForestDocument, MemberState, Membership, OperationOutcome, OperationRecord, OperatorKey,
};
use forest_core::spec::ForestSpec;
use jiff::Timestamp;

use crate::error::CliError;
use crate::machines::{MachineDrift, NodeMachine};
use crate::observe::readiness::tests::passing_report;
use crate::observe::state::{ObservedForest, ObservedNode};
use crate::plan::task::Task;
use crate::plan::{
    self, NodeChange, NodeRemoval, NodeStart, Operation, Plan, RollingChange, Target, journal,
};
use crate::record::artifacts::{NodeBinaries, ShareArtifactRef};
use crate::record::deployment::{self, SignedBinaries};
use crate::share::registry_client::{admit_machine, first_document};

/// A node whose engine has this digest fails its gate.
pub(super) const HARMFUL_ENGINE: &str = "harmful";
/// A node whose server has this option fails its gate.
const HARMFUL_OPTION: &str = "prof_port";
/// A script that does not load.
pub(super) const HARMFUL_FILE: &str = "broken.lua";

/// A command's edits of the target.
pub(super) trait TargetEdit: Fn(&mut Target, &ObservedForest) -> Result<(), CliError> {}

impl<F: Fn(&mut Target, &ObservedForest) -> Result<(), CliError>> TargetEdit for F {}

pub(super) fn node(number: usize) -> NodeId {
    format!("grove-node-{number}").parse().unwrap()
}

pub(super) fn new_key() -> NodePublicKey {
    NodeKey::generate().unwrap().public_key().clone()
}

pub(super) fn spec(keys: &str) -> ForestSpec {
    ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap()
}

/// Returns the binaries with these digests.
pub(super) fn binaries(agent: &str, engine: &str) -> NodeBinaries {
    let artifact = |digest: &str| ShareArtifactRef { file: digest.to_owned(), sha256: digest.to_owned() };
    NodeBinaries {
        architecture: "x86_64".to_owned(),
        agent: artifact(agent),
        engine_kind: EngineKind::NatsServer,
        engine: artifact(engine),
        witness: None,
    }
}

/// Returns the edits of `apply --prune` for a spec with these `keys`.
pub(super) fn apply(keys: &str) -> impl TargetEdit + use<> {
    let spec = spec(keys);
    move |target: &mut Target, observed: &ObservedForest| {
        target.set_settings(spec.clone(), None, observed)?;
        target.set_server_config(ServerConfig {
            jetstream: spec.jetstream,
            options: spec.server.clone(),
            secrets: BTreeMap::new(),
        });
        target.match_members(&spec, true, false, observed)
    }
}

/// The state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Power {
    Running,
    /// The provider can start the node again.
    Stopped,
    /// The node never answers again.
    Dead,
}

/// A machine with a node on it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ModelNode {
    pub(super) machine: NodeMachine,
    pub(super) power: Power,
    pub(super) is_protected: bool,
    is_registered: bool,
    binaries: NodeBinaries,
    config: ServerConfig,
    pub(super) gate: Option<GateState>,
}

/// Everything that outlives morpheus.
#[derive(Debug, Clone)]
pub(super) struct ModelForest {
    /// The files with which NimsForest runs.
    loaded_files: EngineFiles,
    pub(super) document: ForestDocument,
    pub(super) nodes: BTreeMap<NodeId, ModelNode>,
    /// The nodes that have a tombstone.
    pub(super) departed: BTreeSet<NodeId>,
    /// The nodes that have ever had a machine.
    pub(super) created: BTreeSet<NodeId>,
    /// The work that leaves no other trace in the model, such as restarts.
    pub(super) completed_work: BTreeSet<String>,
}

impl ModelForest {
    /// Returns a forest that is yet to be planted.
    pub(super) fn empty() -> Self {
        let mut document =
            first_document(&spec("").name, "a".to_owned(), &OperatorKey::generate().unwrap()).unwrap();
        deployment::set(&mut document, &Some(binaries("old", "old")));
        Self {
            document,
            nodes: BTreeMap::new(),
            departed: BTreeSet::new(),
            created: BTreeSet::new(),
            completed_work: BTreeSet::new(),
            loaded_files: EngineFiles::default(),
        }
    }

    /// Returns a healthy forest with a `machine` for each of `names`.
    pub(super) fn on(machine: fn(String) -> NodeMachine, names: &[&str]) -> Self {
        let mut forest = Self::empty().after(&apply(&format!("nodes: {}", names.len())));
        for (name, number) in names.iter().zip(1..) {
            forest.node_mut(&node(number)).machine = machine((*name).to_owned());
        }
        forest
    }

    /// Returns a healthy forest of `size` cloud servers of the type `old`.
    pub(super) fn of(size: usize) -> Self {
        Self::on(NodeMachine::Cloud, &vec!["old"; size])
    }

    pub(super) fn with_power(mut self, number: usize, power: Power) -> Self {
        self.node_mut(&node(number)).power = power;
        self
    }

    pub(super) fn node_mut(&mut self, id: &NodeId) -> &mut ModelNode {
        self.nodes.get_mut(id).unwrap()
    }

    pub(super) fn nodes_with(&self, power: Power) -> Vec<NodeId> {
        let nodes = self.nodes.iter().filter(|(id, node)| node.power == power && !self.departed.contains(id));
        nodes.map(|(id, _)| id.clone()).collect()
    }

    /// The first node leads, so that the order of the names is the wrong one for a rolling change.
    fn leader(&self) -> Option<NodeId> {
        self.nodes_with(Power::Running).into_iter().find(|id| self.nodes[id].gate.is_none())
    }

    fn membership(&self) -> &Membership {
        &self.document.membership
    }

    fn signed_binaries(&self) -> NodeBinaries {
        deployment::section::<SignedBinaries>(&self.document).unwrap().unwrap()
    }

    fn report(&self, id: &NodeId) -> HealthReport {
        static PASSING: LazyLock<HealthReport> = LazyLock::new(|| passing_report("ready"));
        let ModelNode { binaries, config, gate, .. } = &self.nodes[id];
        let is_current = *config == self.document.server_config_of(id);
        let state = if is_current { ServerConfigState::Applied } else { ServerConfigState::RestartNeeded };
        HealthReport {
            node_id: id.clone(),
            leader: self.leader().map(|leader| leader.to_string()),
            binaries: RunningBinaries {
                agent: Some(binaries.agent.sha256.clone()),
                engine: Some(binaries.engine.sha256.clone()),
            },
            server_config: Some(ServerConfigProgress { counter: self.document.counter, state }),
            gate: *gate,
            role: if !self.loaded_files.is_empty() && *id == node(1) {
                NimsforestRole::Active
            } else {
                NimsforestRole::None
            },
            jetstream: Some(JetStreamUsageReport::default()),
            ..PASSING.clone()
        }
    }

    pub(super) fn observe(&self) -> ObservedForest {
        let mut observed = ObservedForest::new(self.document.clone());
        for id in self.membership().ids().iter().chain(&self.created) {
            let node = self.nodes.get(id);
            let is_departing = self.departed.contains(id);
            observed.nodes.entry(id.clone()).or_insert_with(|| ObservedNode {
                machine: node.map(|node| node.machine.clone()),
                is_protected: node.is_some_and(|node| node.is_protected),
                is_registered: node.is_some_and(|node| node.is_registered),
                hosts_witness: false,
                is_departing,
                report: node.filter(|node| node.power == Power::Running).map(|_| self.report(id)),
            });
        }
        observed
    }

    /// Like [`Self::observe`], with what the provider finds for a repair.
    pub(super) fn inspect(&self) -> ObservedForest {
        let mut without_store = self.membership().ids();
        without_store.retain(|id| !self.nodes.contains_key(id) && !self.departed.contains(id));
        let drift = MachineDrift {
            stopped: self.nodes_with(Power::Stopped),
            without_store,
            ..MachineDrift::default()
        };
        ObservedForest { drift: Some(drift), ..self.observe() }
    }

    /// Executes `plan`, and returns the forest at each stage. The last one is the result.
    pub(super) fn stages(&self, plan: &Plan, accepts_data_loss: bool) -> Vec<Self> {
        let mut executor = ModelExecutor { forest: self.clone(), stages: Vec::new(), accepts_data_loss };
        executor.execute(plan);
        executor.stages
    }

    /// Returns the forest after a command that is not interrupted.
    pub(super) fn after(&self, edit: &dyn TargetEdit) -> Self {
        self.stages(&plan_edit(&self.observe(), edit).unwrap(), false).pop().unwrap()
    }

    /// Asserts that the machines are exactly the signed members, and run what is signed.
    pub(super) fn assert_matches_document(&self) {
        let active: BTreeSet<NodeId> = self.membership().in_state(MemberState::Active).into_iter().collect();
        assert_eq!(active.len(), self.membership().members.len(), "{:?}", self.membership());
        assert_eq!(active, self.nodes.keys().cloned().collect());
        assert!(active.is_disjoint(&self.departed));
        assert_eq!(active.len(), self.document.admitted().count(), "exactly the members are admitted");
        assert!(self.document.server_rollout.is_finished());
        assert_eq!(self.loaded_files, self.document.engine_files);
        assert_eq!(self.loaded_files.get(HARMFUL_FILE), None);
        for (id, node) in &self.nodes {
            assert_eq!(node.binaries, self.signed_binaries(), "{id}");
            assert_eq!(node.config, self.document.committed_server_config(), "{id}");
            assert_eq!(node.gate, None, "{id}");
        }
    }
}

pub(super) fn plan_edit(observed: &ObservedForest, edit: &dyn TargetEdit) -> Result<Plan, CliError> {
    let mut target = Target::new(observed);
    edit(&mut target, observed)?;
    plan::plan(&target, observed)
}

/// Makes the side effects and the signatures of the real executor, in the same order.
struct ModelExecutor {
    forest: ModelForest,
    stages: Vec<ModelForest>,
    accepts_data_loss: bool,
}

impl ModelExecutor {
    fn step<T>(&mut self, effect: impl FnOnce(&mut ModelForest) -> T) {
        effect(&mut self.forest);
        self.stages.push(self.forest.clone());
    }

    fn execute(&mut self, plan: &Plan) {
        self.assert_safe_order(plan);
        let mut target = plan.document.clone();
        if target != self.forest.document || plan.operations.iter().any(Operation::is_recorded) {
            journal::begin(&mut target, self.new_record(), &plan.operations);
        }
        self.step(|forest| forest.document = target);
        for operation in &plan.operations {
            match operation {
                Operation::ApplySettings { revoked_user, .. } => {
                    self.step(|forest| forest.completed_work.extend(revoked_user.clone()));
                }
                Operation::Roll(roll) => {
                    if !roll.nodes.iter().all(|id| self.take_turn(roll, id)) {
                        return self.roll_back(operation);
                    }
                }
                Operation::StartNodes(start) => self.start_nodes(start),
                Operation::RemoveNodes(removal) => self.remove_nodes(removal),

                Operation::Rescue(lost) => lost.iter().for_each(|id| self.remove_node(id)),
                Operation::Task(task) => self.run_task(task),
                Operation::DeliverDocument { .. }
                | Operation::CleanUp(_)
                | Operation::MoveShare(_)
                | Operation::AwaitRecovery => {}
            }
            if operation.is_recorded() {
                self.step(|forest| journal::complete_operation(&mut forest.document, operation));
            }
        }
    }

    /// Asserts that the leader has the last turn, and that only further removals and their successors follow the
    /// removal of a running node.
    fn assert_safe_order(&self, plan: &Plan) {
        let running = self.forest.nodes_with(Power::Running);
        let mut has_removed = false;
        for (position, operation) in plan.operations.iter().enumerate() {
            let is_safe = match operation {
                Operation::RemoveNodes(removal) => {
                    has_removed |= removal.nodes.iter().any(|id| running.contains(id));
                    true
                }
                Operation::Roll(roll) => {
                    let leader = self.forest.leader().filter(|leader| roll.nodes.contains(leader));
                    !has_removed && leader.is_none_or(|leader| roll.nodes.last() == Some(&leader))
                }
                Operation::StartNodes(start) if has_removed => matches!(
                    plan.operations.get(position + 1),
                    Some(Operation::RemoveNodes(next)) if next.successor.as_slice() == start.nodes
                ),
                Operation::ApplySettings { .. } => !has_removed,
                _ => true,
            };
            assert!(is_safe, "{:?}", plan.operations.iter().map(Operation::stage).collect::<Vec<_>>());
        }
    }

    fn new_record(&self) -> OperationRecord {
        OperationRecord {
            command: "change".to_owned(),
            summary: String::new(),
            user: "ana@laptop".to_owned(),
            operator: self.forest.document.operators.first().unwrap().to_string(),
            instance: self.forest.document.instance.clone(),
            started_at: Timestamp::UNIX_EPOCH,
            updated_at: Timestamp::UNIX_EPOCH,
            accepts_data_loss: self.accepts_data_loss,
            suspends_nimsforest: false,
            restore: None,
            stage: String::new(),
            remaining: Vec::new(),
            error: None,
            outcome: None,
        }
    }

    /// Returns whether the node passes its gate.
    fn take_turn(&mut self, roll: &RollingChange, id: &NodeId) -> bool {
        let at_gate: Vec<_> =
            self.forest.nodes.iter().filter(|(_, node)| node.gate.is_some()).map(|(id, _)| id).collect();
        assert!(at_gate.iter().all(|other| *other == id), "{id} has its turn while {at_gate:?} is unchecked");
        self.step(|forest| forest.node_mut(id).gate = Some(GateState::Open));
        match &roll.change {
            NodeChange::Restart | NodeChange::Reboot(_) => {
                self.step(|forest| forest.completed_work.insert(format!("restarting {id}")));
            }
            NodeChange::ServerConfig { .. } => {
                let config = self.forest.document.next_server_config_of(id);
                self.step(|forest| forest.document.assign_server_config(id, &config));
                self.step(|forest| forest.node_mut(id).config = config);
            }
            NodeChange::EngineFiles(_) => {
                self.step(|forest| forest.loaded_files = forest.document.engine_files.clone());
                if self.forest.loaded_files.get(HARMFUL_FILE).is_some() {
                    return false;
                }
            }
            NodeChange::Binaries(upgrade) => {
                let signed = self.forest.signed_binaries();
                if upgrade.roles.agent {
                    self.step(|forest| forest.node_mut(id).binaries.agent = signed.agent);
                }
                if upgrade.roles.engine {
                    self.step(|forest| forest.node_mut(id).binaries.engine = signed.engine);
                }
            }
        }
        let ModelNode { binaries, config, .. } = &self.forest.nodes[id];
        let passes =
            binaries.engine.sha256 != HARMFUL_ENGINE && !config.options.0.contains_key(HARMFUL_OPTION);
        self.step(|forest| forest.node_mut(id).gate = (!passes).then_some(GateState::Failed));
        if passes
            && !roll.is_rollback
            && !matches!(roll.change, NodeChange::ServerConfig { .. })
            && roll.nodes.last() != Some(id)
        {
            self.complete_node(&Operation::Roll(roll.clone()), id);
        }
        passes
    }

    fn complete_node(&mut self, operation: &Operation, id: &NodeId) {
        self.step(|forest| journal::complete_nodes(&mut forest.document, operation, slice::from_ref(id)));
    }

    fn roll_back(&mut self, operation: &Operation) {
        let observed = self.forest.observe();
        let mut target = Target::new(&observed);
        target.undo_failed(operation, OperationOutcome::RolledBack, &observed).unwrap();
        self.execute(&plan::plan(&target, &observed).unwrap());
    }

    fn start_nodes(&mut self, start: &NodeStart) {
        assert_eq!(start.emptied, [], "no store has been lost, so the plan must not need --accept-data-loss");
        for id in &start.nodes {
            assert!(!self.forest.departed.contains(id), "{id} has left, and cannot start");
            let config = self.forest.document.server_config_of(id);
            if !self.forest.nodes.contains_key(id) {
                self.step(|forest| admit_machine(&mut forest.document, id, &new_key()).unwrap());
                assert!(self.forest.created.insert(id.clone()), "{id} is created twice");
                let server_type = self.forest.document.spec.hetzner.server_type.as_deref().unwrap_or("old");
                let node = ModelNode {
                    machine: NodeMachine::Cloud(server_type.to_owned()),
                    power: Power::Stopped,
                    is_protected: false,
                    is_registered: false,
                    binaries: self.forest.signed_binaries(),
                    config: config.clone(),
                    gate: None,
                };
                self.step(|forest| forest.nodes.insert(id.clone(), node));
            }
            if self.forest.nodes[id].power == Power::Stopped {
                let started = ModelNode {
                    power: Power::Running,
                    is_registered: true,
                    config,
                    ..self.forest.nodes[id].clone()
                };
                self.step(|forest| forest.nodes.insert(id.clone(), started));
            }
        }
    }

    fn remove_nodes(&mut self, removal: &NodeRemoval) {
        let running = self.forest.nodes_with(Power::Running);
        assert!(
            removal.successor.iter().all(|new| running.contains(new)),
            "the successor does not run: {removal:?}"
        );
        for id in &removal.nodes {
            assert_eq!(self.forest.membership().state_of(id), Some(MemberState::Leaving));
            let may_be_dead =
                removal.force || removal.successor.is_some() || self.forest.departed.contains(id);
            assert!(may_be_dead || running.contains(id), "{id} cannot hand over its data");
            self.remove_node(id);
            if removal.nodes.last() != Some(id) {
                self.complete_node(&Operation::RemoveNodes(removal.clone()), id);
            }
        }
    }

    fn remove_node(&mut self, id: &NodeId) {
        self.step(|forest| forest.departed.insert(id.clone()));
        if let Some(node) = self.forest.nodes.get(id).cloned() {
            let left = ModelNode { power: Power::Stopped, is_registered: false, ..node };
            self.step(|forest| forest.nodes.insert(id.clone(), left));
        }
        self.step(|forest| forest.document.retire(id));
        self.step(|forest| forest.nodes.remove(id));
    }

    fn run_task(&mut self, task: &Task) {
        match task {
            Task::Stop(nodes) => {
                nodes.iter().for_each(|id| self.step(|forest| forest.node_mut(id).power = Power::Stopped));
            }
            _ => self.step(|forest| forest.completed_work.insert(task.stage())),
        }
    }
}
