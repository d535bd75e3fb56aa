//! Decides which binaries new nodes may be given. The registry records what the nodes run, but every node can write to
//! the registry and the share. An attacker who compromises one node could otherwise make all others run arbitrary code
//! as root. A binary named in the registry is therefore trusted only if the CLI can confirm it independently, from a
//! local file or from its own record of the binaries it deployed, which no node can reach. Otherwise the operator must
//! specify the binary.

use std::collections::BTreeMap;
use std::path::PathBuf;

use forest_core::id::NodeId;
use forest_core::reason::Reason;

use crate::args;
use crate::atomic_file;
use crate::config::EngineKind;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, NodeBinaryKind, ShareArtifactRef};
use crate::forest::launch_options::StoredEngineLaunchOptions;
use crate::provider::hetzner::labels::ForestCloudLabels;

/// Directory of the records of which binaries this CLI host deployed, relative to the state directory.
const RECORDS_DIR: &str = "binaries";

impl NodeBinaryKind {
    /// Returns the key under which the local deployment record stores the binary of this role.
    fn key(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Engine(EngineKind::NatsServer) => "nats-server",
            Self::Engine(EngineKind::Nimsforest) => "nimsforest",
            Self::Witness => "witness",
        }
    }

    /// Returns the command-line option that specifies this binary.
    pub(crate) fn cli_option(self) -> &'static str {
        match self {
            Self::Agent => "--agent-binary FILE",
            Self::Engine(EngineKind::NatsServer) => "--engine-binary FILE",
            Self::Engine(EngineKind::Nimsforest) | Self::Witness => "--forest-binary FILE",
        }
    }

    fn is_specified(self, args: &args::NodeBinaryAndMachineArgs) -> bool {
        match self {
            Self::Agent => args.agent_binary.is_some(),
            Self::Engine(EngineKind::NatsServer) => args.engine_binary.is_some(),
            // The standby server is selected to suit the NimsForest binary.
            Self::Engine(EngineKind::Nimsforest) | Self::Witness => args.forest_binary.is_some(),
        }
    }
}

/// The binaries that this CLI host last deployed to a forest instance, by role (agent, engine or witness).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployedBinaries(BTreeMap<String, ShareArtifactRef>);

impl DeployedBinaries {
    /// Returns whether this CLI host deployed the given binary in the given role (agent, engine or witness).
    #[must_use]
    pub fn contains(&self, role: NodeBinaryKind, binary: &ShareArtifactRef) -> bool {
        self.0.get(role.key()) == Some(binary)
    }

    /// Returns whether this CLI host deployed all of the given binaries, each in its role (agent, engine or witness).
    #[must_use]
    pub fn contains_all(&self, binaries: &NodeBinariesOnShare) -> bool {
        binaries.with_roles().all(|(role, binary)| self.contains(role, binary))
    }

    /// Returns the binaries that the nodes run, given those that the registry has `recorded`.
    ///
    /// A forest never changes its engine or loses its standby server. If the registry says otherwise, a node has
    /// changed it, and the binaries that this CLI host deployed for `architecture` apply instead.
    #[must_use]
    pub fn correct(
        &self,
        recorded: Option<&NodeBinariesOnShare>,
        architecture: &str,
    ) -> Option<NodeBinariesOnShare> {
        let get = |role: NodeBinaryKind| self.0.get(role.key()).cloned();
        let deployed = [EngineKind::Nimsforest, EngineKind::NatsServer].into_iter().find_map(|engine_kind| {
            Some(NodeBinariesOnShare {
                architecture: architecture.to_owned(),
                agent: get(NodeBinaryKind::Agent)?,
                engine_kind,
                engine: get(NodeBinaryKind::Engine(engine_kind))?,
                witness: get(NodeBinaryKind::Witness),
            })
        });
        let is_plausible = |recorded: &&NodeBinariesOnShare| {
            deployed.as_ref().is_none_or(|deployed| {
                recorded.engine_kind == deployed.engine_kind
                    && recorded.witness.is_some() >= deployed.witness.is_some()
            })
        };
        recorded.filter(is_plausible).cloned().or(deployed)
    }
}

/// Returns the binaries for new nodes. `recorded` is what the registry claims that the existing nodes run, `deployed`
/// is the local deployment record, and `local` holds the binaries found locally. The function is pure.
///
/// # Errors
/// Returns a [`CliError`] if only the registry vouches for a binary. The message lists the options that specify a
/// replacement.
pub fn select_trusted_binaries(
    recorded: &NodeBinariesOnShare,
    deployed: &DeployedBinaries,
    local: Option<&NodeBinariesOnShare>,
    args: &args::NodeBinaryAndMachineArgs,
) -> Result<NodeBinariesOnShare, CliError> {
    let mut trusted = recorded.clone();
    let mut untrusted = Vec::new();
    for (role, binary) in recorded.with_roles() {
        let local_binary = local.and_then(|local| local.by_role(role));
        if deployed.contains(role, binary) || local_binary == Some(binary) {
            continue;
        }
        match local_binary.filter(|_| role.is_specified(args)) {
            Some(local_binary) => trusted.set(role, local_binary.clone()),
            None => untrusted.push((role.cli_option(), binary.file.as_str())),
        }
    }
    if untrusted.is_empty() {
        return Ok(trusted);
    }
    let (mut options, files): (Vec<_>, Vec<_>) = untrusted.into_iter().unzip();
    options.dedup();
    let message = format!(
        "cannot verify {}: this machine neither deployed nor has a copy of what the registry lists, and any \
         node can modify the registry; specify the binaries for new nodes: {}",
        files.join(" and "),
        options.join(" ")
    );
    Err(CliError::new(Reason::BinaryMissing, message))
}

/// Local records of the binaries and launch options that this CLI host has deployed to each forest.
#[derive(Debug, Clone)]
pub struct DeployedBinaryRecordStore(Option<PathBuf>);

impl DeployedBinaryRecordStore {
    /// Opens the deployment records in the user's state directory. If there is none, nothing is recorded.
    #[must_use]
    pub fn new(env: &EnvironmentVariables) -> Self {
        Self(env.state_dir().ok().map(|state| state.join(RECORDS_DIR)))
    }

    fn path(&self, forest_labels: &ForestCloudLabels) -> Option<PathBuf> {
        Some(self.0.as_ref()?.join(format!("{}-{}.json", forest_labels.forest, forest_labels.instance_id)))
    }

    /// Returns the binaries deployed to this forest instance. A corrupt record is treated as empty.
    #[must_use]
    pub fn deployed_binaries(&self, forest_labels: &ForestCloudLabels) -> DeployedBinaries {
        let text = self.path(forest_labels).and_then(|path| std::fs::read(path).ok());
        DeployedBinaries(text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default())
    }

    /// Records on this CLI host which binaries are being deployed to a forest.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the record cannot be written.
    pub fn record_binaries<'a>(
        &self,
        forest_labels: &ForestCloudLabels,
        binaries: impl IntoIterator<Item = (NodeBinaryKind, &'a ShareArtifactRef)>,
    ) -> Result<(), CliError> {
        let (Some(dir), Some(path)) = (&self.0, self.path(forest_labels)) else { return Ok(()) };
        let previous = self.deployed_binaries(forest_labels);
        let mut deployed = previous.clone();
        deployed.0.extend(binaries.into_iter().map(|(role, binary)| (role.key().to_owned(), binary.clone())));
        if deployed == previous {
            return Ok(());
        }
        atomic_file::create_private_dir(dir)?;
        let text = serde_json::to_string_pretty(&deployed.0).unwrap_or_default();
        atomic_file::replace(&path, &format!("{text}\n"))
    }

    fn launch_options_path(&self, forest_labels: &ForestCloudLabels) -> Option<PathBuf> {
        Some(self.path(forest_labels)?.with_extension("launch-options.json"))
    }

    /// Returns the engine launch options that this CLI host sent to the nodes of this forest instance, or `None` if it
    /// has created none of them.
    #[must_use]
    pub fn launch_options(&self, forest_labels: &ForestCloudLabels) -> Option<StoredEngineLaunchOptions> {
        serde_json::from_slice(&std::fs::read(self.launch_options_path(forest_labels)?).ok()?).ok()
    }

    /// Records on this CLI host the launch options (variables, arguments, files) of a forest's engines.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the record cannot be written.
    pub fn record_launch_options(
        &self,
        forest_labels: &ForestCloudLabels,
        launch_options: &StoredEngineLaunchOptions,
    ) -> Result<(), CliError> {
        let (Some(dir), Some(path)) = (&self.0, self.launch_options_path(forest_labels)) else {
            return Ok(());
        };
        atomic_file::create_private_dir(dir)?;
        atomic_file::replace(&path, &serde_json::to_string_pretty(launch_options).unwrap_or_default())
    }

    /// Returns the directory that has an empty file for each node whose access to the share this CLI host has ended.
    fn revoked_dir(&self, forest_labels: &ForestCloudLabels) -> Option<PathBuf> {
        Some(self.path(forest_labels)?.with_extension("revoked"))
    }

    /// Returns whether this CLI host has ended the access of `node` to the share.
    #[must_use]
    pub fn is_revoked(&self, forest_labels: &ForestCloudLabels, node: &NodeId) -> bool {
        self.revoked_dir(forest_labels).is_some_and(|dir| dir.join(node.as_str()).exists())
    }

    /// Records that this CLI host has ended the access of `node` to the share.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the record cannot be written.
    pub fn record_revoked(&self, forest_labels: &ForestCloudLabels, node: &NodeId) -> Result<(), CliError> {
        let Some(dir) = self.revoked_dir(forest_labels) else { return Ok(()) };
        atomic_file::create_private_dir(&dir)?;
        atomic_file::replace(&dir.join(node.as_str()), "")
    }

    /// Deletes the local deployment records of a forest instance that no longer exists.
    pub fn delete(&self, forest_labels: &ForestCloudLabels) {
        if let Some(dir) = self.revoked_dir(forest_labels) {
            // The directory may not exist.
            let _ = std::fs::remove_dir_all(dir);
        }
        if let Some(path) = self.launch_options_path(forest_labels) {
            // The file may not exist.
            let _ = std::fs::remove_file(path);
        }
        if let Some(path) = self.path(forest_labels) {
            // The file may not exist.
            let _ = std::fs::remove_file(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn artifact(name: &str, digit: char) -> ShareArtifactRef {
        ShareArtifactRef { file: format!("{name}-{digit}"), sha256: digit.to_string().repeat(64) }
    }

    fn binaries(agent: char, engine: char) -> NodeBinariesOnShare {
        NodeBinariesOnShare {
            architecture: "x86_64".to_owned(),
            agent: artifact("forest-agent", agent),
            engine_kind: EngineKind::NatsServer,
            engine: artifact("nats-server", engine),
            witness: None,
        }
    }

    fn deployed_record(binaries: &NodeBinariesOnShare) -> DeployedBinaries {
        DeployedBinaries(
            binaries.with_roles().map(|(role, binary)| (role.key().to_owned(), binary.clone())).collect(),
        )
    }

    fn binary_args(agent: bool, engine: bool) -> args::NodeBinaryAndMachineArgs {
        let file = |is_specified: bool| is_specified.then(|| PathBuf::from("/file"));
        args::NodeBinaryAndMachineArgs {
            agent_binary: file(agent),
            engine_binary: file(engine),
            ..args::NodeBinaryAndMachineArgs::default()
        }
    }

    #[test]
    fn binary_listed_only_in_the_node_writable_registry_is_not_trusted_for_new_nodes() {
        let recorded = binaries('e', '1');
        let local_binaries = binaries('1', '1');
        let no_args = binary_args(false, false);
        let rejection = |deployed: &DeployedBinaries,
                         local: Option<&NodeBinariesOnShare>,
                         args: &args::NodeBinaryAndMachineArgs| {
            select_trusted_binaries(&recorded, deployed, local, args).unwrap_err().message
        };
        let message = rejection(&DeployedBinaries::default(), None, &no_args);
        assert!(message.ends_with("--agent-binary FILE --engine-binary FILE"), "{message}");
        // A binary that was merely found locally is no replacement unless the operator specified it.
        let message = rejection(&deployed_record(&local_binaries), Some(&local_binaries), &no_args);
        assert!(
            message.contains("cannot verify forest-agent-e:") && message.ends_with(": --agent-binary FILE"),
            "{message}"
        );
        assert_eq!(
            select_trusted_binaries(
                &recorded,
                &deployed_record(&local_binaries),
                Some(&local_binaries),
                &binary_args(true, false)
            ),
            Ok(local_binaries.clone())
        );
        // A digest that matches the local record or a local file is trusted.
        assert_eq!(
            select_trusted_binaries(&recorded, &deployed_record(&recorded), None, &no_args),
            Ok(recorded.clone())
        );
        assert_eq!(
            select_trusted_binaries(&recorded, &DeployedBinaries::default(), Some(&recorded), &no_args),
            Ok(recorded.clone())
        );
        // An engine of a different kind cannot replace the forest's engine.
        let other = NodeBinariesOnShare { engine_kind: EngineKind::Nimsforest, ..recorded.clone() };
        assert!(
            select_trusted_binaries(
                &other,
                &DeployedBinaries::default(),
                Some(&recorded),
                &binary_args(true, true)
            )
            .is_err()
        );
    }

    #[test]
    fn registry_cannot_change_the_engine_or_remove_the_standby_server_of_new_nodes() {
        let nimsforest = NodeBinariesOnShare {
            engine_kind: EngineKind::Nimsforest,
            witness: Some(artifact("nats-server", '2')),
            ..binaries('1', '1')
        };
        let deployed = deployed_record(&nimsforest);
        let without_standby = NodeBinariesOnShare { witness: None, ..nimsforest.clone() };
        for forged in [None, Some(&binaries('1', '2')), Some(&without_standby)] {
            assert_eq!(deployed.correct(forged, "x86_64").as_ref(), Some(&nimsforest));
        }
        // Another operator may have upgraded the forest, which `select_trusted_binaries` then has to confirm.
        let upgraded = NodeBinariesOnShare { engine: artifact("forest", '3'), ..nimsforest };
        assert_eq!(deployed.correct(Some(&upgraded), "x86_64"), Some(upgraded));
    }

    #[test]
    fn local_list_of_deployed_binaries_has_private_file_permissions_and_is_deleted_on_teardown() {
        use std::os::unix::fs::PermissionsExt as _;
        let home = tempfile::tempdir().unwrap();
        let records = DeployedBinaryRecordStore::new(&EnvironmentVariables::from([(
            "XDG_STATE_HOME",
            home.path().to_str().unwrap(),
        )]));
        let forest_labels =
            ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: "p1".to_owned() };
        assert_eq!(records.deployed_binaries(&forest_labels), DeployedBinaries::default());
        records.record_binaries(&forest_labels, binaries('1', '1').with_roles()).unwrap();
        records
            .record_binaries(&forest_labels, [(NodeBinaryKind::Agent, &artifact("forest-agent", '2'))])
            .unwrap();
        assert!(records.deployed_binaries(&forest_labels).contains_all(&binaries('2', '1')));
        assert_eq!(
            records.deployed_binaries(&ForestCloudLabels {
                instance_id: "p2".to_owned(),
                ..forest_labels.clone()
            }),
            DeployedBinaries::default()
        );
        let path = home.path().join("morpheus/binaries/grove-p1.json");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        records.delete(&forest_labels);
        assert!(!path.exists());
    }
}
