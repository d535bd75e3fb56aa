//! `forest-agent promote`: moves NimsForest to this node. The command writes a promote request to the leader lease
//! stream. The active node sees it, lets NimsForest finish its work in progress, and releases the lease. This node's
//! daemon then takes over.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::{CheckName, HealthReport, Role, Status};
use forest_core::reason::Reason;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::output::{explain, print, print_json};
use super::{CommandResult, Failure, block_on, status};
use crate::cli::Common;
use crate::fault::Fault;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::streams::Stream;
use crate::nimsforest::claim::ledger::{Ledger, Wish};
use crate::nimsforest::machine::ENOUGH;
use crate::nimsforest::streams;
use crate::settings::{EngineKind, Settings};

const PAUSE: Duration = Duration::from_millis(250);
const CONNECT: Duration = Duration::from_secs(2);
/// Maximum wait for leader elections to finish and replicas to catch up.
const PATIENCE: Duration = Duration::from_secs(15);

pub(super) fn run(settings: &Settings, common: &Common, limit: Duration) -> CommandResult {
    let took = block_on(promote(settings, limit))??.map(|took| took.as_secs_f64());
    let node = &settings.node;
    match took {
        _ if common.json => print_json(&json!({"node_id": node, "seconds": took, "error": null})),
        Some(took) => print(&format!("NimsForest is now running on {node} (took {took:.1} s)")),
        None => print(&format!("NimsForest is already running on {node}")),
    }
    Ok(ExitCode::SUCCESS)
}

/// Promotes this node and returns how long that took, or `None` if NimsForest already runs here.
async fn promote(settings: &Settings, limit: Duration) -> Result<Option<Duration>, Failure> {
    if settings.engine.kind != EngineKind::Nimsforest {
        let message =
            format!("nothing to promote: forest {} uses nats-server, which runs on every node", settings.forest);
        return Err(Fault::new(Reason::NotSupported, message).advise("use `promote` only with `engine.kind: nimsforest`").into());
    }
    let begun = Instant::now();
    let report = status::ask(settings).await?;
    if works(&report) {
        return Ok(None);
    }
    let nodes = 1 + report.checks[CheckName::PeersReachable].peers.as_ref().map_or(0, Vec::len);
    if nodes < ENOUGH && report.role != Role::Active {
        return Err(too_few().into());
    }
    let ledger = loop {
        match may_wish(settings).await {
            Ok(ledger) => break ledger,
            Err(fault) if fault.reason == Reason::NotSupported || begun.elapsed() >= PATIENCE.min(limit) => {
                return Err(fault.into());
            }
            Err(_) => sleep(PAUSE).await,
        }
    };
    let mut wish = Wish::of(&ledger, settings.node.as_str());
    let mut why = None;
    while begun.elapsed() < limit {
        if let Ok(report) = status::look(settings).await {
            if works(&report) {
                return Ok(Some(begun.elapsed()));
            }
            if report.role != Role::Active {
                wish.keep_up().await;
            }
            let check = &report.checks[CheckName::EngineProcess];
            why = (report.role == Role::Active).then(|| check.output.clone()).or(why);
        }
        sleep(PAUSE).await;
    }
    wish.take_back().await;
    Err(late(settings, &ledger, limit, why).await)
}

/// Returns whether NimsForest is active and working on the reporting node. Warnings are ignored, except
/// `nimsforest_runtime`.
pub(super) fn works(report: &HealthReport) -> bool {
    let check = &report.checks[CheckName::EngineProcess];
    let half = check.is(Reason::NimsforestRuntime);
    report.role == Role::Active && check.status != Status::Fail && !half
}

/// Checks that this node can be promoted, and returns the lease stream to write the request to.
async fn may_wish(settings: &Settings) -> Result<Ledger, Fault> {
    let me = settings.node.as_str();
    let silent = |err: Unanswered| {
        let message = format!("failed to query NimsForest's streams, which may have lost quorum: {err}");
        Fault::new(Reason::JetstreamNoLeader, message)
    };
    let api = Api::connect(settings.listen.client, CONNECT).await.map_err(|err| {
        Fault::new(Reason::NatsUnreachable, format!("failed to connect to this node's NATS server: {err}"))
    })?;
    let ledger = Ledger::of(api.clone());
    let Some(found) = ledger.read().await.map_err(silent)? else {
        return Err(Fault::new(Reason::EngineStarting, "no node has started NimsForest yet"));
    };
    if found.claim.holder == me {
        return Ok(ledger);
    }
    if found.claim.alone {
        return Err(too_few());
    }
    let contents = streams::look(&api, &streams::KEPT).await.map_err(silent)?;
    let behind = |stream: &&_| is_behind(stream, me);
    if let Some(stream) = contents.streams.iter().find(behind) {
        let message = format!("the replica of stream {} on {me} is not current", stream.name);
        return Err(Fault::new(Reason::MemberNotCurrent, message).advise("retry when it has caught up"));
    }
    if !found.claim.holder.is_empty() {
        explain(&format!("waiting for {} to finish its work in progress and release the leader lease", found.claim.holder));
    }
    Ok(ledger)
}

fn is_behind(stream: &Stream, me: &str) -> bool {
    stream.is_on(me) && !streams::is_current_on(stream, me)
}

fn too_few() -> Fault {
    let message = "NimsForest cannot move to another node in a forest with fewer than three nodes";
    Fault::new(Reason::NotSupported, message).advise("add nodes with `morpheus grow FOREST --nodes 1`")
}

/// Builds the error for a promotion that timed out.
async fn late(settings: &Settings, ledger: &Ledger, limit: Duration, why: Option<String>) -> Failure {
    let me = settings.node.as_str();
    let holder = ledger.read().await.ok().flatten().map(|found| found.claim.holder);
    let now = match holder.as_deref() {
        None => "the leader lease cannot be read".to_owned(),
        Some("") => "the leader lease is free, and a node will acquire it automatically".to_owned(),
        Some(holder) if holder == me => "this node holds the leader lease, and startup continues in the background".to_owned(),
        Some(holder) => format!("{holder} still holds the leader lease"),
    };
    let why = why.map_or(String::new(), |why| format!("; {why}"));
    let seconds = limit.as_secs();
    let error = anyhow!("timed out after {seconds} s waiting for NimsForest to run on {me}: {now}{why}");
    Failure::new(Reason::NotHealthy.code(), error)
}
