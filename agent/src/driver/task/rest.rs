//! When the driver looks at its node: at once where something happens, else by the clock, and that more seldom in a node in
//! which nothing has happened for long.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use super::{Done, Driver};
use crate::driver::diagnosis::port_is_free;
use crate::driver::machine::{Event, Standing};
use crate::node::Fact;
use crate::state::Requests;
use crate::steps::{Look, Looked, StepName};

/// A share on which nothing seems to change is read all the same after so long.
const REREAD: Duration = Duration::from_secs(60);

impl Driver {
    /// Something happened.
    pub(super) fn pass_at_once(&mut self) {
        self.calm.ends(Instant::now());
        self.tell_rest(false);
        self.spares_share = false;
        self.feed(Event::PassDue);
    }

    /// Once every `poll_interval`. Tells whether a pass was due.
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

    /// Each question to a share goes over the network, from every node, for life. Who follows it tells of changes, and of a
    /// share that answers no more.
    fn may_spare_share(&self, now: Instant) -> bool {
        let is_calm = self.seen.at_rest && self.seen.corrupt_copies.is_empty();
        self.settings.share.is_some()
            && is_calm
            && now < self.share_read + REREAD
            && self.changes.are_heard(now)
    }

    /// What a look at this step would find, where the share is spared it.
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

    /// The prober rests too, then.
    fn tell_rest(&mut self, at_rest: bool) {
        if std::mem::replace(&mut self.seen.at_rest, at_rest) != at_rest {
            self.targets.send_replace(self.seen.clone());
        }
    }

    /// What a command has left word of is begun at once, and a store that went is missed at once.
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
