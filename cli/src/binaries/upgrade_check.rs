//! Safety checks for changing a forest's nats-server: whether the new version is supported and can use the existing
//! stores.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::version::NatsVersion;
use forest_core::registry::Registry;
use forest_core::streams::StreamInventory;

use super::server_version::{print_version, query_binary_version, require_supported_contents};
use crate::binaries::engine_binary::StandbyServerRequirement;
use crate::binaries::file::read_binary;
use crate::error::CliError;
use crate::transport::probe::{NodeProbeAddress, NodeProbeResult};

/// Maximum wait for nodes to report their server versions.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(20);

type NodeVersions = BTreeMap<NodeId, NatsVersion>;

/// Applies [`require_supported_contents`] to the file at `path`.
///
/// # Errors
/// `engine_unsupported` if the binary is too old, and `local_state` if it cannot be read.
pub fn require_supported_file(path: &Path) -> Result<(), CliError> {
    let contents = read_binary(path)?;
    require_supported_contents(&path.display().to_string(), &contents)
}

/// Returns whether the file at `path` is a forest-agent that runs on this machine.
pub(super) async fn is_agent(path: &Path) -> bool {
    print_version(path).await.is_some_and(|output| output.starts_with("forest-agent "))
}

/// Returns the version of a nats-server that is meant for the nodes. If it cannot run on this machine, the version
/// comes from its Go build information, where builds from a source archive have none.
pub(crate) async fn node_server_version(path: &Path) -> Option<NatsVersion> {
    query_binary_version(path).await.or_else(|| recorded_version(path))
}

/// Returns the version in the Go build information of a nats-server, without running it.
pub(crate) fn recorded_version(path: &Path) -> Option<NatsVersion> {
    NatsVersion::from_go_build_info(read_binary(path).ok()?.as_slice()).ok()?
}

/// Checks that a new node may run this nats-server alongside the existing nodes. An older version could lose replicated
/// data.
///
/// # Errors
/// Fails with `engine_downgrade`, naming both versions, or with `engine_unsupported` if the server is too old for any
/// forest or skips a minor version.
pub async fn check_join_version(
    registry: &Registry,
    forest: &ForestId,
    binary: &Path,
) -> Result<(), CliError> {
    let Some(new_version) = node_server_version(binary).await else { return Ok(()) };
    new_version.require_supported(binary.display())?;
    let Some(newest) = registry.engine_version(forest) else { return Ok(()) };
    if new_version >= newest {
        return require_no_skipped_minor(newest, new_version);
    }
    let message = format!(
        "forest {forest} runs nats-server {newest}, but the binary for new nodes, {}, is {new_version} and \
         could lose replicated data; nothing was changed",
        binary.display()
    );
    let next = format!("replace it with {newest} or newer");
    Err(CliError::new(Reason::EngineDowngrade, message).with_next(next))
}

/// The server versions of a forest before its servers are upgraded.
#[derive(Debug, Clone)]
pub struct PreUpgradeForestState {
    /// The server version that runs on each node.
    running_versions: BTreeMap<NodeId, NatsVersion>,
    /// The newest version that has written each node's store, or the older version that the operator downgraded to.
    store_versions: BTreeMap<NodeId, NatsVersion>,
    /// Nodes for which it is unknown which nats-server version wrote the store.
    unknown_store_nodes: Vec<NodeId>,
}

impl PreUpgradeForestState {
    /// Combines the versions that run on `targets` with those in their registry entries.
    pub fn new(
        running_versions: NodeVersions,
        targets: &[NodeProbeAddress],
        registry: &Registry,
        forest: &ForestId,
    ) -> Self {
        let mut store_versions = running_versions.clone();
        for entry in registry.entries(forest) {
            if let (Ok(node), Some(version)) = (entry.id.parse(), entry.min_engine_version()) {
                let newest = store_versions.entry(node).or_insert(version);
                *newest = version.max(*newest);
            }
        }
        let is_unknown = |target: &&NodeProbeAddress| !store_versions.contains_key(&target.node);
        let unknown_store_nodes =
            targets.iter().filter(is_unknown).map(|target| target.node.clone()).collect();
        Self { running_versions, store_versions, unknown_store_nodes }
    }

    /// Checks that a server of version `new_version` may be started on every node's store. `streams` is `None` if they
    /// could not be listed.
    ///
    /// # Errors
    /// Fails with `engine_downgrade`, naming the first affected node and the remedy, or with `agent_unreachable` if a
    /// store's version is unknown and could be newer. Fails with `engine_unsupported` if a node would skip a minor version.
    pub fn check_target_version(
        &self,
        new_version: NatsVersion,
        downgrade: bool,
        streams: Option<&StreamInventory>,
    ) -> Result<(), CliError> {
        // Assume that an unreachable node ran no newer version than the others.
        let newest = self.store_versions.values().max();
        if let Some(node) = self.unknown_store_nodes.first()
            && newest.is_none_or(|newest| new_version < *newest)
        {
            let message = format!(
                "cannot determine which nats-server version wrote the store of {node}, and an older version \
                 could destroy its messages; nothing was changed"
            );
            let next = "retry once `morpheus status FOREST` shows the node as healthy";
            return Err(CliError::new(Reason::AgentUnreachable, message).or_next(next));
        }

        if let Some(oldest) = self.store_versions.values().min() {
            require_no_skipped_minor(*oldest, new_version)?;
        }

        for (node, newest) in &self.store_versions {
            if new_version >= *newest {
                continue;
            }

            if !downgrade {
                let cause = "an older server may be unable to read the store";
                let next = "pass --downgrade to check the streams and continue if they are compatible";
                return Err(downgrade_error(node, *newest, new_version, cause).with_next(next));
            }

            let Some(streams) = streams else {
                let cause = "failed to list the streams to check their compatibility";
                let next = "see `morpheus stream list FOREST`";
                return Err(downgrade_error(node, *newest, new_version, cause).with_next(next));
            };
            let streams = streams.streams_above_api_level(new_version.api_level());
            if !streams.is_empty() {
                let cause = format!(
                    "these streams use features that the older server does not support: {}",
                    streams.join(", ")
                );
                return Err(downgrade_error(node, *newest, new_version, &cause));
            }
        }
        Ok(())
    }

    /// Checks that a new NimsForest with this `requirement` can run next to the forest's servers, as it must
    /// during the upgrade.
    ///
    /// # Errors
    /// Fails with `nimsforest_no_server` if it embeds another minor version than a node runs.
    pub(crate) fn check_standby_servers(
        &self,
        requirement: StandbyServerRequirement,
    ) -> Result<(), CliError> {
        for (node, running) in &self.running_versions {
            if let Some(embedded) = requirement.conflict_with(*running) {
                let message = format!(
                    "the new NimsForest embeds NATS server {embedded}, but {node} runs {running}, and \
                     NimsForest cannot restart in a cluster with another minor version; nothing was changed"
                );
                let next = format!("use a build that embeds {}, or plant a new forest", running.minor());
                return Err(CliError::new(Reason::NimsforestNoServer, message).with_next(next));
            }
        }
        Ok(())
    }
}

fn require_no_skipped_minor(current: NatsVersion, new_version: NatsVersion) -> Result<(), CliError> {
    let Some(next_version) = current.step_before(new_version) else { return Ok(()) };
    let message = format!(
        "nats-server supports upgrades by one minor version at a time, so {current} cannot go directly to {new_version}; \
         nothing was changed"
    );
    let next = format!("first run `morpheus upgrade FOREST --engine-version {next_version}`");
    Err(CliError::new(Reason::EngineUnsupported, message).with_next(next))
}

fn downgrade_error(node: &NodeId, newest: NatsVersion, new_version: NatsVersion, cause: &str) -> CliError {
    let message = format!(
        "refusing to downgrade {node} from nats-server {newest} to {new_version}: {cause}; nothing was changed"
    );
    CliError::new(Reason::EngineDowngrade, message)
}

/// Returns the server version of each responding node, as reported by its agent or its server.
///
/// # Errors
/// Returns the same as an error while an agent that has just started does not know its server's version yet.
pub(crate) fn running_versions(probes: &[NodeProbeResult]) -> Result<NodeVersions, NodeVersions> {
    let responses = probes.iter().filter_map(|probe| {
        let varz = probe.authenticated_varz().map(|varz| &varz.version);
        let reported = match &probe.health {
            Ok(health) => health.report.engine.version.as_ref().or(varz),
            Err(_) => Some(varz?),
        };
        Some(reported.and_then(|version| Some((probe.target.node.clone(), version.parse().ok()?))))
    });
    responses.clone().collect::<Option<_>>().ok_or_else(|| responses.flatten().collect())
}

#[cfg(test)]
mod tests {

    use forest_shared_file::SharedFile as _;

    use super::*;

    #[tokio::test]
    async fn new_node_may_not_run_an_older_nats_server_than_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let binary = |version: &str| {
            let path = dir.path().join(version);
            forest_basics::testing::write_script(
                &path,
                &format!("#!/bin/sh\necho 'nats-server: v{version}'\n"),
            );
            path
        };
        let registry =
            r#"{"nodes": {"grove": [{"id": "n1", "metadata": {"engine_version": "2.15.1"}}], "wood": []}}"#;
        let registry = Registry::parse(registry.as_bytes()).unwrap();
        let grove = "grove".parse().unwrap();
        let wood = "wood".parse().unwrap();
        let error = check_join_version(&registry, &grove, &binary("2.12.8")).await.unwrap_err();
        assert_eq!(error.reason, Reason::EngineDowngrade);
        assert!(error.message.contains("2.15.1") && error.message.contains("is 2.12.8"), "{error}");
        assert_eq!(check_join_version(&registry, &grove, &binary("2.15.1")).await, Ok(()));
        assert_eq!(
            check_join_version(&registry, &wood, &binary("2.12.8")).await,
            Ok(()),
            "no version is recorded"
        );
        let error = check_join_version(&registry, &wood, &binary("2.11.11")).await.unwrap_err();
        assert_eq!(error.reason, Reason::EngineUnsupported);
    }

    #[tokio::test]
    async fn version_of_a_server_that_cannot_run_here_is_read_from_its_build_information() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (recorded, expected) in [("v2.12.8", "2.12.8".parse().ok()), ("(devel)", None)] {
            std::fs::write(&file, format!("mod\tgithub.com/nats-io/nats-server/v2\t{recorded}\t")).unwrap();
            assert_eq!(node_server_version(file.path()).await, expected);
        }
    }

    fn baseline(store_version: &str) -> PreUpgradeForestState {
        let store_versions = BTreeMap::from([("n-1".parse().unwrap(), store_version.parse().unwrap())]);
        PreUpgradeForestState {
            running_versions: store_versions.clone(),
            store_versions,
            unknown_store_nodes: Vec::new(),
        }
    }

    #[test]
    fn upgrade_to_an_older_nats_server_requires_the_downgrade_flag() {
        let streams = StreamInventory::default();
        let allows = |store_version: &str, new_version: &str, downgrade| {
            baseline(store_version).check_target_version(
                new_version.parse().unwrap(),
                downgrade,
                Some(&streams),
            )
        };
        assert_eq!(allows("2.12.8", "2.14.6", false), Ok(()));
        assert_eq!(allows("2.15.1", "2.14.6", true), Ok(()));
        for new_version in ["2.14.6", "2.12.8"] {
            let error = allows("2.15.1", new_version, false).unwrap_err();
            assert_eq!(error.reason, Reason::EngineDowngrade);
            assert!(error.message.contains("2.15.1") && error.message.contains(new_version), "{error}");
        }
        let unknown_store_nodes = vec!["n-2".parse().unwrap()];
        let partly_unknown =
            PreUpgradeForestState { unknown_store_nodes: unknown_store_nodes.clone(), ..baseline("2.14.6") };
        assert_eq!(
            partly_unknown.check_target_version("2.15.1".parse().unwrap(), false, Some(&streams)),
            Ok(()),
            "the other nodes' versions are sufficient"
        );
        let unknown =
            PreUpgradeForestState { unknown_store_nodes, store_versions: BTreeMap::new(), ..partly_unknown };
        assert_eq!(
            unknown.check_target_version("2.15.1".parse().unwrap(), true, Some(&streams)).unwrap_err().reason,
            Reason::AgentUnreachable
        );
        assert!(baseline("2.15.1").check_target_version("2.14.6".parse().unwrap(), true, None).is_err());
    }

    #[test]
    fn upgrade_that_skips_a_minor_version_names_the_release_to_install_first() {
        let error =
            baseline("2.12.8").check_target_version("2.15.1".parse().unwrap(), true, None).unwrap_err();

        assert_eq!(error.reason, Reason::EngineUnsupported);
        assert!(error.next_step().unwrap().contains("--engine-version 2.14.11"), "{error}");
    }

    #[test]
    fn nimsforest_upgrade_must_keep_the_minor_version_of_the_standby_servers() {
        let check = |embedded: &str| {
            let binary = format!("dep\tgithub.com/nats-io/nats-server/v2\t{embedded}\t");
            baseline("2.12.8").check_standby_servers(StandbyServerRequirement::of(binary.as_bytes()))
        };
        assert_eq!((check("v2.12.3"), check("(devel)")), (Ok(()), Ok(())));
        assert_eq!(check("v2.14.0").unwrap_err().reason, Reason::NimsforestNoServer);
    }
}
