//! Moves the routes of an existing NimsForest forest into the tunnel, once every pair of nodes has shown that it works.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::{HealthReport, TunnelState};

use crate::error::CliError;
use crate::execute::Executor;
use crate::execute::delivery::offer_document;
use crate::observe::members::{APPLY_TIMEOUT, Absence, MemberGap, MemberWait, describe_gaps};
use crate::sanitize;
use crate::ui::format_node_list;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for the handshakes. WireGuard may pause its attempts for 25 s, and an agent looks every 5 s.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) async fn encrypt_routes(
    executor: &mut Executor<'_>,
    progress: &mut ProgressReporter,
) -> Result<(), CliError> {
    let forest = &executor.forest;
    let members = &forest.record.members.clone();
    forest.machines()?.reconcile(&forest.record, &[]).await?;
    let is_ready = async |node: &NodeId| {
        let report = forest.report_following(node, &executor.document).await?;
        find_obstacle(&report, members).map_or(Ok(()), |obstacle| Err(MemberGap::pending(obstacle)))
    };
    let wait = MemberWait { members, timeout: HANDSHAKE_TIMEOUT };
    let gaps = wait.until_each(Absence::Unexpected, "shaking hands", progress, is_ready).await;
    if !gaps.is_empty() {
        let message = format!(
            "all other changes were made and the forest works, but its routes stay in plain text: {}",
            describe_gaps(&gaps)
        );
        let next = format!(
            "fix that and run `morpheus node repair {}`, or set engine.encrypt_routes to false if the network between the \
             machines is encrypted already",
            executor.document.forest
        );
        return Err(CliError::new(Reason::RoutesUnencrypted, message).with_next(next));
    }

    executor.sign(|document| document.requires_tunnel = true).await?;
    offer_document(executor, members).await;

    let has_switched = async |node: &NodeId| {
        let report = executor.forest.report_following(node, &executor.document).await?;
        if report.routes_encrypted || members.len() == 1 {
            return Ok(());
        }
        Err(MemberGap::pending("its routes are not in the tunnel yet"))
    };
    let wait = MemberWait { members, timeout: APPLY_TIMEOUT };
    let gaps = wait.until_each(Absence::Unexpected, "encrypting the routes", progress, has_switched).await;
    if !gaps.is_empty() {
        let message =
            format!("not all nodes have confirmed the switch to the tunnel: {}", describe_gaps(&gaps));
        let next = format!("run `morpheus doctor {}`", executor.document.forest);
        return Err(CliError::new(Reason::NotHealthy, message).with_next(next));
    }
    for node in members {
        progress.finish_if_shown(node.as_str(), "routes encrypted");
    }
    Ok(())
}

/// Returns why the routes from the node of `report` to the other `members` would not work in the tunnel.
fn find_obstacle(report: &HealthReport, members: &[NodeId]) -> Option<String> {
    let peers: Vec<_> = members.iter().filter(|node| **node != report.node_id).collect();
    if peers.is_empty() {
        return None;
    }

    let Some(tunnel) = report.tunnel.as_ref().filter(|tunnel| tunnel.state != TunnelState::Off) else {
        return Some("its agent has no tunnel, or its agent.yaml turns it off".to_owned());
    };
    if let Some(error) = &tunnel.error {
        return Some(sanitize::line(&error.message));
    }

    let missing: Vec<_> = peers.into_iter().filter(|node| !tunnel.is_connected_to(node.as_str())).collect();
    if missing.is_empty() {
        return None;
    }
    Some(format!("no handshake with {} on UDP {}", format_node_list(&missing), tunnel.port))
}
