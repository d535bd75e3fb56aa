//! Moves the built-in share, without writing to the old one.
//!
//! ```text
//!   read the document ──► commit the proposal ──► commit the confirmation ──► lock the new share
//! ```
//!
//! An interrupted move is not resumed. The next one proposes a higher generation, which supersedes it at any stage.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::HealthCheckName;
use forest_core::rpc::{MoveShare, ShareCopies};
use forest_core::signed_document::{ShareLocation, TrustedDocument};

use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::commit::CommitFailure;
use crate::machines::ssh::signed_addresses;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::observe::signed_document::SilentAgents;
use crate::plan::ShareMove;
use crate::share::earlier_files;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the members to reach the new host. That normally takes a second.
const REACH_TIMEOUT: Duration = Duration::from_secs(30);

/// Moves the share, and waits until the members use it.
pub(super) async fn move_share(
    executor: &mut Executor<'_>,
    share_move: &ShareMove,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let former_host = executor.document.share.as_ref().and_then(|share| share.host.clone());
    let mut members = sign_move(executor, share_move.to.as_ref(), progress).await?;

    // A host whose agent is stopped is started by a later operation.
    let Some(host) = &share_move.to else { return Ok(()) };
    if executor.forest.member_health(host).await.is_err() {
        return Ok(());
    }

    members.retain(|node| Some(node) != former_host.as_ref() && !executor.excused.contains(node));
    let check = async |node: &NodeId| {
        let report = executor.forest.report_following(node, &executor.document).await?;
        let uses_share = report.checks[HealthCheckName::ShareMounted].status == HealthStatus::Pass;
        if uses_share { Ok(()) } else { Err(MemberGap::pending(format!("it does not reach {host}"))) }
    };
    let wait = MemberWait { members: &members, timeout: REACH_TIMEOUT };
    let gaps = wait.until_each(Absence::Unexpected, "switching to the new share", progress, check).await;

    let Some((node, _)) = gaps.iter().find(|(_, gap)| gap.is_pending()) else { return Ok(()) };
    let message = format!("the share has moved, but {node} does not reach {host}");
    let next = "allow TCP port 8223 between the nodes, and run this command again";
    Err(CliError::new(Reason::ShareHostUnreachable, message).with_next(next))
}

/// Lets the `started` nodes find a built-in share, and gives it to the first of them if no node has it yet.
pub(super) async fn introduce_share(
    executor: &mut Executor<'_>,
    started: &[NodeId],
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    if executor.document.share.as_ref().is_some_and(|location| location.host.is_none()) {
        sign_move(executor, started.first(), progress).await?;
    }
    match executor.forest.deliver_document(started).await.into_iter().next() {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Moves the share `to` its new host, if it has one, and returns the members that respond.
pub(super) async fn sign_move(
    executor: &mut Executor<'_>,
    to: Option<&NodeId>,
    progress: &mut ProgressReporter,
) -> Result<Vec<NodeId>, CliError> {
    let share = executor.share();
    let id = &executor.document.forest.clone();
    progress.set_status("share", "asking the members");
    let copies = share.copies(id);
    let earlier_deployments = earlier_files::read_all(&share.storage, &executor.document);
    let reading = executor.forest.read_document(SilentAgents::AskMachines).await?;
    // A proposal that cannot succeed would only take the share from those who store it.
    reading.require_majority(&executor.excused)?;

    let current = share.keyring.unseal(reading.current.clone());
    if current.content().operations != executor.document.operations
        || current.content().share != executor.document.share
        || !executor.has_record && current.content().version() != executor.document.version()
    {
        let message = "stopped, because another command has changed the forest or moved its share";
        return Err(CliError::new(Reason::Busy, message).with_next("run this command again"));
    }
    executor.document = current.content().clone();
    executor.commit(current).await.map_err(CommitFailure::before_signing)?;

    let location = ShareLocation {
        generation: executor.document.share_generation() + 1,
        host: to.cloned(),
        addresses: to.into_iter().flat_map(|host| signed_addresses(&executor.document, host)).collect(),
        is_proposed: true,
    };
    commit_location(executor, location.clone(), &copies).await?;
    executor.cx.lock.release();

    let confirmation =
        commit_location(executor, ShareLocation { is_proposed: false, ..location }, &copies).await?;
    share.own_copies.save_own_copy(&confirmation)?;
    if to.is_none() {
        share.documents().replace_local_files(id, &confirmation, copies)?;
    }

    // The old share does not announce the move, so the members outside the majority get the document too.
    let members: Vec<NodeId> =
        executor.document.admitted_nodes().filter(|node| reading.has_answer_from(node)).cloned().collect();
    executor.forest.deliver_document(&members).await;
    executor.cx.lock.acquire(share, id).await?;
    if earlier_deployments.len() < executor.document.file_history.deployments.len() {
        executor.cx.ui.print_warning("some earlier deployments cannot be read, and are no longer kept");
    }
    for (path, content) in earlier_deployments {
        if let Err(error) = share.storage.backend().write_new(&path, &content) {
            let cause = CliError::from(error).message;
            executor.cx.ui.print_warning(&format!("an earlier deployment is no longer kept: {cause}"));
        }
    }
    progress.finish("share", &to.map_or("waiting for a node".to_owned(), |host| format!("kept by {host}")));
    Ok(members)
}

/// Signs and commits the share's `location`. The new host gets the document first, with the `copies` of the files.
async fn commit_location(
    executor: &mut Executor<'_>,
    location: ShareLocation,
    copies: &ShareCopies,
) -> Result<TrustedDocument, CliError> {
    let mut next = executor.document.clone();
    next.share = Some(location.clone());
    let signed = executor.share().documents().sign_unpublished(&next)?;
    let unfinished = |cause: CliError| {
        let message = format!("the move of the share is unfinished: {}", cause.message);
        CliError::with_remedy(Reason::ShareMoving, message)
    };
    if let Some(host) = &location.host {
        let request = MoveShare { document: signed.file().clone(), copies: copies.clone() };
        executor.forest.query_machine(host, request).await.map_err(unfinished)?;
    }
    executor.commit(signed.clone()).await?;
    executor.document = signed.content().clone();
    Ok(signed)
}
