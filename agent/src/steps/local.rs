//! Steps that manage local files: `node-info.json` and the JetStream directory.

use std::io;
use std::path::{Path, PathBuf};

use forest_core::id::{ForestId, NodeId};
use forest_core::node_info::{self, NodeInfoError};
use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::disk::{can_make, off_thread};
use crate::cluster::own_store::OwnStore;
use crate::fault::{Fault, chain};
use crate::files::{parent_dir, private_dir, put};
use crate::node::Seen;
use crate::settings::Settings;
use crate::steps::{Look, Looked, Step};

/// Step `node_info`: keeps this node's identity in `node-info.json`. The file has mode 0644 because NimsForest and
/// operators read it.
#[derive(Debug, Clone)]
pub struct NodeInfoStep {
    path: PathBuf,
    forest: ForestId,
    node: NodeId,
}

impl NodeInfoStep {
    /// Creates the step for the file at `path`.
    pub fn new(path: PathBuf, forest: ForestId, node: NodeId) -> Self {
        Self { path, forest, node }
    }

    /// Returns the text to write, with the parse error if the existing file is unusable. Returns `None` if the file is
    /// in sync.
    fn due(&self) -> Result<Option<(String, Option<NodeInfoError>)>, Fault> {
        let fresh = |why| Ok(Some((node_info::fresh(&self.forest, &self.node), why)));
        match std::fs::read(&self.path) {
            Ok(found) => match node_info::updated(&String::from_utf8_lossy(&found), &self.forest, &self.node)
            {
                Ok(due) => Ok(due.map(|text| (text, None))),
                Err(err) => fresh(Some(err)),
            },
            Err(err) if err.kind() == io::ErrorKind::NotFound => fresh(None),
            Err(err) => Err(Fault::new(
                Reason::NodeInfoWrite,
                format!("failed to read {}: {err}", self.path.display()),
            )),
        }
    }

    fn compare(&self) -> Result<Look, Fault> {
        let path = self.path.display();
        let message = match self.due()? {
            None => return Ok(Look::Stands(path.to_string())),
            Some((_, Some(err))) => format!("{path} is invalid and must be rewritten: {err}"),
            Some((_, None)) => format!("{path} is missing or does not identify this node as {}", self.node),
        };
        Ok(Look::Differs(Fault::new(Reason::NodeInfoWrite, message)))
    }

    fn write(&self) -> Result<String, Fault> {
        let Some((text, unusable)) = self.due()? else {
            return Ok("nothing to do".to_owned());
        };
        let parent = self.path.parent().unwrap_or(Path::new("/"));
        std::fs::create_dir_all(parent).map_err(|err| {
            Fault::new(Reason::NodeInfoWrite, format!("failed to create {}: {err}", parent.display()))
        })?;
        put(&self.path, text.as_bytes(), 0o644)
            .map_err(|err| Fault::new(Reason::NodeInfoWrite, chain(&err)))?;
        let path = self.path.display();
        Ok(unusable.map_or_else(|| format!("wrote {path}"), |err| format!("rewrote {path} because it was invalid: {err}")))
    }
}

impl Step for NodeInfoStep {
    fn look(&self, _seen: Seen) -> BoxFuture<'static, Looked> {
        let step = self.clone();
        off_thread(move || step.compare()).map(Looked::from).boxed()
    }

    fn act(&self, _seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        let step = self.clone();
        off_thread(move || step.write()).boxed()
    }

    fn foresee(&self, _seen: Seen, due: bool) -> BoxFuture<'static, Result<(), Fault>> {
        let parent = self.path.parent().filter(|_| due).map(Path::to_owned);
        off_thread(move || parent.map_or(Ok(()), |dir| can_make(&dir, Reason::NodeInfoWrite))).boxed()
    }
}

/// Step `data_dir`: ensures that the JetStream directory exists, is writable, and holds no store other than this
/// node's.
#[derive(Debug, Clone)]
pub struct DataDirStep {
    path: PathBuf,
    store: OwnStore,
}

impl DataDirStep {
    pub fn new(settings: &Settings) -> Self {
        Self { path: settings.engine.data_dir.clone(), store: OwnStore::new(settings) }
    }

    /// Checks the directory and the store's identity. `is_engine_running` says whether the engine is running.
    fn compare(&self, serves: bool) -> Result<Look, Fault> {
        let there = self.compare_directory()?;
        // Check even if the directory is missing, because one created under an empty mount point would be mistaken for
        // the store.
        let marked = self.store.check()?;
        Ok(match there {
            Look::Stands(_) if serves && !marked => {
                let message = format!("the store in {} has no identity marker yet", self.path.display());
                Look::Differs(Fault::new(Reason::DataDir, message))
            }
            there => there,
        })
    }

    fn compare_directory(&self) -> Result<Look, Fault> {
        let path = self.path.display();
        match std::fs::metadata(&self.path) {
            Ok(meta) if !meta.is_dir() => Err(Fault::new(
                Reason::DataDir,
                format!("the JetStream data path {path} is not a directory"),
            )),
            Ok(_) => match rustix::fs::access(&self.path, rustix::fs::Access::WRITE_OK) {
                Ok(()) => Ok(Look::Stands(path.to_string())),
                Err(err) => {
                    let fault = Fault::new(Reason::DataDir, format!("{path} is not writable: {err}"));
                    // The systemd unit allows writes only to the paths that `agent.yaml` had at install time.
                    let closed = err == rustix::io::Errno::ROFS;
                    Err(if closed { fault.advise("run `forest-agent install` again") } else { fault })
                }
            },
            Err(err) if err.kind() == io::ErrorKind::NotFound => {
                Ok(Look::Differs(Fault::new(Reason::DataDir, format!("{path} does not exist yet"))))
            }
            Err(err) => Err(Fault::new(Reason::DataDir, format!("failed to stat {path}: {err}"))),
        }
    }
}

impl Step for DataDirStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        let step = self.clone();
        off_thread(move || step.compare(seen.engine.pid.is_some())).map(Looked::from).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        let (path, store) = (self.path.clone(), self.store.clone());
        let make = move || {
            // The store may have changed since the check.
            store.check()?;
            let made = parent_dir(&path).and_then(|()| private_dir(&path));
            made.map_err(|err| Fault::new(Reason::DataDir, chain(&err)))?;
            if seen.engine.pid.is_none() {
                return Ok(format!("created {}", path.display()));
            }
            store.runs()?;
            Ok(format!("wrote the identity marker of the store in {}", path.display()))
        };
        off_thread(make).boxed()
    }

    fn foresee(&self, _seen: Seen, due: bool) -> BoxFuture<'static, Result<(), Fault>> {
        let path = Some(self.path.clone()).filter(|_| due);
        off_thread(move || path.map_or(Ok(()), |dir| can_make(&dir, Reason::DataDir))).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn look(step: &impl Step) -> Result<Look, Fault> {
        step.look(Seen::default()).await.result
    }

    #[tokio::test]
    async fn node_info_is_written_and_updates_preserve_unknown_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/node-info.json");
        let step = NodeInfoStep::new(path.clone(), "grove".parse().unwrap(), "grove-node-1".parse().unwrap());
        assert!(matches!(look(&step).await, Ok(Look::Differs(_))));
        step.act(Seen::default()).await.unwrap();
        assert!(matches!(look(&step).await, Ok(Look::Stands(_))));
        std::fs::write(&path, r#"{"node_id":"other","zone":"fsn1"}"#).unwrap();
        step.act(Seen::default()).await.unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("\"zone\": \"fsn1\"") && text.contains("\"node_id\": \"grove-node-1\""));
        std::fs::write(&path, "[]").unwrap();
        let said = step.act(Seen::default()).await.unwrap();
        assert!(said.ends_with("because it was invalid: expected a JSON object, found a list"), "{said}");
    }

    #[tokio::test]
    async fn data_dir_is_created_and_a_file_in_its_place_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("jetstream");
        let text = format!(
            "{{forest_id: f, node_id: n, engine: {{data_dir: {}}}, state_dir: {}}}",
            path.display(),
            dir.path().join("state").display()
        );
        let step = DataDirStep::new(&Settings::parse(&text, Path::new("agent.yaml")).unwrap());
        assert!(matches!(look(&step).await, Ok(Look::Differs(_))));
        step.act(Seen::default()).await.unwrap();
        assert!(matches!(look(&step).await, Ok(Look::Stands(_))));
        std::fs::remove_dir(&path).unwrap();
        std::fs::write(&path, "").unwrap();
        let fault = look(&step).await.unwrap_err();
        assert_eq!(fault.reason, Reason::DataDir);
        assert!(fault.message.contains(&path.display().to_string()));
    }
}
