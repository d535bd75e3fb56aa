//! The fixture for every scenario: a lab whose Storage Box holds an empty forest and its binaries.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind, Sha256};
use forest_basics::secret::Secret;
use forest_cloud_init::{
    AgentDownloadSource, CloudInitInputs, EngineInstallSource, ShareSourceAndCredentials,
};
use forest_tests::executables::built_binary;
use forest_tests::nats;
use serde_json::{Value, json};

use crate::machines::storage_box::{PASSWORD, USER};
use crate::machines::{GuestVm, VmTestEnvironment};

/// The forest id in every VM test scenario.
pub(super) const FOREST: &str = "grove";

/// The VM test network with its simulated Storage Box, and the binaries for the VMs.
pub(super) struct VmNetworkAndBinariesFixture {
    pub(super) lab: VmTestEnvironment,
    pub(super) dir: PathBuf,
    agent: ExecutableWithChecksum,
    engine: ExecutableWithChecksum,
}

struct ExecutableWithChecksum {
    bytes: Vec<u8>,
    sha256: Sha256,
}

impl VmNetworkAndBinariesFixture {
    /// Creates the VM test fixture, with the workspace's own agent build and the newest nats-server.
    pub(super) fn new(dir: &Path, image: &Path, log_dir: &Path) -> anyhow::Result<Self> {
        let agent = dir.join("forest-agent");
        let engine = nats::server();
        strip(&built_binary("forest-agent"), &agent)?;
        let fixture = Self {
            agent: ExecutableWithChecksum::read(&agent)?,
            engine: ExecutableWithChecksum::read(&engine)?,
            lab: VmTestEnvironment::new(dir, image, log_dir)?,
            dir: dir.to_owned(),
        };
        Ok(fixture)
    }

    /// Resets the Storage Box to the state that the CLI leaves before the first node boots: the forest's record and the
    /// binaries.
    pub(super) fn reset(&mut self) -> anyhow::Result<()> {
        self.lab.storage.reset()?;
        self.lab.storage.put("bin/forest-agent", &self.agent.bytes)?;
        self.lab.storage.put("bin/nats-server", &self.engine.bytes)?;
        let now = "2026-11-22T20:00:00Z";
        let forest = json!({"id": FOREST, "provider": "hetzner", "status": "active", "created_at": now});
        let registry = json!({"version": 1, "updated_at": now, "forests": {FOREST: forest}, "nodes": {}});
        self.lab.storage.put("registry.json", format!("{registry:#}\n").as_bytes())
    }

    /// Uploads a stripped test binary to `bin/` on the share.
    pub(super) fn upload_binary(&self, name: &str) -> anyhow::Result<()> {
        let stripped = self.dir.join(name);
        strip(&built_binary(name), &stripped)?;
        self.lab.storage.put(&format!("bin/{name}"), &fs::read(&stripped)?)
    }

    /// Returns the path of the stripped agent binary that the VMs download.
    pub(super) fn agent(&self) -> PathBuf {
        self.dir.join("forest-agent")
    }

    /// Returns the cloud-init user data for node `n`.
    pub(super) fn user_data(&self, n: u8) -> CloudInitInputs {
        CloudInitInputs {
            forest: FOREST.parse().expect("invalid ID"),
            node: format!("{FOREST}-node-{n}").parse().expect("invalid ID"),
            operator: None,
            share: ShareSourceAndCredentials {
                source: "//box.test/backup/morpheus".into(),
                username: USER.into(),
                password: Secret::from(PASSWORD),
            },
            agent: AgentDownloadSource {
                download: self.agent.download_from("https://box.test/morpheus/bin/forest-agent"),
                uses_share_login: true,
            },
            engine: EngineInstallSource {
                kind: EngineKind::NatsServer,
                download: Some(self.engine.download_from("file:///mnt/forest/bin/nats-server")),
            },
            witness: None,
            engine_secrets: Vec::new(),
            ssh_host_key: None,
            node_key: None,
        }
    }

    /// Creates VM `n` with `user_data`, without powering it on.
    ///
    /// It also disables firewall management. The VM kernel does not support the nftables inet family, so the agent
    /// would never become healthy otherwise. The `startup-errors` scenario tests that error.
    pub(super) fn create_guest(&self, n: u8, user_data: &CloudInitInputs) -> anyhow::Result<GuestVm> {
        let text = user_data.render()?;
        let text = text.expose();
        let engine = "\n    engine:\n";
        let replacement = "\n    firewall: { manage: false }\n    engine:\n";
        ensure!(text.matches(engine).count() == 1, "expected exactly one `engine:` key in the user data");
        self.lab.create_guest(n, &text.replace(engine, replacement))
    }

    /// Creates VM `n` with the unmodified `user_data`, without powering it on.
    pub(super) fn create_guest_unmodified(
        &self,
        n: u8,
        user_data: &CloudInitInputs,
    ) -> anyhow::Result<GuestVm> {
        self.lab.create_guest(n, user_data.render()?.expose())
    }

    /// Creates VM `n` with `user_data` and powers it on.
    pub(super) fn boot_guest(&self, n: u8, user_data: &CloudInitInputs) -> anyhow::Result<GuestVm> {
        let mut guest = self.create_guest(n, user_data)?;
        guest.power_on()?;
        Ok(guest)
    }

    /// Reads the registry directly from the Storage Box's directory.
    pub(super) fn registry(&self) -> anyhow::Result<Value> {
        let path: PathBuf = self.lab.storage.forest_dir().join("registry.json");
        let text = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("{} is not valid JSON", path.display()))
    }

    /// Returns the registry entries of the forest's nodes.
    pub(super) fn entries(&self) -> anyhow::Result<Vec<Value>> {
        Ok(self.registry()?["nodes"][FOREST].as_array().cloned().unwrap_or_default())
    }
}

impl ExecutableWithChecksum {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let bytes = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(Self { sha256: Sha256::digest(&bytes), bytes })
    }

    fn download_from(&self, url: &str) -> BinaryDownloadUrlAndDigest {
        BinaryDownloadUrlAndDigest { url: url.parse().expect("invalid URL"), sha256: self.sha256 }
    }
}

/// Strips a binary's symbols, which cuts its transfer time to a third.
pub(super) fn strip(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("strip").arg("-o").arg(to).arg(from).status().context("failed to run strip")?;
    ensure!(status.success(), "strip {} failed: {status}", from.display());
    Ok(())
}

/// Prints one labelled observation of a VM test scenario.
pub(super) fn print_observation(label: &str, value: impl std::fmt::Display) {
    println!("    {label}: {value}");
}

/// Returns the environment variable `name` as a number, if it is one.
pub(super) fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}
