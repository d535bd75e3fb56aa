//! Publishes the reconciler's state as the snapshot, events, systemd's status line and log messages.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::{CheckName, Role, Status};
use tokio::sync::watch;

use crate::driver::findings::{Sources, findings};
use crate::driver::voice::{Line, Voice};
use crate::firewall::policy::peers;
use crate::node::{EngineView, Events, Finding, Findings, Observation, Onward, Snapshot};
use crate::settings::EngineKind;
use crate::steps::StepName;
use crate::systemd;

/// Step name that `/health` shows while the child processes are being stopped.
pub(super) const STOPPING: &str = "stopping";

/// Publisher of the reconciler's state. It emits events, log messages and status lines only for changes.
pub(super) struct Publisher {
    snapshots: watch::Sender<Arc<Snapshot>>,
    systemd: systemd::Notifier,
    status: String,
    voice: Voice,
    /// Whether, at the previous publish, the founder was waiting for the nodes that were planted with it.
    was_pairing: bool,
}

impl Publisher {
    pub(super) fn new(snapshots: watch::Sender<Arc<Snapshot>>, systemd: systemd::Notifier) -> Self {
        Self { snapshots, systemd, status: String::new(), voice: Voice::default(), was_pairing: false }
    }

    /// Publishes the current state. `step_override` replaces the step name during shutdown.
    pub(super) fn publish(&mut self, sources: &Sources<'_>, ending: Option<&'static str>) {
        let found = findings(sources);
        let last = Arc::clone(&self.snapshots.borrow());
        let mut events = last.events.clone();
        self.say_changes(&last.findings, &found, &mut events, sources.now);
        self.say_fallback(sources, &mut events);
        let step = ending.unwrap_or_else(|| step(sources, &found));
        if step != last.step {
            let status = if step == "ready" { "pass" } else { "info" };
            events.push(step, status, None, "the node reached this step");
        }
        let status = systemd::status_text(step, &found);
        if status != self.status {
            self.systemd.status(&status);
            self.status = status;
        }
        let engine = sources.engine;
        let version = sources.observation.and_then(Observation::version);
        let load = sources.observation.map(Observation::load).unwrap_or_default();
        let mut hour = last.engine.hour.clone();
        hour.see(load.cpu_percent, sources.now);
        let snapshot = Snapshot {
            beat: sources.now,
            address: sources.seen.address,
            step,
            engine: EngineView {
                kind: sources.settings.engine.kind.as_str(),
                version: version.or_else(|| last.engine.version.clone()),
                pid: engine.pid(),
                restarts: engine.restarts,
                last_exit: engine.last_exit.clone(),
                log_tail: engine.log_tail.iter().cloned().collect(),
                load,
                hour,
            },
            role: role(sources),
            onward: onward(sources),
            rotation: sources.seen.carried(),
            findings: found,
            encrypted: sources.seen.encrypts,
            leader: sources.seen.view.own_leader.clone(),
            founder: founded(sources),
            witness: sources.seen.witness.pid.is_some(),
            jetstream: sources.observation.and_then(|observation| observation.jetstream.clone()),
            certificate: sources.seen.certificate.clone(),
            outside: sources.seen.outside.clone(),
            peer_ips: peers(&sources.seen.followed()).into_iter().collect(),
            events,
            ..(*last).clone()
        };
        self.snapshots.send_replace(Arc::new(snapshot));
    }

    fn say_changes(&mut self, last: &Findings, found: &Findings, events: &mut Events, now: Instant) {
        for ((key, old), (_, new)) in last.iter().into_iter().zip(found.iter()) {
            if let Some(line) = self.voice.hear(key, old, new, now) {
                said(key, new, line);
            }
            if (old.status, old.reason) != (new.status, new.reason) {
                events.push(key.as_str(), status_word(new), new.reason, &new.output);
            }
        }
    }

    fn say_fallback(&mut self, sources: &Sources<'_>, events: &mut Events) {
        let Some(record) = sources.seen.record() else { return };
        if std::mem::replace(&mut self.was_pairing, record.is_pairing) && record.witness.is_some() {
            let message = format!(
                "timed out waiting for the other initial nodes; {} bootstraps the meta group with a witness",
                record.founder
            );
            events.push(StepName::Witness.as_str(), "info", None, &message);
        }
    }

    /// Records the outcome and duration of an apply in the step statistics.
    pub(super) fn acted(&self, step: StepName, is_done: bool, took: Duration) {
        self.snapshots
            .send_modify(|snapshot| Arc::make_mut(snapshot).acts.count(step.as_str(), is_done, took));
    }

    /// Records an event for an action of the agent itself.
    pub(super) fn event(&self, step: &str, message: &str) {
        self.snapshots.send_modify(|snapshot| Arc::make_mut(snapshot).events.push(step, "info", None, message));
    }
}

/// Returns the name of the node's current step. It is `ready` only if all steps are in sync and no fatal check fails.
fn step(sources: &Sources<'_>, found: &Findings) -> &'static str {
    let serves = found.iter().iter().all(|(name, found)| !name.is_fatal() || found.status != Status::Fail);
    match sources.machine.current() {
        Some(step) => step.as_str(),
        None if serves => "ready",
        None => StepName::Engine.as_str(),
    }
}

/// Returns the proxy target: the random client port of a running NimsForest. Returns `None` for a standby server, which
/// listens on the configured port.
fn onward(sources: &Sources<'_>) -> Option<Onward> {
    let is_nimsforest = sources.settings.engine.kind == EngineKind::Nimsforest;
    let pid = sources.engine.pid().filter(|_| is_nimsforest)?;
    let observation = sources.observation.filter(|observation| observation.pid == Some(pid))?;
    let at = observation.client_at()?;
    (at.port() != sources.settings.listen.client.port()).then_some(Onward { pid, at })
}

/// Returns this node's NimsForest role. A node that runs NimsForest is active, even if a newly started agent has not
/// read the leader lease yet.
fn role(sources: &Sources<'_>) -> Role {
    let seen = sources.seen;
    let runs_it = |pid| seen.runs == Some((pid, EngineKind::Nimsforest)) || seen.is_active(sources.settings);
    match (sources.settings.engine.kind, sources.engine.pid()) {
        (EngineKind::Nimsforest, Some(pid)) if runs_it(pid) => Role::Active,
        (EngineKind::Nimsforest, Some(_)) => Role::Standby,
        _ => Role::None,
    }
}

/// Returns whether this node bootstrapped its cluster.
fn founded(sources: &Sources<'_>) -> bool {
    let record = sources.seen.record();
    record.is_some_and(|record| record.founder == sources.settings.node.as_str())
}

fn said(key: CheckName, finding: &Finding, line: Line) {
    match line {
        Line::Passes => tracing::info!("{key} passes: {}", finding.output),
        Line::Quiet(reason) => tracing::info!(reason = reason.code(), "{key}: {}", finding.output),
        Line::Warning(reason) => tracing::warn!(reason = reason.code(), "{key}: {}", finding.output),
    }
}

fn status_word(finding: &Finding) -> &'static str {
    match finding.status {
        Status::Pass => "pass",
        Status::Warn => "warn",
        Status::Fail => "fail",
    }
}
