//! Collects the engine's actual state from the observed process and the local files. Writes nothing.

use std::path::Path;
use std::time::Instant;

use forest_core::secrets::rotation::Stage;

use super::EngineStep;
use super::decide::{Found, Inputs, Origin};
use super::wanted::{Run, Server, Wanted, wanted};
use crate::engine::behind::BehindFile;
use crate::engine::planned::Planned;
use crate::engine::started::Started;
use crate::fault::Fault;
use crate::jetstream::version::needs_door;
use crate::node::Seen;
use crate::settings::EngineKind;

/// Consecutive failed JetStream API probes before the agent acts. A single failure may be a leader election.
const DEAF_LOOKS: u32 = 2;
/// Consecutive probes without a route before it counts as missing. Fewer may only mean that a node has just started.
const ROUTELESS_LOOKS: u32 = 3;

impl EngineStep {
    /// Returns the engine's desired state.
    pub(super) fn wanted(&self, seen: &Seen) -> Result<Wanted, Fault> {
        let record = seen.record();
        let accepted = record.is_some_and(|record| record.progress().stage == Stage::Accepted);
        let renewed = self.memory().is_renewed(seen.engine.pid.filter(|_| accepted), all_stand(seen));
        let program = self.program(seen);
        let server = match &program {
            Ok(program) => Ok(Server { program, has_door: self.has_door(program, seen)? }),
            Err(fault) => Err(fault.clone()),
        };
        wanted(&self.settings, server, seen, renewed, &self.certificates)
    }

    /// Returns whether the client gate is needed. The running server's version takes precedence, because a newer binary
    /// may already be installed and waiting for a restart.
    fn has_door(&self, program: &Path, seen: &Seen) -> Result<bool, Fault> {
        let answers = seen.runs_server(&self.settings) && seen.view.answers == seen.engine.pid;
        let version = match seen.view.version.filter(|_| answers) {
            None => self.versions.of(program, EngineKind::NatsServer)?,
            runs => runs,
        };
        Ok(version.is_some_and(needs_door))
    }

    /// Collects the actual state to compare with `desired`.
    pub(super) fn found<'a>(&self, seen: &'a Seen, wanted: &Wanted) -> Result<Inputs<'a>, Fault> {
        let (view, settings) = (&seen.view, &*self.settings);
        let answers = seen.engine.pid.filter(|pid| view.answers == Some(*pid));
        let runs_server = seen.runs_server(settings);
        let kind = if runs_server { EngineKind::NatsServer } else { settings.engine.kind };
        Ok(Inputs {
            now: Instant::now(),
            child: seen.engine,
            server: answers.filter(|_| runs_server),
            version: view.version.filter(|_| answers.is_some()).map(|version| (version, kind)),
            loaded: view.loaded,
            all_stand: all_stand(seen),
            is_deaf: seen.deaf_looks >= DEAF_LOOKS,
            run: if let Wanted::Run(run) = wanted { self.found_of(run, seen)? } else { Found::default() },
        })
    }

    fn found_of<'a>(&self, run: &Run, seen: &'a Seen) -> Result<Found<'a>, Fault> {
        let (settings, planned, pid) = (&*self.settings, &run.planned, seen.engine.pid);
        let runs = match settings.engine.kind {
            EngineKind::NatsServer => Some(EngineKind::NatsServer),
            EngineKind::Nimsforest => seen.runs.filter(|(of, _)| Some(*of) == pid).map(|(_, kind)| kind),
        };
        let origin = match (pid, run.by(runs)) {
            (Some(pid), Some(by)) => {
                let started = Started::new(settings, &by.command);
                if started.fits(pid)? { Origin::Fits(started) } else { Origin::Differs }
            }
            _ => Origin::Unplanned,
        };
        let (renewal, is_restarted) = self.renewal(seen)?;
        let written = |planned: &Planned| planned.written_at().filter(|_| planned.is_written());
        let before = self.memory().planned().filter(|before| before != planned);
        Ok(Found {
            no_account: planned.command.account().err(),
            written: written(planned),
            before: before.and_then(|before| Some((before.text.clone(), written(&before)?))),
            is_behind: pid.is_some_and(|pid| BehindFile::new(settings).is_noted(pid, &planned.text)),
            origin,
            withheld: pid.and_then(|_| self.admits(run).err()),
            renewal,
            is_restarted,
            swap: self.swap_inputs(seen, run),
        })
    }
}

/// Returns whether the engine has a route to every reachable node.
fn all_stand(seen: &Seen) -> bool {
    seen.routeless.is_none_or(|(looks, _)| looks < ROUTELESS_LOOKS)
}
