//! What an attacker with root on a node of the forest `grove` can write to the share.

use std::fs;
use std::path::PathBuf;

use forest_shared_file::SharedFilePaths;
use forest_tests::signed;
use forest_tests::wait::wait_until;
use serde_json::{Value, json};

pub(super) const REGISTRY: &str = "registry.json";
const CLUSTER_RECORD: &str = "secrets/grove.json";
pub(super) const SIGNED_DOCUMENT: &str = "secrets/grove.signed.json";
/// The node that the attacker invents.
pub(super) const FORGED_NODE: &str = "canary-node";
const FORGED_TIME: &str = "2026-01-01T00:00:00Z";

/// Write access to the share.
pub(super) struct AttackedShare(pub(super) PathBuf);

impl AttackedShare {
    pub(super) fn read(&self, file: &str) -> Value {
        serde_json::from_slice(&fs::read(self.0.join(file)).unwrap()).unwrap()
    }

    /// Changes a document and its last good copy. The revision is raised, so that the agents cache the result.
    pub(super) fn edit(&self, file: &str, edit: impl FnOnce(&mut Value)) {
        let mut document = self.read(file);
        if let Some((lineage, _)) =
            document["revision"].as_str().and_then(|revision| revision.split_once('.'))
        {
            document["revision"] = format!("{lineage}.1000000").into();
        }
        edit(&mut document);
        for name in [&SharedFilePaths::new(file).last_good, file] {
            fs::write(self.0.join(name), document.to_string()).unwrap();
        }
    }

    /// Forges the membership in the registry and in the cluster record: `victim` is marked as removed, a node is
    /// invented at `forged_ip`, and every operation looks blocked.
    pub(super) fn forge_membership(&self, victim: &str, forged_ip: &str) {
        self.edit(CLUSTER_RECORD, |record| {
            record["bootstrap_id"] = "canary".into();
            record["founder"] = FORGED_NODE.into();
            record["witness"] = json!({"node": FORGED_NODE, "name": "w-canary-node-7", "epoch": 7});
            record["witness_epoch"] = u64::MAX.into();
            record["leaving"] = json!({"node": FORGED_NODE, "stage": "moving", "since": FORGED_TIME});
        });
        self.edit(REGISTRY, |registry| {
            let entries = registry["nodes"]["grove"].as_array_mut().unwrap();
            entries.retain(|entry| entry["id"] != victim);
            entries.push(json!({"id": FORGED_NODE, "ip": forged_ip, "forest_id": "grove"}));
            let record = &mut registry["forests"]["grove"];
            record["removed"] = json!({victim: FORGED_TIME, "grove-node-4": FORGED_TIME});
            record["status"] = "removing".into();
            record["members"] = json!([FORGED_NODE]);
            record["next_node"] = 1.into();
            record["provider"] = "canary".into();
            record["provisioning"] = "canary".into();
        });
    }

    /// Leaves queued registrations and a lease that no updater would write.
    pub(super) fn obstruct_updates(&self) {
        fs::create_dir_all(self.0.join(".registry.intent.1.registry.json/a/b/c/d/e/f")).unwrap();
        fs::write(self.0.join(".registry.intent.2.registry.json"), "canary").unwrap();
        wait_until("the lease has an entry with the longest possible name", || {
            fs::create_dir_all(self.0.join(".registry.lease").join("x".repeat(255))).ok()
        });
    }

    /// Puts back an earlier, validly signed `document`.
    pub(super) fn replay(&self, document: &Value) {
        self.edit(SIGNED_DOCUMENT, |file| file.clone_from(document));
    }

    /// Takes the write lease, which others break only after a minute, and returns its directory.
    pub(super) fn hold_lease(&self) -> PathBuf {
        let [prepared, lease] = ["prepared", ".registry.lease"].map(|name| self.0.join(name));
        fs::create_dir(&prepared).unwrap();
        fs::write(prepared.join("a".repeat(32)), "canary").unwrap();
        wait_until("the lease is free", || fs::rename(&prepared, &lease).ok());
        lease
    }

    /// Asserts that exactly `members` have a key and an entry, and that the share names no invented node.
    #[track_caller]
    pub(super) fn assert_members(&self, members: &[&str]) {
        assert_eq!(
            json!(signed::read_document(&self.0, "grove").admitted_nodes().collect::<Vec<_>>()),
            json!(members)
        );
        let registry = self.read(REGISTRY);
        let entries = registry["nodes"]["grove"].as_array().unwrap();
        let mut registered: Vec<_> = entries.iter().map(|entry| entry["id"].as_str().unwrap()).collect();
        registered.sort_unstable();
        assert_eq!(registered, members);
        for file in [REGISTRY, CLUSTER_RECORD] {
            assert!(!self.read(file).to_string().contains(FORGED_NODE), "{file} still has a forged value");
        }
    }
}
