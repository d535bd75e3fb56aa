//! Copies the engine's files (`forest.yaml` and the files it refers to) to the directory where NimsForest expects them.
//!
//! Each file is verified against its digest in `agent.yaml`, so write access to the share is not enough to run a script
//! on the node.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use forest_core::program::Sha256;
use forest_core::reason::Reason;
use forest_core::registry::beneath::open_named;

use crate::account::Account;
use crate::engine::gifts;
use crate::fault::{Fault, chain};
use crate::files::{open_passage, private_dir, put, put_for_group};
use crate::settings::{File, Settings};

/// Maximum size of an engine file in bytes.
const MOST: u64 = 4 << 20;

#[derive(Debug, Clone)]
pub(super) struct EngineFiles {
    files: Vec<File>,
    dir: PathBuf,
    user: Option<String>,
    /// The share's mount point, if any of the files is copied from the share.
    share: Option<PathBuf>,
}

impl EngineFiles {
    pub(super) fn new(settings: &Settings) -> Self {
        let (engine, files) = (&settings.engine, settings.engine.gifts.files.clone());
        let share = settings.share.as_ref().map(|share| share.mountpoint.clone());
        let share = share.filter(|share| files.iter().any(|file| file.source.starts_with(share)));
        Self { files, dir: gifts::dir(settings), user: engine.user.clone(), share }
    }

    /// Makes the check assume that the share is mounted, for a dry run.
    pub(super) fn once_mounted(self) -> Self {
        Self { share: None, ..self }
    }

    /// Returns the destination directory.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the first difference from the desired files, or an error if fixing it must wait for the share. Blocks.
    pub(super) fn compare(&self, has_share: bool) -> Result<Option<Fault>, Fault> {
        match (self.due()?, self.share.as_ref().filter(|_| !has_share)) {
            (Some(fault), Some(share)) => {
                let advice =
                    format!("restore the share at {}, because the engine's files are copied from it", share.display());
                Err(fault.advise(advice))
            }
            (due, _) => Ok(due),
        }
    }

    /// Returns a fault for the first file that is missing, wrong or unwanted. Blocks.
    fn due(&self) -> Result<Option<Fault>, Fault> {
        let group = self.group()?;
        let fault = |what: String| Some(Fault::new(Reason::EngineFiles, what));
        for file in &self.files {
            let path = self.dir.join(&file.path);
            if !stands(&path, file, group) {
                return Ok(fault(format!("engine file {} is missing or out of date", path.display())));
            }
        }
        let strange = self.strangers().map_err(|err| failed("list", &self.dir, &err))?;
        Ok(strange.first().and_then(|path| fault(format!("{} is no longer listed in engine.files", path.display()))))
    }

    /// Copies the desired files and deletes all others. Blocks, possibly on the share.
    pub(super) fn make_so(&self) -> Result<(), Fault> {
        let group = self.group()?;
        for file in &self.files {
            let path = self.dir.join(&file.path);
            if !stands(&path, file, group) {
                self.put(&path, file, group)?;
            }
        }
        let gone = |path: &PathBuf| match path.is_dir() {
            true => fs::remove_dir_all(path),
            false => fs::remove_file(path),
        };
        let strange = self.strangers().map_err(|err| failed("list", &self.dir, &err))?;
        strange.iter().try_for_each(|path| gone(path).map_err(|err| failed("remove", path, &err)))
    }

    /// Returns the group that must be able to read the files, if the engine runs as another user.
    fn group(&self) -> Result<Option<u32>, Fault> {
        match self.files.is_empty() {
            true => Ok(None),
            false => Ok(Account::of(self.user.as_deref())?.map(|account| account.gid)),
        }
    }

    fn put(&self, path: &Path, file: &File, group: Option<u32>) -> Result<(), Fault> {
        let source = file.source.display();
        let bytes = read(&file.source).map_err(|err| failed("read", &file.source, &err))?;
        if !is(&bytes, file) {
            let message = format!("{source} does not match its sha256 in agent.yaml");
            return Err(Fault::new(Reason::EngineFiles, message)
                .advise("restore the expected file, or update its sha256 in engine.files"));
        }
        let dir = path.parent().unwrap_or(&self.dir);
        let made = private_dir(dir).and_then(|()| match group {
            // Make each directory from the destination directory down to the file traversable.
            Some(group) => {
                let mut ours = dir.ancestors().take_while(|dir| dir.starts_with(&self.dir));
                ours.try_for_each(open_passage)?;
                put_for_group(path, &bytes, group)
            }
            None => put(path, &bytes, 0o600),
        });
        made.map_err(|err| Fault::new(Reason::StateDir, chain(&err)))
    }

    /// Returns the paths in the destination directory that are neither a desired file nor a parent of one.
    fn strangers(&self) -> io::Result<Vec<PathBuf>> {
        let (mut found, mut dirs) = (Vec::new(), vec![self.dir.clone()]);
        while let Some(dir) = dirs.pop() {
            let entries = match fs::read_dir(&dir) {
                Err(err) if err.kind() == io::ErrorKind::NotFound => continue,
                entries => entries?,
            };
            for entry in entries {
                let path = entry?.path();
                let is_one = |file: &File| self.dir.join(&file.path) == path;
                let leads_to = |file: &File| self.dir.join(&file.path).starts_with(&path);
                match (self.files.iter().any(is_one), self.files.iter().any(leads_to)) {
                    (true, _) => {}
                    (_, true) => dirs.push(path),
                    _ => found.push(path),
                }
            }
        }
        Ok(found)
    }
}

fn stands(path: &Path, file: &File, group: Option<u32>) -> bool {
    let is_for_them = |found: fs::Metadata| match group {
        Some(group) => found.gid() == group && found.permissions().mode() & 0o040 != 0,
        None => true,
    };
    fs::metadata(path).is_ok_and(is_for_them) && read(path).is_ok_and(|bytes| is(&bytes, file))
}

fn is(bytes: &[u8], file: &File) -> bool {
    Sha256::of(bytes) == file.sha256
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_named(path)?.take(MOST).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn failed(what: &str, path: &Path, err: &io::Error) -> Fault {
    Fault::new(Reason::EngineFiles, format!("failed to {what} {}: {err}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_copied_only_with_a_matching_digest_and_deleted_when_unwanted() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let files = |wanted: &[(&str, &str)]| {
            let one = |(path, text): &(&str, &str)| {
                let digest = Sha256::of(text);
                format!("{{ path: {path}, source: {}, sha256: '{digest}' }}", source.display())
            };
            let text = format!(
                "forest_id: f\nnode_id: n\nstate_dir: {}\nengine: {{ kind: nimsforest, files: [{}] }}\n",
                dir.path().join("state").display(),
                wanted.iter().map(one).collect::<Vec<_>>().join(", ")
            );
            EngineFiles::new(&Settings::parse(&text, Path::new("agent.yaml")).unwrap())
        };
        let at = |name: &str| dir.path().join("state/files").join(name);
        let wanted = files(&[("forest.yaml", "one"), ("scripts/a.lua", "one")]);
        assert!(wanted.due().unwrap().is_some());
        assert!(wanted.make_so().unwrap_err().message.contains("failed to read"));
        fs::write(&source, "other").unwrap();
        assert!(wanted.make_so().unwrap_err().message.contains("does not match its sha256"));
        assert!(!at("forest.yaml").exists());
        fs::write(&source, "one").unwrap();
        wanted.make_so().unwrap();
        assert_eq!(wanted.due(), Ok(None));
        assert_eq!(fs::read(at("scripts/a.lua")).unwrap(), b"one");
        assert_eq!(fs::metadata(at("forest.yaml")).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(at("forest.yaml"), "changed").unwrap();
        assert!(wanted.due().unwrap().is_some());

        let fewer = files(&[("forest.yaml", "one")]);
        fewer.make_so().unwrap();
        assert_eq!(fewer.due(), Ok(None));
        assert!(!at("scripts").exists());
        let none = files(&[]);
        assert!(none.due().unwrap().unwrap().message.contains("no longer listed"));
        none.make_so().unwrap();
        assert!(!at("forest.yaml").exists());
    }
}
