use std::fs;

use forest_basics::testing::read_sample;
use forest_core::keys::{NodeKey, OperatorKey};
use forest_core::registry::{add_signed_tombstone, add_tombstone, edit_forest};
use forest_core::signed_document::{Member, Membership, StatementKey};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::config::RegistryConfig;
use crate::host::environment::EnvironmentVariables;
use crate::share::registry_client::takeover::fresh_instance;

const NOW: Timestamp = Timestamp::UNIX_EPOCH;

fn node(n: u8) -> NodeId {
    format!("grove-node-{n}").parse().unwrap()
}

fn binaries(engine: &str) -> SignedBinaries {
    let artifact = |file: &str| json!({"file": file, "sha256": "a".repeat(64)});
    let binaries = json!({
        "architecture": "x86_64", "agent": artifact("agent"), "engine_kind": EngineKind::NatsServer,
        "engine": artifact(engine),
    });
    serde_json::from_value(binaries).unwrap()
}

fn join(document: &mut ForestDocument, n: u8, replaces: Option<NodeId>) {
    document.membership.members.push(Member::new(node(n), MemberState::Joining, replaces));
    document.membership.next_node += 1;
}

/// A share with a local forest of two active members.
struct TestShare {
    dir: TempDir,
    key: OperatorKey,
    identity: ForestRecord,
}

impl TestShare {
    fn new() -> Self {
        let identity = ForestRecord {
            provisioning_id: "p1".to_owned(),
            network: "127.3.2".parse().ok(),
            ..ForestRecord::new(&"grove".parse().unwrap(), Some(MachineProviderKind::Local))
        };
        let share =
            Self { dir: tempfile::tempdir().unwrap(), key: OperatorKey::generate().unwrap(), identity };
        share.client().documents().ensure_signed(&share.identity.id, Some("p1"), |_| true).unwrap();
        share.sign(|document| {
            share.identity.write_identity(document);
            deployment::set(document, &binaries("old"));
            (1..=2).for_each(|n| join(document, n, None));
        });
        share.sign(|document| {
            (1..=2).for_each(|n| document.membership.set_state(&node(n), MemberState::Active));
        });
        share
    }

    fn client_without_trust(&self) -> RegistryClient {
        RegistryClient::open_configured(RegistryConfig::Directory(self.dir.path().join("registry.json")))
            .unwrap()
    }

    fn client(&self) -> RegistryClient {
        let variables = [
            ("HOME", self.dir.path().to_str().unwrap()),
            ("MORPHEUS_OPERATOR_KEY", self.key.seed().expose()),
        ];
        self.client_without_trust().with_operator(None, &EnvironmentVariables::from(variables))
    }

    fn sign(&self, change: impl Fn(&mut ForestDocument)) -> ForestDocument {
        let document = self.client().documents().update_signed(&self.identity.id, |document| {
            change(document);
            Ok(())
        });
        let document = document.unwrap();
        publish_status(&self.client(), &self.identity, &document, Some("localhost")).unwrap();
        document
    }

    fn registry(&self) -> Registry {
        self.client().read(&self.identity.id).unwrap()
    }

    /// Returns the registry with these keys of the forest replaced.
    fn forged(&self, keys: &Value) -> Registry {
        edit_forest(&self.registry(), &self.identity.id, NOW, |stored| {
            stored.extend(keys.as_object().unwrap().clone());
        })
        .unwrap()
    }

    fn read(&self, registry: &Registry) -> ForestRecord {
        ForestRecord::read(&self.client(), registry, &self.identity.id).unwrap().unwrap()
    }
}

#[test]
fn forged_copy_in_the_registry_does_not_change_the_record() {
    let share = TestShare::new();
    let signed = share.read(&share.registry());
    assert_eq!((&signed.members, &signed.binaries), (&vec![node(1), node(2)], &binaries("old")));
    for keys in [
        json!({"members": [node(9)], "pending": [node(1)], "status": "removing", "binaries": binaries("forged")}),
        json!({"provider": "ssh", "provisioning": "p2", "network": "127.9.9"}),
        json!({"members": 7}),
    ] {
        assert_eq!(share.read(&share.forged(&keys)), signed, "{keys}");
    }
}

#[test]
fn machine_without_trust_gets_members_from_the_registry_but_no_binaries_or_paths() {
    let share = TestShare::new();
    let id = &share.identity.id;
    let read = |registry: &Registry| {
        ForestRecord::read(&share.client_without_trust(), registry, id).unwrap().unwrap()
    };
    assert_eq!(read(&share.registry()), ForestRecord { binaries: None, ..share.read(&share.registry()) });
    let forged = share.forged(&json!({"provisioning": "../x", "artifacts": ["../registry.json", "old"]}));
    assert_eq!(read(&forged).provider_kind(), None);
    assert_eq!(listed_artifacts(&forged, id), ["old"]);
}

#[test]
fn document_of_another_forest_or_with_a_path_as_a_file_name_is_refused() {
    let share = TestShare::new();
    let mut document = share.sign(|_| ());
    let other = ForestRecord::new(&share.identity.id, None);
    let error = other.with_document(&document).unwrap_err();
    assert_eq!(error.reason, Reason::DocumentForeign);
    assert!(error.next_step().unwrap().starts_with(deployment::RECREATED_ADVICE), "{error}");

    deployment::set(&mut document, &binaries("../x"));
    assert_eq!(share.identity.with_document(&document).unwrap_err().reason, Reason::ShareFormat);
}

#[test]
fn only_a_signed_tombstone_hides_an_active_member_but_not_a_leaving_one() {
    let share = TestShare::new();
    let id = &share.identity.id;
    let key = NodeKey::generate().unwrap();
    let document = share.sign(|document| document.admit(&node(2), key.public_key()).unwrap());
    share.client().update(|registry| Ok(add_tombstone(registry, id, &node(2), NOW))).unwrap();
    assert_eq!(share.read(&share.registry()).members, [node(1), node(2)]);
    assert_eq!(removed_nodes(&share.client_without_trust().read(id).unwrap(), id), []);
    share.client().clean_registry(id).unwrap();
    assert_eq!(removed_nodes(&share.client().read_unverified().unwrap(), id), []);

    share
        .client()
        .update(|registry| {
            Ok(add_signed_tombstone(registry, &document, StatementKey::Node(&key), &node(2), NOW))
        })
        .unwrap();
    let record = share.read(&share.registry());
    assert_eq!(record.members, [node(1)]);
    assert!(record.is_signed_member("grove-node-2"));
    let document = share.sign(|document| document.membership.set_state(&node(2), MemberState::Leaving));
    assert_eq!(record.with_document(&document).unwrap().members, [node(1), node(2)]);
}

#[test]
fn published_status_describes_the_forest_and_is_written_only_when_it_changes() {
    let share = TestShare::new();
    let id = &share.identity.id;
    share.sign(|document| join(document, 3, Some(node(1))));
    assert_eq!(share.read(&share.registry()).grown_at, None, "a replacement is no growth");
    share.sign(|document| join(document, 4, None));
    let registry = share.registry();
    assert!(share.read(&registry).grown_at.is_some());
    let stored = registry.forest(id).unwrap();
    assert_eq!(
        ["provider", "location", "size", "status"].map(|key| &stored[key]),
        ["local", "localhost", "custom", "active"]
    );

    let text = || fs::read_to_string(share.dir.path().join("registry.json")).unwrap();
    let before = text();
    share.sign(|_| ());
    assert_eq!(text(), before);
}

#[test]
fn previous_binaries_stay_listed_until_they_are_released() {
    let share = TestShare::new();
    share.sign(|document| deployment::set(document, &binaries("new")));
    let registry = share.registry();
    assert_eq!(listed_artifacts(&registry, &share.identity.id), ["agent", "new", "old"]);
    let released = release_old_artifacts(&registry, &share.read(&registry), NOW).unwrap();
    assert_eq!(listed_artifacts(&released, &share.identity.id), ["agent", "new"]);
}

#[test]
fn new_forest_is_not_published_with_the_network_of_another() {
    let share = TestShare::new();
    let elm = ForestRecord { id: "elm".parse().unwrap(), ..share.identity.clone() };
    let result = publish_status(&share.client(), &elm, &share.sign(|_| ()), None);
    assert_eq!(result.unwrap_err().reason, Reason::PortTaken);
}

#[test]
fn recovery_from_scratch_keeps_the_members_and_discards_the_binaries() {
    let share = TestShare::new();
    let before = share.read(&share.registry());
    let client = share.client();
    let previous = client.documents().read_signed(&before.id).unwrap();
    let next = fresh_instance(
        &before.id,
        None,
        Some(&previous),
        [],
        &client.keyring.require_key(&before.id).unwrap(),
    )
    .unwrap();
    client.documents().publish_new_instance(&next).unwrap();
    let after = ForestRecord::read_signed(&share.client(), &before.id).unwrap();
    assert_eq!(after, Some(ForestRecord { binaries: None, ..before }));
}

#[test]
fn forged_copy_does_not_make_a_hand_made_forest_a_planted_one() {
    let share = TestShare::new();
    share.sign(|document| {
        document.deployment.clear();
        document.membership = Membership::default();
        document.admit(&node(7), NodeKey::generate().unwrap().public_key()).unwrap();
    });
    let record = share.read(&share.forged(&json!({"status": "removing"})));
    assert_eq!((record.provider_kind(), record.status), (None, ForestLifecycleStatus::Active));
    assert_eq!(record.members, [node(7)]);
}

#[test]
fn sample_document_and_registry_describe_the_same_planted_forest() {
    let file = serde_json::from_str(&read_sample("0.1/share/secrets/grove.signed.json")).unwrap();
    let document = forest_core::signed_document::TrustedDocument::from_own_copy(file).unwrap();
    let registry = Registry::parse(read_sample("0.1/share/registry.json").as_bytes()).unwrap();

    let record = ForestRecord::planted(document.content(), &registry).unwrap().unwrap();

    assert_eq!(record.provider, "local");
    assert_eq!(record.artifacts().count(), 2);
    assert_eq!(record.members, ForestRecord::from_registry(&registry, &record.id).unwrap().members);
}

#[test]
fn signed_binary_with_an_invalid_digest_is_refused() {
    let share = TestShare::new();
    let mut document = share.sign(|_| {});
    document.deployment.get_mut("binaries").unwrap()["agent"]["sha256"] = "not a digest".into();

    let error = share.identity.with_document(&document).unwrap_err();

    assert_eq!(error.reason, Reason::ShareFormat);
}
