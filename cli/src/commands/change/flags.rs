//! Checks that the command line allows everything that a plan removes or loses. The module is pure.
//!
//! A refusal names all missing flags, because each attempt can take a long time while a machine is dead.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::NodeLiveness;
use forest_core::streams::format_name_list;

use super::ChangeSource;
use crate::error::CliError;
use crate::execute::ExecutionOptions;
use crate::observe::state::ObservedForest;
use crate::plan::summary::ChangeTopic;
use crate::plan::{NodeRemoval, Operation, Plan};

/// What the command line allows.
pub(super) struct GivenFlags<'a> {
    pub(super) source: ChangeSource,
    pub(super) options: &'a ExecutionOptions,
    /// Whether the plan needs no confirmation, has one, or can get one at a terminal.
    pub(super) can_confirm: bool,
}

/// A flag that a plan needs, and that the command line lacks.
struct MissingFlag {
    name: &'static str,
    /// Completes the sentence "The plan requires the flag, because".
    cause: &'static str,
    /// The refusal if no other flag is missing, or `None` if a later check makes that refusal.
    refusal: Option<CliError>,
}

impl GivenFlags<'_> {
    /// Checks `plan`, which was made for the `observed` forest.
    ///
    /// # Errors
    /// Fails with an obstacle that must be removed first, or else with the reason code of the first missing flag.
    pub(super) fn approve(&self, plan: &Plan, observed: &ObservedForest) -> Result<(), CliError> {
        self.require_no_obstacle(plan)?;

        let missing = self.find_missing(plan, observed);
        let Some(mut error) = missing.first().and_then(|first| first.refusal.clone()) else { return Ok(()) };
        if missing.len() == 1 {
            return Err(error);
        }

        for MissingFlag { name, cause, .. } in &missing[1..] {
            error = error.with_note(format!("the plan also requires {name}, because {cause}"));
        }
        let names: Vec<_> = missing.iter().map(|flag| flag.name).collect();
        let mut next = format!("if you accept the plan, run the command again with {}", names.join(" "));
        if self.approve_pruning(plan).is_err() || self.approve_old_files(plan).is_err() {
            next = format!("{}; {next}", outdated_file_advice(plan));
        }
        Err(error.with_next(next))
    }

    fn require_no_obstacle(&self, plan: &Plan) -> Result<(), CliError> {
        let Some(streams) = &plan.summary.streams else { return Ok(()) };

        let accept_data_loss = self.options.safety.accept_data_loss;
        if removals(plan).any(|removal| !(removal.force && accept_data_loss)) {
            streams.require_movable()?;
        }
        // This fails only for what no flag can accept.
        streams.approve(true).map_err(CliError::from)
    }

    /// Returns the missing flags. Those that have a refusal come first.
    fn find_missing(&self, plan: &Plan, observed: &ObservedForest) -> Vec<MissingFlag> {
        let mut missing = Vec::new();
        let mut add = |name, cause, refusal| missing.push(MissingFlag { name, cause, refusal });

        if let Err(refusal) = self.approve_old_files(plan) {
            add("--accept-old-files", "it undoes a later deployment", Some(refusal));
        }
        if let Err(refusal) = self.approve_pruning(plan) {
            add("--prune", "it removes what the file does not have", Some(refusal));
        }
        if let Err(refusal) = self.approve_losses(plan) {
            add("--accept-data-loss", "it could lose data", Some(refusal));
        }
        if let Some(effects) = &plan.summary.clients
            && let Err(refusal) = effects.approve(self.options.clients.accept_address_change)
        {
            add(
                "--accept-address-change",
                "clients lose the last address that they were given",
                Some(refusal),
            );
        }
        if let Err(refusal) = self.approve_open_webhooks(plan) {
            add("--accept-exposure", "it opens a webhook to everyone", Some(refusal));
        }

        if needs_force(plan, observed) {
            add("--force", "it removes a dead node", None);
        }
        if !self.can_confirm {
            add("--yes", "morpheus cannot ask for confirmation", None);
        }
        missing
    }

    fn approve_old_files(&self, plan: &Plan) -> Result<(), CliError> {
        let outdated = &plan.summary.outdated_files;
        if outdated.is_empty() || self.options.accept_old_files {
            return Ok(());
        }

        let message = format!(
            "a later deployment has replaced your version of {}; nothing was changed",
            format_name_list(outdated)
        );
        let next = format!(
            "{}; to deploy the old version anyway, as after a revert, add --accept-old-files",
            outdated_file_advice(plan)
        );
        Err(CliError::new(Reason::ConfirmationNeeded, message).with_next(next))
    }

    fn approve_pruning(&self, plan: &Plan) -> Result<(), CliError> {
        let pruned = plan.summary.pruned_subjects();
        if pruned.is_empty() || self.source != (ChangeSource::File { prune: false }) {
            return Ok(());
        }

        let message = format!("removing {} requires --prune; nothing was changed", format_name_list(&pruned));
        let next = format!("{}; otherwise add --prune", outdated_file_advice(plan));
        Err(CliError::new(Reason::ConfirmationNeeded, message).with_next(next))
    }

    fn approve_open_webhooks(&self, plan: &Plan) -> Result<(), CliError> {
        let sources = &plan.summary.opened_webhooks;
        if sources.is_empty() || self.options.accept_open_webhooks {
            return Ok(());
        }

        let message = format!(
            "opening {} of forest.yaml to everyone requires --accept-exposure; nothing was changed",
            format_name_list(sources)
        );
        let next = "protect each source as the plan's warning says, or limit the port's `from`; otherwise apply the spec \
                    with --accept-exposure";
        Err(CliError::new(Reason::ConfirmationNeeded, message).with_next(next))
    }

    fn approve_losses(&self, plan: &Plan) -> Result<(), CliError> {
        if self.options.safety.accept_data_loss {
            return Ok(());
        }

        if plan.operations.iter().any(|operation| matches!(operation, Operation::Rescue(_))) {
            let message = "a rescue requires --accept-data-loss, because the lost nodes may have had newer messages; \
                           nothing was changed";
            return Err(CliError::new(Reason::DataAtRisk, message)
                .with_next("run the command again with --accept-data-loss"));
        }
        let Some(streams) = &plan.summary.streams else { return Ok(()) };
        streams.approve(false).map_err(|fault| match &plan.summary.restore_step {
            Some(step) => CliError::from(fault)
                .with_next(format!("{step} first; to give the messages up instead, add --accept-data-loss")),
            None => fault.into(),
        })
    }
}

/// Returns the advice that precedes `--prune` or `--accept-old-files`, which would undo what other commands have done.
pub(crate) fn outdated_file_advice(plan: &Plan) -> String {
    let forest = &plan.document.forest;
    let removes_source = plan.summary.changes.iter().any(|change| change.topic == ChangeTopic::Source);
    if removes_source || !plan.summary.outdated_files.is_empty() {
        return format!(
            "if your files are outdated, get the current ones with `morpheus export {forest} --dir DIR`"
        );
    }
    format!("if the file is outdated, copy the missing keys from `morpheus export {forest}`")
}

fn removals(plan: &Plan) -> impl Iterator<Item = &NodeRemoval> {
    plan.operations.iter().filter_map(|operation| match operation {
        Operation::RemoveNodes(removal) => Some(removal),
        _ => None,
    })
}

/// Returns whether `plan` asks a node to leave that its peers know to be down. A replacement finds that out by itself.
fn needs_force(plan: &Plan, observed: &ObservedForest) -> bool {
    // A repair starts such a node, and has no such flag.
    if observed.is_for_repair() {
        return false;
    }

    let is_down = |node: &NodeId| {
        NodeLiveness::of(node.as_str(), observed.report(node).into(), observed.reports())
            == NodeLiveness::Down
    };
    removals(plan)
        .any(|removal| !removal.force && removal.successor.is_none() && removal.nodes.iter().any(is_down))
}

#[cfg(test)]
mod tests {
    use forest_core::streams::DataSafetyPlan;

    use super::*;
    use crate::machines::NodeMachine;
    use crate::plan::client_effects::ClientEffects;
    use crate::plan::tests::model::{ModelForest, Power, apply, node, plan_edit};
    use crate::transport::probe::samples::{healthy_probe, kill_node};

    /// Applies a spec with `machines` to a forest whose dead machine `c` had data, and was the last address of a client.
    fn apply_with(machines: &str, flags: &str) -> Result<(), CliError> {
        let mut observed =
            ModelForest::on(NodeMachine::Ssh, &["a", "b", "c"]).with_power(3, Power::Dead).observe();
        let mut plan = plan_edit(&observed, &apply(&format!("machines: [{machines}]"))).unwrap();
        plan.summary.streams =
            Some(DataSafetyPlan { requires_accept_data_loss: true, ..DataSafetyPlan::default() });
        plan.summary.clients =
            Some(ClientEffects { requires_accept_address_change: true, ..ClientEffects::default() });
        plan.summary.opened_webhooks = vec!["github".to_owned()];

        let mut probes = [1, 2, 3].map(healthy_probe);
        kill_node(&mut probes, 2);
        observed.nodes.get_mut(&node(1)).unwrap().report = probes[0].report().cloned();

        let mut options = ExecutionOptions::default();
        options.safety.accept_data_loss = flags.contains("--accept-data-loss");
        options.clients.accept_address_change = flags.contains("--accept-address-change");
        options.accept_open_webhooks = flags.contains("--accept-exposure");
        let source = ChangeSource::File { prune: flags.contains("--prune") };
        GivenFlags { source, options: &options, can_confirm: flags.contains("--yes") }
            .approve(&plan, &observed)
    }

    #[test]
    fn refusal_names_all_missing_flags_at_once() {
        for (machines, flags) in [
            ("a, b, d", "with --prune --accept-data-loss --accept-address-change --accept-exposure --yes"),
            (
                "a, b",
                "with --prune --accept-data-loss --accept-address-change --accept-exposure --force --yes",
            ),
        ] {
            let refusal = apply_with(machines, "").unwrap_err();
            let next = refusal.next_step().unwrap();

            assert_eq!(refusal.reason, Reason::ConfirmationNeeded);
            assert!(next.starts_with("if the file is outdated"), "{next}");
            assert!(next.ends_with(flags), "{next}");
            assert_eq!(apply_with(machines, next), Ok(()));
        }
    }
}
