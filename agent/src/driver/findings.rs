//! Computes the seven health checks from the reconciler's state. This module reads no clock and does no I/O.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use forest_core::health::{CheckName, Status};
use forest_core::reason::Reason;
use forest_core::secrets::Duty;

use crate::child::{ChildPhase, ChildStatus, SpawnError, SpawnErrorKind};
use crate::driver::machine::{Machine, Standing};
use crate::engine::diagnose::notice;
use crate::fault::Fault;
use crate::node::verdict::{Verdict, jetstream_check, nats_check};
use crate::node::{Finding, Findings, Observation, Observed, Seen};
use crate::removal;
use crate::settings::{EngineKind, Settings};
use crate::steps::StepName;

mod application;

/// Time that a newly started server gets to find a meta leader before quorum may be reported as lost.
const START: Duration = Duration::from_secs(30);

/// Inputs of the health checks.
#[derive(Debug, Clone, Copy)]
pub struct Sources<'a> {
    /// The agent's configuration.
    pub settings: &'a Settings,
    /// State of each step.
    pub machine: &'a Machine,
    /// Observed state of the node and the forest.
    pub seen: &'a Seen,
    /// Status of the engine process.
    pub engine: &'a ChildStatus,
    /// Status of the witness process.
    pub witness: &'a ChildStatus,
    /// Cause of the engine's last exit. The caller computes it, because that may involve looking up the owner of a
    /// port.
    pub diagnosis: Option<&'a Fault>,
    /// Current error from the running engine's log.
    pub complaint: Option<&'a Fault>,
    /// Latest probe result. Its engine data always refers to the running process.
    pub observation: Option<&'a Observation>,
    /// The current time.
    pub now: Instant,
}

/// Computes all health checks.
#[must_use]
pub fn findings(sources: &Sources<'_>) -> Findings {
    Findings::new(|name| match name {
        CheckName::EngineProcess => engine_process(sources),
        CheckName::NatsServer => nats_server(sources),
        CheckName::NatsJetstream => jetstream(sources),
        CheckName::PeersReachable => peers(sources),
        CheckName::RegistryEntry => registry(sources),
        CheckName::ShareMounted => share(sources),
        CheckName::FirewallRules => firewall(sources),
    })
}

fn engine_process(sources: &Sources<'_>) -> Finding {
    let status = sources.engine;
    let pid = status.pid().map_or(Observed::Nothing, |pid| Observed::Count(pid.into()));
    if let Some(finding) = application::ill(sources) {
        return finding;
    }
    if let Some(fault) = ill_process(sources) {
        let severity = if status.pid().is_some() { Status::Warn } else { Status::Fail };
        let finding = Finding::of(severity, &fault, pid, sources.now);
        return if is_due(sources, &fault) { finding.under_way() } else { finding };
    }
    match status.pid() {
        Some(pid) => {
            let how =
                if status.adopted { "adopted from the previous agent" } else { "started by this agent" };
            let kind = sources.settings.engine.kind;
            let text = if kind == EngineKind::Nimsforest && sources.seen.runs_server(sources.settings) {
                let alone = application::is_one_of_two(sources);
                let heir = if alone { "; a two-node forest has no automatic failover" } else { "" };
                format!(
                    "standby nats-server is running (pid {pid}, {how}); another node runs NimsForest{heir}"
                )
            } else {
                format!("{} is running (pid {pid}, {how})", kind.as_str())
            };
            Finding::pass(Observed::Count(pid.into()), text, sources.now)
        }
        None if sources.machine.record(StepName::Engine).is_none_or(|record| record.seen.is_none()) => {
            Finding::starting()
        }
        None => {
            let fault = Fault::new(Reason::EngineStarting, "the engine has not started yet");
            Finding::of(Status::Fail, &fault, Observed::Nothing, sources.now).under_way()
        }
    }
}

/// Returns the fault of the engine process, preferring the most direct cause.
fn ill_process(sources: &Sources<'_>) -> Option<Fault> {
    let status = sources.engine;
    if status.ignores_term && matches!(status.phase, ChildPhase::Stopping { .. }) {
        let message = "the engine is still running after SIGTERM";
        return Some(Fault::new(Reason::EngineIgnoresTerm, message));
    }
    if status.pid().is_some() {
        if status.log_flood {
            let message = "the engine is flooding its log; the oldest output is dropped";
            return Some(Fault::new(Reason::EngineLogFlood, message));
        }
        // The engine keeps running, but the steps that it depends on may have failed since it started.
        let steps =
            [StepName::Address, StepName::NodeInfo, StepName::DataDir, StepName::Binaries, StepName::Engine];
        let of_steps = || steps.into_iter().find_map(|step| failed(sources, step));
        let notice = || notice(&status.telling).or_else(|| application::without_heir(sources));
        return ailing(sources).or_else(|| sources.complaint.cloned()).or_else(of_steps).or_else(notice);
    }
    if let Some(since) = &sources.seen.removed {
        return Some(removal::fault(sources.settings, since));
    }
    if let ChildPhase::Stopping { reason, .. } = &status.phase {
        return Some(match reason {
            Some(reason) => {
                Fault::new(Reason::EngineStopped, format!("the engine is being stopped: {reason}"))
            }
            None => Fault::new(Reason::EngineStarting, "the engine is being restarted"),
        });
    }
    let of_step = |step| fault_of(sources, step);
    of_step(StepName::DataDir)
        .or_else(|| of_step(StepName::Binaries))
        .or_else(|| sources.diagnosis.cloned())
        .or_else(|| of_step(StepName::Engine).map(|fault| nearer(sources, &fault)))
        .or_else(|| failed(sources, StepName::NodeInfo))
        .or_else(|| of_step(StepName::Address))
}

/// Returns the fault of a hung engine. If something prevents its restart, that is reported instead.
fn ailing(sources: &Sources<'_>) -> Option<Fault> {
    let ailing = sources.seen.ailing?;
    let held = failed(sources, StepName::Engine).filter(|fault| fault.reason == Reason::EngineHung);
    Some(held.unwrap_or_else(|| ailing.fault(sources.settings.hung_after)))
}

/// Returns the fault of a step that is drifted or pending.
fn fault_of(sources: &Sources<'_>, step: StepName) -> Option<Fault> {
    match &sources.machine.record(step)?.standing {
        Standing::Differs(fault) | Standing::Due(fault) => Some(fault.clone()),
        _ => None,
    }
}

/// Returns whether `fault` belongs to a pending step, which the agent is about to fix.
fn is_due(sources: &Sources<'_>, fault: &Fault) -> bool {
    let standings = StepName::ALL.into_iter().filter_map(|step| sources.machine.record(step));
    standings.into_iter().any(|record| matches!(&record.standing, Standing::Due(due) if due == fault))
}

/// Returns the fault of a step that the agent cannot fix right now. Pending steps are excluded.
fn failed(sources: &Sources<'_>, step: StepName) -> Option<Fault> {
    match &sources.machine.record(step)?.standing {
        Standing::Differs(fault) => Some(fault.clone()),
        _ => None,
    }
}

/// Checks the server, and whether clients can reach it on the ports that they use.
fn nats_server(sources: &Sources<'_>) -> Finding {
    let found = nats(sources, nats_check);
    let found = application::elsewhere(sources, &found).unwrap_or(found);
    match sources.observation.and_then(|observation| observation.shut.as_ref()) {
        Some(why) if found.status == Status::Pass => {
            let message = format!("cannot listen for clients on {why}");
            let fault = Fault::new(Reason::EnginePortTaken, message);
            Finding::of(Status::Warn, &fault, found.observed, found.at.unwrap_or(sources.now))
        }
        _ => closed_to_outside(sources, &found).unwrap_or(found),
    }
}

/// Returns a warning if the server is healthy but external clients cannot connect.
fn closed_to_outside(sources: &Sources<'_>, found: &Finding) -> Option<Finding> {
    let fault = fault_of(sources, StepName::Front).filter(|_| found.status == Status::Pass)?;
    let finding = Finding::of(Status::Warn, &fault, found.observed, found.at.unwrap_or(sources.now));
    Some(if is_due(sources, &fault) { finding.under_way() } else { finding })
}

/// Checks JetStream and the state of the meta group.
fn jetstream(sources: &Sources<'_>) -> Finding {
    if sources.engine.pid().is_some() && sources.observation.is_some_and(|seen| seen.engine.is_none()) {
        let fault = Fault::new(Reason::EngineStarting, "the engine has started but has not been probed yet");
        return Finding::of(Status::Warn, &fault, Observed::Nothing, sources.now).under_way();
    }
    let found = nats(sources, jetstream_check).at_most_warn_unless_starting();
    let fault = match found.reason {
        // Without a leader, a fault that keeps the witness from running is the more direct cause.
        Some(Reason::JetstreamNoLeader) => witness_ill(sources)
            .filter(|fault| fault.reason != Reason::WitnessDown)
            .or_else(|| quorum_lost(sources)),
        None => leaving(sources)
            .or_else(|| fault_of(sources, StepName::TakeOver))
            .or_else(|| application::single(sources))
            .or_else(|| outsider(sources))
            .or_else(|| suspects(sources))
            .or_else(|| witness_ill(sources)),
        Some(_) => None,
    };
    // Use the leader's member count, because a stale follower may still count removed members.
    let group = sources.seen.view.group.as_ref().filter(|_| found.status != Status::Fail);
    let members = group.and_then(|group| u64::try_from(group.members.len()).ok());
    let observed = members.map_or(found.observed, Observed::Count);
    match fault {
        Some(fault) => {
            let lost = fault.reason == Reason::MemberNotCurrent;
            let not_current = if lost { not_current(sources) } else { Vec::new() };
            let finding = Finding::of(Status::Warn, &fault, observed, found.at.unwrap_or(sources.now));
            Finding { not_current, ..finding }
        }
        None => Finding { observed, ..found },
    }
}

/// Returns the fault of the leave step, which is set while this node is involved in a node's departure.
fn leaving(sources: &Sources<'_>) -> Option<Fault> {
    fault_of(sources, StepName::Leave)
}

/// Returns a fault if too few members are reachable to elect a meta leader. Call this only when there is no leader.
fn quorum_lost(sources: &Sources<'_>) -> Option<Fault> {
    let (view, observation) = (&sources.seen.view, sources.observation?);
    let begun = sources.seen.leaderless.map(|(_, since)| sources.now.saturating_duration_since(since));
    if begun.is_some_and(|begun| begun < START) {
        return None;
    }
    let reachable: Vec<&str> =
        observation.peers.iter().filter(|peer| peer.tcp).map(|peer| peer.node.as_str()).collect();
    let me = sources.settings.node.as_str();
    let witness = match duty(sources) {
        Some(duty) if duty.node == me => sources.witness.pid().is_some(),
        Some(duty) => reachable.contains(&duty.node.as_str()),
        None => false,
    };
    let here = u64::try_from(1 + reachable.len() + usize::from(witness)).unwrap_or(u64::MAX);
    (view.size > 0 && here * 2 <= view.size).then(|| {
        let message =
            format!("no quorum: only {here} of {} meta group members are reachable", view.size);
        Fault::new(Reason::QuorumLost, message).open()
    })
}

/// Returns a fault if the server appears healthy but is not a member of the meta group. A leader does not readmit a
/// server within five minutes of its peer-remove.
fn outsider(sources: &Sources<'_>) -> Option<Fault> {
    let (group, me) = (sources.seen.view.group.as_ref()?, sources.settings.node.as_str());
    let is_counted = group.members.iter().any(|member| member.name == me);
    (sources.settings.engine.kind == EngineKind::NatsServer && !is_counted).then(|| {
        let message = format!("this node is not yet a member of the meta group led by {}", group.leader);
        Fault::new(Reason::NotMember, message).open()
    })
}

/// Returns a fault if the meta leader reports members as not current, which is the first reliable sign of a dead node.
fn suspects(sources: &Sources<'_>) -> Option<Fault> {
    let (group, behind) = (sources.seen.view.group.as_ref()?, not_current(sources).join(", "));
    (!behind.is_empty()).then(|| {
        let message = format!("meta leader {} reports these members as not current: {behind}", group.leader);
        Fault::new(Reason::MemberNotCurrent, message).open()
    })
}

fn not_current(sources: &Sources<'_>) -> Vec<String> {
    let members = sources.seen.view.group.iter().flat_map(|group| &group.members);
    members.filter(|member| !member.current).map(|member| member.name.clone()).collect()
}

/// Returns the fault of the witness assigned to this node: it is not running, or it holds a stream replica.
fn witness_ill(sources: &Sources<'_>) -> Option<Fault> {
    let duty = duty(sources).filter(|duty| duty.node == sources.settings.node.as_str())?;
    let of_step = fault_of(sources, StepName::Witness);
    if sources.witness.pid().is_some() {
        return of_step.filter(|fault| fault.reason == Reason::StreamOnWitness);
    }
    let wanted = sources.machine.stands(StepName::Witness);
    if let Some(SpawnError { kind: SpawnErrorKind::Withheld(reason), message }) = &sources.witness.spawn_error
    {
        return Some(Fault::new(*reason, format!("cannot start witness {}: {message}", duty.name)));
    }
    let down = || {
        let exit = sources.witness.last_exit.as_ref();
        let how = exit.map_or(String::new(), |exit| format!(" (exited at {})", exit.time));
        Fault::new(Reason::WitnessDown, format!("witness {} is not running{how}", duty.name))
    };
    // A NimsForest that started without a cluster needs no witness.
    let alone =
        sources.settings.engine.kind == EngineKind::Nimsforest && sources.seen.view.cluster.is_empty();
    of_step.filter(|fault| fault.reason != Reason::WitnessDown).or_else(|| (wanted && !alone).then(down))
}

fn duty<'a>(sources: &Sources<'a>) -> Option<&'a Duty> {
    sources.seen.record()?.witness.as_ref()
}

fn nats(sources: &Sources<'_>, judge: fn(&crate::node::EngineObservation) -> Verdict) -> Finding {
    let observed = sources.observation.and_then(|seen| Some((seen.engine.as_ref()?, seen.at)));
    match observed {
        Some((engine, at)) => {
            let verdict = judge(engine);
            let value = measured(&verdict);
            match verdict.reason {
                None => Finding::pass(value, verdict.text, at),
                Some(reason) => Finding::of(verdict.status, &Fault::new(reason, verdict.text), value, at),
            }
        }
        None if sources.engine.pid().is_none() => {
            let fault = Fault::new(Reason::NatsUnreachable, "the engine is not running");
            Finding::of(Status::Fail, &fault, Observed::Nothing, sources.now)
        }
        None => Finding::starting(),
    }
}

fn measured(verdict: &Verdict) -> Observed {
    match (verdict.value.as_u64(), verdict.value.as_f64()) {
        (Some(count), _) => Observed::Count(count),
        (None, Some(ms)) => Observed::Millis(ms),
        (None, None) => Observed::Nothing,
    }
}

fn peers(sources: &Sources<'_>) -> Finding {
    let Some(observation) = sources.observation else {
        return Finding::starting();
    };
    let peers = &observation.peers;
    let reachable = peers.iter().filter(|peer| peer.tcp).count();
    let observed = Observed::Count(u64::try_from(reachable).unwrap_or(u64::MAX));
    let list = |wanted: fn(&crate::node::Peer) -> bool| {
        let names: Vec<_> = peers.iter().filter(|peer| wanted(peer)).map(|peer| peer.node.as_str()).collect();
        names.join(", ")
    };
    let silent = list(|peer| !peer.tcp && peer.sees.is_none());
    let routeless = list(|peer| peer.tcp && !peer.route);
    let left_out = left_out(sources);
    let beside = left_out.as_ref().map_or(String::new(), |left_out| format!("; {left_out}"));
    let warn = |reason, message| {
        Finding::of(Status::Warn, &Fault::new(reason, message).open(), observed, observation.at)
    };
    let finding = if !silent.is_empty() {
        warn(Reason::PeerUnreachable, format!("unreachable peers: {silent}{beside}"))
    } else if let Some(fault) = shut_out(peers) {
        Finding::of(Status::Warn, &fault, observed, observation.at)
    } else if !routeless.is_empty() {
        warn(Reason::PeerNoRoute, format!("no route to {routeless}{beside}"))
    } else if let Some(left_out) = left_out {
        warn(Reason::PeersNotFollowed, left_out)
    } else if peers.is_empty() {
        Finding::pass(observed, "no other nodes in this forest", observation.at)
    } else {
        let text = match peers.len() {
            1 => "the only peer is reachable".to_owned(),
            count => format!("all {count} peers are reachable"),
        };
        Finding::pass(observed, text, observation.at)
    };
    Finding { peers: Some(peers.clone()), ..finding }
}

/// Returns a fault if peers see this node connect from an address that is not in its registry entry.
fn shut_out(peers: &[crate::node::Peer]) -> Option<Fault> {
    let strict = peers.iter().filter_map(|peer| Some((peer.node.as_str(), peer.sees?.to_string())));
    let (names, from): (Vec<_>, BTreeSet<_>) = strict.unzip();
    if names.is_empty() {
        return None;
    }
    let (names, from) = (names.join(", "), from.into_iter().collect::<Vec<_>>().join(", "));
    let message =
        format!("this node is blocked by {names}: its source address {from} is not in its registry entry");
    let public = format!("this node connects to {names} from an address that is not in its registry entry");
    Some(Fault::new(Reason::PeerSeesOtherAddress, message).withhold(public))
}

/// Describes the registry entries of this forest that are not used as peers.
fn left_out(sources: &Sources<'_>) -> Option<String> {
    let left_out = &sources.seen.followed().left_out;
    (left_out.count > 0).then(|| format!("some registry entries are ignored: {left_out}"))
}

fn registry(sources: &Sources<'_>) -> Finding {
    let read = sources.seen.registry.as_ref().and_then(|read| read.at);
    let observed = read.map_or(Observed::Nothing, Observed::Since);
    let Some(record) = sources.machine.record(StepName::Registry) else {
        return Finding::starting();
    };
    let at = record.seen.unwrap_or(sources.now);
    match &record.standing {
        Standing::Unknown => Finding::starting(),
        Standing::Stands(_) if !sources.seen.corrupt_copies.is_empty() => {
            let copies = &sources.seen.corrupt_copies;
            let last = copies.last().map_or("", String::as_str);
            let others = match copies.len() - 1 {
                0 => String::new(),
                count => format!(" ({count} older corrupt files are next to it)"),
            };
            let message = format!(
                "the registry was corrupt and has been repaired; the corrupt file was saved as {last}{others}"
            );
            Finding::of(Status::Warn, &Fault::new(Reason::RegistryQuarantined, message), observed, at)
        }
        Standing::Stands(detail) => match fault_of(sources, StepName::Secrets) {
            Some(fault) => Finding::of(Status::Warn, &fault, observed, at),
            None => Finding::pass(observed, detail.clone(), at),
        },
        Standing::Due(fault) => Finding::of(Status::Warn, fault, observed, at).under_way(),
        Standing::Differs(fault) => Finding::of(Status::Warn, &nearer(sources, fault), observed, at),
        Standing::Held(holder) => match held_by(sources, *holder) {
            Some(fault) => Finding::of(Status::Warn, &fault, observed, at),
            None => Finding::starting(),
        },
    }
}

/// If `fault` only reports missing secrets, returns the fault that explains why they are missing. Otherwise returns
/// `fault`.
fn nearer(sources: &Sources<'_>, fault: &Fault) -> Fault {
    let waits = fault.reason == Reason::SecretsMissing;
    let cause = waits.then(|| failed(sources, StepName::Secrets)).flatten();
    cause.unwrap_or_else(|| fault.clone())
}

/// Returns the fault of the step `blocker`, which blocks another step. Returns `None` if it has not been checked yet.
fn held_by(sources: &Sources<'_>, holder: StepName) -> Option<Fault> {
    match &sources.machine.record(holder)?.standing {
        Standing::Differs(fault) | Standing::Due(fault) => {
            let message = format!("blocked by step {}: {}", holder.as_str(), fault.message);
            Some(Fault { message, public: None, ..fault.clone() })
        }
        _ => None,
    }
}

fn share(sources: &Sources<'_>) -> Finding {
    let Some(record) = sources.machine.record(StepName::Share) else {
        return Finding::starting();
    };
    let latency =
        sources.seen.share_latency.map_or(Observed::Nothing, |t| Observed::Millis(t.as_secs_f64() * 1e3));
    let at = record.seen.unwrap_or(sources.now);
    if sources.settings.share.is_none() {
        // The registry check covers a plain directory. There is no share that could fail.
        return Finding::pass(Observed::Nothing, "no share configured", sources.now);
    }
    match &record.standing {
        Standing::Unknown | Standing::Held(_) => Finding::starting(),
        Standing::Stands(detail) => Finding::pass(latency, detail.clone(), at),
        Standing::Due(fault) => Finding::of(Status::Warn, fault, Observed::Nothing, at).under_way(),
        Standing::Differs(fault) => Finding::of(Status::Warn, fault, Observed::Nothing, at),
    }
}

fn firewall(sources: &Sources<'_>) -> Finding {
    let Some(record) = sources.machine.record(StepName::Firewall) else {
        return Finding::starting();
    };
    let at = record.seen.unwrap_or(sources.now);
    let rules = sources.seen.firewall_rules.map_or(Observed::Nothing, Observed::Count);
    match &record.standing {
        Standing::Unknown | Standing::Held(_) => Finding::starting(),
        Standing::Stands(detail) => Finding::pass(rules, detail.clone(), at),
        Standing::Due(fault) => Finding::of(Status::Warn, fault, rules, at).under_way(),
        Standing::Differs(fault) => Finding::of(Status::Warn, fault, rules, at),
    }
}

impl Finding {
    /// Caps the status at a warning, because only two checks may fail. The exception is startup, when all checks fail
    /// until they have run.
    fn at_most_warn_unless_starting(self) -> Self {
        if self.reason == Some(Reason::Starting) { self } else { self.at_most_warn() }
    }
}

#[cfg(test)]
mod tests;
