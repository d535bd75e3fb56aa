//! Plans the rescue of a forest that has lost its quorum permanently: the survivors carry on without the lost members.
//!
//! Two parts of a forest that carry on separately can never merge, so the operator names each lost node.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::diagnosis::{Remedy, RemedyAction};
use forest_core::signed_document::MemberState;
use forest_core::spec::MachineProviderKind;

use crate::error::CliError;
use crate::observe::state::{ObservedForest, node_names};
use crate::plan::members::{describe_removal, require_unprotected};
use crate::plan::summary::ChangeAction;
use crate::plan::{Operation, Planner, Target};

impl Target {
    /// Declares that the members `nodes` will never return. If only leaving members survive, those that still serve stay.
    ///
    /// # Errors
    /// Fails if no member would remain.
    pub(crate) fn give_up(&mut self, nodes: &[NodeId], observed: &ObservedForest) -> Result<(), CliError> {
        let mut survivors = self.document.membership.ids();
        survivors.retain(|node| !nodes.contains(node) && !self.lost.contains(node));
        if survivors.iter().all(|node| self.state_of(node) == Some(MemberState::Leaving)) {
            survivors
                .retain(|node| observed.node(node).is_registered && !observed.outgoing_voters.contains(node));
            for node in &survivors {
                self.keep_member(node);
            }
        }

        self.remove_members_by_force(nodes, observed)?;
        self.lost.append(&mut self.leaving);
        self.lost.sort();
        self.lost.dedup();
        Ok(())
    }
}

impl Planner<'_> {
    pub(super) fn rescue(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        if target.lost.is_empty() {
            return self.explain_lost_quorum();
        }

        self.check_rescue()?;
        require_unprotected(&target.lost, |node| observed.node(node).is_protected)?;

        self.describe(
            ChangeAction::Change,
            "quorum",
            "it is lowered for five minutes, so that the survivors elect a leader",
        );
        for node in &target.lost {
            let removal = describe_removal(observed.node(node).machine.as_ref());
            self.describe(ChangeAction::Remove, node.as_str(), format!("it is lost permanently; {removal}"));
            self.note_unwiped_disk(node);
            if observed.drift.as_ref().is_some_and(|drift| drift.stopped.contains(node)) {
                self.note(format!("{node} still has its store, and a repair without --lost would start it"));
            }
        }

        self.note("the survivors keep all that they hold, also of the streams that are listed as lost");
        if self.resumes_rescue() {
            self.plan.summary.resumes_rescue = true;
            self.note(format!(
                "the interrupted rescue may already have emptied the streams that only the lost nodes had; the \
                 result names their backups, if any, so check `morpheus stream list {}` for the others",
                observed.document.forest
            ));
        } else {
            self.note("a stream that only the lost nodes had comes back empty; without a quorum some may be unknown, so the result lists them");
        }

        self.plan.operations.push(Operation::Rescue(target.lost.clone()));
        Ok(())
    }

    /// Refuses to add nodes to the survivors of a lost quorum. A repair and a replacement make their own, closer checks.
    pub(super) fn require_quorum_to_join(&self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let (silent, survivors): (Vec<_>, Vec<_>) =
            observed.voters().into_iter().partition(|node| observed.report(node).is_none());
        let is_lost = !survivors.is_empty()
            && !observed.has_quorum_without(&silent)
            && observed.reports().all(|report| report.leader.is_none());
        if !is_lost || observed.is_for_repair() || !target.leaving.is_empty() {
            return Ok(());
        }
        let message = "a new node cannot join, because the forest has no quorum; nothing was changed";
        let next = format!("run `morpheus doctor {}`", observed.document.forest);
        Err(CliError::new(Reason::QuorumLost, message).or_next(next))
    }

    fn resumes_rescue(&self) -> bool {
        self.inherited.iter().any(|operation| matches!(operation, Operation::Rescue(_)))
    }

    fn check_rescue(&self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let forest = &observed.document.forest;
        let answers = |node: &NodeId| observed.report(node).is_some();

        // A rescue lowers the quorum of every running server, and one with an empty store must not become the leader.
        if let Some(lost) = observed.lost_quorum()
            && (!lost.stranded.is_empty() || !lost.unread.is_empty())
        {
            return Err(observed.quorum_error(&lost));
        }
        if let Some(node) = target.lost.iter().find(|node| answers(node)) {
            return Err(answering_node_error(node));
        }

        let mut unnamed = observed.voters();
        unnamed.retain(|node| !answers(node) && !target.lost.contains(node));
        let silent = [target.lost.as_slice(), &unnamed].concat();
        if !self.resumes_rescue() && observed.has_quorum_without(&silent) {
            let replace = |node: &NodeId| {
                let action = RemedyAction::Replace {
                    node: node.to_string(),
                    needs_machine: observed.document.spec.provider == Some(MachineProviderKind::Ssh),
                    accept_data_loss: false,
                };
                Remedy::run(forest.as_str(), action).next
            };
            let steps: Vec<_> = target.lost.iter().map(replace).collect();
            let message = "the other nodes have a quorum, so no rescue is needed; nothing was changed";
            return Err(CliError::new(Reason::NotSupported, message).with_next(steps.join(", and then ")));
        }

        if !unnamed.is_empty() {
            let names = node_names(&unnamed).join(", ");
            let error = CliError::new(
                Reason::AgentUnreachable,
                format!("{names} did not answer either; nothing was changed"),
            );
            // The advised rescue would be refused too.
            if observed.obstacle_to_rescue().is_some() {
                return Err(error.or_next(format!("bring {names} back")));
            }

            let rescue = Remedy::run(forest.as_str(), RemedyAction::Rescue(node_names(&silent)))
                .only(&format!("bring {names} back; only if all these nodes are permanently lost"));
            return Err(error.with_next(rescue.next));
        }

        match observed.obstacle_to_rescue() {
            Some(obstacle) => {
                Err(CliError::new(Reason::QuorumLost, "the quorum is lost; nothing was changed")
                    .with_next(obstacle))
            }
            None => Ok(()),
        }
    }

    /// Refuses a repair that could only create empty nodes. One that can start a survivor or wait for a machine goes on.
    fn explain_lost_quorum(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let (Some(lost), Some(drift)) = (observed.lost_quorum(), &observed.drift) else { return Ok(()) };
        if drift.without_store.is_empty() || !target.nodes_to_repair(observed).is_empty() {
            self.note(lost.describe());
            return Ok(());
        }
        Err(observed.quorum_error(&lost))
    }
}

/// Returns the refusal to give up `node`, which shows a sign of life.
pub(crate) fn answering_node_error(node: &NodeId) -> CliError {
    let message = format!("{node} answers, so it is not given up as lost");
    let next = "restore the network between the nodes, or if its store is gone, power it off and run this command \
        again";
    CliError::new(Reason::NodeAlive, message).with_next(next)
}
