//! Step `witness`: runs the witness on this node while it is needed here, and removes it safely afterwards.
//!
//! [`crate::cluster::machine`] makes the membership plan, and a pure function turns that plan into a local action.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use forest_core::reason::Reason;
use forest_core::secrets::{Duty, Secrets};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::Mutex as AsyncMutex;

use super::disk::off_thread;
use super::secrets::SecretsKeeper;
use super::server::ServerProgram;
use crate::child::Want;
use crate::cluster::companion::Companion;
use crate::cluster::first_vote::until_listens;
use crate::cluster::machine::{WitnessPlan, kept_duty};
use crate::cluster::reload::reload;
use crate::cluster::situation::Situation;
use crate::cluster::witness;
use crate::cluster::witness::note::{NoteFile, sha256_of};
use crate::engine::certificate::Certificates;
use crate::engine::plain::Inside;
use crate::engine::planned::Planned;
use crate::engine::program::Versions;
use crate::engine::restart::RestartFile;
use crate::engine::{nats_server, routes};
use crate::fault::Fault;
use crate::jetstream::client::{Api, Link};
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::removal::Remover;
use crate::jetstream::strays::{self, Stray};
use crate::nimsforest::streams::KEPT;
use crate::node::{ChildName, Fact, Ruling, Seen, SysAt, Wants};
use crate::settings::{EngineKind, Settings};
use crate::steps::{Look, Looked, Step, Verdict};
use decide::{Deed, Found, Run, absent, decide};

mod decide;
mod order;

/// The `witness` step. It sends the desired run state to the reconciler, which forwards it to the supervisor.
#[derive(Clone)]
pub struct WitnessStep {
    settings: Arc<Settings>,
    program: ServerProgram,
    keeper: SecretsKeeper,
    certificates: Certificates,
    wants: Wants,
    companion: Companion,
    versions: Versions,
    /// The last request sent to the supervisor.
    asked: Arc<Mutex<Option<Want>>>,
    link: Arc<AsyncMutex<Link>>,
    remover: Remover,
}

/// The result of comparing the witness's actual and desired state.
struct Compared {
    situation: Option<Situation>,
    verdict: Verdict<Deed>,
    /// Whether the local witness has loaded its credentials, or there is definitely no local witness.
    has_read: bool,
}

impl WitnessStep {
    /// Creates the step. `binary` is the witness's binary.
    #[must_use]
    pub fn new(
        settings: Arc<Settings>,
        program: ServerProgram,
        (keeper, certificates): (SecretsKeeper, Certificates),
        wants: Wants,
        versions: &Versions,
    ) -> Self {
        let (asked, link, remover) = (Arc::default(), Arc::default(), Remover::default());
        let companion = Companion::new(Arc::clone(&settings), program.path.clone(), wants.clone());
        let versions = versions.clone();
        Self { settings, program, keeper, certificates, wants, companion, versions, asked, link, remover }
    }

    fn asked(&self) -> Option<Want> {
        self.asked.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn want(&self, want: Want) {
        *self.asked.lock().unwrap_or_else(PoisonError::into_inner) = Some(want.clone());
        // Sending fails only while the agent is shutting down.
        let _ = self.wants.send((ChildName::Witness, want));
    }

    /// Compares the actual state with the desired state. Blocks, but writes nothing.
    fn compare(&self, seen: &Seen) -> Result<Compared, Fault> {
        let mut found = Found {
            child: seen.witness,
            is_unwanted: matches!(self.asked(), Some(Want::Stop { .. })),
            is_stored: seen.removed.is_none() && witness::is_stored(&self.settings),
            strays: strays_of(seen).into_iter().map(|stray| stray.stream.clone()).collect(),
            run: Run::default(),
        };
        if seen.removed.is_some() {
            let verdict = absent(&found, "the node was removed from the forest");
            return Ok(Compared { situation: None, verdict, has_read: false });
        }
        let situation = Situation::of(&self.settings, seen)?;
        let plan = &situation.plan.witness;
        let has_read = match plan {
            WitnessPlan::Run(_) => seen.witness.pid.is_some(),
            plan => *plan == WitnessPlan::Absent,
        };
        let verdict = if situation.is_alone_for_good(&self.settings) {
            absent(&found, "a standalone server needs no witness")
        } else {
            if let WitnessPlan::Run(duty) = plan {
                found.run = self.found(&situation, seen, duty)?;
            }
            decide(plan, &found)
        };
        Ok(Compared { situation: Some(situation), verdict, has_read })
    }

    /// Collects the actual state that matters for running the witness `assignment`.
    fn found(&self, situation: &Situation, seen: &Seen, duty: &Duty) -> Result<Run, Fault> {
        if let Some(fault) = self.program.due(seen)? {
            return Ok(Run { program: Some(fault), ..Run::default() });
        }
        // Check compatibility before the first start, because a running witness would keep running next to an
        // incompatible engine.
        if situation.founds() && seen.engine.pid.is_none() && !seen.witness.active {
            self.fits()?;
        }
        let (planned, digest) = self.planned(situation, seen, duty)?;
        let is_noted = NoteFile::new(&self.settings).is_of(&digest);
        let is_asked = self.asked() == Some(Want::Run(planned.command.clone()));
        Ok(Run {
            program: None,
            // A witness's store is created before its first start, so a running witness without this store is a
            // different one.
            is_anothers: seen.witness.active && !witness::store_dir(&self.settings, &duty.name).exists(),
            is_prepared: planned.is_written() && is_asked && is_noted,
            outdated: self.outdated(seen),
        })
    }

    /// Returns the witness's launch spec and a digest of its credentials and certificate.
    fn planned(&self, situation: &Situation, seen: &Seen, duty: &Duty) -> Result<(Planned, String), Fault> {
        let (Some(record), Some(address)) = (&situation.record, seen.address) else {
            return Err(Fault::new(Reason::SecretsMissing, "the forest's secrets or the node's address are no longer available"));
        };
        let binary = self.program.path.clone()?;
        let (settings, tls) = (&*self.settings, self.certificates.current(record, address)?);
        let (name, force, tls) = (&duty.name, record.in_force(), tls.as_ref());
        let plan = witness::Plan { settings, binary: &binary, name, record, address, tls };
        let planned = match self.settings.engine.kind {
            EngineKind::NatsServer => plan.beside_nats_server(&situation.routes),
            EngineKind::Nimsforest => plan.beside_nimsforest(&situation.routes),
        };
        let certificate = tls.map(|tls| tls.digest.as_str()).unwrap_or_default();
        Ok((planned, routes::digest(force.accept, force.sys) + certificate))
    }

    /// Checks that the witness's version can form a meta group with the engine.
    fn fits(&self) -> Result<(), Fault> {
        let program = self.program.path.as_deref().ok();
        match (self.settings.engine.kind, program) {
            (EngineKind::Nimsforest, Some(program)) => {
                Inside::new(&self.settings, &self.versions).admits(program)
            }
            _ => Ok(()),
        }
    }

    /// Returns the witness's pid if it must be restarted, which is the case if:
    ///
    /// - it was started with previous credentials,
    /// - it is hung, so that stopping it cannot affect the quorum, or
    /// - the operator requested a restart and the new engine is healthy. Until then the witness is needed for the
    ///   quorum.
    fn outdated(&self, seen: &Seen) -> Option<u32> {
        let stale = NoteFile::new(&self.settings).stale();
        if stale.is_some() && stale == seen.witness.pid {
            return stale;
        }
        if let Some(ailing) = seen.witness_ailing.filter(|ailing| seen.witness.pid == Some(ailing.pid)) {
            return Some(ailing.pid);
        }
        let restart = RestartFile::new(&self.settings).read()?;
        let leads = seen.view.own_leader.is_some() && seen.view.answers == seen.engine.pid;
        // The witness is still needed while the standby server runs, because NimsForest is about to replace that
        // server.
        let lives = &seen.lives;
        let works = lives.pid().is_some() && lives.lacks(Instant::now()).is_none();
        let leads = leads && (works || !seen.is_active(&self.settings));
        let engine_is_new = seen.engine.pid.is_some_and(|pid| pid != restart.engine) && leads;
        seen.witness.pid.filter(|pid| engine_is_new && restart.witness == Some(*pid))
    }

    async fn make_so(self, seen: Seen) -> Result<String, Fault> {
        if seen.removed.is_none()
            && let Some(fault) = self.keeper.displaced(&seen).await
        {
            self.stop(&fault.message);
            return Err(fault);
        }
        let (step, known) = (self.clone(), seen.clone());
        let compared = off_thread(move || step.compare(&known)).await?;
        let deed = match compared.verdict {
            Verdict::Due(_, deed) => deed,
            Verdict::Stands(detail) => return Ok(detail),
            Verdict::Waits(fault) => return Err(fault),
        };
        let node = self.settings.node.clone();
        match (deed, compared.situation) {
            (Deed::Stop(why), _) => Ok(self.stop(&why)),
            (Deed::DeleteStores, _) => {
                let settings = Arc::clone(&self.settings);
                off_thread(move || witness::delete_stores(&settings)).await?;
                Ok("deleted the stores of this node's previous witnesses".to_owned())
            }
            (Deed::Replace(pid), _) if self.has_read(&seen, pid).await => {
                Ok(format!("the witness (pid {pid}) reloaded its certificate"))
            }
            (Deed::Replace(pid), _) => {
                // This is a one-off request, so it is not remembered as the desired state.
                let _ = self.wants.send((ChildName::Witness, Want::Replace { pid }));
                Ok(format!("restarting the witness (pid {pid})"))
            }
            (Deed::ClearStrays(name), _) => self.clear_strays(&seen, &name).await,
            (Deed::Take, _) => {
                self.record(&seen, move |secrets| secrets.take_witness(&node)).await?;
                Ok("assigned the witness to this node".to_owned())
            }
            (Deed::FallBack(partner), _) => {
                self.record(&seen, move |secrets| secrets.fall_back(&node, partner.as_deref())).await?;
                Ok("stopped waiting for a bootstrap peer; bootstrapping with a witness instead".to_owned())
            }
            (Deed::Retire(name), _) => {
                let done = format!("marked witness {name} as retiring");
                self.record(&seen, move |secrets| secrets.retire_witness(&name)).await?;
                Ok(done)
            }
            (Deed::Discharge(name), _) => {
                let done = format!("removed the assignment of witness {name}");
                self.record(&seen, move |secrets| {
                    secrets.discharge_witness(&name).or_else(|| secrets.discharge_left_witness(&name))
                })
                .await?;
                Ok(done)
            }
            (Deed::Run(duty), Some(situation)) => self.run(&situation, &seen, &duty).await,
            (Deed::Order(order, name), Some(situation)) => self.order(&situation, &seen, order, &name).await,
            (Deed::Run(_) | Deed::Order(..), None) => Ok("nothing to do".to_owned()),
        }
    }

    /// Tries to apply a new certificate by a reload, which closes no routes and causes no election. Returns `false` if
    /// the witness must be restarted instead, as for a new password.
    ///
    /// The witness must be current in the meta group, because the signal kills a server that is still starting.
    async fn has_read(&self, seen: &Seen, pid: u32) -> bool {
        let note = NoteFile::new(&self.settings);
        let record = seen.record();
        let duty = record.and_then(|record| kept_duty(record, self.settings.node.as_str()));
        let counts =
            |duty: &Duty| seen.view.group.as_ref().is_some_and(|group| group.has_current(&duty.name));
        if note.reads_anew() != Some(pid) || !duty.is_some_and(counts) {
            return false;
        }
        let log = self.settings.state_dir.join("log/witness.log");
        match reload(pid, &log).await.and_then(|()| note.has_read(&witness::file(&self.settings))) {
            Ok(()) => true,
            Err(fault) => {
                tracing::info!(%fault, "failed to reload the witness's certificate; restarting the witness");
                false
            }
        }
    }

    fn stop(&self, reason: &str) -> String {
        self.want(Want::Stop { reason: reason.to_owned() });
        format!("stopping the witness: {reason}")
    }

    async fn run(&self, situation: &Situation, seen: &Seen, duty: &Duty) -> Result<String, Fault> {
        self.program.fetch(seen).await?;
        let (planned, digest) = self.planned(situation, seen, duty)?;
        let (settings, name, written) = (Arc::clone(&self.settings), duty.name.clone(), planned.clone());
        let running = seen.witness;
        off_thread(move || {
            let note = NoteFile::new(&settings);
            if running.active && running.pid.is_none() && note.is_of_others(&digest) {
                // Wait for the pid, because it would be unclear which credentials a starting process has loaded.
                return Err(Fault::new(
                    Reason::WitnessDown,
                    "waiting for the witness to start before updating its credentials",
                ));
            }
            witness::make_store(&settings, &name)?;
            let before = sha256_of(&written.file);
            written.write()?;
            note.note(&digest, running.pid)?;
            note.starts_by(if running.active { before } else { sha256_of(&written.file) }, running.active)
        })
        .await?;
        nats_server::check_config(&planned.command, &planned.file).await?;
        if !seen.witness.active {
            until_listens(self.settings.listen.cluster).await;
        }
        // A running witness is not reloaded. It discovers peers through the local engine and reads this file at its
        // next start.
        self.want(Want::Run(planned.command));
        Ok(format!("running witness {}", duty.name))
    }

    /// Moves stream replicas off the witness `name`.
    async fn clear_strays(&self, seen: &Seen, name: &str) -> Result<String, Fault> {
        let members = seen.view.group.iter().flat_map(|group| &group.members);
        let nodes = members.filter(|member| member.current && member.name != name);
        let nodes: Vec<_> = nodes.map(|member| member.name.clone()).collect();
        let stays = |err: Unanswered| Fault::new(Reason::StreamOnWitness, err.to_string());
        let api = Api::connect(self.settings.listen.client, order::ORDER).await.map_err(stays)?;
        let mut done = Vec::new();
        for stray in strays_of(seen) {
            done.push(strays::clear(&api, stray, name, &nodes).await?);
        }
        Ok(done.join("; "))
    }

    async fn record(
        &self,
        seen: &Seen,
        change: impl Fn(&Secrets) -> Option<Secrets> + Send + 'static,
    ) -> Result<(), Fault> {
        let Some(dir) = &seen.dir else {
            return Err(Fault::new(Reason::WitnessDown, "the share directory is no longer available"));
        };
        self.keeper.update(dir, move |secrets| Ok(change(secrets))).await.map(drop)
    }
}

/// Returns the streams to move off the local witness. NimsForest's streams are excluded while a node is leaving,
/// because the node that runs NimsForest moves them, possibly through the witness.
fn strays_of(seen: &Seen) -> Vec<&Stray> {
    let record = seen.record();
    let is_claimed = !matches!(seen.rulings.latest(), Ruling::Unknown | Ruling::Founder);
    let moved = is_claimed && record.is_some_and(|record| record.leaving.is_some());
    let strays = seen.view.strays.iter();
    strays.filter(|stray| !moved || !KEPT.contains(&stray.stream.as_str())).collect()
}

impl Step for WitnessStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        let step = self.clone();
        if let (Some(at), Ok(mut link)) = (SysAt::of(&self.settings, &seen), self.link.try_lock()) {
            link.forget_others(&at.sys);
        }
        async move {
            if let Some(fault) = step.keeper.displaced(&seen).await {
                // A cloned machine must not run the witness either.
                let held = !seen.witness.active || matches!(step.asked(), Some(Want::Stop { .. }));
                return if held { Err(fault) } else { Ok(Look::Differs(fault)) }.into();
            }
            let progress = seen.progress();
            let compared = off_thread(move || step.compare(&seen)).await;
            let (result, has_read) = compared.map_or_else(
                |fault| (Err(fault), false),
                |Compared { verdict, has_read, .. }| (verdict.into(), has_read),
            );
            let carried = progress.filter(|_| has_read && matches!(result, Ok(Look::Stands(_))));
            Looked::with(result, vec![Fact::Carried(ChildName::Witness, carried)])
        }
        .boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().make_so(seen).boxed()
    }
}
