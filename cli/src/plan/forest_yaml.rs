//! Checks the files of a deployment against NimsForest's rules, and against the files that the forest has had.

use forest_basics::sanitize;
use forest_core::nimsforest::mistakes::{Certainty, find_mistakes};
use forest_core::spec::engine_files::EngineFiles;

use crate::error::CliError;
use crate::plan::Planner;
use crate::plan::summary::{ChangeAction, ChangeTopic, PlannedChange};

impl Planner<'_> {
    /// Names the mistakes in forest.yaml, the sources that it drops and the files that are outdated, if the operator has
    /// chosen the files.
    ///
    /// # Errors
    /// Fails with `usage` if the operator's edit adds a certain mistake.
    pub(super) fn check_engine_files(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let before = &observed.document.engine_files;
        let after = &target.document.engine_files;
        if !target.edits_webhooks || before == after && target.file_deployment.is_none() {
            return Ok(());
        }

        let known = find_mistakes(before.forest_yaml_text());
        let mut refused = Vec::new();
        for mistake in find_mistakes(after.forest_yaml_text()) {
            let is_new = !known.contains(&mistake);
            match mistake.certainty {
                Certainty::Certain if is_new && !target.returns_to_earlier_files => {
                    refused.push(mistake.description);
                }
                Certainty::Certain | Certainty::Probable => self.warn(mistake.description),
                Certainty::Possible if is_new => self.note(mistake.description),
                Certainty::Possible => {}
            }
        }
        if !refused.is_empty() {
            let next = "correct the file, or start the key with x- if it is meant to be ignored";
            return Err(CliError::usage(refused.join(" ")).with_next(next));
        }

        // An interrupted plant has never served its sources.
        if !target.is_planting() {
            let outdated = observed.document.file_history.outdated_files(before, after);
            self.plan.summary.outdated_files = outdated.into_iter().map(str::to_owned).collect();
            self.plan.summary.changes.extend(describe_removed_sources(before, after));
        }
        Ok(())
    }
}

/// NimsForest refuses a file that does not parse, and the deployment is then rolled back.
fn describe_removed_sources(before: &EngineFiles, after: &EngineFiles) -> Vec<PlannedChange> {
    let (Some(before), Some(after)) = (before.config(), after.config()) else { return Vec::new() };
    let mut changes = Vec::new();
    for (name, source) in before.sources().filter(|(name, _)| after.sources().all(|(kept, _)| kept != *name))
    {
        let is_served = |path| after.sources().any(|(_, other)| other.webhook_path() == Some(path));
        let detail = match source.webhook_path() {
            Some(path) if !is_served(path) => "its senders get status 404",
            _ => "forest.yaml no longer has it",
        };
        let subject = format!("source {}", sanitize::line(name));
        changes
            .push(PlannedChange::new(ChangeAction::Remove, subject, detail).with_topic(ChangeTopic::Source));
    }
    changes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::plan::summary::PlanSummary;
    use crate::plan::tests::model::ModelForest;
    use crate::plan::{Target, plan};

    const TIMER: &str = "sources: { clock: { type: ceremony, publishes: river.general.tick } }\n";
    const MISTYPED: &str = "songbird: {}\n";

    fn deploy(before: &str, after: &str) -> Result<PlanSummary, CliError> {
        let files =
            |text: &str| BTreeMap::from([("forest.yaml".to_owned(), text.to_owned())]).try_into().unwrap();
        let mut observed = ModelForest::of(1).observe();
        observed.document.engine_files = files(before);
        let mut target = Target { edits_webhooks: true, ..Target::new(&observed) };
        target.document.engine_files = files(after);
        plan(&target, &observed).map(|plan| plan.summary)
    }

    #[test]
    fn certain_mistake_is_refused_unless_the_forest_already_has_it() {
        assert!(deploy("", MISTYPED).unwrap_err().message.contains("did you mean songbirds?"));

        let warnings = deploy(MISTYPED, &[MISTYPED, TIMER].concat()).unwrap().warnings;
        assert!(warnings.concat().contains("did you mean songbirds?"), "{warnings:?}");
    }

    #[test]
    fn removing_a_source_requires_prune() {
        assert_eq!(deploy(TIMER, "").unwrap().pruned_subjects(), ["source clock"]);
        assert_eq!(deploy("", TIMER).unwrap().pruned_subjects(), [""; 0]);
    }
}
