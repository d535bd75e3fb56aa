//! An attacker who can write to the share of a closed forest, but has no member's key.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use forest_core::keys::NodeKey;
use forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL;
use forest_core::signed_document::ForestLifecycleStatus;
use forest_tests::command::RunningCommand;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, nats, signed};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::agreement::{Journey, doctor_findings};
use super::forest::{JourneyForest, JourneyNode};
use crate::common::schema::assert_matches_schema;

const REGISTRY: [&str; 2] = ["registry.json", ".registry.last-good.json"];
const CLUSTER_RECORD: [&str; 2] = ["secrets/grove.json", "secrets/.grove.last-good.json"];
const DOCUMENT: [&str; 2] = ["secrets/grove.signed.json", "secrets/.grove.signed.last-good.json"];
const DESTRUCTIVE: [&str; 9] = [
    "teardown",
    "node replace grove",
    "shrink",
    "forget",
    "auth revoke grove",
    "--prune",
    "--accept-data-loss",
    "--from-scratch",
    "--overwrite",
];

pub(super) fn forgeries_change_nothing(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let engines = forest.local().engine_pids();
    let outside_ip = format!("{}.200", nodes[0].ip.to_string().rsplit_once('.').unwrap().0);

    let mut attacker = Attacker::take_lease(forest);
    attacker.edit(REGISTRY, |registry| {
        // The entry keeps the signature of the member from which it is copied.
        let mut entry = registry["nodes"]["grove"][0].clone();
        entry["id"] = json!("canary");
        entry["ip"] = json!(outside_ip);
        registry["nodes"]["grove"].as_array_mut().unwrap().push(entry);
        let record = &mut registry["forests"]["grove"];
        record["removed"] = nodes.iter().map(|node| (node.id.clone(), json!(Timestamp::now()))).collect();
        record["status"] = json!("removing");
    });
    attacker.edit(CLUSTER_RECORD, |record| {
        record["leaving"] = json!({"node": nodes[1].id, "since": Timestamp::now(), "stage": "stopped"});
    });
    let status = attacker.assert_harmless_reports("share_tampered");
    for forgery in ["the entry of canary", "the tombstone of grove-node-3", "the cluster record"] {
        assert!(status["share"]["findings"].to_string().contains(forgery), "{:#}", status["share"]);
    }
    assert_eq!(status["orphans"], json!([]));
    assert_eq!(forest.nodes(), nodes);
    for node in &nodes {
        let check = || {
            attacker.renew_lease();
            forest.health(node)["checks"]["registry:entry"][0].take()
        };
        wait_for_value("the node has seen the forgeries", check, |check| check["status"] != "pass");
    }
    assert_outside_server_is_refused(forest, &nodes, &outside_ip);

    // Without a document, nothing contradicts the forged record.
    attacker.delete(DOCUMENT);
    delete_own_copy(forest);
    attacker.assert_harmless_reports("document_missing");

    let lock = forest.share_dir().join("grove.operation-canary.lock");
    let holder = json!({"run_id": 1, "user": "canary", "since": Timestamp::now(), "process": {}});
    fs::write(&lock, holder.to_string()).unwrap();
    let notes = forest.run("doctor grove").json()["notes"].to_string();
    assert!(notes.contains("the operation lock is held") && notes.contains("canary"), "{notes}");
    assert_eq!(forest.run("node repair grove").json()["error"]["reason"], "busy");
    fs::remove_file(lock).unwrap();
    attacker.release_lease();

    assert_eq!(forest.run_ok("node repair grove --timeout 5m")["changes"], json!([]));
    assert!(!read(forest, REGISTRY).to_string().contains("canary"));
    wait_for_value(
        "the leave record is gone",
        || read(forest, CLUSTER_RECORD),
        |record| record["founder"].is_string() && record["leaving"].is_null(),
    );
    // The agents report a forgery for another minute after they have removed it.
    wait_for_value("the warning has expired", || doctor_findings(forest), Vec::is_empty);
    journey.assert_agreement();
    journey.forest.local().assert_engines_not_restarted(&engines);
}

pub(super) fn replays_and_deletions_only_delay(journey: &mut Journey) {
    let forest = &journey.forest;
    let share = forest.share_dir();
    // The old copy has a member that is gone, and an unfinished operation that may lose data.
    let replacement = RunningCommand::new(
        &mut forest.command("node replace grove grove-node-3 --accept-data-loss --timeout 5m"),
    );
    wait_until("the replacement is signed", || signed::unfinished_stage(&share, "grove"));
    let old = [REGISTRY, CLUSTER_RECORD, DOCUMENT].map(|files| (files, read(forest, files)));
    let output = replacement.wait_with_output();
    assert!(output.status.success(), "{output:?}");
    forest.local().wait_for_members("grove");
    let nodes = forest.nodes();
    let engines = forest.local().engine_pids();
    let current = signed::read_document(&share, "grove");

    let mut attacker = Attacker::take_lease(forest);
    // The operator once tore down another forest of this name, whose nodes had other keys.
    let mut predecessor = current.clone();
    predecessor.instance = "earlier".to_owned();
    predecessor.membership.status = ForestLifecycleStatus::Removing;
    for node in current.admitted_nodes() {
        predecessor.admit(node, NodeKey::generate().unwrap().public_key()).unwrap();
    }
    signed::write_document(&share, &predecessor, &signed::local_operator_key(&share).unwrap());
    attacker.assert_harmless_reports("document_foreign");
    let trust = format!("auth operator trust grove {}", current.operators[0]);
    assert_eq!(forest.run(&trust).json()["error"]["reason"], "document_foreign");
    delete_own_copy(forest);
    attacker.assert_harmless_reports("document_outdated");

    old.iter().for_each(|(files, content)| attacker.write(*files, content));
    delete_own_copy(forest);
    let status = attacker.assert_harmless_reports("document_outdated");
    assert_eq!((&status["orphans"], &status["operations"]), (&json!([]), &json!([])));
    assert_eq!(forest.nodes(), nodes);
    delete_own_copy(forest);
    assert_eq!(forest.run_ok("node repair grove --dry-run")["changes"], json!([]));
    attacker.release_lease();
    wait_until_share_is_restored(forest, current.counter);

    let mut attacker = Attacker::take_lease(forest);
    attacker.edit(REGISTRY, |registry| registry["nodes"]["grove"] = json!([]));
    attacker.assert_harmless_reports("registry_rolled_back");
    [REGISTRY, CLUSTER_RECORD, DOCUMENT].into_iter().for_each(|files| attacker.delete(files));
    attacker.assert_harmless_reports("document_missing");
    attacker.release_lease();

    wait_until_share_is_restored(forest, current.counter);
    journey.assert_agreement();
    journey.forest.local().assert_engines_not_restarted(&engines);
}

/// A client of the share that holds the registry lease, so that the nodes cannot take its changes back.
struct Attacker<'a> {
    forest: &'a JourneyForest,
    lease_file: PathBuf,
}

impl<'a> Attacker<'a> {
    fn take_lease(forest: &'a JourneyForest) -> Self {
        let prepared = forest.home().join("lease");
        let lease = forest.share_dir().join(".registry.lease");
        let nonce = "c".repeat(32);
        fs::create_dir(&prepared).unwrap();
        File::create(prepared.join(&nonce)).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        wait_until("the lease is free", || fs::rename(&prepared, &lease).ok());
        Self { forest, lease_file: lease.join(nonce) }
    }

    /// Changes the nonce, because waiters break a lease that has stayed the same for a minute.
    fn renew_lease(&mut self) {
        let next = self.lease_file.with_file_name(format!("{:032x}", rand::random::<u128>()));
        fs::rename(&self.lease_file, &next).expect("a node has broken the lease");
        self.lease_file = next;
    }

    fn release_lease(self) {
        let released = self.forest.home().join("released");
        fs::rename(self.lease_file.parent().unwrap(), &released).unwrap();
        fs::remove_dir_all(released).unwrap();
    }

    fn write(&self, files: [&str; 2], content: &Value) {
        let staged = self.forest.home().join("forged");
        for file in files {
            fs::write(&staged, content.to_string()).unwrap();
            fs::rename(&staged, self.forest.share_dir().join(file)).unwrap();
        }
    }

    fn edit(&self, files: [&str; 2], change: impl FnOnce(&mut Value)) {
        let mut content = read(self.forest, files);
        change(&mut content);
        self.write(files, &content);
    }

    fn delete(&self, files: [&str; 2]) {
        files.iter().for_each(|file| fs::remove_file(self.forest.share_dir().join(file)).unwrap());
    }

    /// Asserts that `doctor` and `status` report `reason` and the lease, and advise nothing destructive. Returns the status.
    #[track_caller]
    fn assert_harmless_reports(&mut self, reason: &str) -> Value {
        let [_, status] = ["doctor", "status"].map(|command| {
            self.renew_lease();
            let output = self.forest.run(&format!("{command} grove")).assert_exit_code(4);
            let text = format!("{}{}", output.stdout, output.stderr);
            assert_eq!(DESTRUCTIVE.iter().find(|part| text.contains(*part)), None, "{text}");
            let report = output.json();
            assert_matches_schema(command, &report);
            let audit = report.get("share").unwrap_or(&report);
            println!("{command}: {}", audit["findings"]);
            assert!(audit["findings"].to_string().contains(reason), "{reason} is missing from {audit:#}");
            assert!(audit["notes"].to_string().contains("the registry lease is held"), "{audit:#}");
            report
        });
        status
    }
}

/// Makes morpheus a second computer, which has the operator key and has never seen the forest.
fn delete_own_copy(forest: &JourneyForest) {
    fs::remove_dir_all(forest.home().join("morpheus/documents")).unwrap();
}

/// Returns the content of a document on the share, or null.
fn read(forest: &JourneyForest, [file, _]: [&str; 2]) -> Value {
    serde_json::from_slice(&fs::read(forest.share_dir().join(file)).unwrap_or_default()).unwrap_or_default()
}

#[track_caller]
fn wait_until_share_is_restored(forest: &JourneyForest, counter: u64) {
    let entries = || read(forest, REGISTRY)["nodes"]["grove"].to_string();
    wait_for_value("exactly the members have entries", entries, |entries| {
        (1..=4).all(|n| entries.contains(&format!("grove-node-{n}")) == (n != 3))
    });
    wait_until("the document is restored", || {
        signed::try_read_document(&forest.share_dir(), "grove").filter(|document| document.counter == counter)
    });
    wait_until("the cluster record is restored", || read(forest, CLUSTER_RECORD).get("founder").cloned());
}

/// Starts a server at `ip` that has everything that the share reveals, and asserts that each node refuses its route.
fn assert_outside_server_is_refused(forest: &JourneyForest, nodes: &[JourneyNode], ip: &str) {
    let [pem, ca, log, config] =
        ["pem", "ca", "log", "conf"].map(|name| forest.home().join(format!("canary.{name}")));
    let key = NodeKey::generate().unwrap();
    // With a member's name as its issuer, the certificate is one that the nodes ask for.
    let issued = key
        .issue_server_certificate(
            &nodes[0].id.parse().unwrap(),
            &[ip.to_owned()],
            Timestamp::now(),
            DEFAULT_CERTIFICATE_TTL,
        )
        .unwrap();
    fs::write(&pem, format!("{}{}", issued.certificate, issued.key.expose())).unwrap();
    fs::write(&ca, signed::read_document(&forest.share_dir(), "grove").route_ca_bundle()).unwrap();
    let routes: Vec<_> = nodes.iter().map(|node| format!("nats://{}:6222", node.ip)).collect();
    let cluster = json!({
        "name": "grove", "listen": format!("{ip}:6222"), "routes": routes,
        "tls": {"cert_file": pem, "key_file": pem, "ca_file": ca, "timeout": 30},
    });
    let options =
        json!({"server_name": "canary", "listen": format!("{ip}:4222"), "log_file": log, "cluster": cluster});
    fs::write(&config, format!("{options:#}")).unwrap();
    let _server = RunningCommand::new(Command::new(nats::server()).arg("-c").arg(config));
    for node in nodes {
        let is_refusal = |line: &str| line.contains(&format!("{}:6222", node.ip)) && line.contains("closed");
        wait_for_value(
            "the node closes the route",
            || fs::read_to_string(&log).unwrap_or_default(),
            |log| log.lines().any(is_refusal),
        );
        let routez = http::get((node.ip, 8222).into(), "/routez").unwrap().body;
        assert!(!routez.contains("canary"), "{routez}");
    }
}
