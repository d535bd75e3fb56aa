use forest_basics::testing::read_sample;
use forest_core::keys::OperatorKey;
use forest_core::keys::ca::RootCa;
use forest_core::rpc::{MoveShare, ShareCopies, ShareRequest};
use forest_core::signed_document::{ForestDocument, OperatorPins, ShareLocation};
use forest_shared_file::RegistryTimeouts;
use forest_shared_file::remote::FileOperation;
use jiff::Timestamp;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::share::BuiltInShare;
use crate::share::document::own_copy::{
    accepted_document, authorized_document, deliver_document, export_secrets, removal_document,
    stored_document,
};

/// A node that knows only what is on its disk, as if its agent were restarted before every call.
struct SimulatedNode {
    settings: AgentSettings,
    key: NodeKey,
    _dir: TempDir,
}

impl SimulatedNode {
    fn new(id: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("{{forest_id: grove, node_id: {id}}}");
        let mut settings = AgentSettings::parse(&text, "agent.yaml".as_ref()).unwrap();
        settings.state_dir = dir.path().join("state");
        Self { key: node_key::load_or_create(&settings).unwrap(), settings, _dir: dir }
    }

    /// Offers `file`, and returns the counter that the node then has.
    fn offer(&self, file: &SignedForestDocument) -> Result<u64, Reason> {
        deliver_document(&self.settings, file).map(|version| version.counter).map_err(|fault| fault.reason)
    }

    fn accepted(&self) -> AcceptedDocument {
        stored_document(&self.settings).unwrap()
    }

    fn change(&self) -> OpenForestChange {
        OpenForestChange {
            key: self.key.public_key().clone(),
            known: accepted_document(&self.settings),
            replaced_key: None,
            departed: Vec::new(),
            has_other_agents: false,
            registered: [].into(),
        }
    }

    /// Joins or repairs the open forest whose document is `shared`, and returns the new document.
    fn join(&self, shared: &SignedForestDocument) -> SignedForestDocument {
        let file = self.change().apply(&self.settings, shared, &[]).unwrap().unwrap();
        self.offer(&file).unwrap();
        file
    }

    fn store(&self) -> SignedDocumentStore {
        SignedDocumentStore::new(ShareClient::new(
            Arc::new(self.settings.clone()),
            RegistryTimeouts::default(),
        ))
    }
}

/// The operator of a closed forest with one member and one variable.
struct SimulatedOperator {
    key: OperatorKey,
    document: ForestDocument,
}

impl SimulatedOperator {
    fn admitting(node: &SimulatedNode) -> Self {
        let key = OperatorKey::generate().unwrap();
        let forest = node.settings.forest.clone();
        let root = RootCa::generate(&forest, Timestamp::now()).unwrap();
        let mut document = ForestDocument::new(forest, "first".to_owned(), key.public_key().clone(), root);
        document.env.insert("TOKEN".to_owned(), "canary".into());
        document.admit(&node.settings.node, node.key.public_key()).unwrap();
        Self { key, document }
    }

    fn sign(&self, counter: u64) -> SignedForestDocument {
        let mut document = self.document.clone();
        document.counter = counter;
        document.sign(&self.key).unwrap().file().clone()
    }
}

#[test]
fn node_keeps_its_document_when_the_share_offers_a_forged_or_older_one_and_then_accepts_the_next() {
    let mut node = SimulatedNode::new("n1");
    let operator = SimulatedOperator::admitting(&node);
    node.settings.operator = operator.document.pins();
    assert_eq!(node.offer(&operator.sign(2)), Ok(2));
    assert_eq!(node.offer(&SimulatedOperator::admitting(&node).sign(9)), Err(Reason::UnsignedChange));
    assert_eq!(node.offer(&operator.sign(1)), Ok(2));
    assert_eq!(node.offer(&operator.sign(2)), Err(Reason::DocumentOutdated));
    assert_eq!(node.offer(&operator.sign(3)), Ok(3));
    assert_eq!(authorized_document(&node.settings).unwrap().content().env, operator.document.env);
}

#[test]
fn readers_share_the_stored_document_until_its_file_changes() {
    let mut node = SimulatedNode::new("n1");
    let operator = SimulatedOperator::admitting(&node);
    node.settings.operator = operator.document.pins();
    node.offer(&operator.sign(1)).unwrap();
    assert!(Arc::ptr_eq(&node.accepted().document, &node.accepted().document));

    let path = node.settings.state_dir.join("signed-document.json");
    let forged = std::fs::read_to_string(&path).unwrap().replace(r#""counter":1"#, r#""counter":2"#);
    std::fs::write(path, forged).unwrap();
    assert!(stored_document(&node.settings).is_none());
}

#[test]
fn revoked_node_loses_the_secrets_and_rejects_the_document_that_admitted_it() {
    let mut node = SimulatedNode::new("n1");
    let mut operator = SimulatedOperator::admitting(&node);
    node.settings.operator = operator.document.pins();
    let admitting = operator.sign(1);
    node.offer(&admitting).unwrap();
    assert!(export_secrets(&node.settings, &admitting).unwrap().expose().contains("canary"));
    operator.document.revoke(&node.settings.node);
    node.offer(&operator.sign(2)).unwrap();
    assert_eq!(node.offer(&admitting), Ok(2));
    assert!(node.accepted().is_removed_by_operator() && node.accepted().content().env.is_empty());
    assert_eq!(export_secrets(&node.settings, &operator.sign(2)).unwrap_err().reason, Reason::NotAdmitted);
}

/// Asks `peer` twice for its document on one connection, as the holder of `key`, and returns the responses.
async fn ask_twice(peer: &SimulatedNode, key: &NodeKey) -> Vec<Value> {
    let (mut caller, server) = tokio::io::duplex(1 << 20);
    let requests = format!("{}\n", json!(ShareRequest::DocumentAfter(0))).repeat(2);
    caller.write_all(requests.as_bytes()).await.unwrap();
    caller.shutdown().await.unwrap();
    let serve = BuiltInShare::new(Arc::new(peer.settings.clone())).connection_handler();
    serve(Box::new(server), key.public_key().identity_spki().into()).await.unwrap();
    let mut responses = String::new();
    caller.read_to_string(&mut responses).await.unwrap();
    responses.lines().map(|line| line.parse().unwrap()).collect()
}

#[tokio::test]
async fn peers_give_a_removed_key_the_document_that_removed_it_and_none_later() {
    for remove in [ForestDocument::remove_member, ForestDocument::revoke] {
        let [mut peer, mut absent, removed] = ["n1", "n2", "n3"].map(SimulatedNode::new);
        let mut operator = SimulatedOperator::admitting(&peer);
        for node in [&absent, &removed] {
            operator.document.admit(&node.settings.node, node.key.public_key()).unwrap();
        }
        for node in [&mut peer, &mut absent] {
            node.settings.operator = operator.document.pins();
            node.offer(&operator.sign(1)).unwrap();
        }
        remove(&mut operator.document, &removed.settings.node);
        let [removal, later] = [2, 3].map(|counter| operator.sign(counter));
        peer.offer(&removal).unwrap();
        peer.offer(&later).unwrap();
        absent.offer(&later).unwrap();

        assert_eq!(ask_twice(&peer, &removed.key).await, [json!({"Ok": removal})]);
        assert_eq!(ask_twice(&absent, &removed.key).await, [json!({"Ok": null})]);
    }
}

#[test]
fn node_keeps_only_the_documents_of_the_latest_removals() {
    let [mut peer, first] = ["n1", "n2"].map(SimulatedNode::new);
    let mut operator = SimulatedOperator::admitting(&peer);
    let id = &first.settings.node;
    operator.document.admit(id, first.key.public_key()).unwrap();
    peer.settings.operator = operator.document.pins();
    peer.offer(&operator.sign(1)).unwrap();
    operator.document.remove_member(id);

    for (counter, removals, is_kept) in [(2, forest_core::spec::MAX_NODES - 1, true), (3, 1, false)] {
        for _ in 0..removals {
            operator.document.admit(id, NodeKey::generate().unwrap().public_key()).unwrap();
            operator.document.remove_member(id);
        }
        peer.offer(&operator.sign(counter)).unwrap();
        assert_eq!(removal_document(&peer.settings, first.key.public_key()).is_some(), is_kept);
    }
}

#[tokio::test]
async fn built_in_share_closes_a_connection_at_its_first_refusal() {
    let mut node = SimulatedNode::new("n1");
    let operator = SimulatedOperator::admitting(&node);
    node.settings.operator = operator.document.pins();
    node.offer(&operator.sign(1)).unwrap();

    let refusals = ask_twice(&node, &NodeKey::generate().unwrap()).await;

    assert!(matches!(&refusals[..], [only] if only["Err"].is_object()), "{refusals:?}");
    assert_eq!(ask_twice(&node, &node.key).await.len(), 2);
}

#[test]
fn node_that_has_lost_its_pins_accepts_no_other_signer_and_no_open_document() {
    let mut node = SimulatedNode::new("n1");
    let operator = SimulatedOperator::admitting(&node);
    node.settings.operator = operator.document.pins();
    node.offer(&operator.sign(1)).unwrap();
    node.settings.operator = OperatorPins::default();
    assert_eq!(node.offer(&operator.sign(2)), Ok(2));
    let open = SimulatedNode::new("n2").join(&SignedForestDocument::empty());
    for file in [SimulatedOperator::admitting(&node).sign(3), open] {
        assert_eq!(node.offer(&file), Err(Reason::OperatorUnpinned));
    }
    assert!(
        !node
            .store()
            .compare(node.key.clone(), Some(node.accepted()), Err(DocumentRejection::Missing))
            .may_sign
    );
}

#[test]
fn hand_made_node_rejects_a_closed_document_even_if_that_admits_it() {
    let node = SimulatedNode::new("n1");
    assert_eq!(node.offer(&SimulatedOperator::admitting(&node).sign(1)), Err(Reason::OperatorUnpinned));
    assert!(stored_document(&node.settings).is_none());
}

#[test]
fn pinned_node_rejects_an_open_document_even_if_it_pins_the_open_key() {
    let mut node = SimulatedNode::new("n1");
    let open = node.join(&SignedForestDocument::empty());
    node.settings.operator = OperatorPins { keys: vec![open.signer().unwrap()], ..OperatorPins::default() };
    assert!(stored_document(&node.settings).is_none());
    assert_eq!(node.offer(&open), Err(Reason::UnsignedChange));
}

#[test]
fn node_of_an_open_forest_neither_follows_nor_replaces_a_closed_document() {
    let node = SimulatedNode::new("n1");
    node.join(&SignedForestDocument::empty());
    let operator = SimulatedOperator::admitting(&node);
    let store = node.store();
    let comparison = store.compare(node.key.clone(), Some(node.accepted()), Ok(operator.sign(1)));
    assert!(comparison.admitted(&node.settings).unwrap().is_open());
    assert_eq!(comparison.ignored_change(&node.settings).unwrap().reason, Reason::OperatorUnpinned);
    assert_eq!(node.change().apply(&node.settings, &operator.sign(1), &[]), Ok(None));
    assert!(
        !store.compare(node.key.clone(), Some(node.accepted()), Err(DocumentRejection::Missing)).may_sign
    );
}

#[test]
fn lost_rolled_back_or_forked_open_document_heals_without_losing_a_member() {
    let [n1, n2, n3, n4] = ["n1", "n2", "n3", "n4"].map(SimulatedNode::new);
    let first = n1.join(&SignedForestDocument::empty());
    let second = n2.join(&first);
    assert_eq!(n2.join(&SignedForestDocument::empty()), second);
    assert_eq!(n2.join(&first), second);

    let tied_fork = n3.join(&first);
    let longer_fork = n4.join(&tied_fork);
    assert_eq!(n2.offer(&longer_fork), Err(Reason::DocumentOutdated));
    let healed = n4.join(&n2.join(&tied_fork));
    for node in [n1, n2, n3, n4] {
        assert_eq!(node.offer(&healed), Ok(4));
        assert_eq!(node.accepted().content().admitted().count(), 4);
        assert_eq!(node.change().apply(&node.settings, &healed, &[]), Ok(None));
    }
}

#[test]
fn machine_replaces_only_the_key_whose_agent_it_has_found_dead() {
    let [original, rebuilt] = ["n1", "n1"].map(SimulatedNode::new);
    let shared = original.join(&SignedForestDocument::empty());
    assert_eq!(
        rebuilt.change().apply(&rebuilt.settings, &shared, &[]).unwrap_err().reason,
        Reason::IdConflict
    );
    let change =
        OpenForestChange { replaced_key: Some(original.key.public_key().clone()), ..rebuilt.change() };
    rebuilt.offer(&change.apply(&rebuilt.settings, &shared, &[]).unwrap().unwrap()).unwrap();
    assert!(rebuilt.accepted().is_admitted());
}

#[test]
fn lease_holder_admits_waiting_nodes_in_one_version_unless_they_may_conflict() {
    let [member, former, holder] = ["member", "former", "holder"].map(SimulatedNode::new);
    let mut shared = DocumentWithRequests::from(former.join(&member.join(&SignedForestDocument::empty())));
    for id in ["expired", "new-1", "member", "former", "holder", "buried", "twin", "twin", "new-2"] {
        let node = SimulatedNode::new(id);
        let intent = node.change().intent(&node.settings.node).unwrap();
        shared = shared.with_intent(intent.as_bytes()).unwrap().unwrap();
    }
    shared.requests[0].requested_at = Timestamp::UNIX_EPOCH;
    let change = OpenForestChange {
        departed: vec![former.settings.node.clone()],
        registered: ["buried".to_owned()].into(),
        ..holder.change()
    };

    let file = change.apply(&holder.settings, &shared.file, &shared.requests).unwrap().unwrap();

    for node in [member, holder] {
        assert_eq!(node.offer(&file), Ok(3));
        let accepted = node.accepted();
        assert!(accepted.is_admitted());
        let members = Vec::from_iter(accepted.content().admitted_nodes().map(NodeId::as_str));
        assert_eq!(members, ["member", "holder", "new-1", "new-2"]);
    }
}

#[test]
fn concurrent_callers_create_one_key() {
    let node = SimulatedNode::new("n1");
    std::fs::remove_dir_all(&node.settings.state_dir).unwrap();
    let keys = std::thread::scope(|scope| {
        [(); 8]
            .map(|()| scope.spawn(|| node_key::load_or_create(&node.settings).unwrap()))
            .map(|thread| thread.join().unwrap())
    });
    assert!(keys.iter().all(|key| *key == node_key::load(&node.settings).unwrap()));
}

#[test]
fn host_votes_for_one_move_of_the_share_and_stops_serving_the_older_generation() {
    let mut node = SimulatedNode::new("n1");
    let mut operator = SimulatedOperator::admitting(&node);
    node.settings.operator = operator.document.pins();
    let share = BuiltInShare::new(Arc::new(node.settings.clone()));
    let mut stores = |counter, generation, is_proposed| {
        let host = Some(node.settings.node.clone());
        operator.document.share =
            Some(ShareLocation { generation, host, addresses: Vec::new(), is_proposed });
        share
            .store_move(&MoveShare { document: operator.sign(counter), copies: ShareCopies::default() })
            .is_ok()
    };
    let serves = |generation| {
        let request =
            serde_json::to_vec(&ShareRequest::File(generation, FileOperation::List(String::new()))).unwrap();
        let mut response = Vec::new();
        share.serve_operator(request.as_slice(), &mut response).unwrap();
        response.starts_with(br#"{"Ok""#)
    };
    assert!(stores(1, 1, false) && serves(1));

    assert!(stores(2, 2, true));
    assert!(!serves(1) && !serves(2));
    assert!(!stores(2, 2, true), "a second proposal has the same counter");

    assert!(stores(3, 2, false));
    assert!(!serves(1) && serves(2));
}

#[test]
fn node_of_an_open_forest_does_not_replace_a_document_in_a_later_format() {
    let node = SimulatedNode::new("n1");
    node.join(&SignedForestDocument::empty());
    let later = SignedForestDocument::parse(read_sample("future/grove.signed.json").as_bytes()).unwrap();

    assert_eq!(node.offer(&later), Err(Reason::ShareFormat));
    assert_eq!(node.change().apply(&node.settings, &later, &[]), Ok(None));
    assert!(!node.store().compare(node.key.clone(), Some(node.accepted()), Ok(later)).may_sign);
}

#[test]
fn node_follows_the_sample_of_its_stored_document() {
    let node = SimulatedNode::new("grove-node-1");
    for (sample, name) in
        [("throwaway-node.key", "node.key"), ("signed-document.json", "signed-document.json")]
    {
        std::fs::write(node.settings.state_dir.join(name), read_sample(&format!("0.1/node/{sample}")))
            .unwrap();
    }
    assert!(node.accepted().is_admitted());
    assert_eq!(node.accepted().content().counter, 6);
}
