//! Compares the ssh keys of a spec file with those of the servers.

use forest_core::spec::AuthorizedKey;
use futures::future::join_all;

use crate::commands::change::Change;
use crate::error::CliError;
use crate::ui::format_node_list;

impl Change<'_> {
    /// Makes the keys that a spec file has `listed` the target. Without any, the forest keeps its keys.
    ///
    /// # Errors
    /// Fails if this machine's key or the keys of the provider's project cannot be read.
    pub(crate) async fn set_ssh_keys(&mut self, listed: &[AuthorizedKey]) -> Result<(), CliError> {
        self.executor.inputs.ssh_keys_of_file = listed.to_vec();
        let forest = &self.executor.forest;
        let Some(store) = forest.provider.services.ssh_keys.as_deref() else { return Ok(()) };
        if listed.is_empty() || self.target.is_planting() && forest.nodes.machines.is_empty() {
            return Ok(());
        }

        // A spec that changes no key can be applied without a login, as in CI.
        let mut nodes = self.observed.members();
        nodes.retain(|node| self.observed.report(node).is_some());
        let results = join_all(nodes.iter().map(|node| store.read_file(&forest.record, node))).await;
        let mut files = Vec::new();
        let mut unread = Vec::new();
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(file) => files.push(file),
                Err(_) => unread.push(node),
            }
        }
        if !unread.is_empty() {
            let note = format!("this machine could not read the ssh keys on {}", format_node_list(&unread));
            self.target.summary.notes.push(note);
        }

        let in_project = store.project_keys().await?;
        let mut missing = listed.to_vec();
        missing.retain(|key| !key.is_in(&in_project) || files.iter().any(|file| !file.has(key)));
        self.target.set_ssh_keys(listed, &missing, store.own_key()?.as_ref(), &self.observed);
        Ok(())
    }
}
