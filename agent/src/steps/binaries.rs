//! Step `binaries`: ensures that the engine binary exists, fits this machine and has the configured digest, and that
//! the engine's files are in place. The step that starts the witness fetches its binary with the same code.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::registry::beneath::open_named;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::disk::off_thread;
use super::files::EngineFiles;

use crate::engine::binary::Inspector;
use crate::engine::download::{Bounds, copy, fetch_http, file_path};
use crate::fault::{Fault, chain};
use crate::files::{FileIdentity, identity};
use crate::node::{Fact, Seen};
use crate::settings::{Download, Settings};
use crate::share::lane::Lane;
use crate::steps::{Look, Looked, Step};

/// Timeout for copying a file. It is long because the source may be on the share.
const COPY: Duration = Duration::from_secs(240);

#[derive(Clone)]
pub struct BinariesStep {
    binary: PathBuf,
    download: Option<Download>,
    /// The share's mount point, if the download source is on the share.
    share: Option<PathBuf>,
    /// The engine's files. `None` when this step fetches another binary, such as the witness's.
    files: Option<EngineFiles>,
    inspector: Arc<Mutex<Inspector>>,
    copies: Arc<Lane>,
}

impl BinariesStep {
    pub fn new(settings: &Settings) -> Self {
        let engine = &settings.engine;
        let files = EngineFiles::new(settings);
        Self { files: Some(files), ..Self::of(settings, engine.binary.clone(), engine.download.clone()) }
    }

    /// Creates the step for the executable at `binary`, which is fetched from `download` if that is given.
    pub fn of(settings: &Settings, binary: PathBuf, download: Option<Download>) -> Self {
        let source = download.as_ref().and_then(|download| file_path(&download.url));
        let on_share =
            |mountpoint: &PathBuf| source.as_ref().is_some_and(|source| source.starts_with(mountpoint));
        let share = settings.share.as_ref().map(|share| share.mountpoint.clone()).filter(on_share);
        Self {
            binary,
            download,
            share,
            files: None,
            inspector: Arc::default(),
            copies: Arc::new(Lane::new("binary-copy")),
        }
    }

    /// Makes the step assume that the share is mounted, for a dry run.
    pub fn once_mounted(self) -> Self {
        Self { share: None, files: self.files.map(EngineFiles::once_mounted), ..self }
    }
}

impl BinariesStep {
    fn is_there(&self) -> bool {
        let sha256 = self.download.as_ref().map(|download| download.sha256);
        let mut inspector = self.inspector.lock().unwrap_or_else(PoisonError::into_inner);
        inspector.look(&self.binary, sha256).fault(&self.binary).is_none()
    }

    /// Checks the binary and returns the result with the file's identity. Blocks while a changed file is hashed.
    pub(super) fn compare(&self, seen: &Seen) -> (Result<Look, Fault>, Option<FileIdentity>) {
        let sha256 = self.download.as_ref().map(|download| download.sha256);
        let state = self.inspector.lock().unwrap_or_else(PoisonError::into_inner).look(&self.binary, sha256);
        let away = self.share.as_ref().filter(|_| seen.dir.is_none());
        let result = match state.fault(&self.binary) {
            None => {
                let files = self.files.as_ref().map_or(Ok(None), |files| files.compare(seen.dir.is_some()));
                files.map(|due| due.map_or(Look::Stands(self.binary.display().to_string()), Look::Differs))
            }
            Some(fault) if let Some(share) = away => Err(fault.advise(waits(share))),
            // Downloading the correct file fixes any problem with the existing one.
            Some(fault) if self.download.is_some() => Ok(Look::Differs(fault)),
            Some(fault) => Err(fault),
        };
        (result, identity(&self.binary))
    }
}

impl Step for BinariesStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        let step = self.clone();
        async move {
            let (result, identity) = match tokio::task::spawn_blocking(move || step.compare(&seen)).await {
                Ok(compared) => compared,
                Err(err) => (Err(Fault::new(Reason::EngineNotExecutable, err.to_string())), None),
            };
            Looked::with(result, identity.map(Fact::Binary).into_iter().collect())
        }
        .boxed()
    }

    fn act(&self, _seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        let step = self.clone();
        async move {
            let looked = step.clone();
            let (is_there, download) = off_thread(move || Ok((looked.is_there(), looked.download))).await?;
            match (is_there, download, step.files) {
                (false, Some(download), _) => {
                    fetch(&step.copies, download, step.binary.clone()).await?;
                    Ok(format!("downloaded {}", step.binary.display()))
                }
                (true, _, Some(files)) => {
                    let done = format!("copied the engine's files to {}", files.dir().display());
                    let copied = step.copies.run("copying the engine's files", COPY, move || files.make_so());
                    copied.await.map_err(|err| Fault::new(Reason::EngineFiles, chain(&err)))??;
                    Ok(done)
                }
                _ => Ok("nothing to download".to_owned()),
            }
        }
        .boxed()
    }
}

async fn fetch(copies: &Lane, download: Download, binary: PathBuf) -> Result<(), Fault> {
    let Some(source) = file_path(&download.url) else {
        return fetch_http(&download, &binary, Bounds::default()).await;
    };
    let what = format!("copying {}", source.display());
    let copied = copies.run(&what, COPY, move || copy_file(&source, &download, &binary)).await;
    copied.map_err(|err| Fault::new(Reason::DownloadFailed, chain(&err)))?
}

/// Returns the remedy for an unavailable share. No download is attempted then, because its failure would delay the next
/// attempt.
fn waits(share: &Path) -> String {
    format!("restore the share at {}, because the binary is downloaded from it", share.display())
}

fn copy_file(source: &Path, download: &Download, target: &Path) -> Result<(), Fault> {
    let mut file = open_named(source).map_err(|err| {
        Fault::new(Reason::DownloadFailed, format!("failed to open {}: {err}", source.display()))
    })?;
    copy(&mut file, download, target, Bounds::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::share::ShareDir;

    fn step(url: &str) -> BinariesStep {
        let text = format!(
            "{{forest_id: f, node_id: n, share: {{source: //h/s, username: u}}, \
             engine: {{binary: /no/such/engine, download: {{url: '{url}', sha256: '{}'}}}}}}",
            "0".repeat(64)
        );
        BinariesStep::new(&Settings::parse(&text, Path::new("agent.yaml")).unwrap())
    }

    #[tokio::test]
    async fn download_from_the_share_waits_until_the_share_is_mounted() {
        let away = Seen::default();
        let dir = tempfile::tempdir().unwrap();
        let there = Seen { dir: Some(Arc::new(ShareDir::plain(dir.path()).unwrap())), ..Seen::default() };
        let on_share = || step("file:///mnt/forest/bin/nats-server");
        let fault = on_share().look(away.clone()).await.result.unwrap_err();
        assert!(fault.remedy().contains("/mnt/forest"), "{fault}");
        assert!(matches!(on_share().look(there).await.result, Ok(Look::Differs(_))));
        assert!(matches!(on_share().once_mounted().look(away.clone()).await.result, Ok(Look::Differs(_))));
        for elsewhere in ["https://x.example/nats-server", "file:///mnt/forest2/nats-server"] {
            assert!(
                matches!(step(elsewhere).look(away.clone()).await.result, Ok(Look::Differs(_))),
                "{elsewhere}"
            );
        }
    }
}
