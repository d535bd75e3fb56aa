//! Truncates, deletes or rolls back every state file of a node, both while it runs and before it starts. The
//! node must recover on its own, without restarting a running server, and restore the contents as the table in
//! `docs/reference/state.md` describes.

use std::fs;
use std::path::PathBuf;

use async_nats::jetstream::stream;
use forest_basics::time::rfc3339;
use forest_core::registry::{Registry, edit_forest};
use forest_shared_file::{
    FileUpdateOptions, FileUpdateOutcome, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, SystemClock,
    update,
};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, nats, statements};
use jiff::Timestamp;
use serde_json::{Value, json};

/// The expected outcome for an agent's state file that is damaged while its node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExpectedDamagedFileRecovery {
    /// The agent restores the damaged state file's contents.
    Restored,
    /// The state file stays damaged, because it is not needed before the next start, or not at all.
    Tolerated,
}
use ExpectedDamagedFileRecovery::{Restored, Tolerated};

/// Groups of state files that are damaged together, with the expected outcome.
const DAMAGE_CASES: &[(&[&str], ExpectedDamagedFileRecovery)] = &[
    (&["state/memory-streams.json"], Tolerated),
    (&["state/cluster.json"], Restored),
    (&["state/engine-version.json"], Restored),
    (&["state/store.json"], Restored),
    (&["jetstream/forest-store.json"], Restored),
    (&["state/registry.json"], Restored),
    (&["state/secrets.json"], Restored),
    (&["state/signed-document.json"], Restored),
    (&["state/format.json"], Tolerated),
    (&["state/instance"], Tolerated),
    (&["state/removed"], Tolerated),
    (&["state/leave.json"], Tolerated),
    (&["state/restart.json", "state/gate.json"], Tolerated),
    (&["state/stream-history.json", "state/backup-history.json", "state/backlogs.json"], Tolerated),
    (&["state/events.json"], Tolerated),
    (&["state/log/engine.log"], Tolerated),
    (&["state/log/engine.position"], Tolerated),
    (&["run/nats-server.conf"], Restored),
    (&["run/store-options.conf"], Restored),
    (&["run/client-gate.conf"], Tolerated),
    (&["run/witness.conf"], Restored),
    (&["run/nats-server.tls.json", "run/witness.tls.json"], Restored),
    (&["run/routes.pem", "run/routes.ca.pem", "run/routes.pins.conf"], Restored),
    (&["run/nats-server.login.conf", "run/witness.login.conf"], Restored),
    (&["run/launch-digest.json"], Restored),
    (&["run/engine-binary.json"], Tolerated),
    (&["run/children.json"], Tolerated),
    (&["node-info.json"], Restored),
    (&["share/registry.json"], Restored),
    (&["share/registry.json", "share/.registry.last-good.json"], Restored),
    (&["share/secrets/grove.json"], Restored),
    (&["share/secrets/grove.json", "share/secrets/.grove.last-good.json"], Restored),
    (&["share/secrets/grove.signed.json"], Restored),
    (&["share/secrets/grove.signed.json", "share/secrets/.grove.signed.last-good.json"], Restored),
];

/// Returns a file's damaged contents, given its current (`now`) and older (`before`) contents. `None` deletes the file.
type DamageFn = fn(now: &[u8], before: &[u8]) -> Option<Vec<u8>>;

#[test]
#[ignore = "slow: make test-slow"]
fn node_recovers_from_truncated_and_empty_state_files() {
    let mut fixture = assert_recovers_from(|now, _| {
        Some(if now.is_empty() { b"{".to_vec() } else { now[..now.len() / 2].to_vec() })
    });
    // A power loss can leave a file empty.
    assert_starts_despite(&mut fixture, |_, _| Some(Vec::new()));
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_recovers_from_deleted_state_files() {
    assert_recovers_from(|_, _| None);
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_recovers_from_rolled_back_state_files() {
    assert_recovers_from(|now, before| Some(if before.is_empty() { now.to_vec() } else { before.to_vec() }));
}

fn assert_recovers_from(damage: DamageFn) -> StateFileCorruptionFixture {
    let limits = "jetstream: { max_memory_store: 64MiB, max_file_store: 2TiB }";
    let grove = node_builder("grove-node-1", &nats::server()).short_lease(1500).config(limits).start();
    grove.wait_until_healthy();
    let mut fixture = StateFileCorruptionFixture { before: all_files(&grove), grove };
    fixture.advance_state();

    for (files, recovery) in DAMAGE_CASES {
        let engine = fixture.grove.engine_pid();
        let content = fixture.damage(files, damage);
        fixture.wait_until_healthy(&format!("after damaging {files:?}"));
        if *recovery == Restored {
            for (file, content) in content {
                wait_for_value(
                    &format!("{file} is restored"),
                    || fixture.read_normalized(&file),
                    |current| *current == content,
                );
            }
        }
        assert_eq!(fixture.grove.engine_pid(), engine, "damaging {files:?} restarted the engine");
        assert_eq!(fixture.limits(), json!([67_108_864, 2_199_023_255_552_u64]), "{files:?}");
    }

    assert_starts_despite(&mut fixture, damage);
    fixture
}

/// Damages the files of the stopped node, one location at a time.
fn assert_starts_despite(fixture: &mut StateFileCorruptionFixture, damage: DamageFn) {
    for prefix in ["share/registry", "share/secrets", "run", "state"] {
        assert_eq!(fixture.grove.stop(), Some(0));
        let files = DAMAGE_CASES.iter().flat_map(|(files, _)| *files);
        let has_prefix = |file: &&&str| file.replace("share/.", "share/").starts_with(prefix);
        let files: Vec<&str> = files.filter(has_prefix).copied().collect();
        fixture.damage(&files, damage);
        fixture.grove.start();
        fixture.wait_until_healthy(&format!("after damaging {prefix} before a start"));
        fixture.assert_state_preserved();
    }
}

struct StateFileCorruptionFixture {
    grove: Node,
    /// An earlier snapshot of the contents of all of the node's state files.
    before: Vec<(String, Vec<u8>)>,
}

fn all_files(grove: &Node) -> Vec<(String, Vec<u8>)> {
    let names = DAMAGE_CASES.iter().flat_map(|(files, _)| *files);
    let read = |name: &&str| Some(((*name).to_owned(), fs::read(grove.path(name)).ok()?));
    let mut files: Vec<_> = names.filter_map(read).collect();
    // Simulate the file's contents during bootstrap.
    let cluster = files.iter_mut().find(|(name, _)| name == "state/cluster.json").unwrap();
    cluster.1 = String::from_utf8(cluster.1.clone()).unwrap().replace("member", "bootstrapping").into_bytes();
    files
}

impl StateFileCorruptionFixture {
    /// Changes the test forest's state: edits the forest record as the CLI would, adds a tombstone and publishes a
    /// message.
    fn advance_state(&mut self) {
        let grove = "grove".parse().unwrap();
        statements::add_tombstone(&self.grove.registry, "grove-node-3");
        let change = |registry: &Registry| {
            let edited = edit_forest(registry, &grove, Timestamp::now(), |record| {
                record.insert("created_at".to_owned(), "then".into());
                record.insert("next_node".to_owned(), 4.into());
            });
            Ok::<_, !>(edited)
        };
        let backend = FsRegistryBackend::open(&self.grove.path("share"), None).unwrap();
        let owner = ProcessIdentity::current("cli");
        let options = FileUpdateOptions::default();
        let outcome =
            update(&backend, &SystemClock, &owner, &RegistryTimeouts::default(), &options, change).unwrap();
        assert_eq!(outcome, FileUpdateOutcome::Committed { restored: None });
        let client = BlockingJetStreamTestClient::connect(&[self.grove.client_address()]);
        client.run(|js| async move {
            let subjects = vec!["orders.>".to_owned()];
            let config = stream::Config { name: "orders".to_owned(), subjects, ..stream::Config::default() };
            create_stream_with_retry(&js, config).await;
            js.publish("orders.new", "1".into()).await.unwrap().await.unwrap();
        });
        wait_for_value(
            "the node has cached the updated registry",
            || self.read_normalized("state/registry.json"),
            |cached| cached["forests"]["grove"]["next_node"] == 4,
        );
    }

    /// Corrupts the node's state files `files` and returns their previous contents.
    fn damage(&self, files: &[&str], damage: DamageFn) -> Vec<(String, Value)> {
        let damaged = files.iter().map(|file| {
            let path = self.grove.path(file);
            let content = self.read_normalized(file);
            let now = fs::read(&path).unwrap_or_default();
            let before = self.before.iter().find(|(name, _)| name == file);
            match damage(&now, before.map_or(&[], |(_, text)| text)) {
                Some(text) => fs::write(&path, text).unwrap(),
                None => drop(fs::remove_file(&path)),
            }
            ((*file).to_owned(), content)
        });
        damaged.collect()
    }

    /// Returns a file's contents without the `updated_at` and `revision` fields.
    fn read_normalized(&self, file: &str) -> Value {
        let text = fs::read(self.grove.path(file)).unwrap_or_default();
        let mut value: Value = serde_json::from_slice(&text)
            .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&text).into_owned()));
        if let Some(root) = value.as_object_mut() {
            root.remove("updated_at");
            root.remove("revision");
        }
        value
    }

    /// Waits until a health check that ran after this call reports the node as healthy. Meanwhile it deletes
    /// quarantined files, as an operator would.
    #[track_caller]
    fn wait_until_healthy(&self, description: &str) {
        let since = rfc3339(Timestamp::now());
        wait_for_value(
            &format!("the node is healthy {description}"),
            || self.health_after_clearing_quarantine(),
            |health| {
                let checked_at = health["checks"]["registry:entry"][0]["time"].as_str();
                health["status"] == "pass"
                    && health["step"] == "ready"
                    && checked_at.is_some_and(|time| time > &*since)
            },
        );
    }

    fn health_after_clearing_quarantine(&self) -> Value {
        for dir in ["share", "share/secrets"] {
            let files =
                fs::read_dir(self.grove.path(dir)).into_iter().flatten().flatten().map(|file| file.path());
            let corrupt = |path: &PathBuf| path.display().to_string().contains(".corrupt-");
            files.filter(corrupt).for_each(|path| fs::remove_file(path).unwrap());
        }
        self.grove.health()
    }

    fn limits(&self) -> Value {
        let config = &http::get((self.grove.ip, 8222).into(), "/jsz").unwrap().json()["config"];
        json!([config["max_memory"], config["max_storage"]])
    }

    /// Waits until the test message is in its stream and the CLI's edits are in the registry, to show that no state was
    /// lost.
    fn assert_state_preserved(&self) {
        wait_until("the stream has its message", || {
            let jsz = http::get((self.grove.ip, 8222).into(), "/jsz").ok()?.json();
            (jsz["messages"] == 1).then_some(())
        });
        // A check that was running during the last write has not seen that write.
        wait_for_value(
            "the registry has the data that the CLI recorded",
            || self.read_normalized("share/registry.json")["forests"]["grove"].clone(),
            |record| record["next_node"] == 4 && record["removed"]["grove-node-3"].is_string(),
        );
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn node_withstands_programs_that_write_an_outdated_registry() {
    let grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    // This case waits for the registry's first tombstone, so it comes first.
    node_marked_as_removed_is_not_a_route_peer_even_if_the_registry_lists_it_again(&grove);
    let mut fixture = StateFileCorruptionFixture { before: Vec::new(), grove };
    fixture.advance_state();
    registry_data_dropped_by_another_program_is_restored_and_reported(&fixture);
}

/// A program that ignores the registry's write lease writes back an outdated node list, and the removed node's
/// tombstone is restored from a copy.
fn node_marked_as_removed_is_not_a_route_peer_even_if_the_registry_lists_it_again(grove: &Node) {
    statements::add_member(&grove.registry, "grove-node-2", "127.9.9.9");
    statements::add_tombstone(&grove.registry, "grove-node-2");
    wait_until("the node has cached the edited registry", || {
        fs::read_to_string(grove.path("state/registry.json")).ok()?.contains("tombstones").then_some(())
    });
    let since = rfc3339(Timestamp::now());
    let check = wait_for_value(
        "the peers are probed again",
        || grove.check("peers:reachable"),
        |check| check["time"].as_str().is_some_and(|time| time > &*since),
    );
    assert_eq!((&check["status"], &check["peers"]), (&json!("pass"), &json!([])), "{check:#}");
}

fn registry_data_dropped_by_another_program_is_restored_and_reported(fixture: &StateFileCorruptionFixture) {
    // NimsForest's own library writes the registry without the `forests` key.
    let mut registry = fixture.read_normalized("share/registry.json");
    registry.as_object_mut().unwrap().remove("forests");
    registry["nodes"]["wood"] = json!([{"id": "wood-1", "ip": "fd00::9", "forest_id": "wood"}]);
    wait_until("the agent reports registry_rolled_back", || {
        // This write bypasses the lease, so the lease holder may overwrite it. Repeat it in that case.
        if fixture.read_normalized("share/registry.json").get("forests").is_some() {
            fs::write(fixture.grove.path("share/registry.json"), registry.to_string()).unwrap();
        }
        fixture.grove.get("/events")?.body.contains("registry_rolled_back").then_some(())
    });
    fixture.wait_until_healthy("after the forest record was dropped");
    fixture.assert_state_preserved();
    assert_eq!(
        fixture.read_normalized("share/registry.json")["nodes"]["wood"][0]["id"],
        "wood-1",
        "the other program's entry should be kept"
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn agents_start_on_registry_entries_written_by_legacy_tools() {
    let share = tempfile::tempdir().unwrap();
    let registry = share.path().join("registry.json");
    let node =
        |n: u8| node_builder(&format!("grove-node-{n}"), &nats::server()).registry(&registry).prepare();
    let mut nodes = [node(1), node(2)];
    let listed: Vec<Value> = nodes
        .iter()
        .map(|node| json!({"id": node.id, "ip": node.ip.to_string(), "forest_id": "grove"}))
        .collect();
    fs::write(&registry, json!({"nodes": {"grove": listed}}).to_string()).unwrap();
    nodes.iter_mut().for_each(Node::start);
    for node in &mut nodes {
        node.wait_until_healthy();
    }
    for node in &mut nodes {
        assert_eq!(node.stop(), Some(0));
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn joining_node_reports_lost_secrets_when_the_shared_cluster_secrets_file_is_missing() {
    let mut grove = node_builder("grove-node-2", &nats::server()).prepare();
    let listed = json!([{"id": "grove-node-1", "ip": "127.9.9.9", "metadata": {"instance": "x"}}]);
    fs::create_dir(grove.path("share")).unwrap();
    fs::write(&grove.registry, json!({"nodes": {"grove": listed}}).to_string()).unwrap();
    grove.start();
    grove.wait_for_reason("registry:entry", "secrets_lost");
    grove.wait_for_reason("engine:process", "secrets_lost");
    assert_eq!(grove.stop(), Some(0));
}
