//! The nats-server binary of an auxiliary server, such as the witness or the standby server. The step that starts the
//! server fetches it.

use std::path::PathBuf;

use forest_core::reason::Reason;

use super::binaries::BinariesStep;
use super::disk::off_thread;
use crate::fault::Fault;
use crate::node::Seen;
use crate::settings::{Program, Settings};
use crate::steps::{Look, Step};

#[derive(Clone)]
pub struct ServerProgram {
    /// The binary's path, or the fault if none was found.
    pub(super) path: Result<PathBuf, Fault>,
    /// The step that downloads the binary, if a download is configured.
    fetches: Option<BinariesStep>,
}

impl ServerProgram {
    pub fn new(settings: &Settings, found: Result<Program, Fault>) -> Self {
        let fetches = found.as_ref().ok().filter(|program| program.download.is_some());
        Self {
            fetches: fetches
                .map(|program| BinariesStep::of(settings, program.path.clone(), program.download.clone())),
            path: found.map(|program| program.path),
        }
    }

    /// Returns the problem with the binary if a download would fix it. Blocks while a changed file is hashed.
    ///
    /// # Errors
    /// Fails if there is a problem that a download cannot fix now.
    pub(super) fn due(&self, seen: &Seen) -> Result<Option<Fault>, Fault> {
        let Some(fetches) = &self.fetches else {
            return Ok(None);
        };
        match fetches.compare(seen).0 {
            Ok(Look::Stands(_)) => Ok(None),
            Ok(Look::Differs(fault)) => Ok(Some(of_server(fault))),
            Err(fault) => Err(of_server(fault)),
        }
    }

    /// Downloads the binary if necessary.
    pub(super) async fn fetch(&self, seen: &Seen) -> Result<(), Fault> {
        let (own, known) = (self.clone(), seen.clone());
        let due = off_thread(move || own.due(&known)).await?;
        let (Some(_), Some(fetches)) = (due, &self.fetches) else {
            return Ok(());
        };
        let fetched = fetches.act(seen.clone()).await.map_err(of_server)?;
        tracing::info!("{fetched} (nats-server binary for the witness, ingress or standby server)");
        Ok(())
    }
}

/// Adapts the reason and remedy of a fault about the engine binary to this binary.
fn of_server(fault: Fault) -> Fault {
    match fault.reason {
        Reason::EngineMissing | Reason::EngineNotExecutable => Fault { reason: Reason::NoWitness, ..fault },
        Reason::DownloadFailed => fault.advise(
            "check witness.download.url or engine.server.download.url, and that it is reachable from this \
             machine",
        ),
        Reason::DownloadSha256 => fault.advise(
            "correct the url or sha256 in witness.download or engine.server.download so that they match",
        ),
        _ => fault,
    }
}
