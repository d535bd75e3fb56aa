//! Plans the deployment of NimsForest's files and of new variables.
//!
//! The signed document delivers them to all nodes, and every later start uses them. A held NimsForest has not read its files
//! yet, so a standby takes a turn only for other variables, or for another path of forest.yaml.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::binary::Sha256;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::redact::Redactor;
use forest_core::health::{GateState, NimsforestRole};
use forest_core::nimsforest::diff::{diff_config, diff_text, secrets_in_config};
use forest_core::signed_document::{EngineVariable, ForestDocument};
use forest_core::spec::engine_files::EngineFiles;
use forest_core::spec::server_config::ServerConfigState;
use forest_core::streams::format_count;

use crate::error::CliError;
use crate::plan::summary::{ChangeAction, PlannedChange};
use crate::plan::{FileDeployment, NodeChange, Operation, Planner, RollingChange, Target, journal};
use crate::record::launch_options::EngineEnvAndFiles;

impl Target {
    /// Makes NimsForest run with the files of `inputs`, if there are any, and adds its variables, which must be new.
    pub(crate) fn set_engine_files(&mut self, inputs: EngineEnvAndFiles) {
        let mut deployment = last_good(&self.document);
        deployment.added_variables.extend(inputs.values.iter().map(|(name, _)| name.clone()));
        self.document.env.extend(inputs.values.into_iter().map(|(name, value)| (name, value.into())));
        if !inputs.files.is_empty() {
            self.document.engine_files = inputs.files;
        }
        self.file_deployment = Some(deployment);
    }

    pub(super) fn undo_engine_files(&mut self, deployment: &FileDeployment) {
        self.document.engine_files.clone_from(&deployment.previous_files);
        for name in &deployment.added_variables {
            self.document.env.insert(name.clone(), EngineVariable::Unset);
        }
        self.file_deployment = Some(FileDeployment { added_variables: Vec::new(), ..deployment.clone() });
    }
}

impl Planner<'_> {
    pub(super) fn roll_engine_files(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let Some(deployment) = &target.file_deployment else { return Ok(()) };
        let wanted = &target.document.engine_files;
        let is_rollback = *wanted == deployment.previous_files && deployment.added_variables.is_empty();
        if is_rollback && unfinished(&observed.document).is_none() {
            return Ok(());
        }

        if target.document.suspends_nimsforest() {
            let message = "the files cannot be tested while an unfinished command keeps NimsForest stopped; nothing \
                was changed";
            let next = "finish that command with `morpheus node repair FOREST`, or run it again";
            return Err(CliError::new(Reason::NotHealthy, message).with_next(next));
        }

        let has_role = |node: &NodeId, role| observed.report(node).is_some_and(|report| report.role == role);
        let mut restarted = self.order_turns(|node| has_role(node, NimsforestRole::Active), true)?;
        if restarted.is_empty() {
            // NimsForest is moving, or its node is silent. The turn follows it to wherever it starts.
            let skips_silent_nodes = is_rollback && observed.reports().next().is_some();
            restarted.extend(self.order_turns(|_| true, skips_silent_nodes)?.pop());
        }

        let changes_command = !observed.document.engine_variables().eq(target.document.engine_variables())
            || observed.document.engine_files.forest_yaml() != wanted.forest_yaml();
        let is_outdated = |node: &NodeId| {
            let progress = observed.report(node).and_then(|report| report.server_config);
            changes_command
                || progress.is_some_and(|progress| progress.state == ServerConfigState::RestartNeeded)
        };
        let is_outdated_standby = |node: &NodeId| {
            has_role(node, NimsforestRole::Standby) && is_outdated(node) && !restarted.contains(node)
        };
        let standbys = self.order_turns(is_outdated_standby, true)?;
        restarted.splice(0..0, standbys.clone());

        // An interrupted turn may have left its gate open on the node that NimsForest has moved away from.
        let is_at_gate =
            |node: &NodeId| observed.report(node).is_some_and(|report| report.gate == Some(GateState::Open));
        let nodes = self.order_turns(|node| restarted.contains(node) || is_at_gate(node), true)?;

        let changes = &mut self.plan.summary.changes;
        changes.extend(describe_changes(&observed.document.engine_files, wanted));
        let uploaded =
            deployment.added_variables.iter().filter(|name| !observed.document.has_engine_variable(name));
        changes.extend(uploaded.map(|name| PlannedChange::upload(name)));
        let detail = match is_rollback {
            true => "to load the previous files and variables",
            false => "once, by a switchover if possible; it is rolled back if a script does not load",
        };
        self.describe_restarts("standbys", &standbys, ", to get the variables");
        self.describe(ChangeAction::Restart, "NimsForest", detail);
        self.plan.summary.warnings.extend(describe_unset_variables(&target.document));

        let change = NodeChange::EngineFiles(deployment.clone());
        self.plan.operations.push(Operation::Roll(RollingChange { change, restarted, nodes, is_rollback }));
        Ok(())
    }
}

fn unfinished(document: &ForestDocument) -> Option<FileDeployment> {
    journal::resumable_rolls(document).find_map(|roll| match roll.change {
        NodeChange::EngineFiles(deployment) => Some(deployment),
        _ => None,
    })
}

/// Returns the way back to the last files and variables that worked. Those of an unfinished deployment may not.
pub(crate) fn last_good(document: &ForestDocument) -> FileDeployment {
    unfinished(document).unwrap_or_else(|| FileDeployment {
        previous_files: document.engine_files.clone(),
        added_variables: Vec::new(),
    })
}

/// Returns a line for each file that is added, changed or removed, and for each nim with other settings.
pub(crate) fn describe_changes(before: &EngineFiles, after: &EngineFiles) -> Vec<PlannedChange> {
    let digest = |text: &str| Sha256::digest(text).hex_prefix(6);
    let mut changes = Vec::new();
    for (path, text) in after.iter().filter(|(path, text)| before.get(path) != Some(text)) {
        let (action, digests) = match before.get(path) {
            None => (ChangeAction::Add, digest(text)),
            Some(old) => (ChangeAction::Change, format!("{} → {}", digest(old), digest(text))),
        };
        changes.push(PlannedChange::new(action, path, format!("SHA-256 {digests}")));
    }
    for (path, _) in before.iter().filter(|(path, _)| after.get(path).is_none()) {
        // Dropping a script is an ordinary edit of forest.yaml, and `--prune` would also allow the removal of nodes.
        let removal =
            PlannedChange::new(ChangeAction::Remove, path, "neither forest.yaml nor the spec names it");
        changes.push(PlannedChange { requires_prune: false, ..removal });
    }

    let old_nims = before.nims();
    let nims = after.nims();
    for name in old_nims.keys().chain(nims.keys()).collect::<BTreeSet<_>>() {
        let spec = nims.get(name).cloned().unwrap_or_default();
        if spec != old_nims.get(name).cloned().unwrap_or_default() {
            let order = match &spec.order_by {
                Some(field) => format!(", in order for each {field}"),
                None if spec.count() > 1 => ", in any order".to_owned(),
                None => String::new(),
            };
            let detail = format!("works on {} at once{order}", format_count(spec.count() as u64, "event"));
            changes.push(PlannedChange::new(ChangeAction::Change, format!("engine.nims.{name}"), detail));
        }
    }
    changes
}

/// Returns the changed lines of each of the `shown` files that has changed, by path.
pub(crate) fn diff_files(
    before: &ForestDocument,
    after: &ForestDocument,
    shown: &BTreeSet<String>,
) -> BTreeMap<String, Vec<String>> {
    let redactor = Redactor::default();
    for document in [before, after] {
        redactor.add_secrets(&document.secret_values());
        redactor.add_secrets(&secrets_in_config(document.engine_files.forest_yaml_text()));
    }

    let mut diffs = BTreeMap::new();
    for (path, text) in after.engine_files.iter().filter(|(path, _)| shown.contains(*path)) {
        let Some(old) = before.engine_files.get(path).filter(|old| *old != text) else { continue };
        let lines = if after.engine_files.forest_yaml() == Some(path) {
            diff_config(old, text, &redactor)
        } else {
            Some(diff_text(old, text, &redactor))
        };
        let Some(mut lines) = lines else { continue };
        if lines.is_empty() {
            lines.push("only comments or the layout".to_owned());
        }
        diffs.insert(path.to_owned(), lines);
    }
    diffs
}

/// Returns a warning if forest.yaml refers to variables that the forest lacks. NimsForest takes them as empty, and then
/// accepts webhooks without a signature.
pub(crate) fn describe_unset_variables(document: &ForestDocument) -> Option<String> {
    let lines =
        document.engine_files.forest_yaml_text().lines().filter(|line| !line.trim_start().starts_with('#'));
    let unset: BTreeSet<&str> =
        lines.flat_map(referenced_variables).filter(|name| !document.has_engine_variable(name)).collect();
    if unset.is_empty() {
        return None;
    }

    Some(format!(
        "forest.yaml refers to variables that are not set: {}; a webhook without its secret checks no signature; \
         add them to engine.env or with --env",
        Vec::from_iter(unset).join(", ")
    ))
}

/// Returns the names of the variables that `text` refers to as `${NAME}`.
pub(super) fn referenced_variables(text: &str) -> impl Iterator<Item = &str> {
    text.split("${").skip(1).filter_map(|reference| Some(reference.split_once('}')?.0))
}
