//! Applies the decision of the `engine` step.

use std::time::Instant;

use forest_core::reason::Reason;
use forest_core::secrets::Secrets;

use super::EngineStep;
use super::decide::{Asked, FILE_CLOCK, Next};
use super::wanted::{Run, Wanted};
use crate::child::Want;
use crate::cluster::door::Door;
use crate::cluster::first_vote::until_listens;
use crate::cluster::marker::MarkerFile;
use crate::cluster::reload::reload;
use crate::engine::behind::BehindFile;
use crate::engine::nats_config::Config;
use crate::engine::planned::{Draft, Planned};
use crate::engine::{lame_duck, nats_server};
use crate::fault::Fault;
use crate::node::Seen;
use crate::settings::EngineKind;
use crate::steps::Verdict;
use crate::steps::disk::off_thread;

impl EngineStep {
    pub(super) async fn make_so(self, seen: Seen) -> Result<String, Fault> {
        let displaced = self.keeper.displaced(&seen).await;
        if displaced.is_none() && self.settings.engine.kind == EngineKind::Nimsforest {
            // Ignore a failed download here, because the check below reports the missing binary.
            let _ = self.server.fetch(&seen).await;
        }
        let (step, known) = (self.clone(), seen.clone());
        let (wanted, verdict, _) = off_thread(move || step.compare(&known, displaced)).await?;
        let next = match verdict {
            Verdict::Due(_, next) => next,
            Verdict::Stands(detail) => return Ok(detail),
            Verdict::Waits(fault) => return Err(fault),
        };
        match wanted {
            Wanted::Stop(reason) => {
                self.stop(&reason);
                Ok(format!("stopping the engine: {reason}"))
            }
            Wanted::Retire(reason) => {
                if let Some(pid) = seen.engine.pid.filter(|_| seen.runs_server(&self.settings)) {
                    lame_duck::retire(pid, &self.settings.state_dir.join("log/engine.log")).await;
                }
                self.stop(&reason);
                Ok(format!("stopping the engine after lame duck mode: {reason}"))
            }
            Wanted::Hold(fault) | Wanted::Displaced(fault) => {
                self.stop(&fault.message);
                Err(fault)
            }
            Wanted::Turn(stale, expects) => {
                let node = self.settings.node.clone();
                let take = move |secrets: &Secrets| secrets.take_turn(&node, expects, &stale);
                let who = if self.turn(&seen, take).await? { "this node" } else { "another node" };
                Ok(format!("{who} holds the slot to join the meta group"))
            }
            Wanted::Pair => {
                let node = self.settings.node.clone();
                let is_partner = self.turn(&seen, move |secrets| secrets.pair_with(&node)).await?;
                let who = if is_partner { "this node" } else { "another server" };
                Ok(format!("{who} bootstraps the meta group together with the founder"))
            }
            Wanted::Alone(planned, fault) => self.start_alone(*planned, &fault).await,
            Wanted::Run(run) => {
                let ends_turn = run.ends_turn;
                let done = self.run_by(*run, next, &seen).await;
                if ends_turn {
                    // Release the join slot last, so that an unwritable share does not keep the engine from its peers.
                    let node = self.settings.node.clone();
                    self.turn(&seen, move |secrets| secrets.end_turn(&node)).await?;
                }
                done
            }
        }
    }

    fn stop(&self, reason: &str) {
        self.memory().asks(Asked::Stop);
        self.want(Want::Stop { reason: reason.to_owned() });
    }

    pub(super) async fn turn(
        &self,
        seen: &Seen,
        change: impl Fn(&Secrets) -> Option<Secrets> + Send + 'static,
    ) -> Result<bool, Fault> {
        let Some(dir) = &seen.dir else {
            return Err(Fault::new(Reason::WaitsForFounder, "the share directory is no longer available"));
        };
        self.keeper.update(dir, move |secrets| Ok(change(secrets))).await
    }

    /// Validates and writes the configuration, requests a run from the supervisor, and then performs `action`.
    async fn run_by(&self, run: Run, next: Next, seen: &Seen) -> Result<String, Fault> {
        let step = self.clone();
        let (run, draft) = off_thread(move || step.prepare(run)).await?;
        let planned = run.planned;
        nats_server::check_config(&planned.command, draft.path()).await?;
        let written = planned.clone();
        off_thread(move || {
            drop(draft);
            written.write()
        })
        .await?;
        if seen.engine.pid.is_none() {
            // Make the start time clearly later than the file's timestamp, so that no reload is needed afterwards.
            tokio::time::sleep(FILE_CLOCK.unsigned_abs()).await;
            if let Some(founder) = run.after {
                until_listens(founder).await;
            }
        }
        self.memory().asks(Asked::Run(Box::new(planned.clone())));
        self.want(Want::Run(planned.command.clone()));
        match next {
            Next::GoOn => Ok(format!("running the engine with config {}", planned.file.display())),
            Next::Tell(pid, config) => {
                self.tell(pid, config, planned).await?;
                Ok(format!("reloaded the configuration of the engine (pid {pid})"))
            }
            Next::Renew(renewal) => self.renew(seen, renewal).await,
            Next::Swap(pid) => {
                let Some(application) = &run.application else { return Ok("nothing to do".to_owned()) };
                let done = self.swap(pid, application, seen).await?;
                self.memory().makes_way(pid, Instant::now());
                Ok(done)
            }
            Next::End(pid, why) => {
                self.want(Want::Replace { pid });
                self.memory().makes_way(pid, Instant::now());
                Ok(format!("replacing NimsForest (pid {pid}) with the standby nats-server: {why}"))
            }
        }
    }

    /// Persists the state that must exist before a start, and writes a draft of the configuration.
    fn prepare(&self, run: Run) -> Result<(Run, Draft), Fault> {
        // An old server may reject the configuration, which would hide the real cause.
        if let Err(fault) = self.versions.supported(&run.planned.command.program, EngineKind::NatsServer)
            && fault.reason == Reason::EngineUnsupported
        {
            return Err(fault);
        }
        if let Some((founding, phase)) = &run.note {
            MarkerFile::new(&self.settings).note(founding, *phase)?;
        }
        run.limits.freeze(&self.settings)?;
        self.certificates.keep()?;
        // The configuration may include the client gate file, so it must exist.
        Door::new(&self.settings).hang()?;
        let draft = run.planned.write_draft()?;
        Ok((run, draft))
    }

    /// Reloads the server `pid` with `config`, and then writes the `spec` configuration for its next start.
    async fn tell(&self, pid: u32, config: Config, planned: Planned) -> Result<(), Fault> {
        let passing = Planned { text: config.clone(), ..planned.clone() };
        let behind = BehindFile::new(&self.settings);
        off_thread(move || {
            // The pending-routes record refers to the previously loaded configuration.
            behind.remove()?;
            passing.write()
        })
        .await?;
        self.memory().signals(Instant::now());
        let told = reload(pid, &self.settings.state_dir.join("log/engine.log")).await;
        off_thread(move || planned.write()).await?;
        told?;
        self.memory().has_read(pid, config);
        Ok(())
    }
}
