//! Decides the next action for the engine from the desired state, the actual state and the previous actions. Pure.
//!
//! A server is reloaded only after it has responded, because the signal kills a server that is still starting. It is
//! not reloaded if it is known to have the configuration already, or only to change the URLs of established routes
//! ([`routes`]).

use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::version::Version;
use jiff::{SignedDuration, Timestamp};

use super::renewal::Renewal;
use super::swap;
use super::wanted::{Run, Wanted};
use crate::cluster::marker::Phase;
use crate::cluster::renewal;
use crate::engine::nats_config::Config;
use crate::engine::planned::Planned;
use crate::engine::routes;
use crate::engine::started::Started;
use crate::fault::Fault;
use crate::node::{ChildView, Limits};
use crate::settings::EngineKind;
use crate::steps::Verdict;

/// Allowance for file timestamps, which lag behind the clock by a few milliseconds.
pub(super) const FILE_CLOCK: SignedDuration = SignedDuration::from_millis(50);
/// Minimum delay before another reload for an unreachable JetStream API. It lets the next probes show whether the last
/// reload helped.
const RELOAD_PAUSE: Duration = Duration::from_secs(10);

/// In-memory record of the step's previous actions.
#[derive(Clone, Default)]
pub(super) struct Memory {
    asked: Option<Asked>,
    /// The pid and configuration of the last confirmed configuration load.
    loaded: Option<(u32, Config)>,
    /// Time of the last reload signal.
    signalled: Option<Instant>,
    /// Pid of the server whose routes were switched to the new password.
    renewed: Option<u32>,
    /// Pid and time of the last request to switch between NimsForest and the standby server.
    made_way: Option<(u32, Instant)>,
}

/// A request sent to the supervisor.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Asked {
    /// Run this command with this validated configuration.
    Run(Box<Planned>),
    /// Stop the engine.
    Stop,
}

impl Memory {
    /// Returns whether this run of the agent has sent any request to the supervisor.
    pub(super) fn has_asked(&self) -> bool {
        self.asked.is_some()
    }

    /// Returns the launch spec of the last request, if that was a request to run.
    pub(super) fn planned(&self) -> Option<Planned> {
        match &self.asked {
            Some(Asked::Run(planned)) => Some((**planned).clone()),
            _ => None,
        }
    }

    /// Records a request to the supervisor.
    pub(super) fn asks(&mut self, asked: Asked) {
        self.asked = Some(asked);
    }

    /// Records that a reload signal is being sent.
    pub(super) fn signals(&mut self, now: Instant) {
        self.signalled = Some(now);
    }

    /// Records that the server `pid` has loaded `config`.
    pub(super) fn has_read(&mut self, pid: u32, config: Config) {
        self.loaded = Some((pid, config));
    }

    /// Records a request to replace the process `pid`.
    pub(super) fn makes_way(&mut self, pid: u32, now: Instant) {
        self.made_way = Some((pid, now));
    }

    /// Returns whether the server has been missing a route since the old password was revoked. It then lists only the
    /// new password until it exits or the rotation ends. `pid` is the running server, or `None` outside that stage of a
    /// rotation.
    pub(super) fn is_renewed(&mut self, pid: Option<u32>, all_stand: bool) -> bool {
        if self.renewed != pid || pid.is_none() {
            self.renewed = pid.filter(|_| !all_stand);
        }
        self.renewed.is_some()
    }

    fn loaded(&self, pid: u32) -> Option<&Config> {
        self.loaded.as_ref().filter(|(process, _)| *process == pid).map(|(_, config)| config)
    }
}

pub(super) struct Inputs<'a> {
    pub(super) now: Instant,
    pub(super) child: ChildView,
    /// The engine's pid, if it is a nats-server configured by the agent and it responds.
    pub(super) server: Option<u32>,
    /// The NATS version and engine kind of the responding process.
    pub(super) version: Option<(Version, EngineKind)>,
    /// The time of the last configuration load, as reported by the server.
    pub(super) loaded: Option<Timestamp>,
    /// Whether the server has a route to every reachable node.
    pub(super) all_stand: bool,
    /// Whether the server follows a meta leader but its JetStream API is unreachable.
    pub(super) is_deaf: bool,
    /// Further inputs that apply if the engine should run.
    pub(super) run: Found<'a>,
}

/// How the running process's launch options compare with the current configuration.
#[derive(Default)]
pub(super) enum Origin {
    /// The process was started with the current options. The digest is persisted.
    Fits(Started),
    /// The process was started with different options.
    #[default]
    Differs,
    /// There is nothing to compare, as with a NimsForest process on a node that does not know yet whether it should run
    /// it.
    Unplanned,
}

/// The actual state that matters when the engine should run.
#[derive(Default)]
pub(super) struct Found<'a> {
    /// The error if the service user cannot be used.
    pub(super) no_account: Option<Fault>,
    /// Time at which the desired configuration was written, or `None` if the file differs from it.
    pub(super) written: Option<Timestamp>,
    /// The previous configuration from this agent and its write time, if the file still holds it.
    pub(super) before: Option<(Config, Timestamp)>,
    /// Whether the process is recorded as having loaded the whole configuration except the routes.
    pub(super) is_behind: bool,
    pub(super) origin: Origin,
    /// The reason why a desired binary must not use the store.
    pub(super) withheld: Option<Fault>,
    /// The reason to restart the process, if any.
    pub(super) renewal: Option<Renewal>,
    /// Whether a restart requested by the operator has completed.
    pub(super) is_restarted: bool,
    /// The state of the NimsForest startup, on the node that should run NimsForest.
    pub(super) swap: Option<swap::Inputs<'a>>,
}

/// The action to take on the running process once the configuration is ready.
#[derive(Clone)]
pub(super) enum Next {
    /// Leave the process running.
    GoOn,
    /// Reload the server with this configuration, which is chosen so that no established route is closed.
    Tell(u32, Config),
    /// Restart the process.
    Renew(Renewal),
    /// Prepare the store through this standby server, and then replace the server with NimsForest.
    Swap(u32),
    /// Replace this NimsForest process with the standby server, because it failed to become operational.
    End(u32, String),
}

/// A fact to persist for later runs of the agent.
pub(super) enum Note {
    /// The engine's storage limits.
    Limits(Limits),
    /// The engine's certificate.
    Certificate,
    /// The bootstrap id and this node's join phase.
    Phase(String, Phase),
    /// The pid and the digest of the options that it was started with.
    Started(u32, Started),
    /// The process has loaded all of this configuration except the routes.
    Behind(u32, Config),
    /// The version and kind of the server that writes to the store.
    Version(Version, EngineKind),
    /// The requested restart has completed.
    Restarted,
}

pub(super) fn decide(
    inputs: &Inputs<'_>,
    wanted: &Wanted,
    memory: &mut Memory,
) -> (Verdict<Next>, Vec<Note>) {
    let child = inputs.child;
    let due = |reason, message: &str| Verdict::Due(Fault::new(reason, message), Next::GoOn);
    // Persist the version as early as possible, because it keeps older servers off the store.
    let mut notes: Vec<_> =
        inputs.version.iter().map(|(version, kind)| Note::Version(*version, *kind)).collect();
    let is_stopped = memory.asked == Some(Asked::Stop);
    let verdict = match wanted {
        Wanted::Stop(reason) | Wanted::Retire(reason) if is_stopped => {
            Verdict::Stands(format!("stopped: {reason}"))
        }
        Wanted::Stop(reason) | Wanted::Retire(reason) => due(Reason::EngineStopped, reason),
        Wanted::Displaced(fault) if is_stopped || child == ChildView::default() => {
            Verdict::Waits(fault.clone())
        }
        Wanted::Displaced(fault) => Verdict::Due(fault.clone(), Next::GoOn),
        // Send an explicit stop, because the supervisor would otherwise restart the engine.
        Wanted::Hold(fault) if matches!(memory.asked, Some(Asked::Run(_))) && child.pid.is_none() => {
            Verdict::Due(fault.clone(), Next::GoOn)
        }
        Wanted::Hold(fault) => Verdict::Waits(fault.clone()),
        Wanted::Alone(..) if child == ChildView::default() || child.stopped => {
            due(Reason::EngineStarting, "NimsForest has not been started yet")
        }
        Wanted::Alone(_, fault) => Verdict::Waits(fault.clone()),
        Wanted::Turn(..) | Wanted::Pair => {
            due(Reason::WaitsForFounder, "the engine is waiting for its slot to join the meta group")
        }
        Wanted::Run(run) => decide_run(inputs, run, memory, &mut notes),
    };
    (verdict, notes)
}

fn decide_run(inputs: &Inputs<'_>, run: &Run, memory: &mut Memory, notes: &mut Vec<Note>) -> Verdict<Next> {
    let (found, planned) = (&inputs.run, &run.planned);
    let of_process = decide_process(inputs, run, memory, notes);
    let is_asked = matches!(&memory.asked, Some(Asked::Run(asked)) if **asked == *planned);
    let missing = if run.ends_turn {
        "the engine has joined the meta group but has not released its join slot yet"
    } else if let Some(fault) = &found.no_account {
        // Report this for a running engine too, so that it is not stopped in favour of one that cannot start.
        return Verdict::Waits(fault.clone());
    } else if !is_asked || found.written.is_none() || inputs.child.stopped {
        // `stopped` means that the reconciler stopped the engine while the node was marked as removed.
        "the engine is not running with the current configuration yet"
    } else if matches!(run.note, Some((_, Phase::Founding | Phase::Joining))) {
        "the engine must join the meta group again"
    } else {
        // Persist these again in case their files were lost.
        notes.extend([Note::Limits(run.limits), Note::Certificate]);
        notes.extend(run.note.iter().map(|(founding, phase)| Note::Phase(founding.clone(), *phase)));
        return of_process;
    };
    let next = if let Verdict::Due(_, next) = of_process { next } else { Next::GoOn };
    Verdict::Due(Fault::new(Reason::EngineStarting, missing), next)
}

/// Decides what to do with the running process, assuming that everything else is in sync.
fn decide_process(
    inputs: &Inputs<'_>,
    run: &Run,
    memory: &mut Memory,
    notes: &mut Vec<Note>,
) -> Verdict<Next> {
    let (found, planned) = (&inputs.run, &run.planned);
    if found.is_restarted {
        notes.push(Note::Restarted);
    }
    let waits = |renewal: &&Renewal| matches!(renewal.next, renewal::Next::Wait(_));
    // Never stop a process that could not be started again.
    if let Some(renewal) =
        found.renewal.as_ref().filter(|renewal| !waits(renewal) && found.withheld.is_none())
    {
        return Verdict::Due(renewal.fault.clone(), Next::Renew(renewal.clone()));
    }
    if let Some(pid) = inputs.child.pid {
        match &found.origin {
            Origin::Fits(started) => notes.push(Note::Started(pid, started.clone())),
            Origin::Differs => return Verdict::Waits(restart_needed(pid)),
            Origin::Unplanned => {}
        }
    }
    if let Some(told) = inputs.server.and_then(|pid| tell(inputs, planned, pid, memory, notes)) {
        return told;
    }
    if let (Some(pid), Some(fault)) = (inputs.child.pid, &found.withheld) {
        let message =
            format!("{}; the engine (pid {pid}) keeps running, but cannot be restarted if it stops", fault.message);
        return Verdict::Waits(Fault { message, ..fault.clone() });
    }
    // This comes after the reload check, so a server that is waiting to restart still learns about new peers.
    if let Some(renewal) = &found.renewal {
        return Verdict::Waits(renewal.fault.clone());
    }
    let mending = |message, next| Verdict::Due(Fault::new(Reason::NimsforestMending, message), next);
    match found.swap.as_ref().map(|swap| swap::next(swap, memory.made_way)) {
        Some(swap::Next::Wait(fault)) => Verdict::Waits(fault),
        Some(swap::Next::Swap(pid)) => {
            let message = "NimsForest has not replaced the standby nats-server yet";
            mending(message.to_owned(), Next::Swap(pid))
        }
        Some(swap::Next::End(pid, why)) => {
            mending(format!("NimsForest must be restarted: {why}"), Next::End(pid, why))
        }
        Some(swap::Next::Leave) | None => {
            let wanted = run.application.as_ref().unwrap_or(planned);
            let (program, file) = (wanted.command.program.display(), wanted.file.display());
            Verdict::Stands(format!("set to run {program} with config {file}"))
        }
    }
}

fn restart_needed(pid: u32) -> Fault {
    let message = format!(
        "the engine (pid {pid}) needs a restart: node_id, listen or engine (including its environment \
         variables and files) changed in agent.yaml since it started"
    );
    Fault::new(Reason::EngineRestartNeeded, message)
}

/// Returns a reload decision if the server `pid` needs one.
fn tell(
    inputs: &Inputs<'_>,
    planned: &Planned,
    pid: u32,
    memory: &mut Memory,
    notes: &mut Vec<Note>,
) -> Option<Verdict<Next>> {
    let fault = if is_unread(inputs, planned, pid, memory, notes) {
        Fault::new(Reason::EngineReloadSilent, "the engine has not reloaded its new configuration yet")
    } else if is_deaf(inputs, memory) {
        let message = "the JetStream API is unreachable from the engine although there is a meta leader; the engine \
             needs a reload";
        Fault::new(Reason::JetstreamNoAnswer, message)
    } else {
        return None;
    };
    let config = memory.loaded(pid).map_or_else(
        || planned.text.clone(),
        |loaded| routes::passing(loaded, &planned.text, inputs.all_stand),
    );
    Some(Verdict::Due(fault, Next::Tell(pid, config)))
}

/// Returns whether the server may not have loaded the required parts of its configuration.
fn is_unread(
    inputs: &Inputs<'_>,
    planned: &Planned,
    pid: u32,
    memory: &mut Memory,
    notes: &mut Vec<Note>,
) -> bool {
    if memory.loaded(pid).is_none() {
        if inputs.all_stand && inputs.run.is_behind {
            return false;
        }
        // Compare timestamps only until the loaded configuration is known, because the clock may be adjusted later.
        let written = inputs.run.written.map(|since| (&planned.text, since));
        let before = inputs.run.before.as_ref().map(|(text, since)| (text, *since));
        let has_read = |(_, since): &(&Config, Timestamp)| {
            inputs.loaded.is_some_and(|loaded| loaded >= *since + FILE_CLOCK)
        };
        memory.loaded = written.or(before).filter(has_read).map(|(text, _)| (pid, text.clone()));
    }
    let Some(loaded) = memory.loaded(pid) else { return true };
    let due = routes::is_due(loaded, &planned.text, inputs.all_stand);
    if !due && *loaded != planned.text {
        notes.push(Note::Behind(pid, planned.text.clone()));
    }
    due
}

/// Returns whether the server needs a reload because its JetStream API cannot reach the meta leader that it follows.
fn is_deaf(inputs: &Inputs<'_>, memory: &Memory) -> bool {
    let lately = memory.signalled.is_some_and(|at| inputs.now.saturating_duration_since(at) < RELOAD_PAUSE);
    inputs.is_deaf && !lately
}

#[cfg(test)]
mod tests;
