//! `forest-agent restart --accept-empty-store`: the operator confirms that the node's store is permanently lost. The
//! node rejoins its forest with an empty store under its old name. Streams that had no other replica are recreated
//! empty.

use std::process::ExitCode;
use std::time::Duration;

use forest_core::health::{CheckName, HealthReport};
use forest_core::reason::Reason;
use jiff::Timestamp;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::output::{explain, print, print_json};
use super::restart::{as_json, in_words, until_well};
use super::{CommandResult, Failure, block_on, status};
use crate::cli::Common;
use crate::cluster::own_store::OwnStore;
use crate::fault::Fault;
use crate::jetstream::monitor::Monitor;
use crate::settings::Settings;

/// Timeout of a request to the engine.
const DEADLINE: Duration = Duration::from_secs(5);
/// Number of seconds that the stream list must stay unchanged to count as complete. Streams appear one by one as the
/// meta leader assigns them.
const SETTLED: u32 = 10;
/// Maximum wait for a peer to be reported reachable. The agent probes its peers every few seconds, or less often on a
/// busy machine.
const OTHERS: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);

pub(super) fn run(settings: &Settings, common: &Common, limit: Duration) -> CommandResult {
    let (report, lost) = block_on(begin(settings, limit))??;
    if common.json {
        let mut told = as_json(&report);
        told["lost"] = json!(lost);
        print_json(&told);
    } else {
        print(&in_words(&report));
        if !lost.is_empty() {
            let lost = lost.join(", ");
            print(&format!("these streams had no other replica and are now empty: {lost}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn begin(settings: &Settings, limit: Duration) -> Result<(HealthReport, Vec<String>), Failure> {
    let (own, until) = (OwnStore::new(settings), Instant::now() + limit);
    let report = status::ask(settings).await?;
    match own.check() {
        Ok(_) if own.accepted().is_none() => {
            explain("this node's store still exists, so there is no loss to accept; nothing was changed");
            return Ok((report, Vec::new()));
        }
        // A previous run of this command was interrupted.
        Ok(_) => {}
        Err(fault) if fault.reason == Reason::StoreMissing => {
            if !is_anybody_there(settings, &report).await? {
                let message = format!(
                    "cannot rejoin with an empty store: no other node of forest {} is reachable; nothing \
                     was changed",
                    settings.forest
                );
                return Err(Fault::new(Reason::FounderLost, message).into());
            }
            own.accept_loss()?;
            explain("starting the node with an empty store");
        }
        Err(fault) => return Err(fault.into()),
    }
    let report = until_well(settings, &report, until, || true).await?;
    let lost = match own.accepted() {
        Some(accepted) => lost(settings, accepted).await?,
        None => Vec::new(),
    };
    own.settle()?;
    Ok((report, lost))
}

/// Returns whether any peer is reachable. Retries, because a busy or newly started agent may not have probed all peers
/// yet.
async fn is_anybody_there(settings: &Settings, report: &HealthReport) -> Result<bool, Failure> {
    let answers = |report: &HealthReport| {
        report.checks[CheckName::PeersReachable].peers.iter().flatten().any(|peer| peer.tcp)
    };
    let (mut there, until) = (answers(report), Instant::now() + OTHERS);
    while !there && Instant::now() < until {
        sleep(PAUSE).await;
        there = answers(&status::ask(settings).await?);
    }
    Ok(there)
}

/// Returns the streams whose only replica was in the lost store: the single-replica streams here that were created
/// before the loss was accepted.
async fn lost(settings: &Settings, accepted: Timestamp) -> Result<Vec<String>, Failure> {
    let failed = |err: anyhow::Error| Failure::new(Reason::NatsUnreachable.code(), err);
    let monitor = Monitor::new(DEADLINE).map_err(|err| failed(err.into()))?;
    let (mut lost, mut same) = (Vec::new(), 0);
    while same < SETTLED {
        let held = monitor.streams(settings.listen.monitor).await.map_err(|err| failed(err.into()))?;
        let alone = held.into_iter().filter(|stream| stream.replicas <= 1);
        let older = alone.filter(|stream| stream.created.is_none_or(|created| created < accepted));
        let mut names: Vec<_> = older.map(|stream| stream.name).collect();
        names.sort();
        same = if names == lost { same + 1 } else { 0 };
        lost = names;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(lost)
}
