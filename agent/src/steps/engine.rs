//! Step `engine`: sends the engine's supervisor the command to run, with a validated configuration.
//!
//! The submodules compute the desired state, collect the actual state, decide the next action with a pure function, and
//! apply that action.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use futures::future::BoxFuture;

use super::disk::off_thread;
use super::secrets::SecretsKeeper;
use super::server::ServerProgram;
use crate::child::Want;
use crate::cluster::marker::MarkerFile;
use crate::engine::behind::BehindFile;
use crate::engine::certificate::Certificates;
use crate::engine::encrypted::routes_use_tls;
use crate::engine::plain::Inside;
use crate::engine::program::Versions;
use crate::engine::restart::RestartFile;
use crate::engine::writer::Written;
use crate::fault::Fault;
use crate::node::{ChildName, Fact, Seen, Wants};
use crate::settings::{EngineKind, Settings};
use crate::steps::{Look, Looked, Step, Verdict};
use decide::{Memory, Next, Note, decide};
use wanted::Wanted;

mod act;
mod decide;
mod found;
mod programs;
mod renewal;
mod swap;
mod wanted;

/// The `engine` step. It sends the desired run state to the reconciler, which forwards it to the supervisor.
#[derive(Clone)]
pub struct EngineStep {
    settings: Arc<Settings>,
    /// The binary of NimsForest's standby server, or of the witness if the engine is a nats-server.
    server: ServerProgram,
    inside: Inside,
    keeper: SecretsKeeper,
    certificates: Certificates,
    wants: Wants,
    written: Written,
    versions: Versions,
    memory: Arc<Mutex<Memory>>,
}

impl EngineStep {
    pub fn new(
        settings: Arc<Settings>,
        server: ServerProgram,
        (keeper, certificates): (SecretsKeeper, Certificates),
        wants: Wants,
        versions: &Versions,
    ) -> Self {
        let written = Written::by_engine(&settings, versions);
        let inside = Inside::new(&settings, versions);
        let versions = versions.clone();
        Self {
            settings,
            server,
            inside,
            keeper,
            certificates,
            wants,
            written,
            versions,
            memory: Arc::default(),
        }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn want(&self, want: Want) {
        // Sending fails only while the agent is shutting down.
        let _ = self.wants.send((ChildName::Engine, want));
    }

    /// Returns the desired state, the decision and the facts to persist. Blocks, but writes nothing.
    fn compare(
        &self,
        seen: &Seen,
        displaced: Option<Fault>,
    ) -> Result<(Wanted, Verdict<Next>, Vec<Note>), Fault> {
        let wanted = displaced.map_or_else(|| self.wanted(seen), |fault| Ok(Wanted::Displaced(fault)))?;
        let inputs = self.found(seen, &wanted)?;
        let (verdict, notes) = decide(&inputs, &wanted, &mut self.memory());
        Ok((wanted, verdict, notes))
    }

    async fn looked(self, seen: Seen) -> Looked {
        let displaced = self.keeper.displaced(&seen).await;
        let (step, known) = (self.clone(), seen.clone());
        let compared = off_thread(move || {
            // Read this first, because the next configuration does not apply to the running server yet.
            let encrypts = known.engine.pid.map(|_| routes_use_tls(&step.settings));
            Ok((encrypts, step.compare(&known, displaced)))
        })
        .await;
        let (encrypts, compared) = compared.unwrap_or_else(|fault| (None, Err(fault)));
        let (result, notes) = compared
            .map_or_else(|fault| (Err(fault), Vec::new()), |(_, verdict, notes)| (verdict.into(), notes));
        let answers = seen.engine.pid.is_some() && seen.view.answers == seen.engine.pid;
        let has_read = answers && matches!(result, Ok(Look::Stands(_)));
        let carried = has_read.then(|| seen.progress()).flatten();
        let certificate = Fact::Certificate(self.certificates.report());
        let facts = vec![Fact::Carried(ChildName::Engine, carried), Fact::Encrypts(encrypts), certificate];
        let looked = Looked::with(result, facts);
        looked.noting(move || notes.into_iter().try_for_each(|note| self.note(note)).map(|()| Vec::new()))
    }

    /// Persists a fact for later runs of the agent.
    fn note(&self, note: Note) -> Result<(), Fault> {
        let settings = &*self.settings;
        match note {
            Note::Limits(limits) => limits.freeze(settings),
            Note::Certificate => self.certificates.keep(),
            Note::Phase(founding, phase) => MarkerFile::new(settings).note(&founding, phase),
            Note::Started(pid, started) => started.note(pid),
            Note::Behind(pid, config) => BehindFile::new(settings).note(pid, &config),
            Note::Restarted => RestartFile::new(settings).remove(),
            Note::Version(version, kind) => {
                self.written.runs(version)?;
                if kind == EngineKind::Nimsforest { self.inside.heard(version) } else { Ok(()) }
            }
        }
    }
}

impl Step for EngineStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        self.clone().looked(seen).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().make_so(seen).boxed()
    }
}
