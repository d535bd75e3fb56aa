//! NimsForest's part of the health checks. On the active node, `engine:process` passes only if the application works. A
//! running embedded or standby server is not enough.

use forest_core::health::Status;
use forest_core::reason::Reason;

use super::{Sources, failed};
use crate::fault::Fault;
use crate::node::{Finding, Observed};
use crate::settings::EngineKind;
use crate::steps::StepName;

/// NimsForest's fixed monitoring port, on which it listens on all addresses.
const MONITOR: u16 = 8222;
/// Number of consecutive failed runs after which their cause is reported.
const AGAIN: u32 = 2;

/// Returns why NimsForest is not working although an engine process is running. Returns `None` if it works or another
/// node is active.
pub(super) fn ill(sources: &Sources<'_>) -> Option<Finding> {
    let (seen, now) = (sources.seen, sources.now);
    let pid = sources.engine.pid().filter(|_| seen.is_active(sources.settings))?;
    let observed = Observed::Count(pid.into());
    if seen.lives.pid() == Some(pid) {
        // A failure of the part configured in `forest.yaml` is reported as a separate warning.
        let half = seen.lives.said().is_some_and(|said| said.half.is_some());
        let fault = seen.lives.lacks(now).filter(|_| !half)?;
        return Some(Finding::of(Status::Fail, &fault, observed, now).under_way());
    }
    let held = failed(sources, StepName::Engine).filter(|fault| fault.reason != Reason::NimsforestMending);
    if let Some(fault) = held.or_else(|| again(sources)) {
        return Some(Finding::of(Status::Fail, &fault, observed, now));
    }
    let before =
        seen.lives.last.as_ref().map_or(String::new(), |(_, fault)| format!("; previous run: {}", fault.message));
    let message =
        format!("a standby nats-server (pid {pid}) is preparing the store for NimsForest{before}");
    let fault = Fault::new(Reason::NimsforestMending, message).withhold("NimsForest is starting");
    Some(Finding::of(Status::Fail, &fault, observed, now).under_way())
}

/// Explains an unreachable server if `listen.monitor` differs from NimsForest's fixed monitoring port.
pub(super) fn elsewhere(sources: &Sources<'_>, found: &Finding) -> Option<Finding> {
    let port = sources.settings.listen.monitor.port();
    let runs = sources.seen.lives.pid().is_some() && sources.seen.lives.pid() == sources.engine.pid();
    let silent = found.reason == Some(Reason::NatsUnreachable);
    (runs && silent && port != MONITOR).then(|| {
        let message = format!("NimsForest always uses monitoring port {MONITOR}, but listen.monitor is {port}");
        let fault =
            Fault::new(Reason::NatsUnreachable, message).advise("remove listen.monitor from agent.yaml");
        Finding::of(Status::Fail, &fault, found.observed, found.at.unwrap_or(sources.now))
    })
}

/// Returns a fault on the standby node of a two-node forest whose peer is unreachable. There is no automatic failover
/// with two nodes, because a dead peer cannot be distinguished from a network partition.
pub(super) fn without_heir(sources: &Sources<'_>) -> Option<Fault> {
    let silent = sources.observation?.peers.iter().find(|peer| !peer.tcp)?;
    is_one_of_two(sources).then(|| {
        let message = format!(
            "active NimsForest node {} is unreachable, and a two-node forest has no automatic failover",
            silent.node
        );
        Fault::new(Reason::NimsforestNoHeir, message).open()
    })
}

/// Returns whether this node is the standby in a two-node forest.
pub(super) fn is_one_of_two(sources: &Sources<'_>) -> bool {
    let (seen, settings) = (sources.seen, sources.settings);
    let nodes = seen.followed().names().len();
    settings.engine.kind == EngineKind::Nimsforest && !seen.is_active(settings) && nodes == 2
}

/// Returns a fault on the active node if streams have a single replica and would be lost with the node that holds it.
pub(super) fn single(sources: &Sources<'_>) -> Option<Fault> {
    let single = sources.seen.rulings.single();
    let each: Vec<_> = single.iter().map(|(stream, node)| format!("{stream} on {node}")).collect();
    (!each.is_empty()).then(|| {
        let message = format!(
            "streams with only one replica: {}; they scale back up to three once three nodes are available",
            each.join(", ")
        );
        Fault::new(Reason::NimsforestOneCopy, message).withhold("some streams have only one replica")
    })
}

fn again(sources: &Sources<'_>) -> Option<Fault> {
    let lives = &sources.seen.lives;
    let (_, fault) = lives.last.as_ref().filter(|_| lives.failures >= AGAIN)?;
    let message = format!(
        "NimsForest failed {} times in a row and restarts with backoff; a standby nats-server runs \
         in the meantime; {}",
        lives.failures, fault.message
    );
    Some(Fault { message, ..fault.clone() })
}
