//! Copies the engine's files (`forest.yaml` and the files it refers to) to the directory where NimsForest expects them.
//!
//! Each file is verified against its digest in `agent.yaml`, so write access to the share is not enough to run a script
//! on the node.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use forest_core::binary::Sha256;
use forest_core::reason::Reason;
use forest_core::registry::safe_open::open_configured;

use crate::atomic_file::{allow_traversal, create_private_dir, write_atomic, write_atomic_for_group};
use crate::config::{AgentSettings, EngineFileEntry};
use crate::engine::launch_options;
use crate::fault::{Fault, format_chain};
use crate::service_user::ServiceUser;

/// Maximum size of a file listed in `engine.files`, in bytes.
const MAX_FILE_BYTES: u64 = 4 << 20;

#[derive(Debug, Clone)]
pub(super) struct EngineExtraFilesSync {
    files: Vec<EngineFileEntry>,
    dir: PathBuf,
    user: Option<String>,
    /// The share's mount point, if any of the engine's extra files is copied from the share.
    share: Option<PathBuf>,
}

impl EngineExtraFilesSync {
    pub(super) fn new(settings: &AgentSettings) -> Self {
        let engine = &settings.engine;
        let files = settings.engine.launch_options.files.clone();
        let share = settings.share.as_ref().map(|share| share.mountpoint.clone());
        let share = share.filter(|share| files.iter().any(|file| file.source.starts_with(share)));
        Self { files, dir: launch_options::files_dir(settings), user: engine.user.clone(), share }
    }

    /// Makes the check of the engine's extra files assume that the share is mounted, for a dry run.
    pub(super) fn assume_share_mounted(self) -> Self {
        Self { share: None, ..self }
    }

    /// Returns the directory to which the engine's extra files are copied.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the first difference from the files listed in `engine.files`, or an error if fixing it must wait for the
    /// share. Blocks.
    pub(super) fn compare(&self, has_share: bool) -> Result<Option<Fault>, Fault> {
        match (self.find_drift()?, self.share.as_ref().filter(|_| !has_share)) {
            (Some(fault), Some(share)) => {
                let remedy = format!(
                    "restore the share at {}, because the engine's files are copied from it",
                    share.display()
                );
                Err(fault.with_remedy(remedy))
            }
            (drift, _) => Ok(drift),
        }
    }

    /// Returns a fault for the first of the engine's extra files that is missing, wrong or unwanted. Blocks.
    fn find_drift(&self) -> Result<Option<Fault>, Fault> {
        let gid = self.reader_gid()?;
        let fault = |message: String| Some(Fault::new(Reason::EngineFiles, message));
        for file in &self.files {
            let path = self.dir.join(&file.path);
            if !is_in_sync(&path, file, gid) {
                return Ok(fault(format!("engine file {} is missing or out of date", path.display())));
            }
        }
        let unexpected = self.unexpected_paths().map_err(|err| io_fault("list", &self.dir, &err))?;
        Ok(unexpected
            .first()
            .and_then(|path| fault(format!("{} is no longer listed in engine.files", path.display()))))
    }

    /// Copies the files listed in `engine.files` to the engine's directory and deletes all others there. Blocks,
    /// possibly on the share.
    pub(super) fn sync(&self) -> Result<(), Fault> {
        let gid = self.reader_gid()?;
        for file in &self.files {
            let path = self.dir.join(&file.path);
            if !is_in_sync(&path, file, gid) {
                self.install_file(&path, file, gid)?;
            }
        }
        let remove = |path: &PathBuf| match path.is_dir() {
            true => fs::remove_dir_all(path),
            false => fs::remove_file(path),
        };
        let unexpected = self.unexpected_paths().map_err(|err| io_fault("list", &self.dir, &err))?;
        unexpected.iter().try_for_each(|path| remove(path).map_err(|err| io_fault("remove", path, &err)))
    }

    /// Returns the group that must be able to read the engine's extra files, if the engine runs as another user.
    fn reader_gid(&self) -> Result<Option<u32>, Fault> {
        match self.files.is_empty() {
            true => Ok(None),
            false => Ok(ServiceUser::lookup(self.user.as_deref())?.map(|account| account.gid)),
        }
    }

    fn install_file(&self, path: &Path, file: &EngineFileEntry, gid: Option<u32>) -> Result<(), Fault> {
        let source = file.source.display();
        let bytes = read_limited(&file.source).map_err(|err| io_fault("read", &file.source, &err))?;
        if !has_expected_digest(&bytes, file) {
            let message = format!("{source} does not match its sha256 in agent.yaml");
            return Err(Fault::new(Reason::EngineFiles, message)
                .with_remedy("restore the expected file, or update its sha256 in engine.files"));
        }
        let dir = path.parent().unwrap_or(&self.dir);
        let result = create_private_dir(dir).and_then(|()| match gid {
            // Make each directory from the destination directory down to the file traversable.
            Some(gid) => {
                let mut managed_dirs = dir.ancestors().take_while(|dir| dir.starts_with(&self.dir));
                managed_dirs.try_for_each(allow_traversal)?;
                write_atomic_for_group(path, &bytes, gid)
            }
            None => write_atomic(path, &bytes, 0o600),
        });
        result.map_err(|err| Fault::new(Reason::StateDir, format_chain(&err)))
    }

    /// Returns the paths in the directory of the engine's extra files that are neither a desired file nor a parent of
    /// one.
    fn unexpected_paths(&self) -> io::Result<Vec<PathBuf>> {
        let mut unexpected = Vec::new();
        let mut dirs = vec![self.dir.clone()];
        while let Some(dir) = dirs.pop() {
            let entries = match fs::read_dir(&dir) {
                Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let path = entry?.path();
                let is_desired = |file: &EngineFileEntry| self.dir.join(&file.path) == path;
                let is_parent = |file: &EngineFileEntry| self.dir.join(&file.path).starts_with(&path);
                match (self.files.iter().any(is_desired), self.files.iter().any(is_parent)) {
                    (true, _) => {}
                    (_, true) => dirs.push(path),
                    _ => unexpected.push(path),
                }
            }
        }
        Ok(unexpected)
    }
}

fn is_in_sync(path: &Path, file: &EngineFileEntry, gid: Option<u32>) -> bool {
    let is_group_readable = |metadata: fs::Metadata| match gid {
        Some(gid) => metadata.gid() == gid && metadata.permissions().mode() & 0o040 != 0,
        None => true,
    };
    fs::metadata(path).is_ok_and(is_group_readable)
        && read_limited(path).is_ok_and(|bytes| has_expected_digest(&bytes, file))
}

fn has_expected_digest(bytes: &[u8], file: &EngineFileEntry) -> bool {
    Sha256::digest(bytes) == file.sha256
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_configured(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn io_fault(operation: &str, path: &Path, err: &io::Error) -> Fault {
    Fault::new(Reason::EngineFiles, format!("failed to {operation} {}: {err}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_config_files_are_installed_only_with_a_matching_sha256_and_deleted_when_unlisted() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let files = |desired: &[(&str, &str)]| {
            let to_yaml = |(path, text): &(&str, &str)| {
                let digest = Sha256::digest(text);
                format!("{{ path: {path}, source: {}, sha256: '{digest}' }}", source.display())
            };
            let text = format!(
                "forest_id: f\nnode_id: n\nstate_dir: {}\nengine: {{ kind: nimsforest, files: [{}] }}\n",
                dir.path().join("state").display(),
                desired.iter().map(to_yaml).collect::<Vec<_>>().join(", ")
            );
            EngineExtraFilesSync::new(&AgentSettings::parse(&text, Path::new("agent.yaml")).unwrap())
        };
        let installed_path = |name: &str| dir.path().join("state/files").join(name);
        let desired = files(&[("forest.yaml", "one"), ("scripts/a.lua", "one")]);
        assert!(desired.find_drift().unwrap().is_some());
        assert!(desired.sync().unwrap_err().message.contains("failed to read"));
        fs::write(&source, "other").unwrap();
        assert!(desired.sync().unwrap_err().message.contains("does not match its sha256"));
        assert!(!installed_path("forest.yaml").exists());
        fs::write(&source, "one").unwrap();
        desired.sync().unwrap();
        assert_eq!(desired.find_drift(), Ok(None));
        assert_eq!(fs::read(installed_path("scripts/a.lua")).unwrap(), b"one");
        assert_eq!(fs::metadata(installed_path("forest.yaml")).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(installed_path("forest.yaml"), "changed").unwrap();
        assert!(desired.find_drift().unwrap().is_some());

        let fewer = files(&[("forest.yaml", "one")]);
        fewer.sync().unwrap();
        assert_eq!(fewer.find_drift(), Ok(None));
        assert!(!installed_path("scripts").exists());
        let none = files(&[]);
        assert!(none.find_drift().unwrap().unwrap().message.contains("no longer listed"));
        none.sync().unwrap();
        assert!(!installed_path("forest.yaml").exists());
    }
}
