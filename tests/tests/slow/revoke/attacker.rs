//! The tools of an attacker with root on a node of the forest `grove`: write access to the share, and a server with the forest's
//! credentials.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use forest_core::ca::{CertificateAuthority, DEFAULT_CERTIFICATE_TTL};
use forest_core::cluster_record::{Credentials, ForestCredentials};
use forest_core::registry::{SharedDocument as _, SharedDocumentPaths};
use forest_core::signed_document::{SignedForestDocument, TrustedDocument};
use forest_tests::wait::wait_until;
use forest_tests::{http, nats, rogue_server};
use jiff::Timestamp;
use serde_json::{Value, json};

pub(super) const REGISTRY: &str = "registry.json";
pub(super) const CLUSTER_RECORD: &str = "secrets/grove.json";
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

    /// Returns the credentials in the signed document, which must not have been changed.
    pub(super) fn credentials(&self) -> ForestCredentials {
        let file = SignedForestDocument::parse(&fs::read(self.0.join(SIGNED_DOCUMENT)).unwrap()).unwrap();
        TrustedDocument::from_own_copy(file).unwrap().content().credentials.clone()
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
        for name in [&SharedDocumentPaths::new(file).last_good, file] {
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
            record["upgrading"] = FORGED_NODE.into();
            record["provider"] = "canary".into();
            record["provisioning"] = "canary".into();
        });
    }

    /// Opens the monitoring port in the forest record, and replaces the engines' launch options.
    pub(super) fn forge_settings(&self) {
        self.edit(REGISTRY, |registry| {
            let record = &mut registry["forests"]["grove"];
            record["monitoring"] = "open".into();
            record["launch_options"] = json!({"secrets": ["canary"], "files": []});
            record["jetstream"] = "canary".into();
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

    /// Asserts that the share lists exactly `members`, and has nothing forged in it.
    #[track_caller]
    pub(super) fn assert_rebuilt(&self, members: &[&str]) {
        let registry = self.read(REGISTRY);
        let entries = registry["nodes"]["grove"].as_array().unwrap();
        assert_eq!(entries.iter().map(|entry| entry["id"].as_str().unwrap()).collect::<Vec<_>>(), members);
        assert_eq!(registry["forests"]["grove"]["monitoring"], Value::Null);
        for file in [REGISTRY, CLUSTER_RECORD, SIGNED_DOCUMENT] {
            let text = self.read(file).to_string();
            assert!(
                !text.contains("canary") && !text.contains("grove-node-4"),
                "{file} still has a forged value"
            );
        }
    }
}

/// A nats-server of the attacker's, which keeps dialing the forest. It is killed on drop.
pub(super) struct RogueServer {
    process: Child,
    pub(super) ip: Ipv4Addr,
    dir: tempfile::TempDir,
}

/// The credentials that a rogue server presents, and the CA that it accepts.
pub(super) struct RogueCredentials<'a> {
    pub(super) route: &'a Credentials,
    pub(super) issuer: &'a CertificateAuthority,
    pub(super) trusted: &'a CertificateAuthority,
}

impl<'a> From<&'a ForestCredentials> for RogueCredentials<'a> {
    fn from(stolen: &'a ForestCredentials) -> Self {
        let ca = stolen.ca.as_ref().unwrap();
        Self { route: &stolen.route, issuer: ca, trusted: ca }
    }
}

impl RogueServer {
    /// Starts the server `name` on the host number `host` of the loopback network that `targets` are in.
    pub(super) fn start(
        name: &str,
        host: u8,
        credentials: &RogueCredentials<'_>,
        targets: &[SocketAddr],
    ) -> Self {
        Self::start_with_jetstream(name, host, credentials, targets, false)
    }

    /// Like [`Self::start`]. With JetStream, the server becomes a voter of the meta group.
    pub(super) fn start_with_jetstream(
        name: &str,
        host: u8,
        credentials: &RogueCredentials<'_>,
        targets: &[SocketAddr],
        has_jetstream: bool,
    ) -> Self {
        let [a, b, c, _] = targets[0].ip().to_string().parse::<Ipv4Addr>().unwrap().octets();
        let ip = Ipv4Addr::new(a, b, c, host);
        let dir = tempfile::tempdir().unwrap();
        let certificate = rogue_server::issue_certificate(
            credentials.issuer,
            ip.into(),
            Timestamp::now(),
            DEFAULT_CERTIFICATE_TTL,
        );
        let tls = rogue_server::tls_config(&certificate, credentials.trusted, dir.path());
        let user = &credentials.route.user;
        let password = credentials.route.password.expose();
        let routes: Vec<_> =
            targets.iter().map(|target| format!("nats://{user}:{password}@{target}")).collect();
        let config = dir.path().join("rogue.conf");
        let text = format!(
            "server_name: {name}\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\nlog_file: {:?}\n\
             cluster {{ name: grove, listen: \"{ip}:6222\", {tls}\nroutes: {routes:?} }}\n",
            log_path(dir.path())
        );
        let jetstream = format!("jetstream {{ store_dir: {:?} }}\n", dir.path());
        fs::write(&config, if has_jetstream { text + &jetstream } else { text }).unwrap();
        let process =
            Command::new(nats::server()).arg("-c").arg(config).stderr(Stdio::null()).spawn().unwrap();
        Self { process, ip, dir }
    }

    /// Returns the names of the servers to which this one has a route, sorted.
    pub(super) fn peers(&self) -> Vec<String> {
        let routez = wait_until("the rogue server lists its routes", || {
            http::get((self.ip, 8222).into(), "/routez").ok()
        });
        let routes = routez.json()["routes"].as_array().cloned().unwrap_or_default();
        let names = routes.iter().filter_map(|route| route["remote_name"].as_str().map(str::to_owned));
        let mut names: Vec<_> = names.filter(|name| !name.is_empty()).collect();
        names.sort();
        names.dedup();
        names
    }

    /// Waits until each of `targets` has refused this server, and until it has no route.
    #[track_caller]
    pub(super) fn assert_refused_by(&self, targets: &[SocketAddr]) {
        wait_until("every server has refused the rogue server", || {
            let log = fs::read_to_string(log_path(self.dir.path())).ok()?;
            let has_refused = |target: &SocketAddr| {
                log.lines()
                    .any(|line| line.contains(&format!("{target} - ")) && line.contains("connection closed"))
            };
            targets.iter().all(has_refused).then_some(())
        });
        // The server keeps dialing, and lists each attempt until its password is rejected. An accepted route would stay.
        wait_until("the rogue server has no route", || self.peers().is_empty().then_some(()));
    }
}

impl Drop for RogueServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn log_path(dir: &Path) -> PathBuf {
    dir.join("rogue.log")
}
