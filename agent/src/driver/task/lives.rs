//! The driver follows what the engine's process is, on a node where NimsForest and a nats-server take turns.

use std::time::Instant;

use super::Driver;
use crate::child::{ChildPhase, ChildStatus};
use crate::engine::diagnose::{Evidence, diagnose};
use crate::engine::plain;
use crate::fault::Fault;
use crate::node::{Observation, Said};
use crate::settings::EngineKind;

impl Driver {
    /// What runs now, or ran last.
    pub(super) fn running_kind(&self) -> EngineKind {
        self.seen.runs.map_or(self.settings.engine.kind, |(_, kind)| kind)
    }

    /// The engine's process, while nobody knows whether it is NimsForest or the server in its place.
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
            // One that ends at once has come and gone between two looks.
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
            // The prober asks whom it is told of.
            self.targets.send_replace(self.seen.clone());
        }
    }

    /// Is the engine well, and NimsForest where it is to run?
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

/// What NimsForest's process ended of, by its last words.
fn last_end(status: &ChildStatus) -> Fault {
    diagnose(&Evidence {
        kind: EngineKind::Nimsforest,
        exit: status.last_exit.as_ref(),
        tail: &status.last_words,
        spawn: None,
        holder: None,
    })
}
