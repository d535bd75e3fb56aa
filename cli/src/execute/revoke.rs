//! Locks a compromised node out of its forest.
//!
//! ```text
//!   sign ─┬─► deliver to the other nodes ─┬─► commit ──► remove the peer ──► verify ──► discard the machine
//!         └─► end its access to the share ┘
//! ```
//!
//! The routes close on delivery. Nothing up to that point needs the share, a lock or a majority. The compromised node is
//! never asked anything. Every step can be repeated, so an interrupted run starts over.

use std::collections::BTreeMap;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::ca::CaExposure;
use forest_core::output::SelfReportOutput;
use forest_core::rpc::{Forget, Rejoin, SelfReport};
use forest_core::signed_document::ForestDocument;

use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::share::sign_move;
use crate::execute::signing::DocumentDestination;
use crate::machines::ssh::revocation::revoke_machine;
use crate::observe::majority::DocumentReading;
use crate::observe::members::{
    APPLY_TIMEOUT, Absence, MemberGap, MemberWait, describe_gaps, require_applied,
};
use crate::plan::members;
use crate::plan::summary::PlanSummary;
use crate::plan::task::Task;
use crate::sanitize;
use crate::share::registry_client::takeover::mark_roots_exposed;
use crate::ui::Text;
use crate::ui::progress::ProgressReporter;

/// Revokes `node`. After a failure, the steps before it hold. What is left for the operator is added to the results.
pub(crate) async fn lock_out(
    executor: &mut Executor<'_>,
    node: &NodeId,
    reading: &DocumentReading,
    summary: &PlanSummary,
) -> Result<(), CliError> {
    let id = &executor.document.forest.clone();
    let progress = &mut executor.cx.ui.progress();
    let task = Task::LockOut(node.clone());
    let machines = executor.forest.nodes.machines.clone();
    let revoke = |document: &mut ForestDocument| {
        let former_members = document.former_members().to_vec();
        document.revoke(node);
        revoke_machine(document, node)?;
        if document.former_members() != former_members {
            mark_roots_exposed(document, CaExposure::RevokedNode { node: node.clone() })?;
        }
        members::write_spec(document, &machines);
        Ok(())
    };

    executor.resolve_fork(reading)?;
    let mut revoked = executor.document.clone();
    revoked.revoke(node);
    // Without a majority, each repetition would raise the counter, until the document superseded committed ones.
    if revoked != executor.document {
        executor.begin_urgent_task(&task, summary, DocumentDestination::OwnCopy, revoke)?;
    }
    let share_access = cut_off(executor, node, progress).await;

    renew_built_in_share(executor, node, progress).await?;
    progress.set_status(node.as_str(), "publishing the revocation");
    executor.share().make_usable(id)?;
    executor.cx.take_over_lock(executor.share(), id).await;
    commit_revocation(executor, node).await?;
    executor.begin_urgent_task(&task, summary, DocumentDestination::Share, revoke)?;
    executor.commit_own_copy().await?;

    let result = remove_revoked(executor, node, share_access, progress).await;
    progress.clear();
    executor.end_urgent_task(result).await
}

/// Commits the delivered revocation. Without the lock, another operator may have signed a version that lacks it.
async fn commit_revocation(executor: &mut Executor<'_>, node: &NodeId) -> Result<(), CliError> {
    let commit = async {
        let current = executor.publish_current_document().await?;
        Ok(executor.commit(current).await?)
    };
    commit.await.map_err(|cause: CliError| {
        let message =
            format!("the revocation of {node} was sent to the members that respond, but {}", cause.message);
        CliError::new(Reason::RevocationUnfinished, message).or_next("run `morpheus doctor FOREST`")
    })
}

pub(super) async fn resume_lockout(
    executor: &mut Executor<'_>,
    node: &NodeId,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let share_access = cut_off(executor, node, progress).await;
    remove_revoked(executor, node, share_access, progress).await?;
    let id = &executor.document.forest;
    let advice = format!("`morpheus auth revoke {id} {node} --dry-run` lists the secrets to replace");
    executor.results.tasks.lines.push(Text::labelled("next: ", advice));
    Ok(())
}

/// Begins a new generation of a built-in share, which holds no lock and no other obstacle that the node has left.
async fn renew_built_in_share(
    executor: &mut Executor<'_>,
    revoked: &NodeId,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let Some(location) = executor.document.share.clone() else { return Ok(()) };
    commit_revocation(executor, revoked).await?;
    let probes = executor.forest.probe_all().await;
    let running = probes.into_iter().filter(|probe| probe.health.is_ok()).map(|probe| probe.target.node);
    let host = running.min_by_key(|node| location.host.as_ref() != Some(node)).ok_or_else(|| {
        let message = "no other node responds that could keep the share";
        CliError::new(Reason::AgentUnreachable, message).or_next("run `morpheus doctor FOREST`")
    })?;
    sign_move(executor, Some(&host), progress).await.map(drop)
}

/// Delivers the document, and returns the result of ending the node's access to the share.
async fn cut_off(
    executor: &mut Executor<'_>,
    node: &NodeId,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    progress.set_status(node.as_str(), "closing its routes");
    let recipients: Vec<NodeId> = executor.document.admitted_nodes().cloned().collect();
    // A member that misses the delivery asks its peers, and is reported later if that fails too.
    let machines = forest.machines()?;
    let (_, instructions) =
        tokio::join!(forest.deliver_document(&recipients), machines.end_share_access(&forest.record, node));
    let advice =
        instructions?.map(|text| format!("{node} can delay changes while it reaches the share. {text}"));
    executor.results.tasks.lines.extend(advice);
    Ok(())
}

/// Does all that needs the share. A member that does not confirm fails the lockout, but only at its end.
async fn remove_revoked(
    executor: &mut Executor<'_>,
    node: &NodeId,
    share_access: Result<(), CliError>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    executor.share().clean_registry(&executor.document.forest)?;
    executor.publish_status()?;

    let mut members = executor.forest.present_members(&executor.document)?;
    let mut gaps =
        await_self_reports(executor, &members, "applying the revocation", progress, |_| None).await;
    members.retain(|member| !gaps.contains_key(member));
    let Some(helper) = members.first() else {
        require_no_gaps(&gaps)?;
        let message = "no other node is left to remove the peer";
        return Err(CliError::new(Reason::RevocationUnfinished, message));
    };

    for member in &members {
        if executor.runs_nimsforest()
            && !executor.forest.query(member, SelfReport).await?.are_routes_protected
        {
            let advice =
                format!("Block all traffic between {node} and {member}, whose agent manages no firewall.");
            executor.results.tasks.lines.push(advice);
        }
    }

    if let Err(error) = remove_foreign_voters(executor, node, helper, progress).await {
        // The removal may have needed a member that was silent before, or that has died since.
        gaps.extend(
            await_self_reports(executor, &members, "applying the revocation", progress, |_| None).await,
        );
        return Err(match require_no_gaps(&gaps) {
            Err(unconfirmed) => unconfirmed.with_note(error.message),
            Ok(()) => error,
        });
    }

    let admitted: Vec<NodeId> = executor.document.admitted_nodes().cloned().collect();
    let find_gap = |report: &SelfReportOutput| lockout_gap(report, &admitted);
    gaps.extend(await_self_reports(executor, &members, "verifying the lockout", progress, find_gap).await);

    // The provider needs the machine in order to try again.
    share_access?;
    executor.forest.machines()?.discard_machine(&executor.forest.record, node).await?;
    progress.finish(node.as_str(), "removed");
    require_no_gaps(&gaps)
}

/// Peer-removes `node`, and then any other voter that is no member. The agent of `helper` guards the data, restores
/// a quorum that is short of one vote, and removes the voters whose names are not node IDs.
async fn remove_foreign_voters(
    executor: &Executor<'_>,
    node: &NodeId,
    helper: &NodeId,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    progress.set_status(node.as_str(), "removing it from the meta group");
    let accept_data_loss = executor.options.safety.accept_data_loss;
    let mut forget = async |server: &NodeId| {
        let nodes = vec![server.clone()];
        let request = Forget { nodes, accept_data_loss, rescue: accept_data_loss, compromised: true };
        executor.forest.call(helper, request, progress).await
    };
    forget(node).await?;

    let voters = executor.forest.query(helper, SelfReport).await?.voters;
    let cluster = executor.share().read_cluster_record(&executor.document.forest)?.record;
    let witness = cluster.record().and_then(|record| record.witness.as_ref());
    for voter in voters.iter().filter_map(|name| name.parse::<NodeId>().ok()) {
        let is_witness = witness.is_some_and(|witness| witness.name == voter.as_str());
        if !is_witness && voter != *node && executor.document.key_of(&voter).is_none() {
            forget(&voter).await?;
        }
    }
    Ok(())
}

/// Waits until `members` have applied the document, and `find_gap` finds nothing in their reports.
async fn await_self_reports(
    executor: &Executor<'_>,
    members: &[NodeId],
    phase: &str,
    progress: &mut ProgressReporter,
    find_gap: impl Fn(&SelfReportOutput) -> Option<String>,
) -> BTreeMap<NodeId, MemberGap> {
    let version = executor.document.version();
    let check = async |member: &NodeId| {
        let report = executor.forest.query(member, SelfReport).await?;
        if report.has_left {
            return Ok(());
        }
        // While it was a member, the compromised node could stop this one by declaring it dead.
        if report.is_removed {
            let rejoined = executor.forest.query(member, Rejoin { keep_store: true }).await;
            return Err(MemberGap::pending(
                rejoined.map_or_else(|error| error.message, |_| "it is rejoining".to_owned()),
            ));
        }
        if let Err(gap) = require_applied(report.applied_document.as_ref(), &version) {
            executor.forest.deliver_document(std::slice::from_ref(member)).await;
            return Err(gap);
        }
        find_gap(&report).map_or(Ok(()), |cause| Err(MemberGap::pending(cause)))
    };
    let wait = MemberWait { members, timeout: executor.options.timeout.unwrap_or(APPLY_TIMEOUT) };
    wait.until_each(Absence::Unexpected, phase, progress, check).await
}

fn require_no_gaps(gaps: &BTreeMap<NodeId, MemberGap>) -> Result<(), CliError> {
    if gaps.is_empty() {
        return Ok(());
    }

    let message = format!("these members do not confirm the lockout: {}", describe_gaps(gaps));
    let next = "run `morpheus doctor FOREST` to see why";
    Err(CliError::new(Reason::RevocationUnfinished, sanitize::line(&message)).or_next(next))
}

/// Describes a route or a voter in a member's report that belongs to none of the `members`.
fn lockout_gap(report: &SelfReportOutput, members: &[NodeId]) -> Option<String> {
    match report.foreign_routes.as_deref() {
        None => Some("not all servers have listed their routes yet".to_owned()),
        Some([]) => {
            let voter =
                report.voters.iter().find(|name| !members.iter().any(|node| is_voter_of(name, node)))?;
            Some(format!("a non-member has a vote in the meta group: {:.80}", sanitize::line(voter)))
        }
        Some(servers) => Some(format!(
            "a route leads to a non-member ({}), so run `morpheus node restart FOREST`",
            sanitize::line(&servers.join(", "))
        )),
    }
}

/// Returns whether `server` is the name of the engine or of a witness of `node`.
fn is_voter_of(server: &str, node: &NodeId) -> bool {
    let epoch = server.strip_prefix(&format!("w-{node}-"));
    server == node.as_str() || epoch.is_some_and(|epoch| epoch.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lockout_is_verified_only_if_all_routes_are_listed_and_every_route_and_voter_is_a_members() {
        let is_verified = |foreign_routes, voter: &str| {
            let report = SelfReportOutput {
                foreign_routes,
                voters: vec![voter.to_owned()],
                ..SelfReportOutput::default()
            };
            lockout_gap(&report, &["n1".parse().unwrap()]).is_none()
        };
        assert!(!is_verified(None, "n1"));
        assert!(!is_verified(Some(vec!["canary at 192.0.2.9".to_owned()]), "n1"));
        let voters = ["n1", "w-n1-2", "w-n2-1", "Not_An_Id"];
        assert_eq!(voters.map(|voter| is_verified(Some(Vec::new()), voter)), [true, true, false, false]);
    }
}
