//! What is next for the engine, by what should be, what is, and what was done last. Pure.
//!
//! A server is told to read its configuration only where it answers, for an earlier one would die of the signal; only
//! where it has not read it already, as far as that can be known; and not for the URLs of routes that stand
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

/// The times of files lag behind the clock by some milliseconds.
pub(super) const FILE_CLOCK: SignedDuration = SignedDuration::from_millis(50);
/// After a reload the next looks show whether it helped.
const RELOAD_PAUSE: Duration = Duration::from_secs(10);

/// What was done last.
#[derive(Clone, Default)]
pub(super) struct Memory {
    asked: Option<Asked>,
    /// The process that has certainly read a configuration, and that configuration.
    loaded: Option<(u32, Config)>,
    /// When a server was last told to read its configuration.
    signalled: Option<Instant>,
    /// The process whose routes were replaced.
    renewed: Option<u32>,
    /// The process that was last told to make way for NimsForest, or for the server in its place, and when.
    made_way: Option<(u32, Instant)>,
}

/// What was asked of the supervisor.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Asked {
    /// A run by this command and this configuration, which was tested.
    Run(Box<Planned>),
    /// That it does not run.
    Stop,
}

impl Memory {
    /// Was the supervisor asked for anything in this life?
    pub(super) fn has_asked(&self) -> bool {
        self.asked.is_some()
    }

    /// By what a server was asked to run last.
    pub(super) fn planned(&self) -> Option<Planned> {
        match &self.asked {
            Some(Asked::Run(planned)) => Some((**planned).clone()),
            _ => None,
        }
    }

    /// The supervisor was asked for this.
    pub(super) fn asks(&mut self, asked: Asked) {
        self.asked = Some(asked);
    }

    /// A server is being told to read its configuration.
    pub(super) fn signals(&mut self, now: Instant) {
        self.signalled = Some(now);
    }

    /// The server `pid` has read `config`.
    pub(super) fn has_read(&mut self, pid: u32, config: Config) {
        self.loaded = Some((pid, config));
    }

    /// The process `pid` was told to make way.
    pub(super) fn makes_way(&mut self, pid: u32, now: Instant) {
        self.made_way = Some((pid, now));
    }

    /// Was a route of the running server missing after the old password had gone? Then it lists the new alone, for as
    /// long as it lives or the rotation lasts. `pid`: the server, while the old one is refused.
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
    /// The same where it is a nats-server of ours that answers.
    pub(super) server: Option<u32>,
    /// The version that the process tells which answers.
    pub(super) version: Option<(Version, EngineKind)>,
    /// When the server has read its configuration, as it says.
    pub(super) loaded: Option<Timestamp>,
    /// Has it a route to every node that it could have one to?
    pub(super) all_stand: bool,
    /// It follows a meta leader that its clients cannot ask.
    pub(super) is_deaf: bool,
    /// Where a run is wanted, what bears on it.
    pub(super) run: Found<'a>,
}

/// By what the process that runs was started.
#[derive(Default)]
pub(super) enum Origin {
    /// By what is configured now, which is to be noted.
    Fits(Started),
    /// By something else.
    #[default]
    Differs,
    /// By nothing that is planned here: a NimsForest of which this node does not know yet whether it is to run it.
    Unplanned,
}

/// What bears on a run.
#[derive(Default)]
pub(super) struct Found<'a> {
    /// Why nobody can be the one who runs it.
    pub(super) no_account: Option<Fault>,
    /// Since when the configuration is written as it should be; `None`: it is not.
    pub(super) written: Option<Timestamp>,
    /// What the file holds instead, as this agent wrote it, and since when.
    pub(super) before: Option<(Config, Timestamp)>,
    /// It is noted that the process has read all of it but the routes.
    pub(super) is_behind: bool,
    pub(super) origin: Origin,
    /// Why a program that is to run may not serve the store.
    pub(super) withheld: Option<Fault>,
    /// Why the process is to make way for the next.
    pub(super) renewal: Option<Renewal>,
    /// A restart that a person wanted is done.
    pub(super) is_restarted: bool,
    /// On the node that is to run NimsForest: how far it is.
    pub(super) swap: Option<swap::Inputs<'a>>,
}

/// What becomes of the process that runs once all is ready for the next.
#[derive(Clone)]
pub(super) enum Next {
    /// It goes on.
    GoOn,
    /// This server reads its configuration: this one, so that it closes no route that stands.
    Tell(u32, Config),
    /// It makes way for the next.
    Renew(Renewal),
    /// This server makes the store ready and makes way for NimsForest.
    Swap(u32),
    /// This NimsForest does not come to work, and makes way for the server.
    End(u32, String),
}

/// What an agent that comes after this one is to know.
pub(super) enum Note {
    /// How much the engine may store.
    Limits(Limits),
    /// By which certificate it is known.
    Certificate,
    /// How far this node has come in this founding.
    Phase(String, Phase),
    /// The process was started by this.
    Started(u32, Started),
    /// The process has read all of this but the routes.
    Behind(u32, Config),
    /// Such a server writes into the store.
    Version(Version, EngineKind),
    /// The restart that was wanted is done.
    Restarted,
}

pub(super) fn decide(
    inputs: &Inputs<'_>,
    wanted: &Wanted,
    memory: &mut Memory,
) -> (Verdict<Next>, Vec<Note>) {
    let child = inputs.child;
    let due = |reason, message: &str| Verdict::Due(Fault::new(reason, message), Next::GoOn);
    // At the first chance: by it others are kept from the store.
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
        // A supervisor would start it again by itself.
        Wanted::Hold(fault) if matches!(memory.asked, Some(Asked::Run(_))) && child.pid.is_none() => {
            Verdict::Due(fault.clone(), Next::GoOn)
        }
        Wanted::Hold(fault) => Verdict::Waits(fault.clone()),
        Wanted::Alone(..) if child == ChildView::default() || child.stopped => {
            due(Reason::EngineStarting, "NimsForest is to be started for the first time")
        }
        Wanted::Alone(_, fault) => Verdict::Waits(fault.clone()),
        Wanted::Turn(..) | Wanted::Pair => {
            due(Reason::WaitsForFounder, "the engine joins as soon as it is its turn")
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
        "the engine has joined, and its turn is not ended yet"
    } else if let Some(fault) = &found.no_account {
        // Said beside an engine that runs, too: it is not to be ended for one that cannot start.
        return Verdict::Waits(fault.clone());
    } else if !is_asked || found.written.is_none() || inputs.child.stopped {
        // Stopped: by the driver, while the node was taken out.
        "the engine does not run by its present configuration yet"
    } else if matches!(run.note, Some((_, Phase::Founding | Phase::Joining))) {
        "the engine is to join anew"
    } else {
        // Lost ones are noted again.
        notes.extend([Note::Limits(run.limits), Note::Certificate]);
        notes.extend(run.note.iter().map(|(founding, phase)| Note::Phase(founding.clone(), *phase)));
        return of_process;
    };
    let next = if let Verdict::Due(_, next) = of_process { next } else { Next::GoOn };
    Verdict::Due(Fault::new(Reason::EngineStarting, missing), next)
}

/// What becomes of the process that runs, where all else is as it should be.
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
    // What could not be started again is not ended.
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
            format!("{}; the engine that runs (pid {pid}) goes on, and must not end", fault.message);
        return Verdict::Waits(Fault { message, ..fault.clone() });
    }
    // One that waits for its turn is told of its peers like any other.
    if let Some(renewal) = &found.renewal {
        return Verdict::Waits(renewal.fault.clone());
    }
    let mending = |message, next| Verdict::Due(Fault::new(Reason::NimsforestMending, message), next);
    match found.swap.as_ref().map(|swap| swap::next(swap, memory.made_way)) {
        Some(swap::Next::Wait(fault)) => Verdict::Waits(fault),
        Some(swap::Next::Swap(pid)) => {
            let message = "NimsForest is to take the place of the server that makes its store ready";
            mending(message.to_owned(), Next::Swap(pid))
        }
        Some(swap::Next::End(pid, why)) => {
            mending(format!("NimsForest is to be started anew: {why}"), Next::End(pid, why))
        }
        Some(swap::Next::Leave) | None => {
            let wanted = run.application.as_ref().unwrap_or(planned);
            let (program, file) = (wanted.command.program.display(), wanted.file.display());
            Verdict::Stands(format!("{program} is wanted, by {file}"))
        }
    }
}

fn restart_needed(pid: u32) -> Fault {
    let message = format!(
        "the engine (pid {pid}) was started with other values of node_id, listen or engine than agent.yaml has now, its \
         variables and files among them"
    );
    Fault::new(Reason::EngineRestartNeeded, message)
}

/// Is the server `pid` to read its configuration?
fn tell(
    inputs: &Inputs<'_>,
    planned: &Planned,
    pid: u32,
    memory: &mut Memory,
    notes: &mut Vec<Note>,
) -> Option<Verdict<Next>> {
    let fault = if is_unread(inputs, planned, pid, memory, notes) {
        Fault::new(Reason::EngineReloadSilent, "the engine has not read its new configuration yet")
    } else if is_deaf(inputs, memory) {
        let message = "the engine does not hear all servers of its cluster; it is to be reloaded";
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

/// Is it not certain that the server has read what it should of its configuration?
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
        // Only until it is known once: clocks are set, and then they tell nothing.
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
