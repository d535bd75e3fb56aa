//! `forest-agent restart --accept-empty-store`: the operator confirms that the node's store is permanently lost. The
//! node rejoins its forest with an empty store under its old name. Streams that had no other replica are recreated
//! empty.

use std::process::ExitCode;
use std::time::Duration;

use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::output::RestartOutput;
use forest_core::reason::Reason;
use jiff::Timestamp;
use tokio::time::{Instant, sleep};

use super::output::{print, print_diagnostic, print_json};
use super::restart::{format_text, wait_until_healthy};
use super::{AgentCliCommandError, CommandResult, block_on, status};
use crate::cli::CommonArgs;
use crate::cluster::store_identity::NodeStoreIdentityChecker;
use crate::config::AgentSettings;
use crate::fault::Fault;
use crate::nats::monitor::MonitoringClient;

/// Timeout of a request to the engine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of seconds that the stream list must stay unchanged to count as complete. Streams appear one by one as the
/// meta leader assigns them.
const STABLE_POLLS_THRESHOLD: u32 = 10;
/// Maximum wait for a peer to be reported reachable. The agent probes its peers every few seconds, or less often on a
/// busy machine.
const PEER_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn run(settings: &AgentSettings, common: &CommonArgs, timeout: Duration) -> CommandResult {
    let (report, lost_streams) = block_on(reset_store(settings, timeout))??;
    if common.json {
        print_json(&RestartOutput { lost: Some(lost_streams), ..RestartOutput::from(&report) });
    } else {
        print(&format_text(&report));
        if !lost_streams.is_empty() {
            let lost_streams = lost_streams.join(", ");
            print(&format!("these streams had no other replica and are now empty: {lost_streams}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn reset_store(
    settings: &AgentSettings,
    timeout: Duration,
) -> Result<(HealthReport, Vec<String>), AgentCliCommandError> {
    let store_identity = NodeStoreIdentityChecker::new(settings);
    let deadline = Instant::now() + timeout;
    let report = status::fetch_report(settings).await?;
    match store_identity.check() {
        Ok(_) if store_identity.loss_accepted_at().is_none() => {
            print_diagnostic(
                "this node's store still exists, so there is no loss to accept; nothing was changed",
            );
            return Ok((report, Vec::new()));
        }
        // A previous run of this command was interrupted.
        Ok(_) => {}
        Err(fault) if fault.reason == Reason::StoreMissing => {
            if !is_any_peer_reachable(settings, &report).await? {
                let message = format!(
                    "cannot rejoin with an empty store: no other node of forest {} is reachable; nothing \
                     was changed",
                    settings.forest
                );
                return Err(Fault::new(Reason::FounderLost, message).into());
            }
            store_identity.accept_loss()?;
            print_diagnostic("starting the node with an empty store");
        }
        Err(fault) => return Err(fault.into()),
    }
    let report = wait_until_healthy(settings, &report, deadline, || true).await?;
    let lost_streams = match store_identity.loss_accepted_at() {
        Some(accepted_at) => find_lost_streams(settings, accepted_at).await?,
        None => Vec::new(),
    };
    store_identity.mark_loss_reported()?;
    Ok((report, lost_streams))
}

/// Returns whether any peer is reachable. Retries, because a busy or newly started agent may not have probed all peers
/// yet.
async fn is_any_peer_reachable(
    settings: &AgentSettings,
    report: &HealthReport,
) -> Result<bool, AgentCliCommandError> {
    let has_reachable_peer = |report: &HealthReport| {
        report.checks[HealthCheckName::PeersReachable].peers.iter().flatten().any(|peer| peer.tcp)
    };
    let mut is_reachable = has_reachable_peer(report);
    let deadline = Instant::now() + PEER_WAIT_TIMEOUT;
    while !is_reachable && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        is_reachable = has_reachable_peer(&status::fetch_report(settings).await?);
    }
    Ok(is_reachable)
}

/// Returns the streams whose only replica was in the lost store: the single-replica streams on this node that were
/// created before the operator accepted the loss.
async fn find_lost_streams(
    settings: &AgentSettings,
    accepted_at: Timestamp,
) -> Result<Vec<String>, AgentCliCommandError> {
    let to_error = |err: anyhow::Error| AgentCliCommandError::new(Reason::NatsUnreachable, err);
    let monitor = MonitoringClient::new(REQUEST_TIMEOUT).map_err(|err| to_error(err.into()))?;
    let mut lost_streams = Vec::new();
    let mut stable_polls = 0;
    while stable_polls < STABLE_POLLS_THRESHOLD {
        let streams =
            monitor.streams_with_config(settings.listen.monitor).await.map_err(|err| to_error(err.into()))?;
        let single_replica = streams.into_iter().filter(|stream| stream.replicas <= 1);
        let preexisting =
            single_replica.filter(|stream| stream.created.is_none_or(|created| created < accepted_at));
        let mut names: Vec<_> = preexisting.map(|stream| stream.name).collect();
        names.sort();
        stable_polls = if names == lost_streams { stable_polls + 1 } else { 0 };
        lost_streams = names;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(lost_streams)
}
