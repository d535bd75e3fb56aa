//! Step `node_info`: keeps this node's identity in `node-info.json`.

use std::io;
use std::path::PathBuf;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_core::node_files::node_info::{self, NodeInfoFileError};
use forest_host::atomic_file::{FileError, create_parent_dirs, write_atomic};

use crate::host::blocking::{ensure_dir_creatable, run_blocking};
use crate::node::ObservedNodeState;
use crate::reconciler::steps::{ReconcileStep, ReconcileStepCheckOutcome, ReconcileStepSyncStatus};

/// The reconcile step for `node-info.json`. The file has mode 0644 because NimsForest and operators read it.
#[derive(Debug, Clone)]
pub struct NodeInfoFileReconcileStep {
    path: PathBuf,
    forest: ForestId,
    node: NodeId,
}

/// The text that must be written to `node-info.json`.
struct PendingNodeInfo {
    text: String,
    /// Why the existing file is unusable, if it is.
    parse_error: Option<NodeInfoFileError>,
}

impl NodeInfoFileReconcileStep {
    /// Creates the reconcile step that maintains the `node-info.json` file at `path`.
    pub fn new(path: PathBuf, forest: ForestId, node: NodeId) -> Self {
        Self { path, forest, node }
    }

    /// Returns `None` if the file is in sync.
    fn pending_content(&self) -> Result<Option<PendingNodeInfo>, Fault> {
        let new_file = |parse_error| PendingNodeInfo {
            text: node_info::render_new(&self.forest, &self.node),
            parse_error,
        };

        let bytes = match std::fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(err) if err.kind() == io::ErrorKind::NotFound => return Ok(Some(new_file(None))),
            Err(err) => {
                let message = format!("failed to read {}: {err}", self.path.display());
                return Err(Fault::new(Reason::NodeInfoWrite, message));
            }
        };

        match node_info::render_updated(&String::from_utf8_lossy(&bytes), &self.forest, &self.node) {
            Ok(None) => Ok(None),
            Ok(Some(text)) => Ok(Some(PendingNodeInfo { text, parse_error: None })),
            Err(err) => Ok(Some(new_file(Some(err)))),
        }
    }

    fn compare(&self) -> Result<ReconcileStepSyncStatus, Fault> {
        let path = self.path.display();
        let Some(pending) = self.pending_content()? else {
            return Ok(ReconcileStepSyncStatus::InSync(path.to_string()));
        };

        let message = match pending.parse_error {
            Some(err) => format!("{path} is invalid and must be rewritten: {err}"),
            None => format!("{path} is missing or does not identify this node as {}", self.node),
        };
        Ok(ReconcileStepSyncStatus::Drifted(Fault::new(Reason::NodeInfoWrite, message)))
    }

    fn write(&self) -> Result<String, Fault> {
        let Some(PendingNodeInfo { text, parse_error }) = self.pending_content()? else {
            return Ok("node-info.json is up to date".to_owned());
        };

        let to_fault = |err: FileError| Fault::new(Reason::NodeInfoWrite, format_chain(&err));
        create_parent_dirs(&self.path).map_err(to_fault)?;
        write_atomic(&self.path, text.as_bytes(), 0o644).map_err(to_fault)?;

        let path = self.path.display();
        match parse_error {
            Some(err) => Ok(format!("rewrote {path} because it was invalid: {err}")),
            None => Ok(format!("wrote {path}")),
        }
    }
}

impl ReconcileStep for NodeInfoFileReconcileStep {
    type Inputs = ();

    fn select_inputs(_: &ObservedNodeState) {}

    async fn check(self, (): ()) -> ReconcileStepCheckOutcome {
        run_blocking(move || self.compare()).await.into()
    }

    async fn apply(self, (): ()) -> Result<String, Fault> {
        run_blocking(move || self.write()).await
    }

    async fn preflight(self, (): (), is_drifted: bool) -> Result<(), Fault> {
        run_blocking(move || match self.path.parent() {
            Some(dir) if is_drifted => ensure_dir_creatable(dir, Reason::NodeInfoWrite),
            _ => Ok(()),
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::reconciler::steps::ErasedReconcileStep;

    async fn check_step(step: &impl ReconcileStep) -> Result<ReconcileStepSyncStatus, Fault> {
        step.check_with(&ObservedNodeState::default()).await.result
    }

    #[tokio::test]
    async fn node_info_json_file_is_written_and_updates_preserve_unknown_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etc/node-info.json");
        let step = NodeInfoFileReconcileStep::new(
            path.clone(),
            "grove".parse().unwrap(),
            "grove-node-1".parse().unwrap(),
        );
        assert!(matches!(check_step(&step).await, Ok(ReconcileStepSyncStatus::Drifted(_))));
        step.apply_with(&ObservedNodeState::default()).await.unwrap();
        assert!(matches!(check_step(&step).await, Ok(ReconcileStepSyncStatus::InSync(_))));
        std::fs::write(&path, r#"{"node_id":"other","zone":"fsn1"}"#).unwrap();
        step.apply_with(&ObservedNodeState::default()).await.unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("\"zone\": \"fsn1\"") && text.contains("\"node_id\": \"grove-node-1\""));
        std::fs::write(&path, "[]").unwrap();
        let summary = step.apply_with(&ObservedNodeState::default()).await.unwrap();
        assert!(
            summary.ends_with("because it was invalid: expected a JSON object, found a list"),
            "{summary}"
        );
    }

    #[test]
    fn new_directory_of_node_info_json_gets_an_explicit_mode() {
        // A test cannot change the umask, which all threads share. An inherited setgid bit reveals a default mode too.
        let dir = tempfile::tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o2700)).unwrap();
        let parent = dir.path().join("etc");
        let step = NodeInfoFileReconcileStep::new(
            parent.join("node-info.json"),
            "grove".parse().unwrap(),
            "n1".parse().unwrap(),
        );

        step.write().unwrap();

        assert_eq!(parent.metadata().unwrap().permissions().mode() & 0o7777, 0o755);
    }
}
