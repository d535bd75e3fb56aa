//! Moves the built-in share, without writing to the old one.
//!
//! ```text
//!   read the members' documents ──► deliver the proposal ──a majority──► deliver the confirmation ──► lock the new share
//! ```
//!
//! An interrupted move is not resumed. The next one proposes a higher generation, which supersedes it at any stage.

use std::time::Duration;

use forest_core::health::{HealthCheckName, HealthStatus};
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::rpc::{ExportDocument, MoveShare, ShareCopies};
use forest_core::signed_document::{COUNTERS_SKIPPED_BY_MOVE, OperatorPins, ShareLocation, TrustedDocument};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use crate::error::CliError;
use crate::execute::Executor;
use crate::machines::dispatch::signed_addresses;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::plan::ShareMove;
use crate::ui::progress::ProgressReporter;

/// Time for which the other members may still answer once a quorum has. They learn of the move from their peers.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for the members to reach the new host. That normally takes a second.
const REACH_TIMEOUT: Duration = Duration::from_secs(30);

impl Executor<'_> {
    /// Moves the share, and waits until the members use it.
    pub(super) async fn move_share(
        &mut self,
        share_move: &ShareMove,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let former_host = self.document.share.as_ref().and_then(|share| share.host.clone());
        let mut members = self.sign_move(share_move, progress).await?;
        // A host whose agent is stopped is started by a later operation.
        let Some(host) = &share_move.to else { return Ok(()) };
        if self.forest.member_health(host).await.is_err() {
            return Ok(());
        }
        members.retain(|node| Some(node) != former_host.as_ref() && !share_move.lost.contains(node));
        let check = async |node: &NodeId| {
            let report = self.forest.report_following(node, &self.document).await?;
            let uses_share = report.checks[HealthCheckName::ShareMounted].status == HealthStatus::Pass;
            uses_share.then_some(()).ok_or_else(|| MemberGap::pending(format!("it does not reach {host}")))
        };
        let wait = MemberWait { members: &members, timeout: REACH_TIMEOUT };
        let gaps = wait.until_each(Absence::Unexpected, "switching to the new share", progress, check).await;
        let Some((node, _)) = gaps.iter().find(|(_, gap)| gap.is_pending()) else { return Ok(()) };
        let message = format!(
            "the share has moved, but {node} does not reach {host}; allow TCP port 8223 between the nodes, and run this command again"
        );
        Err(CliError::new(Reason::ShareHostUnreachable, message))
    }

    /// Lets the `started` nodes find a built-in share, and gives it to the first of them if no node has it yet.
    pub(super) async fn introduce_share(
        &mut self,
        started: &[NodeId],
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        if self.document.share.as_ref().is_some_and(|location| location.host.is_none()) {
            self.sign_move(&ShareMove { to: started.first().cloned(), ..ShareMove::default() }, progress)
                .await?;
        }
        self.forest.deliver_document(started).await.into_iter().try_for_each(|(_, result)| result)
    }

    /// Makes the move take effect, and returns the members that have stored it.
    pub(super) async fn sign_move(
        &mut self,
        share_move: &ShareMove,
        progress: &mut ProgressReporter,
    ) -> Result<Vec<NodeId>, CliError> {
        let share = self.share();
        let id = &self.document.forest.clone();
        progress.set_status("share", "asking the members");
        let copies = share.copies(id);
        let current = share.read_trusted(id)?;
        if current.content().operations != self.document.operations
            || current.content().share != self.document.share
            || !self.has_record && current.content().version() != self.document.version()
        {
            return Err(overtaken_error());
        }
        let (members, generation) = self.read_generations(share_move, &current).await?;
        let location = ShareLocation {
            generation: generation + 1,
            host: share_move.to.clone(),
            addresses: share_move
                .to
                .iter()
                .flat_map(|host| signed_addresses(current.content(), host))
                .collect(),
            is_proposed: true,
        };
        let proposal = share.sign_share_location(current.content(), location.clone(), 0)?;
        let members = self.deliver_move(share_move, &proposal, &copies, &members).await?;
        self.cx.lock.release();
        let location = ShareLocation { is_proposed: false, ..location };
        let confirmation =
            share.sign_share_location(proposal.content(), location, COUNTERS_SKIPPED_BY_MOVE)?;
        let members = self.deliver_move(share_move, &confirmation, &copies, &members).await?;
        share.save_own_copy(&confirmation)?;
        if share_move.to.is_none() {
            share.replace_local_files(id, &confirmation, copies)?;
        }
        self.document = confirmation.content().clone();
        self.cx.lock.acquire(share, id).await?;
        progress.finish(
            "share",
            &share_move.to.as_ref().map_or("waiting for a node".to_owned(), |host| format!("kept by {host}")),
        );
        Ok(members)
    }

    /// Returns the members that respond, and the highest generation that any of them knows. It fails without a quorum,
    /// because a proposal that cannot succeed would only take the share from those who store it.
    async fn read_generations(
        &self,
        share_move: &ShareMove,
        current: &TrustedDocument,
    ) -> Result<(Vec<NodeId>, u64), CliError> {
        let own = current.content();
        let export =
            async |node: &NodeId| (node.clone(), self.forest.query_machine(node, ExportDocument).await);
        let mut answers: FuturesUnordered<_> = own.admitted_nodes().map(export).collect();
        let pins = OperatorPins { min_counter: 0, ..own.pins() };
        let mut members = Vec::new();
        let mut generation = own.share_generation();
        let mut timeout = Duration::MAX;
        while let Ok(Some((node, answer))) = tokio::time::timeout(timeout, answers.next()).await {
            let file = match answer {
                Err(error) if share_move.to.as_ref() == Some(&node) => return Err(error),
                Err(_) => continue,
                Ok(file) => file,
            };
            if let Some(Ok(theirs)) = file.map(|file| file.verify(&own.forest, &pins, None)) {
                // A proposal changes nothing else, so any other document of its counter has more recent content.
                let rank = |document: &TrustedDocument| {
                    (document.content().counter, !document.content().proposes_share_move())
                };
                if rank(&theirs) > rank(current) {
                    self.share().save_own_copy(&theirs)?;
                    return Err(overtaken_error());
                }
                generation = generation.max(theirs.content().share_generation());
            }
            members.push(node);
            if share_move.require_quorum(own, &members).is_ok()
                && share_move.to.iter().all(|host| members.contains(host))
            {
                timeout = STRAGGLER_TIMEOUT;
            }
        }
        share_move.require_quorum(own, &members)?;
        Ok((members, generation))
    }

    /// Returns those of `members` that have stored exactly `document`, provided that they are a quorum with the new host.
    async fn deliver_move(
        &self,
        share_move: &ShareMove,
        document: &TrustedDocument,
        copies: &ShareCopies,
        members: &[NodeId],
    ) -> Result<Vec<NodeId>, CliError> {
        let deliver = async |node: &NodeId| {
            let copies =
                if share_move.to.as_ref() == Some(node) { copies.clone() } else { ShareCopies::default() };
            self.forest
                .query_machine(node, MoveShare { document: document.file().clone(), copies })
                .await
                .map(|()| node.clone())
        };
        let results = join_all(members.iter().map(deliver)).await;
        let stored: Vec<NodeId> = results.iter().flatten().cloned().collect();
        if share_move.require_quorum(document.content(), &stored).is_ok()
            && share_move.to.iter().all(|host| stored.contains(host))
        {
            return Ok(stored);
        }
        let describe = |(node, result): (&NodeId, &Result<NodeId, CliError>)| {
            let error = result.as_ref().err()?;
            let is_contested = error.reason == Reason::DocumentOutdated;
            Some(if is_contested {
                format!("{node} has stored the change of another command")
            } else {
                error.to_string()
            })
        };
        let causes: Vec<String> = members.iter().zip(&results).filter_map(describe).collect();
        let message =
            format!("the share has not moved: {}; {}", causes.join("; "), Reason::ShareMoving.remedy());
        Err(CliError::new(Reason::ShareMoving, message))
    }

    /// Checks that the members still follow the share on which this command has signed. A host that is cut off from them
    /// does not learn of a move.
    pub(super) async fn require_same_share(&self) -> Result<(), CliError> {
        if self.has_record
            && self.document.share.is_some()
            && self.forest.read_newest_document().await?.0.share != self.document.share
        {
            return Err(overtaken_error());
        }
        Ok(())
    }
}

fn overtaken_error() -> CliError {
    let message =
        "stopped, because another command has changed the forest or moved its share; run this command again";
    CliError::new(Reason::Busy, message)
}
