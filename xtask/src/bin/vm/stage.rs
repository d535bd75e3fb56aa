//! The fixture for every scenario: a lab whose Storage Box holds an empty forest and its binaries.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::machines::storage_box::{PASSWORD, USER};
use crate::machines::{Guest, Lab};
use anyhow::{Context, ensure};
use forest_cloud_init::{Engine, Fetch, Share, UserData};
use forest_core::program::{Download, EngineKind, Sha256};
use forest_core::secret::Secret;
use forest_tests::nats;
use forest_tests::programs::built;
use serde_json::{Value, json};

/// The forest id in every scenario.
pub(super) const FOREST: &str = "grove";

/// The lab and the binaries for its VMs.
pub(super) struct Stage {
    pub(super) lab: Lab,
    pub(super) dir: PathBuf,
    agent: Program,
    engine: Program,
}

struct Program {
    bytes: Vec<u8>,
    sha256: Sha256,
}

impl Stage {
    /// Creates the fixture, with the workspace's own agent build and the newest nats-server.
    pub(super) fn new(dir: &Path, image: &Path, kept: &Path) -> anyhow::Result<Self> {
        let (agent, engine) = (dir.join("forest-agent"), nats::server());
        strip(&built("forest-agent"), &agent)?;
        let stage = Self {
            agent: Program::read(&agent)?,
            engine: Program::read(&engine)?,
            lab: Lab::new(dir, image, kept)?,
            dir: dir.to_owned(),
        };
        Ok(stage)
    }

    /// Resets the Storage Box to the state that the CLI leaves before the first node boots: the forest's record and the
    /// binaries.
    pub(super) fn fresh(&mut self) -> anyhow::Result<()> {
        self.lab.storage.renew()?;
        self.lab.storage.put("bin/forest-agent", &self.agent.bytes)?;
        self.lab.storage.put("bin/nats-server", &self.engine.bytes)?;
        let now = "2026-11-22T20:00:00Z";
        let forest = json!({"id": FOREST, "provider": "hetzner", "status": "active", "created_at": now});
        let registry = json!({"version": 1, "updated_at": now, "forests": {FOREST: forest}, "nodes": {}});
        self.lab.storage.put("registry.json", format!("{registry:#}\n").as_bytes())
    }

    /// Uploads a stripped test binary to `bin/` on the share.
    pub(super) fn put_built(&self, name: &str) -> anyhow::Result<()> {
        let stripped = self.dir.join(name);
        strip(&built(name), &stripped)?;
        self.lab.storage.put(&format!("bin/{name}"), &fs::read(&stripped)?)
    }

    /// Returns the path of the stripped agent binary that the VMs download.
    pub(super) fn agent(&self) -> PathBuf {
        self.dir.join("forest-agent")
    }

    /// Returns the user data for node `n`.
    pub(super) fn plan(&self, n: u8) -> UserData {
        UserData {
            forest: FOREST.parse().expect("invalid ID"),
            node: format!("{FOREST}-node-{n}").parse().expect("invalid ID"),
            share: Share {
                source: "//box.test/backup/morpheus".into(),
                username: USER.into(),
                password: Secret::from(PASSWORD),
            },
            agent: Fetch {
                download: self.agent.at("https://box.test/morpheus/bin/forest-agent"),
                login: true,
            },
            engine: Engine {
                kind: EngineKind::NatsServer,
                download: Some(self.engine.at("file:///mnt/forest/bin/nats-server")),
            },
            witness: None,
            gifts: forest_cloud_init::Gifts::default(),
            monitoring_closed: false,
        }
    }

    /// Creates VM `n` with `user_data`, without powering it on.
    ///
    /// It also disables firewall management. The VM kernel does not support the nftables inet family, so the agent
    /// would never become healthy otherwise. The `startup-errors` scenario tests that error.
    pub(super) fn off(&self, n: u8, plan: &UserData) -> anyhow::Result<Guest> {
        let text = plan.render()?;
        let text = text.expose();
        let (engine, managed) = ("\n    engine:\n", "\n    firewall: { manage: false }\n    engine:\n");
        ensure!(text.matches(engine).count() == 1, "expected exactly one `engine:` key in the user data");
        self.lab.guest(n, &text.replace(engine, managed))
    }

    /// Creates VM `n` with the unmodified `user_data`, without powering it on.
    pub(super) fn off_as_it_is(&self, n: u8, plan: &UserData) -> anyhow::Result<Guest> {
        self.lab.guest(n, plan.render()?.expose())
    }

    /// Creates VM `n` with `user_data` and powers it on.
    pub(super) fn planted(&self, n: u8, plan: &UserData) -> anyhow::Result<Guest> {
        let mut guest = self.off(n, plan)?;
        guest.power_on()?;
        Ok(guest)
    }

    /// Reads the registry directly from the Storage Box's directory.
    pub(super) fn registry(&self) -> anyhow::Result<Value> {
        let path: PathBuf = self.lab.storage.forest().join("registry.json");
        let text = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("{} is not valid JSON", path.display()))
    }

    /// Returns the registry entries of the forest's nodes.
    pub(super) fn entries(&self) -> anyhow::Result<Vec<Value>> {
        Ok(self.registry()?["nodes"][FOREST].as_array().cloned().unwrap_or_default())
    }
}

impl Program {
    fn read(path: &Path) -> anyhow::Result<Self> {
        let bytes = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(Self { sha256: Sha256::of(&bytes), bytes })
    }

    fn at(&self, url: &str) -> Download {
        Download { url: url.parse().expect("invalid URL"), sha256: self.sha256 }
    }
}

/// Strips a binary's symbols, which cuts its transfer time to a third.
fn strip(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("strip").arg("-o").arg(to).arg(from).status().context("failed to run strip")?;
    ensure!(status.success(), "strip {} failed: {status}", from.display());
    Ok(())
}

/// Prints one observation.
pub(super) fn saw(what: &str, value: impl std::fmt::Display) {
    println!("    {what}: {value}");
}

/// Returns the environment variable `name` as a number, if it is one.
pub(super) fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}
