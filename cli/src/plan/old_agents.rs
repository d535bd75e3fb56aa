//! Refuses keys of the spec that the running agents do not know. They would ignore them, or the whole document.

use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::plan::Planner;
use crate::ui::format_node_list;

/// The beginnings of the versions that lack those keys.
const OLD_RELEASES: [&str; 2] = ["0.1.", "0.2."];

impl Planner<'_> {
    pub(super) fn check_agents_know_the_spec(&self) -> Result<(), CliError> {
        let used = new_keys(&self.observed.document);
        let added = new_keys(&self.target.document).into_iter().find(|key| !used.contains(key));
        let is_old = |version: &str| OLD_RELEASES.iter().any(|release| version.starts_with(release));
        let old = self.observed.reports().filter(|report| report.release_id.as_deref().is_some_and(is_old));
        let nodes: Vec<_> = old.map(|report| &report.node_id).collect();
        let Some(key) = added.filter(|_| !nodes.is_empty()) else { return Ok(()) };

        let message = format!(
            "`{key}` needs forest-agent 0.3 or later, which is missing on {}; nothing was changed",
            format_node_list(&nodes)
        );
        let next = format!("run `morpheus upgrade {} --bundled-agent` first", self.observed.document.forest);
        Err(CliError::new(Reason::NotSupported, message).with_next(next))
    }
}

/// Returns the keys in `document` that those releases lack.
fn new_keys(document: &ForestDocument) -> Vec<&'static str> {
    let clients = &document.spec.clients;
    let keys = [
        ("clients.certificate: auto", clients.has_automatic_certificate()),
        ("clients.private", clients.private.is_some()),
        ("engine.nims", !document.engine_files.nims().is_empty()),
    ];
    keys.into_iter().filter(|(_, is_used)| *is_used).map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use crate::plan::tests::model::{ModelForest, apply, plan_edit};

    #[test]
    fn key_that_an_agent_does_not_know_is_refused_until_it_is_upgraded() {
        let plan_with = |version: &str| {
            let mut observed = ModelForest::of(3).observe();
            let mut reports = observed.nodes.values_mut().filter_map(|node| node.report.as_mut());
            reports.next().unwrap().release_id = Some(version.to_owned());
            plan_edit(&observed, &apply("clients: { private: { from: [10.0.0.0/8] } }"))
        };

        let error = plan_with("0.2.0").unwrap_err();

        assert!(error.message.starts_with("`clients.private` needs forest-agent 0.3"), "{error}");
        assert!(plan_with("0.3.0").is_ok());
    }
}
