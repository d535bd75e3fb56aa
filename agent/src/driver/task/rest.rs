//! Schedules reconcile passes: immediately after an event, otherwise on a timer that slows down while the node is idle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use super::{Done, Driver};
use crate::driver::diagnosis::port_is_free;
use crate::driver::machine::{Event, Standing};
use crate::node::Fact;
use crate::state::Requests;
use crate::steps::{Look, Looked, StepName};

/// Maximum time between reads of the share, even if no change is detected.
const REREAD: Duration = Duration::from_secs(60);

impl Driver {
    /// Starts a full pass immediately and ends the idle period.
    pub(super) fn pass_at_once(&mut self) {
        self.calm.ends(Instant::now());
        self.tell_rest(false);
        self.spares_share = false;
        self.feed(Event::PassDue);
    }

    /// Handles a `poll_interval` tick. Returns whether a pass was due.
    pub(super) fn pass_by_the_clock(&mut self) -> bool {
        let now = Instant::now();
        if self.machine.current().is_some() || self.seen.engine.pid.is_none() {
            self.calm.ends(now);
        }
        self.tell_rest(self.calm.is_settled(now));
        let is_due = self.calm.is_due(self.settings.poll_interval, now);
        if is_due {
            self.spares_share = self.may_spare_share(now);
            if !self.spares_share {
                self.share_read = now;
            }
            self.look_at_taken_port();
            self.feed(Event::PassDue);
        }
        is_due
    }

    /// Returns whether this pass may skip reading the share. Every read is a network request, made by every node for as
    /// long as it runs. Skipping is safe while the registry watcher works, because it detects changes and an
    /// unresponsive share.
    fn may_spare_share(&self, now: Instant) -> bool {
        let is_calm = self.seen.at_rest && self.seen.corrupt_copies.is_empty();
        self.settings.share.is_some()
            && is_calm
            && now < self.share_read + REREAD
            && self.changes.are_heard(now)
    }

    /// Returns the cached check result of a step that reads the share, if this pass skips the share.
    pub(super) fn unchanged(&self, name: StepName) -> Option<Looked> {
        let record = self.machine.record(name).filter(|_| self.spares_share)?;
        let Standing::Stands(detail) = &record.standing else { return None };
        let facts = match name {
            StepName::Share => Vec::new(),
            StepName::Secrets => {
                let mut read = self.seen.secrets.clone()?;
                Arc::make_mut(&mut read).at = Some(Instant::now());
                vec![Fact::Secrets(read)]
            }
            StepName::Registry => {
                let mut read = self.seen.registry.clone()?;
                Arc::make_mut(&mut read).at = Some(Instant::now());
                vec![Fact::Registry(read)]
            }
            _ => return None,
        };
        Some(Looked::with(Ok(Look::Stands(detail.clone())), facts))
    }

    /// Publishes the idle state, so that the prober slows down too.
    fn tell_rest(&mut self, at_rest: bool) {
        if std::mem::replace(&mut self.seen.at_rest, at_rest) != at_rest {
            self.targets.send_replace(self.seen.clone());
        }
    }

    /// Starts a pass immediately if a request file has changed, or the store directory has disappeared or been
    /// replaced.
    pub(super) fn heed_requests(&mut self, asked: Requests) {
        if std::mem::replace(&mut self.asked, asked) != asked {
            self.pass_at_once();
        }
    }

    fn look_at_taken_port(&mut self) {
        if self.diagnosis.as_ref().is_none_or(|fault| fault.reason != Reason::EnginePortTaken) {
            return;
        }
        let tail = self.engine.borrow().log_tail.clone();
        let seen = tokio::task::spawn_blocking(move || port_is_free(&tail));
        self.jobs.push(Box::pin(async move { Done::PortSeen { free: seen.await.unwrap_or_default() } }));
    }
}
