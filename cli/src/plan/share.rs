//! Decides when the built-in share moves, and where to. It also checks that scheduled backups have a target.
//!
//! A share that is unavailable moves before anything else, because the target is signed on it. One whose host leaves moves
//! just before that, when any successor is running.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::signed_document::MemberState;

use super::operation::ShareMove;
use super::summary::ChangeAction;
use super::{Operation, Planner};
use crate::error::CliError;
use crate::record::node_number;

impl Planner<'_> {
    /// Adds a move to the finished plan, if it needs one.
    pub(super) fn move_share(&mut self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let Some(mut host) = observed.document.share.as_ref().and_then(|share| share.host.clone()) else {
            return Ok(());
        };

        let changes_members = observed.is_for_repair() || target.is_planting() || !target.leaving.is_empty();
        let needs_share = target.needs_share || !self.plan.operations.is_empty() || self.needs_signature();
        if (needs_share && observed.share_outage.is_some()) || (changes_members && self.is_cut_off(&host)) {
            let Some(to) = self.move_unavailable_share(&host)? else { return Ok(()) };
            host = to;
        }

        let removes_host = |operation: &Operation| match operation {
            Operation::RemoveNodes(removal) => removal.nodes.contains(&host),
            Operation::Rescue(lost) => lost.contains(&host),
            _ => false,
        };
        let Some(position) = self.plan.operations.iter().position(removes_host) else { return Ok(()) };

        let started = self.plan.operations[..position].iter().flat_map(|operation| match operation {
            Operation::StartNodes(start) => start.nodes.clone(),
            _ => Vec::new(),
        });
        let Some(to) = self.able_members().into_iter().chain(started).find(|node| self.stays(node)) else {
            let message = format!("{host} keeps the share, and no node that stays can take it over");
            let next = format!("run `morpheus doctor {}`", observed.document.forest);
            return Err(CliError::new(Reason::AgentUnreachable, message).or_next(next));
        };

        self.describe(ChangeAction::Move, "share", format!("to {to}, before {host} leaves"));
        let share_move = ShareMove { to: Some(to), precedes_target: !self.able_members().contains(&host) };
        self.plan.operations.insert(position, Operation::MoveShare(share_move));
        Ok(())
    }

    /// Returns the new host.
    fn move_unavailable_share(&mut self, host: &NodeId) -> Result<Option<NodeId>, CliError> {
        let Self { target, observed, .. } = *self;
        let document = &observed.document;
        let able = self.able_members();

        let awaits_founder = target.is_planting() && observed.reports().all(|report| report.leader.is_none());
        if awaits_founder
            && !able.iter().any(|node| document.may_bootstrap(node))
            && document.admitted().count() > 1
        {
            let message = "the plant is unfinished, and only its first node may bootstrap the cluster";
            let next = format!(
                "bring {host} back and run `morpheus node repair {0}`; only if it is permanently lost, start again \
                 after `morpheus teardown {0} --force`",
                document.forest
            );
            return Err(CliError::new(Reason::ShareHostUnreachable, message).with_next(next));
        }

        // An interrupted move keeps its destination. Any other host has just failed.
        let is_second_choice =
            |node: &NodeId| if document.proposes_share_move() { node != host } else { node == host };
        let to = able.iter().min_by_key(|node| (!self.stays(node), is_second_choice(node))).cloned();
        if let Some(outage) = &observed.share_outage
            && to.is_none()
            && self.plan.started_nodes().is_empty()
        {
            // The usual advice is a repair, which has no node to move the share to.
            if outage.reason == Reason::ShareHostUnreachable && observed.reports().next().is_none() {
                let next = format!("no node responds, so run `morpheus doctor {}`", document.forest);
                return Err(outage.clone().with_next(next));
            }
            return Err(outage.clone());
        }

        let share_move = ShareMove { to: to.clone(), precedes_target: true };
        let detail = match &to {
            Some(to) if document.proposes_share_move() => {
                format!("to {to}, because an earlier move was not finished")
            }
            Some(to) => format!("to {to}, because it is unavailable on {host}"),
            None => "to the first node that is installed again".to_owned(),
        };
        self.describe(ChangeAction::Move, "share", detail);
        self.plan.operations.insert(0, Operation::MoveShare(share_move));
        Ok(to)
    }

    /// Returns whether the members cannot use the share, although this machine can.
    fn is_cut_off(&self, host: &NodeId) -> bool {
        let others: Vec<&HealthReport> =
            self.observed.reports().filter(|report| report.node_id != *host).collect();
        let count = |reason| {
            others
                .iter()
                .filter(|report| report.checks[HealthCheckName::ShareMounted].has_reason(reason))
                .count()
        };
        if count(Reason::ShareMoving) > 0 {
            return true;
        }

        let is_lost_to_majority = count(Reason::ShareHostUnreachable) * 2 > others.len();
        is_lost_to_majority && !self.plan.started_nodes().contains(host)
    }

    fn stays(&self, node: &NodeId) -> bool {
        self.target.state_of(node).is_some_and(|state| state != MemberState::Leaving)
            && !self.observed.node(node).is_departing
    }

    /// Returns the members that are known to have their keys: those whose agents run, the oldest first, and then the others.
    fn able_members(&self) -> Vec<NodeId> {
        let observed = self.observed;
        let has_key = |node: &&NodeId| match observed.drift.as_ref().and_then(|drift| drift.keys.get(node)) {
            Some(key) => observed.document.admits(node, key),
            None => observed.report(node).is_some_and(|report| {
                !report.checks[HealthCheckName::RegistryEntry].has_reason(Reason::NotAdmitted)
            }),
        };
        let mut nodes: Vec<NodeId> = observed.document.admitted_nodes().filter(has_key).cloned().collect();
        nodes.sort_by_key(|node| (observed.report(node).is_none(), node_number(node.as_str())));
        nodes
    }

    /// Refuses a schedule without a target, and tells the operator of a new forest that it has no backups.
    pub(super) fn check_backup_target(&mut self) -> Result<(), CliError> {
        let document = &self.target.document;
        let backup = document.spec.backup.clone().unwrap_or_default();
        if document.share.is_none() || backup.to.is_some() {
            return Ok(());
        }
        let problem = "scheduled backups need a target outside the forest";
        let advice = "set backup.to to a bucket in the spec";
        if backup.schedule().is_some() {
            let message = format!("nothing was changed, because {problem}");
            return Err(CliError::new(Reason::BackupTargetMissing, message).with_next(advice));
        }
        if self.target.is_planting() {
            self.note(format!(
                "no share is configured, so the first node keeps a built-in one; {problem}; {advice}"
            ));
        }
        Ok(())
    }
}
