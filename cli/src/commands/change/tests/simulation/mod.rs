//! A forest in memory, against which the production code of morpheus runs on tokio's paused clock.
//!
//! ```text
//!                         ┌── Machines, Transport ──► machines ──┐
//! Change ──► Executor ────┼── /health ──────────────► agent ─────┼──► SimulatedForest
//!                         ├── LoadBalancers, DNS ► load_balancer ┤
//!                         └── ShareChannel ─────────► share ─────┘
//! ```
//!
//! A run keeps a copy of the forest after every call that has an effect. Each copy is what a kill at that point, or at
//! any read before the next effect, would leave behind. The forest has no streams, and commands take no operation lock.

mod agent;
mod device;
mod load_balancer;
mod machines;
mod share;
mod ssh_keys;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use forest_basics::binary::{EngineKind, Sha256};
use forest_basics::id::{ForestId, NodeId};
use forest_basics::testing::read_sample;
use forest_core::health::{AcmeReport, GateState};
use forest_core::keys::OperatorKey;
use forest_core::signed_document::{DocumentSummary, ForestDocument, MemberState, TrustedDocument};
use forest_core::spec::AuthorizedKey;
use forest_core::spec::engine_files::EngineFiles;
use forest_core::spec::server_config::ServerConfig;

pub(super) use self::agent::{HARMFUL_ENGINE, HARMFUL_FILE};
pub(super) use self::device::{CommandRun, Device};
use self::load_balancer::Entrance;
pub(super) use self::load_balancer::HOSTNAME;
use self::share::ShareDirectory;
use crate::machines::ssh_keys::AuthorizedKeysFile;
use crate::plan::tests::model::{Power, TargetEdit, apply, node};
use crate::record::artifacts::{NodeBinaries, ShareArtifactRef};
use crate::record::deployment::{self, SignedBinaries};

static FOREST: LazyLock<ForestId> = LazyLock::new(|| "grove".parse().unwrap());
/// The key of every device. It also opens the sample backup.
static OPERATOR: LazyLock<OperatorKey> =
    LazyLock::new(|| read_sample("0.1/operator/throwaway-operator.key").trim().parse().unwrap());

/// Returns the binaries that have these contents.
pub(super) fn binaries(agent: &str, engine: &str) -> NodeBinaries {
    let artifact = |name: &str| ShareArtifactRef { file: name.to_owned(), sha256: Sha256::digest(name) };
    NodeBinaries {
        architecture: "x86_64".to_owned(),
        agent: artifact(agent),
        engine_kind: EngineKind::NatsServer,
        engine: artifact(engine),
        engine_url: None,
        witness: None,
    }
}

/// A cloud server with a node on it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct SimulatedNode {
    pub(super) server_type: String,
    pub(super) power: Power,
    pub(super) gate: Option<GateState>,
    pub(super) authorized_keys: AuthorizedKeysFile,
    has_ipv4: bool,
    is_registered: bool,
    agent_digest: String,
    engine_digest: String,
    config: ServerConfig,
}

/// Everything that outlives morpheus, apart from the files on the operator's devices.
#[derive(Debug, Clone, Default)]
pub(crate) struct SimulatedForest {
    pub(super) nodes: BTreeMap<NodeId, SimulatedNode>,
    /// The nodes that have ever had a machine.
    pub(super) created: BTreeSet<NodeId>,
    /// The work that leaves no other trace, such as restarts.
    pub(super) completed_work: BTreeSet<String>,
    /// The nodes that cannot read the share.
    pub(super) cut_off: Vec<NodeId>,
    /// Whether the nodes fail to plan a restore again when they are asked to run it.
    pub(super) refuses_restores: bool,
    /// Every node's report on its automatic certificate. By default it has one.
    pub(super) acme: Option<AcmeReport>,
    /// The number of machines at which the provider refuses further ones.
    pub(super) server_limit: Option<usize>,
    /// The ssh keys of the provider's project.
    pub(super) project_keys: Vec<AuthorizedKey>,
    pub(super) entrance: Entrance,
    /// The nodes that have a tombstone.
    departed: BTreeSet<NodeId>,
    /// The document that each node has stored.
    pub(super) documents: BTreeMap<NodeId, Arc<TrustedDocument>>,
    /// The documents that dishonest nodes report in `/health` in place of those.
    pub(super) claimed_documents: BTreeMap<NodeId, DocumentSummary>,
    /// The files with which NimsForest runs.
    loaded_files: EngineFiles,
    share: ShareDirectory,
}

impl SimulatedForest {
    /// Plants a forest of `size` servers of the type `old`.
    pub(super) fn of(size: usize) -> Self {
        Self::default().after(&apply(&format!("nodes: {size}")))
    }

    /// Returns the forest after a command that succeeds.
    pub(super) fn after(&self, edit: &dyn TargetEdit) -> Self {
        Device::new().change(self, edit).unwrap()
    }

    pub(super) fn with_power(mut self, number: usize, power: Power) -> Self {
        self.node_mut(&node(number)).power = power;
        self
    }

    /// Returns the forest with a share that replays the signed document of `other`.
    pub(super) fn with_document_of(mut self, other: &Self) -> Self {
        self.share.put_document(other.share.document.clone().unwrap());
        self
    }

    /// Returns the forest with `document` on its share, signed without asking any member.
    pub(super) fn with_signed(mut self, document: &ForestDocument) -> Self {
        self.share.put_document(Arc::new(document.sign(&OPERATOR).unwrap()));
        self
    }

    /// Returns the forest with `document` on its share and on the nodes `holders`, whether or not they would accept it.
    pub(super) fn with_stored(mut self, document: TrustedDocument, holders: &[usize]) -> Self {
        let document = Arc::new(document);
        for number in holders {
            self.documents.insert(node(*number), Arc::clone(&document));
        }
        self.share.put_document(document);
        self
    }

    pub(super) fn node_mut(&mut self, id: &NodeId) -> &mut SimulatedNode {
        self.nodes.get_mut(id).unwrap()
    }

    /// Returns the nodes in this state that have not left.
    pub(super) fn nodes_with(&self, power: Power) -> Vec<NodeId> {
        let nodes = self.nodes.iter().filter(|(id, node)| node.power == power && !self.departed.contains(id));
        nodes.map(|(id, _)| id.clone()).collect()
    }

    /// Returns whether the registry names the forest. Until then, a plant leaves nothing to resume.
    pub(super) fn exists(&self) -> bool {
        self.share.registry().forest(&FOREST).is_some()
    }

    /// Returns the document on the share.
    pub(super) fn document(&self) -> &ForestDocument {
        self.share.document.as_ref().unwrap().content()
    }

    /// Describes all that the next command depends on, without counters, times and finished records.
    pub(super) fn fingerprint(&self) -> String {
        let document = self.document();
        let records = document.unfinished_operations();
        let remaining: Vec<_> = records.map(|record| (&record.remaining, record.accepts_data_loss)).collect();
        let ForestDocument { membership, spec, server_rollout, deployment, engine_files, .. } = document;
        let signed =
            serde_json::json!((membership, spec, server_rollout, deployment, engine_files, remaining));
        let Self { nodes, created, completed_work, departed, loaded_files, entrance, .. } = self;
        format!(
            "{nodes:?} {signed} {created:?} {completed_work:?} {departed:?} {entrance:?} {}",
            loaded_files == engine_files
        )
    }

    /// Asserts that the machines are exactly the signed members, and run what is signed.
    pub(super) fn assert_matches_document(&self) {
        let document = self.document();
        let active: BTreeSet<NodeId> =
            document.membership.in_state(MemberState::Active).into_iter().collect();
        assert_eq!(active.len(), document.membership.members.len(), "{:?}", document.membership);
        assert_eq!(active, self.nodes.keys().cloned().collect());
        assert!(active.is_disjoint(&self.departed));
        assert_eq!(active.len(), document.admitted().count(), "exactly the members are admitted");
        assert!(document.server_rollout.is_finished());
        assert_eq!(self.loaded_files, document.engine_files);
        assert_eq!(self.loaded_files.get(HARMFUL_FILE), None);
        let signed = deployment::section::<SignedBinaries>(document).unwrap().unwrap();
        for (id, node) in &self.nodes {
            assert_eq!(node.agent_digest, signed.agent.sha256.to_string(), "{id}");
            assert_eq!(node.engine_digest, signed.engine.sha256.to_string(), "{id}");
            assert_eq!(node.config, document.committed_server_config(), "{id}");
            assert_eq!(node.gate, None, "{id}");
        }
    }
}
