//! Keeps per-forest copies of the binaries that local nodes run. A forest therefore outlives the checkout, build or
//! download that the binaries came from, and no binary changes under a running node. Copies are immutable, so forests
//! that run the same file share one through hard links. If the file system supports it, a copy also shares its blocks
//! with the original.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use forest_core::id::ForestId;
use forest_core::program::{Sha256, printable};
use forest_core::reason::Reason;
use tempfile::NamedTempFile;

use super::layout::Layout;
use super::programs::{Programs, given, is_executable};
use crate::args;
use crate::config::EngineKind;
use crate::failure::Failure;
use crate::files;
use crate::forest::{agent, engines, fetch};
use crate::ui::progress::Progress;

/// Returns the path of the forest's copy of `source`. The path is derived from the file's device, inode, size and
/// modification time, so each build gets its own.
fn place(layout: &Layout, forest: &ForestId, source: &Path) -> Result<PathBuf, Failure> {
    let shelf = layout.programs(forest);
    if source.starts_with(&shelf) {
        return Ok(source.to_owned());
    }
    let found = source.metadata().map_err(|err| Failure::state("read", source, &err))?;
    let (time, nanos) = (found.mtime(), found.mtime_nsec());
    let told = format!("{} {} {} {time} {nanos}", found.dev(), found.ino(), found.len());
    Ok(shelf.join(Sha256::of(told).prefix(6)).join(source.file_name().unwrap_or_default()))
}

/// Maps the paths of the binaries that are local files. An engine that each node downloads is left unchanged.
fn each(
    programs: &Programs,
    mut change: impl FnMut(&Path) -> Result<PathBuf, Failure>,
) -> Result<Programs, Failure> {
    let binary = match &programs.binary {
        Some(binary) if programs.download.is_none() => Some(change(binary)?),
        binary => binary.clone(),
    };
    Ok(Programs { agent: change(&programs.agent)?, binary, ..programs.clone() })
}

/// Returns `binaries` with the paths that the copies will have, without copying anything.
pub fn planned(layout: &Layout, forest: &ForestId, programs: &Programs) -> Result<Programs, Failure> {
    each(programs, |source| place(layout, forest, source))
}

/// Copies the binaries that the forest does not have yet, and returns `binaries` with the paths of the copies.
pub fn make(layout: &Layout, forest: &ForestId, programs: &Programs) -> Result<Programs, Failure> {
    each(programs, |source| {
        let place = place(layout, forest, source)?;
        if !place.exists() {
            files::make_dir(place.parent().unwrap_or(Path::new("/")))?;
            copy(layout, source, &place).map_err(|err| {
                let message = format!("failed to copy {} to {}: {err}", source.display(), place.display());
                Failure::new(Reason::LocalState, message)
            })?;
        }
        Ok(place)
    })
}

fn copy(layout: &Layout, source: &Path, place: &Path) -> io::Result<()> {
    let dir = place.parent().unwrap_or(Path::new("/"));
    let shared = same_of_another(layout, place).is_some_and(|same| std::fs::hard_link(same, place).is_ok());
    if shared {
        return Ok(());
    }
    let mut copy = NamedTempFile::with_prefix_in(".new.", dir)?;
    // `io::copy` lets the kernel copy, which shares blocks where possible.
    io::copy(&mut File::open(source)?, copy.as_file_mut())?;
    copy.as_file().set_permissions(Permissions::from_mode(0o700))?;
    copy.as_file().sync_all()?;
    copy.persist(place).map_err(|err| err.error)?;
    File::open(dir)?.sync_all()
}

/// Finds another forest's copy of the same file.
fn same_of_another(layout: &Layout, place: &Path) -> Option<PathBuf> {
    let name = place.file_name()?;
    let digest = place.parent()?.file_name()?;
    let forests = std::fs::read_dir(layout.forests()).ok()?.flatten();
    let ids = forests.filter_map(|entry| entry.file_name().to_str()?.parse::<ForestId>().ok());
    ids.map(|id| layout.programs(&id).join(digest).join(name)).find(|path| path.is_file())
}

/// Removes the copies that the forest no longer runs. Failures are only logged.
pub fn sweep(layout: &Layout, forest: &ForestId, programs: &Programs) {
    let shelf = layout.programs(forest);
    let runs = |dir: &Path| {
        [Some(&programs.agent), programs.binary.as_ref()]
            .into_iter()
            .flatten()
            .any(|path| path.starts_with(dir))
    };
    for entry in std::fs::read_dir(shelf).into_iter().flatten().flatten() {
        let dir = entry.path();
        if !runs(&dir)
            && let Err(err) = files::remove_dir(&dir)
        {
            tracing::warn!(%err, "failed to remove an unused binary");
        }
    }
}

/// Returns the forest's binaries with each missing one replaced by the file given on the command line. Returns `None`
/// if none is missing.
///
/// # Errors
/// Returns a [`Failure`] that names a missing binary and the option that replaces it, or an unsuitable replacement.
pub async fn mended(
    forest: &ForestId,
    programs: &Programs,
    named: &args::Programs,
) -> Result<Option<Programs>, Failure> {
    let find = |lost: &Path, named: &Option<PathBuf>, option: &str| match named {
        Some(path) => given(path, option),
        None => {
            let message = format!(
                "binary {} of forest {forest} is missing; to replace it, run: morpheus repair {forest} \
                 {option} FILE",
                lost.display()
            );
            Err(Failure::new(Reason::ProgramMissing, message))
        }
    };
    let mut next = programs.clone();
    if !is_executable(&programs.agent) {
        next.agent = find(&programs.agent, &named.agent_binary, "--agent-binary")?;
    }
    if let (Some(binary), None) = (&programs.binary, &programs.download)
        && !is_executable(binary)
    {
        next.binary = Some(match programs.engine {
            EngineKind::NatsServer => find(binary, &named.engine_binary, "--engine-binary")?,
            EngineKind::Nimsforest => find(binary, &named.forest_binary, "--forest-binary")?,
        });
    }
    if next == *programs {
        return Ok(None);
    }
    are_themselves(&next).await?;
    Ok(Some(next))
}

/// Verifies that the files really are an agent and a supported engine. Otherwise a mistake would surface only when the
/// nodes fail to start.
///
/// # Errors
/// Returns a [`Failure`] that names the unsuitable file.
pub async fn are_themselves(programs: &Programs) -> Result<(), Failure> {
    if !agent::is_agent(&programs.agent).await {
        let message =
            format!("{0} is not a forest-agent binary: `{0} --version` did not print a forest-agent version", programs.agent.display());
        return Err(Failure::new(Reason::AgentStart, message));
    }
    match (&programs.binary, &programs.download, programs.engine) {
        (Some(binary), None, EngineKind::NatsServer) => {
            let Some(version) = engines::version(binary).await else {
                let message = format!(
                    "{0} is not a nats-server binary for this machine: `{0} --version` did not print a \
                     nats-server version",
                    binary.display()
                );
                return Err(Failure::new(Reason::EngineNotExecutable, message));
            };
            Ok(version.require_supported(binary.display())?)
        }
        (Some(binary), None, EngineKind::Nimsforest) => engines::require_supported_file(binary),
        // `check_download` covers an engine that the nodes download. A dry run may have no binary yet.
        (_, Some(_), _) | (None, None, _) => Ok(()),
    }
}

/// Fetches the engine that the nodes will download, if there is one, and checks that its version is supported.
///
/// # Errors
/// `engine_unsupported` if it is too old, and `download_failed` or `download_sha256` if it cannot be fetched intact.
pub async fn check_download(programs: &Programs, progress: &mut Progress) -> Result<(), Failure> {
    let Some(download) = &programs.download else { return Ok(()) };
    // An agent downloads nothing if `engine.binary` already has the digest, so the URL need not be reachable then.
    let installed = programs.binary.as_ref().and_then(|binary| std::fs::read(binary).ok());
    let contents = match installed.filter(|contents| Sha256::of(contents) == download.sha256) {
        Some(contents) => contents,
        None => fetch::fetch("the engine", download, progress).await?,
    };
    engines::require_supported_contents(&printable(&download.url), &contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn programs(agent: &Path) -> Programs {
        Programs { agent: agent.to_owned(), engine: EngineKind::NatsServer, binary: None, download: None }
    }

    #[test]
    fn build_is_copied_once_and_a_rebuild_does_not_change_the_copy() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().join("local"));
        let [grove, elm]: [ForestId; 2] = ["grove", "elm"].map(|name| name.parse().unwrap());
        let build = dir.path().join("forest-agent");
        std::fs::write(&build, "first").unwrap();
        let first = make(&layout, &grove, &programs(&build)).unwrap();
        assert_eq!(first, planned(&layout, &grove, &programs(&build)).unwrap());
        assert_eq!(make(&layout, &grove, &first).unwrap(), first, "a cached binary must not be copied again");
        let shared = make(&layout, &elm, &programs(&build)).unwrap();
        let inode = |path: &Path| path.metadata().unwrap().ino();
        assert_eq!(inode(&first.agent), inode(&shared.agent));
        assert_ne!(inode(&first.agent), inode(&build));

        // Overwrite the file in place, as `cp` does.
        std::fs::write(&build, "second build").unwrap();
        let second = make(&layout, &grove, &programs(&build)).unwrap();
        let text = |programs: &Programs| std::fs::read_to_string(&programs.agent).unwrap();
        assert_eq!((text(&first), text(&second)), ("first".to_owned(), "second build".to_owned()));
        sweep(&layout, &grove, &second);
        assert!(!first.agent.exists() && second.agent.exists() && shared.agent.exists());
    }

    #[tokio::test]
    async fn only_missing_binaries_are_replaced_and_replacements_are_verified() {
        let grove = "grove".parse().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path().join("agent");
        std::fs::write(&agent, "#!/bin/sh\necho forest-agent 0\n").unwrap();
        std::fs::set_permissions(&agent, Permissions::from_mode(0o700)).unwrap();
        let (here, gone) = (programs(&agent), programs("/nowhere/forest-agent".as_ref()));
        let named = args::Programs { agent_binary: Some(agent.clone()), ..args::Programs::default() };
        assert_eq!(mended(&grove, &here, &named).await.unwrap(), None);
        assert_eq!(mended(&grove, &gone, &named).await.unwrap().unwrap().agent, agent);
        let other = args::Programs { agent_binary: Some("/bin/true".into()), ..args::Programs::default() };
        let refused = mended(&grove, &gone, &other).await.unwrap_err();
        assert!(refused.message.starts_with("/bin/true is not a forest-agent binary"), "{refused}");
        let lost = mended(&grove, &gone, &args::Programs::default()).await.unwrap_err();
        assert!(lost.message.contains("repair grove --agent-binary FILE"), "{lost}");
        let other = Programs { binary: Some("/bin/true".into()), ..here };
        assert_eq!(are_themselves(&other).await.unwrap_err().reason, Reason::EngineNotExecutable);
    }
}
