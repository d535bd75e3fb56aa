//! Provides the binaries and engine files that a forest runs, for its new nodes.
//!
//! The signed document has their digests. The contents come from this machine's cache or from any node, and count only
//! if they have that digest.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use forest_core::binary::{EngineKind, Sha256};
use forest_core::reason::Reason;
use tokio::io::AsyncReadExt as _;

use super::connection::SshConnection;
use super::install::REMOTE_ARTIFACT_DIR;
use super::{SshForestRecord, SshProvider};
use crate::args::NodeBinaryAndMachineArgs;
use crate::atomic_file;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, NodeBinaryKind, ShareArtifactRef};
use crate::forest::deployment::{self, SignedBinaries};
use crate::forest::engine_binary;
use crate::forest::launch_options::{
    ArtifactContents, StoredEngineLaunchOptions, unverified_launch_options_error,
};
use crate::forest::remote_shell::command_output;
use crate::forest::server_download::NatsServerDownloader;
use crate::provider::remote::binaries::{NodeBinarySet, TargetPlatform};
use crate::provider::remote::expected_binaries::require_expected_binaries;

/// Maximum number of bytes that a node may send for one file, in Base64.
const MAX_DOWNLOAD_BYTES: u64 = 1 << 30;
/// Maximum time for fetching one file from one node.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The directory with this machine's copies of a forest's binaries and engine files.
pub(super) struct ArtifactCache(PathBuf);

impl ArtifactCache {
    fn path(&self, artifact: &ShareArtifactRef) -> PathBuf {
        self.0.join(&artifact.file)
    }

    /// Returns the contents of the copy of `artifact`, unless it is missing or damaged.
    fn read(&self, artifact: &ShareArtifactRef) -> Option<Vec<u8>> {
        std::fs::read(self.path(artifact)).ok().filter(|bytes| has_digest(bytes, artifact))
    }

    fn write(&self, artifact: &ShareArtifactRef, bytes: &[u8]) -> Result<(), CliError> {
        // Another operator may have signed the name, and must not choose a path on this machine.
        if !artifact.is_valid() {
            let message = format!("the signed document names the invalid file {:?}", artifact.file);
            return Err(CliError::new(Reason::ShareFormat, message));
        }
        atomic_file::create_private_dir(&self.0)?;
        atomic_file::replace_bytes(&self.path(artifact), bytes)
    }

    pub(super) fn delete(&self) -> Result<(), CliError> {
        atomic_file::remove_dir_if_exists(&self.0)
    }
}

fn has_digest(bytes: &[u8], artifact: &ShareArtifactRef) -> bool {
    Sha256::digest(bytes).to_string() == artifact.sha256
}

impl SshConnection {
    /// Returns the machine's copy of `artifact`, unless it is missing or has another digest.
    async fn download_artifact(&self, artifact: &ShareArtifactRef) -> Option<Vec<u8>> {
        // The file travels as one line of text, because the login shell may print something before and after it.
        let path = format!("{REMOTE_ARTIFACT_DIR}/{}", artifact.file);
        let mut command = self.root_command(&["sh", "-c", r#"base64 -w 0 "$1"; echo"#, "sh", &path]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
        let mut stdout = child.stdout.take()?.take(MAX_DOWNLOAD_BYTES);
        let mut printed = Vec::new();
        tokio::time::timeout(DOWNLOAD_TIMEOUT, stdout.read_to_end(&mut printed)).await.ok()?.ok()?;
        let printed = String::from_utf8_lossy(&printed);
        let bytes = base64::engine::general_purpose::STANDARD
            .decode(command_output(&printed)?.lines().next()?)
            .ok()?;
        has_digest(&bytes, artifact).then_some(bytes)
    }
}

impl SshProvider {
    pub(super) fn artifact_cache(&self, record: &SshForestRecord) -> Result<ArtifactCache, CliError> {
        let name = format!("{}-{}", record.id, record.provisioning_id);
        Ok(ArtifactCache(self.env.state_dir()?.join("artifacts").join(name)))
    }

    /// Caches those `artifacts` that the signed document lists, and deletes the copies that it no longer lists.
    pub(super) fn update_artifact_cache(
        &self,
        record: &SshForestRecord,
        artifacts: &[ArtifactContents],
    ) -> Result<(), CliError> {
        let cache = self.artifact_cache(record)?;
        let document = self.registry_client.read_signed(&record.id)?;
        let binaries: SignedBinaries = deployment::section(&document)?;
        let launch_options: StoredEngineLaunchOptions = deployment::section(&document)?;
        let files = launch_options.files.iter().map(|file| &file.artifact);
        let listed = binaries.iter().flat_map(NodeBinariesOnShare::all).chain(files);
        let listed: Vec<PathBuf> = listed.map(|artifact| cache.path(artifact)).collect();
        for (artifact, bytes) in artifacts {
            if listed.contains(&cache.path(artifact)) && cache.read(artifact).is_none() {
                cache.write(artifact, bytes)?;
            }
        }
        let copies = std::fs::read_dir(&cache.0).into_iter().flatten().flatten().map(|entry| entry.path());
        for unused in copies.filter(|path| !listed.contains(path)) {
            // A copy that remains only takes up space.
            let _ = std::fs::remove_file(unused);
        }
        Ok(())
    }

    /// Returns the contents of `artifact`, which is in the cache afterwards, or `None` if no reachable node has it.
    async fn fetch_artifact(
        &self,
        record: &SshForestRecord,
        artifact: &ShareArtifactRef,
    ) -> Result<Option<Vec<u8>>, CliError> {
        let cache = self.artifact_cache(record)?;
        if let Some(bytes) = cache.read(artifact) {
            return Ok(Some(bytes));
        }
        for (node, machine) in &self.load_inventory(record)?.machines {
            if let Ok(connection) = self.ssh.connect_to_node(node, machine).await
                && let Some(bytes) = connection.download_artifact(artifact).await
            {
                cache.write(artifact, &bytes)?;
                return Ok(Some(bytes));
            }
            tracing::info!(%node, file = artifact.file.as_str(), "the node has no usable copy of the file");
        }
        Ok(None)
    }

    /// Returns the binaries for nodes of an existing forest. The command line takes precedence, then the signed ones, and
    /// then a search of this machine. `has_new_machine` is set if a machine has no node installed.
    ///
    /// # Errors
    /// Fails with `binary_kind` for a binary of the other engine, and with `binary_missing` if a new machine would get
    /// a binary that the operator did not name and the other nodes do not run.
    pub(super) async fn select_binaries(
        &self,
        record: &SshForestRecord,
        named: &NodeBinaryAndMachineArgs,
        platform: TargetPlatform,
        has_new_machine: bool,
        downloader: NatsServerDownloader<'_>,
    ) -> Result<NodeBinarySet, CliError> {
        let signed: SignedBinaries = deployment::read(&self.registry_client, record)?;
        let Some(expected) = signed.as_ref().or(record.binaries.as_ref()) else {
            return NodeBinarySet::find(named, &self.engine, platform, &self.env, downloader).await;
        };
        engine_binary::require_forest_engine(named, &record.id, expected.engine_kind)?;
        let mut args = named.clone();
        for (role, artifact) in signed.iter().flat_map(NodeBinariesOnShare::with_roles) {
            let path = match role {
                NodeBinaryKind::Agent => &mut args.agent_binary,
                NodeBinaryKind::Engine(EngineKind::NatsServer) => &mut args.engine_binary,
                NodeBinaryKind::Engine(EngineKind::Nimsforest) => &mut args.forest_binary,
                NodeBinaryKind::Witness => &mut args.standby_binary,
            };
            if path.is_none() && self.fetch_artifact(record, artifact).await?.is_some() {
                *path = Some(self.artifact_cache(record)?.path(artifact));
            }
        }
        // Without this, the search would fall back to nats-server.
        let is_engine_configured = self.engine.binary.is_some() || self.engine.download.is_some();
        if expected.engine_kind == EngineKind::Nimsforest
            && args.forest_binary.is_none()
            && !is_engine_configured
        {
            require_expected_binaries(expected, None, &args)?;
        }
        let binary_set = NodeBinarySet::find(&args, &self.engine, platform, &self.env, downloader).await?;
        if has_new_machine {
            require_expected_binaries(expected, Some(&binary_set.to_record()), named)?;
        }
        Ok(binary_set)
    }

    /// Returns the engine files that a new machine of an existing forest needs.
    ///
    /// # Errors
    /// Fails with `binary_missing` if only the registry knows the launch options, or if no intact copy of a file is left.
    pub(super) async fn load_engine_files(
        &self,
        record: &SshForestRecord,
    ) -> Result<Vec<ArtifactContents>, CliError> {
        let launch_options: StoredEngineLaunchOptions = deployment::read(&self.registry_client, record)?;
        if launch_options.is_empty() && !record.launch_options.is_empty() {
            return Err(unverified_launch_options_error(&record.id));
        }
        let mut files = Vec::new();
        for file in launch_options.files {
            let Some(bytes) = self.fetch_artifact(record, &file.artifact).await? else {
                let message = format!(
                    "neither this machine nor a reachable node has an intact copy of the forest's {}; copy the file to \
                     {}, and run the command again; nothing was changed",
                    file.path,
                    self.artifact_cache(record)?.path(&file.artifact).display()
                );
                return Err(CliError::new(Reason::BinaryMissing, message));
            };
            files.push((file.artifact, Arc::new(bytes)));
        }
        Ok(files)
    }
}
