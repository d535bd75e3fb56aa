//! Shutdown of the reconciler: it either stops the child processes or leaves them running for a new agent to adopt.

use std::time::Instant;

use super::{BEAT, Done, Driver, Ending, Supervisors};
use crate::driver::findings::Sources;
use crate::driver::publish::STOPPING;
use crate::node::NO_RELOAD;
use crate::signals::Request;

impl Driver {
    /// Starts the reload check in the background, because the new binary may be slow and a stop request takes priority.
    pub(super) fn check_reload(&mut self) {
        let check = (self.reload_allowed)();
        self.jobs.push(Box::pin(async move { Done::ReloadChecked(check.await) }));
    }

    pub(super) fn reload_checked(&mut self, allowed: Result<(), String>) -> Option<Ending> {
        while let Ok(request) = self.requests.try_recv() {
            if request == Request::Stop {
                return Some(Ending::Stop);
            }
        }
        match allowed {
            Ok(()) => Some(Ending::Reload),
            Err(why) => {
                let refusal = format!("{NO_RELOAD}: {why}; the current agent keeps running");
                // Record an event, because `systemctl reload` has already returned success.
                self.publisher.event("reload", &refusal);
                tracing::error!("{refusal}");
                None
            }
        }
    }

    /// Stops the child processes or detaches from them, and keeps publishing their state until that is done.
    pub(super) async fn end(mut self, ending: Ending) -> Ending {
        let (step, message) = match ending {
            Ending::Stop => {
                self.systemd.stopping();
                (STOPPING, "stopping the agent and its child processes")
            }
            Ending::Reload => {
                self.systemd.reloading();
                ("reload", "reloading the agent; child processes keep running")
            }
        };
        self.publisher.event(step, message);
        let done = end_children(ending, self.children);
        tokio::pin!(done);
        let mut beats = tokio::time::interval(BEAT);
        loop {
            let (engine, witness) = (self.engine.borrow_and_update().clone(), self.witness.borrow().clone());
            let sources = Sources {
                settings: &self.settings,
                machine: &self.machine,
                seen: &self.seen,
                engine: &engine,
                witness: &witness,
                diagnosis: None,
                complaint: None,
                observation: self.observation.as_ref(),
                now: Instant::now(),
            };
            self.publisher.publish(&sources, (ending == Ending::Stop).then_some(STOPPING));
            tokio::select! {
                () = &mut done => return ending,
                _ = beats.tick() => self.systemd.alive(),
                Ok(()) = self.engine.changed() => {}
            }
        }
    }
}

async fn end_children(ending: Ending, children: Supervisors) {
    let Supervisors { engine, witness, companion, front } = children;
    match ending {
        Ending::Reload => {
            tokio::join!(engine.detach(), witness.detach(), companion.detach(), front.detach());
        }
        Ending::Stop => {
            let (engine, witness, companion, front) =
                tokio::join!(engine.shutdown(), witness.shutdown(), companion.shutdown(), front.shutdown());
            for (name, ended) in
                [("engine", engine), ("witness", witness), ("admin server", companion), ("ingress server", front)]
            {
                match ended {
                    Ok(()) => tracing::info!("{name} stopped"),
                    Err(fault) => tracing::error!(reason = fault.reason.code(), "failed to stop the {name}: {fault}"),
                }
            }
        }
    }
}
