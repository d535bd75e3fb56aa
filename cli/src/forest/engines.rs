//! Safety checks for changing a forest's nats-server: whether the new version can use the existing stores, and whether
//! any data was lost afterwards.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::version::{Succession, UnsupportedVersion, Version};
use futures::future::join_all;
use memchr::memmem;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::failure::Failure;
use crate::forest::inventory::Inventory;
use crate::forest::probe::{Http, Target};

/// Maximum time for `nats-server --version`.
const ANSWER: Duration = Duration::from_secs(5);
/// Maximum wait for nodes to report their server versions, and for newly elected stream leaders to report their
/// contents.
const SETTLES: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);

/// The line of Go build information that identifies a binary as nats-server itself. It is a prefix for `/v2` builds.
const NATS_SERVER_MAIN_PACKAGE: &[u8] = b"path\tgithub.com/nats-io/nats-server";
/// The struct tag of a stream setting that was added in the minimum supported version. It is present in 2.12.8 and
/// 2.15.1, and absent from 2.9.10. Change it together with [`forest_core::version::MIN_SUPPORTED`].
const MIN_VERSION_MARKER: &[u8] = b"json:\"allow_atomic";

/// Checks the contents of a nats-server or NimsForest binary, which may be for another architecture, without executing it.
///
/// `source` is the path or URL that the error names. Many nats-server builds record no version, so those are recognized by
/// a stream setting. A binary that reveals nothing passes, and the agent checks it again before it starts it.
///
/// # Errors
/// `engine_unsupported` if the binary is, or embeds, a nats-server that is too old.
pub fn require_supported_contents(source: &str, contents: &[u8]) -> Result<(), Failure> {
    if let Ok(Some(version)) = Version::from_go_build_info(contents) {
        return Ok(version.require_supported(source)?);
    }
    let contains = |text| memmem::find(contents, text).is_some();
    if contains(NATS_SERVER_MAIN_PACKAGE) && !contains(MIN_VERSION_MARKER) {
        return Err(UnsupportedVersion { binary: source.to_owned(), version: None }.into());
    }
    Ok(())
}

/// Applies [`require_supported_contents`] to the file at `path`.
///
/// # Errors
/// `engine_unsupported` if the binary is too old, and `local_state` if it cannot be read.
pub fn require_supported_file(path: &Path) -> Result<(), Failure> {
    let contents = std::fs::read(path).map_err(|err| Failure::state("read", path, &err))?;
    require_supported_contents(&path.display().to_string(), &contents)
}

/// Returns the version of the nats-server at `path`, or `None` if it prints none or cannot run on this machine.
pub async fn version(path: &Path) -> Option<Version> {
    let mut command = Command::new(path);
    command.arg("--version").env_clear().stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(ANSWER, command.output()).await.ok()?.ok()?;
    Version::printed(&String::from_utf8_lossy(&output.stdout))
}

/// Checks that a new node may run this nats-server alongside the existing nodes. An older version could lose replicated
/// data.
///
/// # Errors
/// Fails with `engine_downgrade`, naming both versions, or with `engine_unsupported` if the server is too old for any
/// forest.
pub async fn may_join(registry: &Registry, forest: &ForestId, program: &Path) -> Result<(), Failure> {
    let Some(next) = version(program).await else { return Ok(()) };
    next.require_supported(program.display())?;
    let Some(newest) = registry.engine(forest) else { return Ok(()) };
    if newest.followed_by(next) == Succession::Upward {
        return Ok(());
    }
    let message = format!(
        "forest {forest} runs nats-server {newest}, but the binary for new nodes, {}, is {next} and could \
         lose replicated data; replace it with {newest} or newer; nothing was changed",
        program.display()
    );
    Err(Failure::new(Reason::EngineDowngrade, message))
}

/// The state of a forest before its servers are upgraded.
#[derive(Debug, Clone)]
pub struct Before {
    /// The server version that runs on each node.
    runs: BTreeMap<NodeId, Version>,
    /// The newest version that has written each node's store, or the older version that the operator downgraded to.
    wrote: BTreeMap<NodeId, Version>,
    /// Nodes for which that version is unknown.
    untold: Vec<NodeId>,
    /// The forest's streams, or the reason that they could not be listed.
    streams: Result<Inventory, String>,
}

/// The change of server version on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub node: NodeId,
    /// The version before the upgrade.
    pub before: Option<Version>,
    /// The version after the upgrade.
    pub after: Option<Version>,
}

/// The comparison of a forest before and after an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct After {
    /// The version change of every node.
    pub changes: Vec<Change>,
    /// One description for each stream that lost messages or consumers.
    pub fewer: Vec<String>,
    /// The reason that the streams could not be compared.
    pub uncounted: Option<String>,
}

impl Change {
    /// Returns a JSON object with the keys `node_id`, `before` and `after`.
    pub fn json(&self) -> Value {
        let Self { node, before, after } = self;
        json!({"node_id": node.as_str(), "before": before, "after": after})
    }
}

impl Before {
    /// Reads versions and streams from the nodes and their registry entries. It waits for agents that have just started
    /// and do not know their server's version yet.
    pub async fn look(http: &Http, targets: &[Target], registry: &Registry, forest: &ForestId) -> Self {
        let until = Instant::now() + SETTLES;
        let mut runs = versions(http, targets).await;
        while runs.values().any(Option::is_none) && Instant::now() < until {
            tokio::time::sleep(PAUSE).await;
            runs = versions(http, targets).await;
        }
        let runs: BTreeMap<NodeId, Version> =
            runs.into_iter().filter_map(|(node, version)| Some((node, version?))).collect();
        let streams = streams(http, targets).await;
        let mut wrote = runs.clone();
        for entry in registry.entries(forest) {
            if let (Ok(node), Some(version)) = (entry.id.parse(), entry.engine()) {
                let newest = wrote.entry(node).or_insert(version);
                *newest = version.max(*newest);
            }
        }
        let is_told = |target: &&Target| !wrote.contains_key(&target.node);
        let untold = targets.iter().filter(is_told).map(|target| target.node.clone()).collect();
        Self { runs, wrote, untold, streams }
    }

    /// Checks that a server of version `new_version` may be started on every node's store.
    ///
    /// # Errors
    /// Fails with `engine_downgrade`, naming the first affected node and the remedy, or with `agent_unreachable` if a
    /// store's version is unknown and could be newer.
    pub fn allows(&self, next: Version, downgrade: bool) -> Result<(), Failure> {
        // Assume that an unreachable node ran no newer version than the others.
        let newest = self.wrote.values().max();
        if let Some(node) = self.untold.first().filter(|_| newest.is_none_or(|newest| next < *newest)) {
            let message = format!(
                "cannot determine which nats-server version wrote the store of {node}, and an older \
                 version could destroy its messages; retry once `morpheus status` shows the node as \
                 healthy; nothing was changed"
            );
            return Err(Failure::new(Reason::AgentUnreachable, message));
        }
        for (node, newest) in &self.wrote {
            let level = match newest.followed_by(next) {
                Succession::Upward => continue,
                Succession::Downward(level) => level,
            };
            let streams = match &self.streams {
                _ if !downgrade => {
                    let why = "an older server may be unable to read the store; pass --downgrade to check the \
                         streams and continue if they are compatible";
                    return Err(refused(node, *newest, next, why));
                }
                Err(why) => {
                    let why = format!("failed to list the streams to check their compatibility: {why}");
                    return Err(refused(node, *newest, next, &why));
                }
                Ok(streams) => streams.above(level),
            };
            if !streams.is_empty() {
                let why =
                    format!("these streams use features that it does not support: {}", streams.join(", "));
                return Err(refused(node, *newest, next, &why));
            }
        }
        Ok(())
    }

    /// Compares the current versions and streams with those before the upgrade.
    pub async fn compare(self, http: &Http, targets: &[Target]) -> After {
        let after = versions(http, targets).await;
        let change = |target: &Target| Change {
            node: target.node.clone(),
            before: self.runs.get(&target.node).copied(),
            after: after.get(&target.node).copied().flatten(),
        };
        let changes = targets.iter().map(change).collect();
        let before = match self.streams {
            Ok(before) => before,
            Err(why) => return After { changes, uncounted: Some(why), ..After::default() },
        };
        let until = Instant::now() + SETTLES;
        loop {
            let found = streams(http, targets).await.map(|now| before.missing_in(&now));
            match found {
                Ok(fewer) if fewer.is_empty() || Instant::now() >= until => {
                    return After { changes, fewer, uncounted: None };
                }
                Err(why) if Instant::now() >= until => {
                    return After { changes, uncounted: Some(why), ..After::default() };
                }
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
    }
}

fn refused(node: &NodeId, newest: Version, next: Version, why: &str) -> Failure {
    let message =
        format!("refusing to downgrade {node} from nats-server {newest} to {next}: {why}; nothing was changed");
    Failure::new(Reason::EngineDowngrade, message)
}

/// Returns the server version of each responding node, as reported by its agent or its server.
async fn versions(http: &Http, targets: &[Target]) -> BTreeMap<NodeId, Option<Version>> {
    let answers = http.look(targets).await.into_iter().filter_map(|look| {
        let varz = look.varz.ok().map(|varz| varz.version);
        let told = match look.health {
            Ok(health) => health.report.engine.version.or(varz),
            Err(_) => Some(varz?),
        };
        Some((look.target.node, told.and_then(|version| version.parse().ok())))
    });
    answers.collect()
}

async fn streams(http: &Http, targets: &[Target]) -> Result<Inventory, String> {
    let asked = targets.iter().map(|target| async { Ok((target.node.clone(), http.jsz(target).await?)) });
    let answers: Result<Vec<_>, String> = join_all(asked).await.into_iter().collect();
    Ok(Inventory::of(&answers?))
}

impl After {
    /// Returns an error if any stream lost data.
    pub fn problem(&self) -> Option<Failure> {
        (!self.fewer.is_empty()).then(|| {
            let message = format!(
                "streams have less data than before the upgrade: {}; unless clients deleted it in the \
                 meantime, this data was lost",
                self.fewer.join("; ")
            );
            Failure::new(Reason::NotHealthy, message)
        })
    }

    /// Formats the version change of a node, such as `2.12.8 → 2.15.1`.
    pub fn of_node(&self, node: &str) -> Option<String> {
        let change = self.changes.iter().find(|change| change.node.as_str() == node)?;
        let said = |version: Option<Version>| version.map_or("?".to_owned(), |version| version.to_string());
        Some(format!("{} → {}", said(change.before), said(change.after)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use forest_core::registry::Document as _;

    use super::*;

    #[tokio::test]
    async fn new_node_may_not_run_an_older_server_than_the_forest() {
        let dir = tempfile::tempdir().unwrap();
        let program = |version: &str| {
            let path = dir.path().join(version);
            std::fs::write(&path, format!("#!/bin/sh\necho 'nats-server: v{version}'\n")).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
            path
        };
        let registry = r#"{"forests": {"grove": {"engine_version": "2.15.1"}, "wood": {}}}"#;
        let registry = Registry::parse(registry.as_bytes()).unwrap();
        let (grove, wood) = ("grove".parse().unwrap(), "wood".parse().unwrap());
        let refused = may_join(&registry, &grove, &program("2.12.8")).await.unwrap_err();
        assert_eq!(refused.reason, Reason::EngineDowngrade);
        assert!(refused.message.contains("2.15.1") && refused.message.contains("is 2.12.8"), "{refused}");
        assert_eq!(may_join(&registry, &grove, &program("2.15.1")).await, Ok(()));
        assert_eq!(may_join(&registry, &wood, &program("2.12.8")).await, Ok(()), "no version is recorded");
        let refused = may_join(&registry, &wood, &program("2.11.11")).await.unwrap_err();
        assert_eq!(refused.reason, Reason::EngineUnsupported);
    }

    fn before(wrote: &str, streams: Result<Inventory, String>) -> Before {
        let wrote = BTreeMap::from([("n-1".parse().unwrap(), wrote.parse().unwrap())]);
        Before { runs: wrote.clone(), wrote, untold: Vec::new(), streams }
    }

    #[test]
    fn older_server_requires_the_downgrade_flag() {
        let allows = |wrote: &str, next: &str, downgrade| {
            before(wrote, Ok(Inventory::default())).allows(next.parse().unwrap(), downgrade)
        };
        assert_eq!(allows("2.12.8", "2.15.1", false), Ok(()));
        assert_eq!(allows("2.15.1", "2.14.6", true), Ok(()));
        for next in ["2.14.6", "2.12.8"] {
            let refused = allows("2.15.1", next, false).unwrap_err();
            assert_eq!(refused.reason, Reason::EngineDowngrade);
            assert!(refused.message.contains("2.15.1") && refused.message.contains(next), "{refused}");
        }
        let untold = vec!["n-2".parse().unwrap()];
        let away = Before { untold: untold.clone(), ..before("2.12.8", Ok(Inventory::default())) };
        assert_eq!(away.allows("2.15.1".parse().unwrap(), false), Ok(()), "the other nodes' versions are sufficient");
        let unknown = Before { untold, wrote: BTreeMap::new(), ..away };
        assert_eq!(
            unknown.allows("2.15.1".parse().unwrap(), true).unwrap_err().reason,
            Reason::AgentUnreachable
        );
        let silent = before("2.15.1", Err("no response".to_owned()));
        assert!(silent.allows("2.14.6".parse().unwrap(), true).is_err());
    }
}
