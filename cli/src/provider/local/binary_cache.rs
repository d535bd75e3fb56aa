//! Keeps per-forest copies of the binaries that local nodes run. A forest therefore outlives the checkout, build or
//! download that the binaries came from, and no binary changes under a running node. Copies are immutable, so forests
//! that run the same file share one through hard links. If the file system supports it, a copy also shares its blocks
//! with the original.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use forest_core::binary::{Sha256, redact_url};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use tempfile::NamedTempFile;

use super::binaries::{LocalForestBinaries, is_executable, resolve_executable};
use super::layout::LocalForestDirLayout;
use crate::args;
use crate::atomic_file;
use crate::config::EngineKind;
use crate::error::CliError;
use crate::forest::engine_binary::{StandbyServerRequirement, read_binary, require_engine};
use crate::forest::{agent_exec, fetch, upgrade_check};
use crate::ui::progress::ProgressReporter;

/// Returns the path of a local forest's own copy of the binary `source`. The path is derived from the file's device,
/// inode, size and modification time, so each build gets its own.
fn cache_path(layout: &LocalForestDirLayout, forest: &ForestId, source: &Path) -> Result<PathBuf, CliError> {
    let cache_dir = layout.binaries_dir(forest);
    if source.starts_with(&cache_dir) {
        return Ok(source.to_owned());
    }
    Ok(cache_dir.join(relative_cache_path(source)?))
}

fn relative_cache_path(source: &Path) -> Result<PathBuf, CliError> {
    let metadata = source.metadata().map_err(|err| CliError::local_io("read", source, &err))?;
    let time = metadata.mtime();
    let nanos = metadata.mtime_nsec();
    let identity = format!("{} {} {} {time} {nanos}", metadata.dev(), metadata.ino(), metadata.len());
    Ok(PathBuf::from(Sha256::digest(identity).hex_prefix(6)).join(source.file_name().unwrap_or_default()))
}

/// Returns whether a forest's `copy` has the contents of `source`. The files are read only if `source` is not the
/// unchanged file that the copy was made from.
pub(super) fn is_copy_of(copy: &Path, source: &Path) -> Result<bool, CliError> {
    Ok(copy.ends_with(relative_cache_path(source)?) || read_binary(copy).ok() == Some(read_binary(source)?))
}

/// Applies a function to the paths of a forest's binaries that are local files. An engine that each node downloads is
/// left unchanged.
fn map_binary_paths(
    binaries: &LocalForestBinaries,
    mut map_path: impl FnMut(&Path) -> Result<PathBuf, CliError>,
) -> Result<LocalForestBinaries, CliError> {
    let binary = match &binaries.binary {
        Some(binary) if binaries.download.is_none() => Some(map_path(binary)?),
        binary => binary.clone(),
    };
    let standby = binaries.standby.as_deref().map(&mut map_path).transpose()?;
    Ok(LocalForestBinaries { agent: map_path(&binaries.agent)?, binary, standby, ..binaries.clone() })
}

/// Returns `binaries` with the paths that the local forest's own copies will have, without copying anything.
pub fn planned_paths(
    layout: &LocalForestDirLayout,
    forest: &ForestId,
    binaries: &LocalForestBinaries,
) -> Result<LocalForestBinaries, CliError> {
    map_binary_paths(binaries, |source| cache_path(layout, forest, source))
}

/// Copies the binaries that the forest does not have yet, and returns `binaries` with the paths of the copies.
pub fn cache_binaries(
    layout: &LocalForestDirLayout,
    forest: &ForestId,
    binaries: &LocalForestBinaries,
) -> Result<LocalForestBinaries, CliError> {
    map_binary_paths(binaries, |source| {
        let target = cache_path(layout, forest, source)?;
        if !target.exists() {
            atomic_file::create_private_dir(target.parent().unwrap_or(Path::new("/")))?;
            link_or_copy(layout, source, &target).map_err(|err| {
                let message = format!("failed to copy {} to {}: {err}", source.display(), target.display());
                CliError::new(Reason::LocalState, message)
            })?;
        }
        Ok(target)
    })
}

fn link_or_copy(layout: &LocalForestDirLayout, source: &Path, target: &Path) -> io::Result<()> {
    let dir = target.parent().unwrap_or(Path::new("/"));
    let is_linked = find_in_other_forest(layout, target)
        .is_some_and(|existing| std::fs::hard_link(existing, target).is_ok());
    if is_linked {
        return Ok(());
    }
    let mut temp_file = NamedTempFile::with_prefix_in(".new.", dir)?;
    // `io::copy` lets the kernel copy, which shares blocks where possible.
    io::copy(&mut File::open(source)?, temp_file.as_file_mut())?;
    temp_file.as_file().set_permissions(Permissions::from_mode(0o700))?;
    temp_file.as_file().sync_all()?;
    temp_file.persist(target).map_err(|err| err.error)?;
    File::open(dir)?.sync_all()
}

/// Finds another local forest's cached copy of a binary.
fn find_in_other_forest(layout: &LocalForestDirLayout, target: &Path) -> Option<PathBuf> {
    let name = target.file_name()?;
    let digest = target.parent()?.file_name()?;
    let forests = std::fs::read_dir(layout.forests()).ok()?.flatten();
    let ids = forests.filter_map(|entry| entry.file_name().to_str()?.parse::<ForestId>().ok());
    ids.map(|id| layout.binaries_dir(&id).join(digest).join(name)).find(|path| path.is_file())
}

/// Removes the cached binaries that a local forest no longer runs. Failures are only logged.
pub fn remove_unused(layout: &LocalForestDirLayout, forest: &ForestId, binaries: &LocalForestBinaries) {
    let cache_dir = layout.binaries_dir(forest);
    let is_in_use = |dir: &Path| {
        [Some(&binaries.agent), binaries.binary.as_ref(), binaries.standby.as_ref()]
            .into_iter()
            .flatten()
            .any(|path| path.starts_with(dir))
    };
    for entry in std::fs::read_dir(cache_dir).into_iter().flatten().flatten() {
        let dir = entry.path();
        if !is_in_use(&dir)
            && let Err(err) = atomic_file::remove_dir_if_exists(&dir)
        {
            tracing::warn!(%err, "failed to remove an unused binary");
        }
    }
}

/// Returns the forest's binaries with each missing one replaced by the file given on the command line. Returns `None`
/// if none is missing.
///
/// # Errors
/// Returns a [`CliError`] that names a missing binary and the option that replaces it, or an unsuitable replacement.
pub async fn replace_missing_binaries(
    forest: &ForestId,
    binaries: &LocalForestBinaries,
    overrides: &args::NodeBinaryAndMachineArgs,
) -> Result<Option<LocalForestBinaries>, CliError> {
    let replacement = |missing: &Path, overrides: &Option<PathBuf>, option: &str| match overrides {
        Some(path) => resolve_executable(path, option),
        None => {
            let message = format!(
                "binary {} of forest {forest} is missing; to replace it, run `morpheus repair {forest} {option} FILE`",
                missing.display()
            );
            Err(CliError::new(Reason::BinaryMissing, message))
        }
    };
    let mut updated = binaries.clone();
    if !is_executable(&binaries.agent) {
        updated.agent = replacement(&binaries.agent, &overrides.agent_binary, "--agent-binary")?;
    }
    if let (Some(binary), None) = (&binaries.binary, &binaries.download)
        && !is_executable(binary)
    {
        updated.binary = Some(match binaries.engine {
            EngineKind::NatsServer => replacement(binary, &overrides.engine_binary, "--engine-binary")?,
            EngineKind::Nimsforest => replacement(binary, &overrides.forest_binary, "--forest-binary")?,
        });
    }
    if let Some(missing) = binaries.standby.as_ref().filter(|standby| !is_executable(standby)) {
        let standby = replacement(missing, &overrides.standby_binary, "--standby-binary")?;
        let nimsforest = updated.binary.as_ref().and_then(|binary| std::fs::read(binary).ok());
        StandbyServerRequirement::of(&nimsforest.unwrap_or_default()).check(&standby).await?;
        updated.standby = Some(standby);
    }
    if updated == *binaries {
        return Ok(None);
    }
    verify_binaries(&updated).await?;
    Ok(Some(updated))
}

/// Verifies that the files really are an agent and a supported engine. Otherwise a mistake would surface only when the
/// nodes fail to start.
///
/// # Errors
/// Returns a [`CliError`] that names the unsuitable file.
pub async fn verify_binaries(binaries: &LocalForestBinaries) -> Result<(), CliError> {
    if !agent_exec::is_agent(&binaries.agent).await {
        let message = format!(
            "{0} is not a forest-agent binary: `{0} --version` did not print a forest-agent version",
            binaries.agent.display()
        );
        return Err(CliError::new(Reason::AgentStart, message));
    }
    // `load_engine` covers an engine that the nodes download. A dry run may have no binary yet.
    let (Some(binary), None) = (&binaries.binary, &binaries.download) else { return Ok(()) };
    let source = binary.display().to_string();
    let contents = read_binary(binary)?;
    if binaries.engine == EngineKind::Nimsforest {
        return require_engine(binaries.engine, &source, &contents);
    }
    binaries.engine.require_matching_binary(&source, &contents)?;
    let Some(version) = upgrade_check::query_binary_version(binary).await else {
        let message = format!(
            "{source} is not a nats-server binary for this machine: `{source} --version` did not print a \
             nats-server version"
        );
        return Err(CliError::new(Reason::EngineNotExecutable, message));
    };
    Ok(version.require_supported(source)?)
}

/// Returns the contents of the engine binary. An engine that the nodes will download is fetched and checked, except in a
/// dry run, which gets no contents for it.
///
/// # Errors
/// `binary_kind` or `engine_unsupported` if a download is unsuitable, and `download_failed` or `download_sha256` if it
/// cannot be fetched intact.
pub async fn load_engine(
    binaries: &LocalForestBinaries,
    dry_run: bool,
    progress: &mut ProgressReporter,
) -> Result<Vec<u8>, CliError> {
    let installed = binaries.binary.as_ref().and_then(|binary| std::fs::read(binary).ok());
    let Some(download) = &binaries.download else { return Ok(installed.unwrap_or_default()) };
    // An agent downloads nothing if `engine.binary` already has the digest, so the URL need not be reachable then.
    let contents = match installed.filter(|contents| Sha256::digest(contents) == download.sha256) {
        Some(contents) => contents,
        None if dry_run => return Ok(Vec::new()),
        None => fetch::download_verified("the engine", download, progress).await?,
    };
    require_engine(binaries.engine, &redact_url(&download.url), &contents)?;
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binaries_with_agent(agent: &Path) -> LocalForestBinaries {
        LocalForestBinaries {
            agent: agent.to_owned(),
            engine: EngineKind::NatsServer,
            binary: None,
            download: None,
            standby: None,
        }
    }

    #[test]
    fn agent_binary_is_cached_once_and_rebuilding_the_original_does_not_change_the_copy() {
        let dir = tempfile::tempdir().unwrap();
        let layout = LocalForestDirLayout::new(dir.path().join("local"));
        let [grove, elm]: [ForestId; 2] = ["grove", "elm"].map(|name| name.parse().unwrap());
        let build = dir.path().join("forest-agent");
        std::fs::write(&build, "first").unwrap();
        let first = cache_binaries(&layout, &grove, &binaries_with_agent(&build)).unwrap();
        assert_eq!(first, planned_paths(&layout, &grove, &binaries_with_agent(&build)).unwrap());
        assert_eq!(
            cache_binaries(&layout, &grove, &first).unwrap(),
            first,
            "a cached binary must not be copied again"
        );
        let shared = cache_binaries(&layout, &elm, &binaries_with_agent(&build)).unwrap();
        let inode = |path: &Path| path.metadata().unwrap().ino();
        assert_eq!(inode(&first.agent), inode(&shared.agent));
        assert_ne!(inode(&first.agent), inode(&build));

        // Overwrite the file in place, as `cp` does.
        std::fs::write(&build, "second build").unwrap();
        let second = cache_binaries(&layout, &grove, &binaries_with_agent(&build)).unwrap();
        let text = |binaries: &LocalForestBinaries| std::fs::read_to_string(&binaries.agent).unwrap();
        assert_eq!((text(&first), text(&second)), ("first".to_owned(), "second build".to_owned()));
        remove_unused(&layout, &grove, &second);
        assert!(!first.agent.exists() && second.agent.exists() && shared.agent.exists());
    }

    #[tokio::test]
    async fn local_cluster_binaries_are_replaced_only_if_missing_and_replacements_are_verified() {
        let grove = "grove".parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path().join("agent");
        forest_core::testing::write_script(&agent, "#!/bin/sh\necho forest-agent 0\n");
        let present = binaries_with_agent(&agent);
        let missing = binaries_with_agent("/nowhere/forest-agent".as_ref());
        let overrides = args::NodeBinaryAndMachineArgs {
            agent_binary: Some(agent.clone()),
            ..args::NodeBinaryAndMachineArgs::default()
        };
        assert_eq!(replace_missing_binaries(&grove, &present, &overrides).await.unwrap(), None);
        assert_eq!(
            replace_missing_binaries(&grove, &missing, &overrides).await.unwrap().unwrap().agent,
            agent
        );
        let other = args::NodeBinaryAndMachineArgs {
            agent_binary: Some("/bin/true".into()),
            ..args::NodeBinaryAndMachineArgs::default()
        };
        let rejection = replace_missing_binaries(&grove, &missing, &other).await.unwrap_err();
        assert!(rejection.message.starts_with("/bin/true is not a forest-agent binary"), "{rejection}");
        let error = replace_missing_binaries(&grove, &missing, &args::NodeBinaryAndMachineArgs::default())
            .await
            .unwrap_err();
        assert!(error.message.contains("repair grove --agent-binary FILE"), "{error}");
        let other = LocalForestBinaries { binary: Some("/bin/true".into()), ..present };
        assert_eq!(verify_binaries(&other).await.unwrap_err().reason, Reason::EngineNotExecutable);
    }
}
