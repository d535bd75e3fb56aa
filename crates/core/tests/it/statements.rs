//! What readers make of a registry and a cluster record that a client of the share has forged, emptied or replayed.

use std::collections::BTreeMap;

use forest_basics::binary::EngineKind;
use forest_basics::id::{ForestId, NodeId};
use forest_core::cluster_record::{ClusterRecordFile, ClusterRecordProblem, VerifiedClusterRecord};
use forest_core::keys::ca::RootCa;
use forest_core::keys::{NodeKey, OperatorKey};
use forest_core::registry::{
    NodeRegistration, Registry, VerifiedRegistry, add_tombstone, register, remove_node,
};
use forest_core::signed_document::{ForestDocument, Member, MemberState, StatementKey};
use forest_core::testing::unique_registration;
use forest_shared_file::SharedFile;
use jiff::Timestamp;
use serde_json::{Value, json};

/// The clock stands still, so only counters can order the statements.
const NOW: Timestamp = Timestamp::UNIX_EPOCH;
const NODES: [&str; 3] = ["a", "b", "c"];

fn id(name: &str) -> NodeId {
    name.parse().unwrap()
}

fn grove() -> ForestId {
    "grove".parse().unwrap()
}

fn edited<D: SharedFile>(file: &D, edit: impl FnOnce(&mut Value)) -> D {
    let mut json = serde_json::from_str(&file.render()).unwrap();
    edit(&mut json);
    D::parse(json.to_string().as_bytes()).unwrap()
}

fn peers(view: &VerifiedRegistry) -> Vec<String> {
    view.registry.peer_set(&grove(), &id("reader")).node_ids().into_iter().collect()
}

fn with_plain_entry(registry: &Registry) -> Registry {
    let entry = json!({"id": "x", "ip": "fd00::9", "forest_id": "grove"});
    edited(registry, |json| json["nodes"]["grove"].as_array_mut().unwrap().push(entry))
}

/// A closed forest of [`NODES`].
struct SignedForest {
    document: ForestDocument,
    keys: BTreeMap<&'static str, NodeKey>,
}

impl SignedForest {
    fn new() -> Self {
        let operator = OperatorKey::generate().unwrap().public_key().clone();
        let root = RootCa::generate(&grove(), Timestamp::now()).unwrap();
        let mut document = ForestDocument::new(grove(), "first".to_owned(), operator, root);
        let keys = BTreeMap::from(NODES.map(|name| (name, NodeKey::generate().unwrap())));
        for (name, key) in &keys {
            document.admit(&id(name), key.public_key()).unwrap();
        }
        Self { document, keys }
    }

    fn key(&self, name: &str) -> StatementKey<'_> {
        StatementKey::Node(&self.keys[name])
    }

    /// Registers `name` at `ip`, with the key of `signer`. No other node responds.
    fn register(&self, before: &Registry, name: &str, ip: &str, signer: &str) -> Registry {
        let mut registration =
            NodeRegistration { address: ip.parse().unwrap(), ..unique_registration(&grove(), name, NOW) };
        for entry in before.entries(&grove()) {
            registration.probes.record(&entry, false);
        }
        let after = register(before, &registration).unwrap().registry.unwrap();
        after.with_signed_entry(before, &self.document, &id(name), &self.keys[signer], NOW)
    }

    fn registry(&self) -> Registry {
        NODES.iter().fold(Registry::empty(), |before, name| {
            self.register(&before, name, &format!("fd00::{name}"), name)
        })
    }

    fn remove(&self, before: &Registry, name: &str, signer: &str) -> Registry {
        remove_node(before, &self.document, self.key(signer), &id(name), NOW).unwrap()
    }

    /// Returns the view of a reader that has read `files` in this order.
    fn read(&self, files: &[&Registry]) -> VerifiedRegistry {
        files.iter().fold(None, |known, file| Some(file.verified(&self.document, known.as_ref()))).unwrap()
    }

    fn read_record(&self, files: &[&ClusterRecordFile]) -> VerifiedClusterRecord {
        files.iter().fold(None, |known, file| Some(file.verified(&self.document, known.as_ref()))).unwrap()
    }

    fn change(
        &self,
        file: &ClusterRecordFile,
        signer: &str,
        change: impl FnOnce(&ClusterRecordFile) -> Option<ClusterRecordFile>,
    ) -> ClusterRecordFile {
        self.read_record(&[file]).sign(change(file).unwrap(), &self.document, self.key(signer))
    }

    fn record(&self) -> ClusterRecordFile {
        self.change(&ClusterRecordFile::empty(), "a", |empty| empty.bootstrap(&id("a"), "boot", NOW))
    }
}

#[test]
fn forged_entries_and_tombstones_are_ignored_reported_and_repaired() {
    let forest = SignedForest::new();
    let good = forest.registry();
    let moved_tombstone = forest.remove(&good, "c", "a").render().replace("\"c\":", "\"b\":");
    for (forged, description) in [
        (with_plain_entry(&good), "the entry of x"),
        (edited(&good, |json| json["nodes"]["grove"][1]["ip"] = "fd00::9".into()), "the entry of b"),
        (
            edited(&good, |json| json["nodes"]["grove"][1]["metadata"]["addresses"] = "fd00::9".into()),
            "the entry of b",
        ),
        (forest.register(&good, "b", "fd00::9", "a"), "the entry of b"),
        (add_tombstone(&good, &grove(), &id("b"), NOW).unwrap(), "the tombstone of b"),
        (Registry::parse(moved_tombstone.as_bytes()).unwrap(), "the tombstone of b"),
    ] {
        let view = forest.read(&[&good, &forged]);
        assert_eq!(view.tampering, [description]);
        assert_eq!(peers(&view), NODES);
        assert!(!view.registry.render().contains("fd00::9"));
        assert!(!forest.read(&[&good, &view.repaired().unwrap()]).needs_repair());
    }
}

#[test]
fn earlier_result_vouches_for_no_changed_entry_and_restores_no_deleted_one() {
    let forest = SignedForest::new();
    let good = forest.registry();
    let forged = edited(&good, |json| json["nodes"]["grove"][1]["ip"] = "fd00::9".into());
    let files = [good, forged, Registry::empty()];

    for earlier in files.iter().map(|file| forest.read(&[file])) {
        for file in &files {
            assert_eq!(file.verified_after(&forest.document, None, Some(&earlier)), forest.read(&[file]));
        }
    }
}

#[test]
fn unknown_keys_do_not_void_an_entry() {
    let forest = SignedForest::new();
    let file = edited(&forest.registry(), |json| json["nodes"]["grove"][0]["metadata"]["rack"] = "7".into());
    assert_eq!(forest.read(&[&forest.registry(), &file]).registry, file);
}

#[test]
fn deleting_or_replaying_the_registry_takes_nothing_back() {
    let forest = SignedForest::new();
    let old = forest.registry();
    let new = forest.remove(&forest.register(&old, "b", "fd00::2", "b"), "c", "a");
    for file in [&old, &Registry::empty()] {
        let view = forest.read(&[&new, file]);
        assert!(view.has_lost_data);
        assert_eq!(peers(&view), ["a", "b"]);
        assert_eq!(view.registry.entry(&grove(), &id("b")).unwrap().ip, "fd00::2");
    }
}

#[test]
fn tombstone_that_is_replayed_after_a_rejoin_has_no_effect() {
    let forest = SignedForest::new();
    let removed = forest.remove(&forest.registry(), "c", "a");
    let only_updated = forest.register(&forest.registry(), "c", "fd00::3", "c");
    assert_eq!(peers(&forest.read(&[&removed, &only_updated])), ["a", "b"]);

    let rejoined =
        forest.register(&removed.clone().with_rejoined(&grove(), &id("c"), NOW), "c", "fd00::c", "c");
    assert!(!forest.read(&[&removed, &rejoined]).needs_repair());
    assert_eq!(peers(&forest.read(&[&removed, &rejoined, &removed])), NODES);
    assert_eq!(peers(&forest.read(&[&rejoined, &forest.remove(&rejoined, "c", "b")])), ["a", "b"]);
}

#[test]
fn entry_of_a_dead_node_whose_address_was_taken_over_is_not_restored() {
    let forest = SignedForest::new();
    let old = forest.registry();
    let view = forest.read(&[&old, &forest.register(&old, "b", "fd00::c", "b")]);
    assert_eq!(peers(&view), ["a", "b"]);
    assert!(!view.needs_repair());
}

#[test]
fn statements_of_a_retired_or_revoked_node_lapse_without_an_alarm() {
    for end_membership in [ForestDocument::retire, ForestDocument::revoke] {
        let mut forest = SignedForest::new();
        let known = forest.read(&[&forest.registry()]);
        let file = forest.remove(&forest.registry(), "b", "c");
        end_membership(&mut forest.document, &id("c"));

        let view = file.verified(&forest.document, Some(&known));
        assert_eq!(peers(&view), ["a", "b"]);
        assert_eq!(view.tampering, [""; 0]);
        assert!(view.registry.tombstone(&grove(), &id("c")).is_some());
        assert!(!view.repaired().unwrap().verified(&forest.document, Some(&view)).needs_repair());
    }
}

#[test]
fn statements_for_an_earlier_forest_of_the_same_name_are_void() {
    let mut forest = SignedForest::new();
    let known = forest.read(&[&forest.registry()]);
    let record = forest.read_record(&[&forest.record()]);
    forest.document.first_instance = "second".to_owned();
    assert_eq!(peers(&known.registry.verified(&forest.document, Some(&known))), [""; 0]);
    assert_eq!(record.record.verified(&forest.document, Some(&record)).record.record(), None);
}

#[test]
fn only_an_open_nimsforest_forest_accepts_plain_entries() {
    let mut forest = SignedForest::new();
    let file = with_plain_entry(&forest.registry());
    for (is_open, kind, count) in [
        (true, EngineKind::Nimsforest, 4),
        (false, EngineKind::Nimsforest, 3),
        (true, EngineKind::NatsServer, 3),
    ] {
        forest.document.open_key = is_open.then(|| OperatorKey::generate().unwrap());
        forest.document.spec.engine.kind = Some(kind);
        let view = forest.read(&[&file]);
        assert_eq!((peers(&view).len(), view.tampering.len()), (count, usize::from(!is_open)));
        assert_eq!(view.describe_unsigned_entries().is_some(), is_open && kind == EngineKind::NatsServer);
        assert_eq!(view.to_file(view.registry.clone()) == file, is_open);
    }
}

#[test]
fn queued_registration_counts_only_with_the_nodes_signature() {
    let forest = SignedForest::new();
    let registration = unique_registration(&grove(), "a", NOW);
    let apply = |intent: String| Registry::empty().with_intent(intent.as_bytes()).unwrap().unwrap();
    let signed = apply(
        registration.to_signed_intent(&Registry::empty(), &forest.document, &forest.keys["a"]).unwrap(),
    );
    assert_eq!(peers(&forest.read(&[&signed])), ["a"]);
    assert_eq!(peers(&forest.read(&[&apply(registration.to_intent())])), [""; 0]);
}

#[test]
fn queued_update_applies_only_to_the_entry_from_which_it_was_signed() {
    let forest = SignedForest::new();
    let intent = |known: &Registry, version: &str| {
        let mut registration = unique_registration(&grove(), "a", NOW);
        registration.engine_version = Some(version.parse().unwrap());
        registration.to_signed_intent(known, &forest.document, &forest.keys["a"]).unwrap().into_bytes()
    };
    let empty = Registry::empty();
    let added = empty.with_intent(&intent(&empty, "2.12.3")).unwrap().unwrap();

    let updated = added.with_intent(&intent(&added, "2.15.1")).unwrap().unwrap();

    let view = forest.read(&[&added, &updated]);
    assert_eq!((&view.registry, view.needs_repair()), (&updated, false));
    for outdated in [&empty, &added] {
        assert_eq!(updated.with_intent(&intent(outdated, "2.12.8")).unwrap(), None);
    }
}

#[test]
fn forged_deleted_or_replayed_cluster_record_is_replaced_with_the_known_one() {
    let forest = SignedForest::new();
    let old = forest.change(&forest.record(), "b", |record| record.begin_leave(&id("b"), NOW));
    let new = forest.change(&old, "b", |record| record.cancel_leave(&id("b")));
    // A new node has been shown the old record, and has built on it.
    let joining = forest.change(&old, "c", |record| record.acquire_join_slot(&id("c"), None, &[]));
    let joined = forest.change(&joining, "c", |record| record.release_join_slot(&id("c")));
    for (file, problem) in [
        (new.mark_dead(&id("a"), NOW).unwrap(), ClusterRecordProblem::Forged),
        (ClusterRecordFile::empty(), ClusterRecordProblem::Missing),
        (old, ClusterRecordProblem::Outdated),
        (joined, ClusterRecordProblem::Outdated),
    ] {
        let view = forest.read_record(&[&new, &file]);
        assert_eq!((&view.record, view.problem), (&new, Some(problem)));
        assert_eq!(view.repaired(&forest.document, forest.key("a")).as_ref(), Some(&new));
    }
}

#[test]
fn cluster_record_of_a_revoked_node_is_signed_again_without_its_claims() {
    let mut forest = SignedForest::new();
    let first = forest.change(&forest.record(), "a", ClusterRecordFile::with_named_accounts);
    let hostile = forest.change(&first, "c", |record| {
        let record = edited(record, |json| json["bootstrap_id"] = "canary".into());
        record.mark_dead(&id("b"), NOW)?.acquire_join_slot(&id("c"), None, &[])
    });
    let readers = [forest.read_record(&[&first]), forest.read_record(&[&hostile])];
    forest.document.revoke(&id("c"));

    assert_eq!(forest.read_record(&[&hostile]).record.record(), None);
    for known in &readers {
        let view = hostile.verified(&forest.document, Some(known));
        let view = view.with_own_bootstrap_id(&forest.document, || Some("boot".to_owned()));
        let repaired = view.repaired(&forest.document, forest.key("a")).unwrap();
        assert_eq!(repaired.record(), first.record());
        assert!(
            readers.iter().all(|other| repaired.verified(&forest.document, Some(other)).problem.is_none())
        );
    }
}

#[test]
fn cluster_record_of_a_former_member_counts_only_if_it_was_seen_before() {
    let mut forest = SignedForest::new();
    let seen = forest.change(&forest.record(), "c", |record| record.begin_leave(&id("c"), NOW));
    let unseen = forest.change(&seen, "c", |record| record.unassign_witness("w-a-1"));
    let known = forest.read_record(&[&seen]);
    forest.document.retire(&id("c"));
    for file in [&seen, &unseen] {
        let repaired =
            file.verified(&forest.document, Some(&known)).repaired(&forest.document, forest.key("a"));
        assert_eq!(forest.read_record(&[&repaired.unwrap()]).record.record(), seen.record());
    }
}

#[test]
fn own_copy_of_the_cluster_record_outlasts_a_recovery_that_forgets_its_signer() {
    let forest = SignedForest::new();
    let copy = forest.change(&forest.record(), "c", |record| record.begin_leave(&id("c"), NOW));
    let ForestDocument { operators, root, .. } = forest.document.clone();
    let mut recovered = ForestDocument::new(grove(), "second".to_owned(), operators[0].clone(), root);
    recovered.admit(&id("a"), forest.keys["a"].public_key()).unwrap();
    assert_eq!(VerifiedClusterRecord::from_own_copy(&copy, &recovered), None, "it is another forest");

    recovered.first_instance = "first".to_owned();
    let known = VerifiedClusterRecord::from_own_copy(&copy, &recovered).unwrap();
    let repaired = copy.verified(&recovered, Some(&known)).repaired(&recovered, forest.key("a")).unwrap();
    let view = repaired.verified(&recovered, None);
    let record = view.record.record().unwrap();
    assert_eq!((view.problem, &record.bootstrap_id), (None, &copy.record().unwrap().bootstrap_id));
    assert_eq!(record.leaving, None);
}

#[test]
fn at_most_one_node_of_a_closed_forest_may_bootstrap() {
    let mut document = SignedForest::new().document;
    let founders = |document: &ForestDocument| NODES.map(|name| document.may_bootstrap(&id(name)));
    document.membership.members.iter_mut().for_each(|member| member.state = MemberState::Joining);
    document.admit(&id("a"), NodeKey::generate().unwrap().public_key()).unwrap();
    assert_eq!(founders(&document), [true, false, false]);
    document.share = Some(Default::default());
    assert_eq!(founders(&document), [false; 3], "it has lost a built-in share, which may have had a record");
    document.share = None;
    document.membership.set_state(&id("b"), MemberState::Active);
    assert_eq!(founders(&document), [false; 3]);
}

#[test]
fn first_member_may_bootstrap_with_a_built_in_share_although_it_was_admitted_last() {
    let operator = OperatorKey::generate().unwrap().public_key().clone();
    let root = RootCa::generate(&grove(), Timestamp::now()).unwrap();
    let mut document = ForestDocument::new(grove(), "first".to_owned(), operator, root);
    document.share = Some(Default::default());
    document.membership.members.extend(NODES.map(|name| Member::new(id(name), MemberState::Joining, None)));

    for name in ["b", "c", "a"] {
        document.admit(&id(name), NodeKey::generate().unwrap().public_key()).unwrap();
    }

    assert_eq!(NODES.map(|name| document.may_bootstrap(&id(name))), [true, false, false]);
}
