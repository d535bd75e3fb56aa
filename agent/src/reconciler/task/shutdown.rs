//! Shutdown of the reconciler: it either stops the child processes or leaves them running for a new agent to adopt.

use std::time::Instant;

use super::{AgentStopOrReload, ChildSupervisors, HEARTBEAT_INTERVAL, Reconciler, ReconcilerJobResult};
use crate::node::RELOAD_REFUSED_PREFIX;
use crate::reconciler::checks::HealthCheckInputs;
use crate::reconciler::publish::STOPPING_STEP;
use crate::signals::StopOrReloadSignal;

impl Reconciler {
    /// Starts the check that precedes an agent reload in the background, because the new binary may be slow and a stop
    /// request takes priority.
    pub(super) fn check_reload(&mut self) {
        let check = (self.reload_check)();
        self.jobs.push(Box::pin(async move { ReconcilerJobResult::ReloadChecked(check.await) }));
    }

    pub(super) fn handle_reload_check(&mut self, allowed: anyhow::Result<()>) -> Option<AgentStopOrReload> {
        while let Ok(request) = self.signal_requests.try_recv() {
            if request == StopOrReloadSignal::Stop {
                return Some(AgentStopOrReload::Stop);
            }
        }
        match allowed {
            Ok(()) => Some(AgentStopOrReload::Reload),
            Err(cause) => {
                let message = format!("{RELOAD_REFUSED_PREFIX}: {cause}; the current agent keeps running");
                // Record an event, because `systemctl reload` has already returned success.
                self.publisher.record_event("reload", &message);
                tracing::error!("{message}");
                None
            }
        }
    }

    /// Stops the child processes or detaches from them, and keeps publishing their state until that is done.
    pub(super) async fn shut_down(mut self, mode: AgentStopOrReload) -> AgentStopOrReload {
        let (step, message) = match mode {
            AgentStopOrReload::Stop => {
                self.systemd.notify_stopping();
                (STOPPING_STEP, "stopping the agent and its child processes")
            }
            AgentStopOrReload::Reload => {
                self.systemd.notify_reloading();
                ("reload", "reloading the agent; child processes keep running")
            }
        };
        self.publisher.record_event(step, message);
        let children_done = stop_or_detach_children(mode, self.children);
        tokio::pin!(children_done);
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            let engine = self.engine.borrow_and_update().clone();
            let witness = self.witness.borrow().clone();
            let inputs = HealthCheckInputs {
                settings: &self.settings,
                machine: &self.machine,
                observed: &self.observed,
                engine: &engine,
                witness: &witness,
                diagnosis: None,
                log_error: None,
                probe: self.last_probe.as_ref(),
                now: Instant::now(),
            };
            self.publisher.publish(&inputs, (mode == AgentStopOrReload::Stop).then_some(STOPPING_STEP));
            tokio::select! {
                () = &mut children_done => return mode,
                _ = heartbeat.tick() => self.systemd.ping_watchdog(),
                Ok(()) = self.engine.changed() => {}
            }
        }
    }
}

async fn stop_or_detach_children(mode: AgentStopOrReload, children: ChildSupervisors) {
    let ChildSupervisors { engine, witness, admin_server, ingress } = children;
    match mode {
        AgentStopOrReload::Reload => {
            tokio::join!(engine.detach(), witness.detach(), admin_server.detach(), ingress.detach());
        }
        AgentStopOrReload::Stop => {
            let (engine, witness, admin_server, ingress) = tokio::join!(
                engine.shutdown(),
                witness.shutdown(),
                admin_server.shutdown(),
                ingress.shutdown()
            );
            for (name, result) in [
                ("engine", engine),
                ("witness", witness),
                ("admin server", admin_server),
                ("ingress server", ingress),
            ] {
                match result {
                    Ok(()) => tracing::info!("{name} stopped"),
                    Err(fault) => {
                        tracing::error!(reason = fault.reason.code(), "failed to stop the {name}: {fault}");
                    }
                }
            }
        }
    }
}
