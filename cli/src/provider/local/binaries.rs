//! Finds the binaries that local nodes run.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use forest_core::binary::Sha256;
use forest_core::reason::Reason;

use serde::{Deserialize, Serialize};

use crate::args;
use crate::config::{BinaryDownloadUrlAndDigest, EngineBinarySelectionConfig, EngineKind};
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::binary_search::candidate_paths;
use crate::forest::engine_binary::{self, StandbyServerRequirement};
use crate::forest::server_download::NatsServerDownloader;
use crate::forest::{record, upgrade_check};
use crate::nats_release;

/// Error message that explains why a host can run only one NimsForest node.
pub const SINGLE_NIMSFOREST_NODE_MESSAGE: &str = "a local NimsForest forest can have only one node, because NimsForest binds monitoring port 8222 on all \
     addresses; plant `small`, or use nats-server with --engine-binary";

/// The binaries that a local forest's nodes run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalForestBinaries {
    /// Path of the `forest-agent` binary.
    pub agent: PathBuf,
    pub engine: EngineKind,
    /// Path of the engine binary, or `None` if each node downloads its own.
    pub binary: Option<PathBuf>,
    /// Download URL and checksum of the engine binary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<BinaryDownloadUrlAndDigest>,
    /// Path of the nats-server that NimsForest needs as its standby server and witness.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<PathBuf>,
}

impl record::ForestBinariesSpec for LocalForestBinaries {
    fn engine_kind(&self) -> Option<EngineKind> {
        Some(self.engine)
    }

    fn architecture(&self) -> Option<&str> {
        Some(std::env::consts::ARCH)
    }

    fn is_same_engine(&self, path: &Path) -> Result<bool, CliError> {
        match (&self.download, &self.binary) {
            (Some(download), _) => Ok(download.sha256 == Sha256::digest(engine_binary::read_binary(path)?)),
            (None, Some(copy)) => super::binary_cache::is_copy_of(copy, path),
            (None, None) => Ok(false),
        }
    }
}

/// Finds the binaries for a new forest of `count` nodes. The command line takes precedence, then the configuration,
/// then a search of this host.
///
/// # Errors
/// Returns a [`CliError`] that names the missing binary and how to get it.
pub(crate) async fn find_binaries(
    args: &args::NodeBinaryAndMachineArgs,
    engine: &EngineBinarySelectionConfig,
    count: usize,
    env: &EnvironmentVariables,
    downloader: NatsServerDownloader<'_>,
) -> Result<LocalForestBinaries, CliError> {
    let agent = find_agent_binary(args, env)?;
    let (kind, binary, download) = match (args.named_engine(), args.engine_version) {
        (Some((kind, path)), _) => (kind, Some(resolve_executable(path, args::engine_option(kind))?), None),
        (None, Some(version)) => {
            let server = engine_binary::find_or_download_release(version, std::env::consts::ARCH, downloader);
            (EngineKind::NatsServer, server.await?.into_path(), None)
        }
        (None, None) => configured_engine(engine, env, downloader).await?,
    };
    engine_binary::require_standby_applies(args, kind)?;
    if kind == EngineKind::Nimsforest && count > 1 {
        return Err(CliError::new(Reason::NotSupported, SINGLE_NIMSFOREST_NODE_MESSAGE));
    }
    Ok(LocalForestBinaries { agent, engine: kind, binary, download, standby: None })
}

/// Returns the standby server for the NimsForest binary `nimsforest`, whose contents are empty if a dry run has not
/// downloaded it. A dry run that would have to download the server gets `None`.
///
/// # Errors
/// Returns a [`CliError`] if the named server is unsuitable, or if none is found or downloaded.
pub(crate) async fn find_standby_server(
    args: &args::NodeBinaryAndMachineArgs,
    nimsforest: &[u8],
    downloader: NatsServerDownloader<'_>,
) -> Result<Option<PathBuf>, CliError> {
    let requirement = StandbyServerRequirement::of(nimsforest);
    if let Some(path) = &args.standby_binary {
        let path = resolve_executable(path, "--standby-binary")?;
        requirement.check(&path).await?;
        return Ok(Some(path));
    }
    let candidates = executables_in_path("nats-server", downloader.env).collect();
    Ok(requirement.find_or_download(candidates, std::env::consts::ARCH, downloader).await?.into_path())
}

type EngineChoice = (EngineKind, Option<PathBuf>, Option<BinaryDownloadUrlAndDigest>);

async fn configured_engine(
    engine: &EngineBinarySelectionConfig,
    env: &EnvironmentVariables,
    downloader: NatsServerDownloader<'_>,
) -> Result<EngineChoice, CliError> {
    let kind = engine.kind.unwrap_or(EngineKind::NatsServer);
    match (&engine.binary, &engine.download, kind) {
        (Some(path), None, _) => Ok((kind, Some(resolve_executable(path, "engine.binary")?), None)),
        (binary, Some(download), _) => Ok((kind, binary.clone(), Some(download.clone()))),
        (None, None, EngineKind::NatsServer) => {
            Ok((kind, find_or_download_server(env, downloader).await?, None))
        }
        (None, None, EngineKind::Nimsforest) => Err(CliError::new(
            Reason::BinaryMissing,
            "engine.kind is nimsforest but no binary is configured; set engine.binary or pass \
             --forest-binary",
        )),
    }
}

/// Returns the first supported nats-server in PATH, or else a downloaded one. A dry run that would have to download it
/// gets `None`.
async fn find_or_download_server(
    env: &EnvironmentVariables,
    downloader: NatsServerDownloader<'_>,
) -> Result<Option<PathBuf>, CliError> {
    let mut not_found = CliError::new(Reason::BinaryMissing, "nats-server is not in PATH");
    for path in executables_in_path("nats-server", env) {
        match upgrade_check::query_binary_version(&path)
            .await
            .map(|version| version.require_supported(path.display()))
        {
            Some(Err(unsupported)) => {
                not_found = CliError::new(Reason::EngineUnsupported, unsupported.to_string());
            }
            // The caller reports a binary that prints no version.
            Some(Ok(())) | None => return Ok(Some(path)),
        }
    }
    not_found.message.push_str(". Put a current release in PATH, or pass its path with --engine-binary");
    Ok(downloader.obtain(nats_release::DEFAULT_VERSION, std::env::consts::ARCH, not_found).await?.into_path())
}

/// Returns the forest-agent that `args` name, or else the one that is installed with morpheus or in PATH.
pub(crate) fn find_agent_binary(
    args: &args::NodeBinaryAndMachineArgs,
    env: &EnvironmentVariables,
) -> Result<PathBuf, CliError> {
    if let Some(path) = &args.agent_binary {
        return resolve_executable(path, "--agent-binary");
    }
    let agent_path = candidate_paths("forest-agent", std::env::consts::ARCH, env).into_iter().next();
    agent_path.ok_or_else(|| {
        CliError::new(
            Reason::BinaryMissing,
            "forest-agent was not found next to morpheus or in PATH; install it there, or pass its path \
             with --agent-binary",
        )
    })
}

/// Resolves the path of an executable that the operator specified. `option` is the option or key that specified it.
pub fn resolve_executable(path: &Path, option: &str) -> Result<PathBuf, CliError> {
    let absolute = std::path::absolute(path).map_err(|err| CliError::local_io("find", path, &err))?;
    if is_executable(&absolute) {
        return Ok(absolute);
    }
    let problem = if absolute.exists() { "is not executable" } else { "does not exist" };
    let message = format!("{} {problem}; {option} must be the path of an executable", absolute.display());
    Err(CliError::new(Reason::BinaryMissing, message))
}

/// Returns every executable called `name` in PATH, in order.
pub(crate) fn executables_in_path(name: &str, env: &EnvironmentVariables) -> impl Iterator<Item = PathBuf> {
    env.binary_directories().into_iter().map(move |dir| dir.join(name)).filter(|path| is_executable(path))
}

/// Returns whether `path` is a file with any execute bit set.
pub(super) fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ui::Ui;

    fn args_with_fake_agent() -> args::NodeBinaryAndMachineArgs {
        args::NodeBinaryAndMachineArgs {
            agent_binary: Some("/bin/true".into()),
            ..args::NodeBinaryAndMachineArgs::default()
        }
    }

    fn find_binaries(
        args: &args::NodeBinaryAndMachineArgs,
        engine: &EngineBinarySelectionConfig,
        count: usize,
        env: &EnvironmentVariables,
    ) -> Result<LocalForestBinaries, CliError> {
        let downloader = NatsServerDownloader { ui: &Ui::non_interactive(), env, dry_run: false };
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(super::find_binaries(args, engine, count, env, downloader))
    }

    #[test]
    fn missing_binary_error_names_the_binary_or_a_remedy() {
        let env = EnvironmentVariables::from([("PATH", "/nonexistent:relative"), ("HOME", "/nonexistent")]);
        let err = find_binaries(&args_with_fake_agent(), &EngineBinarySelectionConfig::default(), 1, &env)
            .unwrap_err();
        assert!(err.reason == Reason::BinaryMissing && err.message.contains("nats-server/releases"));
        let args = args::NodeBinaryAndMachineArgs {
            agent_binary: Some("/nonexistent/a".into()),
            ..args::NodeBinaryAndMachineArgs::default()
        };
        let err = find_binaries(&args, &EngineBinarySelectionConfig::default(), 1, &env).unwrap_err();
        assert!(err.message.starts_with("/nonexistent/a does not exist"), "{err}");
    }

    #[test]
    fn engine_binary_flag_overrides_the_server_binary_set_in_the_config_file() {
        let env = EnvironmentVariables::default();
        let engine = EngineBinarySelectionConfig {
            kind: Some(EngineKind::Nimsforest),
            binary: Some("/bin/true".into()),
            download: None,
        };
        assert_eq!(
            find_binaries(&args_with_fake_agent(), &engine, 1, &env).unwrap().engine,
            EngineKind::Nimsforest
        );
        assert_eq!(
            find_binaries(&args_with_fake_agent(), &engine, 3, &env).unwrap_err().reason,
            Reason::NotSupported
        );
        let args = args::NodeBinaryAndMachineArgs {
            engine_binary: Some("/bin/sh".into()),
            ..args_with_fake_agent()
        };
        let binaries = find_binaries(&args, &engine, 3, &env).unwrap();
        assert_eq!((binaries.engine, binaries.binary), (EngineKind::NatsServer, Some("/bin/sh".into())));
    }
}
