//! Step `share`: ensures that the registry's directory is available, either on the mounted share or locally.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forest_core::reason::Reason;
use futures::FutureExt;
use futures::future::BoxFuture;
use rustix::io::Errno;

use super::disk::{can_make, off_thread};
use crate::fault::{Fault, SUDO, chain};
use crate::node::{Fact, Seen};
use crate::settings::Settings;
use crate::share::dir::DirError;
use crate::share::lane::{Lane, LaneError};
use crate::share::{ShareDir, ShareStep, request};
use crate::steps::{Look, Looked, Step};

/// Timeout for opening or creating a local directory.
const DEADLINE: Duration = Duration::from_secs(3);

/// The `share` step, for either kind of directory.
pub enum DirStep {
    /// A directory on a share that the agent mounts.
    Mounted {
        share: Arc<ShareStep>,
        /// The registry's directory, relative to the mount point.
        below: PathBuf,
        /// Socket of the mount helper, or `None` if this process mounts the share itself.
        asked: Option<PathBuf>,
    },
    /// A local directory.
    Plain {
        path: PathBuf,
        /// The I/O worker that accesses the directory, because a local path can hang too.
        lane: Arc<Lane>,
    },
}

impl DirStep {
    /// Creates the step for `settings`. A local directory is accessed through the I/O worker `io_worker`.
    pub fn new(settings: &Settings, lane: Arc<Lane>) -> Self {
        let dir = settings.registry.parent().unwrap_or(Path::new("/"));
        match &settings.share {
            Some(share) => {
                let below = dir.strip_prefix(&share.mountpoint).unwrap_or(Path::new("")).to_owned();
                Self::Mounted { share: Arc::new(ShareStep::new(share.clone())), below, asked: None }
            }
            None => Self::Plain { path: dir.to_owned(), lane },
        }
    }
}

impl DirStep {
    /// Makes the step request mounts from the mount helper at `socket`.
    pub fn asking(self, socket: Option<&Path>) -> Self {
        match self {
            Self::Mounted { share, below, .. } => {
                Self::Mounted { share, below, asked: socket.map(Path::to_owned) }
            }
            plain @ Self::Plain { .. } => plain,
        }
    }
}

impl Step for DirStep {
    fn foresee(&self, seen: Seen, due: bool) -> BoxFuture<'static, Result<(), Fault>> {
        match (self, due, seen.dir) {
            (Self::Mounted { share, .. }, true, _) => {
                let share = Arc::clone(share);
                async move { share.preflight().await }.boxed()
            }
            (_, false, Some(dir)) => {
                off_thread(move || can_make(dir.path(), Reason::RegistryReadOnly)).boxed()
            }
            _ => std::future::ready(Ok(())).boxed(),
        }
    }

    fn look(&self, _seen: Seen) -> BoxFuture<'static, Looked> {
        match self {
            Self::Mounted { share, below, .. } => look_mounted(Arc::clone(share), below.clone()).boxed(),
            Self::Plain { path, lane } => look_plain(path.clone(), Arc::clone(lane)).boxed(),
        }
    }

    fn act(&self, _seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        match self {
            Self::Mounted { share, asked, .. } => {
                let (share, asked) = (Arc::clone(share), asked.clone());
                async move {
                    match asked {
                        Some(socket) => request::ask(&socket).await,
                        None => share.act().await.map(|look| look.in_words()),
                    }
                }
                .boxed()
            }
            Self::Plain { path, lane } => {
                let (path, lane) = (path.clone(), Arc::clone(lane));
                async move {
                    let what = format!("creating {}", path.display());
                    let shown = path.display().to_string();
                    let made = lane.run(&what, DEADLINE, move || ShareDir::plain(&path).map(drop)).await;
                    made.map_err(|err| hung(&err))?.map_err(|err| unreadable(&err))?;
                    Ok(format!("created directory {shown}"))
                }
                .boxed()
            }
        }
    }
}

async fn look_mounted(share: Arc<ShareStep>, below: PathBuf) -> Looked {
    let look = match share.look().await {
        Ok(look) => look,
        Err(fault) => {
            // Report drift only if mounting can fix it. Mounting does not help a share that hangs or denies access.
            let mounts = matches!(fault.reason, Reason::ShareNotMounted | Reason::ShareDead);
            let result = if mounts { Ok(Look::Differs(fault)) } else { Err(fault) };
            return Looked::with(result, vec![Fact::NoDir]);
        }
    };
    match share.open(&below).await {
        Ok(dir) => {
            let detail = format!("{} is mounted at {} and responding", look.mount.source, look.mount.mountpoint.display());
            Looked::with(Ok(Look::Stands(detail)), vec![Fact::Dir(Arc::new(dir), Some(look.latency))])
        }
        Err(fault) => Looked::with(Err(fault), vec![Fact::NoDir]),
    }
}

async fn look_plain(path: PathBuf, lane: Arc<Lane>) -> Looked {
    let what = format!("opening {}", path.display());
    let shown = path.display().to_string();
    let open = move || match std::fs::metadata(&path) {
        // `ShareDir::plain` would create the directory, and a check must not write.
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        _ => ShareDir::plain(&path).map(Some),
    };
    match lane.run(&what, DEADLINE, open).await {
        Ok(Ok(Some(dir))) => Looked::with(Ok(Look::Stands(shown)), vec![Fact::Dir(Arc::new(dir), None)]),
        Ok(Ok(None)) => {
            let fault =
                Fault::new(Reason::RegistryMissing, format!("directory {shown} does not exist yet"));
            let fault = fault.advise("wait for the agent to create the directory");
            Looked::with(Ok(Look::Differs(fault)), vec![Fact::NoDir])
        }
        Ok(Err(err)) => Looked::with(Err(unreadable(&err)), vec![Fact::NoDir]),
        Err(err) => Looked::with(Err(hung(&err)), vec![Fact::NoDir]),
    }
}

fn unreadable(err: &DirError) -> Fault {
    let fault = Fault::new(Reason::RegistryUnreadable, chain(err));
    match err {
        DirError::Io { source: Errno::ACCESS | Errno::PERM, .. } => fault.advise(SUDO),
        _ => fault,
    }
}

/// Converts an I/O worker error to a `registry_hung` fault.
pub(super) fn hung(err: &LaneError) -> Fault {
    Fault::new(Reason::RegistryHung, chain(err))
}
