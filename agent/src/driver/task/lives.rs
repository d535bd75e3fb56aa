//! Tracks which kind of engine process is running on a node that alternates between NimsForest and a standby server.

use std::time::Instant;

use super::Driver;
use crate::child::{ChildPhase, ChildStatus};
use crate::engine::diagnose::{Evidence, diagnose};
use crate::engine::plain;
use crate::fault::Fault;
use crate::node::{Observation, Said};
use crate::settings::EngineKind;

impl Driver {
    /// Returns the kind of the running engine, or of the last one that ran.
    pub(super) fn running_kind(&self) -> EngineKind {
        self.seen.runs.map_or(self.settings.engine.kind, |(_, kind)| kind)
    }

    /// Returns the engine's pid if it is not yet known whether the process is NimsForest or the standby server.
    pub(super) fn of_unknown_kind(&self) -> Option<u32> {
        self.seen.engine.pid.filter(|pid| self.seen.runs.is_none_or(|(known, _)| known != *pid))
    }

    pub(super) fn follow_lives(&mut self, status: &ChildStatus) {
        let (pid, now) = (status.pid(), Instant::now());
        if let Some(pid) = self.of_unknown_kind() {
            self.seen.runs = plain::kind_of(&self.settings, pid).map(|kind| (pid, kind));
        }
        if self.settings.engine.kind == EngineKind::NatsServer {
            return;
        }
        let own = pid.filter(|pid| self.seen.runs == Some((*pid, EngineKind::Nimsforest)));
        if let Some(gone) = status.ended_once.filter(|gone| !self.seen.lives.knows(*gone)) {
            // A process that exits immediately can start and exit between two status updates.
            self.seen.lives.lives(gone, Said::default(), now);
        }
        let before = self.seen.lives.clone();
        let stops = matches!(status.phase, ChildPhase::Stopping { .. });
        if before.pid().is_some() && before.pid() != own && !stops {
            self.seen.lives.ended(status.last_exit.as_ref(), last_end(status), now);
        }
        if let Some(pid) = own {
            self.seen.lives.lives(pid, Said::of(&status.telling, status.adopted), now);
        }
        if self.seen.lives != before {
            // The prober takes the process to probe from the observed state.
            self.targets.send_replace(self.seen.clone());
        }
    }

    /// Records the result of the NimsForest API probe. Returns whether the engine is healthy and, on the active node,
    /// NimsForest works too.
    pub(super) fn heed_application(&mut self, observation: &Observation) -> bool {
        let now = Instant::now();
        if let Some((pid, answer)) = observation.pid.zip(observation.application.clone()) {
            self.seen.lives.heard(pid, answer, now);
        }
        let lives = &self.seen.lives;
        let works =
            !self.seen.is_active(&self.settings) || (lives.pid().is_some() && lives.lacks(now).is_none());
        observation.engine_is_well() && works
    }
}

/// Diagnoses NimsForest's last exit from its exit status and final log lines.
fn last_end(status: &ChildStatus) -> Fault {
    diagnose(&Evidence {
        kind: EngineKind::Nimsforest,
        exit: status.last_exit.as_ref(),
        tail: &status.last_words,
        spawn: None,
        holder: None,
    })
}
