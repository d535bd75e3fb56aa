//! Follows the registry and the forest's secrets, so that what another node or the laptop wrote is acted on within
//! a second or two, not only when the next pass is due.
//!
//! By notify's PollWatcher, which looks again and again: no notification of the kernel tells of a change that another
//! client of a CIFS share made. It looks at the time of a file and opens nothing, so that it hangs at nothing that
//! somebody put in a file's place. The watcher knows whole seconds alone, so the finer time is compared beside it; and for
//! a server that has none there is a second hint, once the second of a change is over.
//!
//! What it hears is a hint and nothing more: a pass looks for itself, through a directory that was verified, and without
//! any hint it finds the same, on a quiet share within a minute. So it may watch by path, also where nothing is mounted. It watches these two
//! files alone and never lists their directory, where others may put thousands. On a quiet share it asks for the time of
//! that directory in their place, which every lease changes: one question instead of three.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self as thread_mpsc, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forest_core::secrets;
use notify::{Config, Event, PollWatcher, RecursiveMode, Watcher};
use tokio::sync::{mpsc, watch};

use crate::files::{FileIdentity, identity, identity_of};
use crate::settings::Settings;

/// One change is mostly followed by more: for so long after it the files are looked at often.
const BUSY: Duration = Duration::from_secs(10);
/// On a quiet share a file that somebody wrote in place, without the lease, is found after so long.
const IN_PLACE: Duration = Duration::from_secs(30);

/// The pauses between two looks.
#[derive(Debug, Clone, Copy)]
struct Pace {
    busy: Duration,
    quiet: Duration,
    /// So long the directory's time stands for those of the files.
    by_directory: Duration,
}

const ON_A_DISK: Pace =
    Pace { busy: Duration::from_millis(25), quiet: Duration::from_secs(1), by_directory: Duration::ZERO };
/// The kernel asks a share's server once a second at most, however often it is asked itself.
const ON_A_SHARE: Pace =
    Pace { busy: Duration::from_millis(250), quiet: Duration::from_secs(2), by_directory: IN_PLACE };

/// After this the second in which a file was written is over, on a server whose clock runs like ours.
const SECOND: Duration = Duration::from_millis(1100);

/// Who follows. Dropped, it ends, or, where it hangs in a read, as soon as that comes back.
#[derive(Debug)]
pub struct Follower {
    _until_dropped: thread_mpsc::Sender<()>,
}

/// What is heard.
#[derive(Debug)]
pub struct Changes {
    hints: mpsc::Receiver<()>,
    /// Until when the next look is to have ended.
    due: watch::Receiver<Instant>,
}

impl Changes {
    /// Waits until something changed; `None`: nobody follows any more. Cancel safe.
    pub async fn next(&mut self) -> Option<()> {
        self.hints.recv().await
    }

    /// Would a change be heard of? Not while a look hangs, or the directory cannot be asked.
    pub fn are_heard(&self, now: Instant) -> bool {
        now < *self.due.borrow()
    }
}

impl Follower {
    /// Begins, in a thread of its own, which may hang on the share for as long as that likes. Whoever listens is
    /// told that something changed, never what.
    pub fn start(settings: &Settings) -> io::Result<(Self, Changes)> {
        let dir = settings.registry.parent().unwrap_or(Path::new("/"));
        let files = [settings.registry.clone(), dir.join(secrets::files(&settings.forest).file)];
        Self::of(dir.to_owned(), files, if settings.share.is_some() { ON_A_SHARE } else { ON_A_DISK })
    }

    fn of(dir: PathBuf, files: [PathBuf; 2], pace: Pace) -> io::Result<(Self, Changes)> {
        let ((teller, hints), (promise, due)) = (mpsc::channel(1), watch::channel(Instant::now()));
        let (until_dropped, ended) = thread_mpsc::channel();
        let work = move || follow(&dir, files, pace, &teller, &promise, &ended);
        std::thread::Builder::new().name("registry-follow".to_owned()).spawn(work)?;
        Ok((Self { _until_dropped: until_dropped }, Changes { hints, due }))
    }
}

fn follow(
    dir: &Path,
    files: [PathBuf; 2],
    pace: Pace,
    teller: &mpsc::Sender<()>,
    promise: &watch::Sender<Instant>,
    ended: &thread_mpsc::Receiver<()>,
) {
    let (changed, changes) = thread_mpsc::channel();
    let Some(mut watched) = Watched::new(files, changed) else { return };
    let (mut known, mut stirred, mut looked) = (None, Instant::now(), Instant::now());
    let mut again: Option<Instant> = None;
    loop {
        let found = identity(dir);
        if std::mem::replace(&mut known, found) != found {
            stirred = Instant::now();
        }
        let is_busy = stirred.elapsed() < BUSY;
        if is_busy || looked.elapsed() >= pace.by_directory {
            watched.look();
            looked = Instant::now();
        }
        let has_changed = changes.try_iter().count() > 0;
        let is_over = again.is_some_and(|again| again <= Instant::now());
        if has_changed || is_over {
            // A channel that is full tells already.
            let _ = teller.try_send(());
            again = has_changed.then(|| Instant::now() + SECOND);
        }
        let pause = if is_busy { pace.busy } else { pace.quiet };
        if found.is_some() {
            promise.send_replace(Instant::now() + pause + SECOND);
        }
        if ended.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
            return;
        }
    }
}

/// Files that are looked at, each while it is one.
struct Watched {
    files: [PathBuf; 2],
    /// Which they were at the last look.
    known: [Option<FileIdentity>; 2],
    /// Told by the watcher: one that is gone at that moment is not watched.
    found: Arc<Mutex<BTreeSet<PathBuf>>>,
    changed: thread_mpsc::Sender<()>,
    watcher: PollWatcher,
}

impl Watched {
    fn new(files: [PathBuf; 2], changed: thread_mpsc::Sender<()>) -> Option<Self> {
        let found = Arc::<Mutex<BTreeSet<PathBuf>>>::default();
        let (seen, told) = (Arc::clone(&found), changed.clone());
        // A file that cannot be looked at is the pass's to complain of.
        let heard = move |_: notify::Result<Event>| {
            let _ = told.send(());
        };
        let first = move |path: notify::Result<PathBuf>| {
            lock(&seen).extend(path.ok());
        };
        match PollWatcher::with_initial_scan(heard, Config::default().with_manual_polling(), first) {
            Ok(watcher) => Some(Self { files, known: [None; 2], found, changed, watcher }),
            Err(err) => {
                tracing::warn!("the registry is looked at in every pass, and not followed: {err}");
                None
            }
        }
    }

    /// Looks at them. That one came, went, or became something else is told here: a directory would be read by the watcher,
    /// and what is not there cannot be watched.
    fn look(&mut self) {
        let mut is_any_watched = false;
        for (file, known) in self.files.iter().zip(&mut self.known) {
            let found = std::fs::symlink_metadata(file).ok().filter(std::fs::Metadata::is_file);
            let (is_file, found) = (found.is_some(), found.as_ref().map(identity_of));
            if std::mem::replace(known, found) != found {
                let _ = self.changed.send(());
            }
            let was_file = lock(&self.found).contains(file);
            if is_file == was_file {
                is_any_watched |= is_file;
                continue;
            }
            let _ = if is_file {
                self.watcher.watch(file, RecursiveMode::NonRecursive)
            } else {
                lock(&self.found).remove(file);
                self.watcher.unwatch(file)
            };
            let _ = self.changed.send(());
        }
        if is_any_watched {
            let _ = self.watcher.poll();
        }
    }
}

fn lock(found: &Mutex<BTreeSet<PathBuf>>) -> MutexGuard<'_, BTreeSet<PathBuf>> {
    found.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    /// Changes something, again where it fell into the moment in which the watching began, until that is heard of.
    async fn heard(changes: &mut Changes, change: impl Fn(&str)) {
        for number in 10..70 {
            // Of the same length, and mostly within the same second.
            change(&number.to_string());
            if tokio::time::timeout(Duration::from_secs(1), changes.next()).await.is_ok() {
                return;
            }
        }
        panic!("nothing is heard");
    }

    #[tokio::test]
    async fn what_comes_changes_and_is_replaced_is_heard_of() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["registry.json", "secrets.json"].map(|name| dir.path().join(name));
        let (_follower, mut changes) = Follower::of(dir.path().to_owned(), files.clone(), ON_A_DISK).unwrap();
        for file in &files {
            heard(&mut changes, |text| fs::write(file, text).unwrap()).await;
            heard(&mut changes, |text| fs::write(file, text).unwrap()).await;
            let new = dir.path().join("new");
            heard(&mut changes, |text| {
                fs::write(&new, text).unwrap();
                fs::rename(&new, file).unwrap();
            })
            .await;
            // Whatever comes in its place is heard of, and holds up nothing.
            heard(&mut changes, |_| {
                fs::remove_file(file).unwrap();
                mknodat(CWD, file, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
            })
            .await;
            heard(&mut changes, |text| {
                fs::write(&new, text).unwrap();
                fs::rename(&new, file).unwrap();
            })
            .await;
        }
    }

    #[tokio::test]
    async fn nobody_relies_on_hints_of_a_directory_that_cannot_be_asked() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["registry.json", "secrets.json"].map(|name| dir.path().join(name));
        let (_follower, mut changes) =
            Follower::of(dir.path().join("gone"), files.clone(), ON_A_DISK).unwrap();
        heard(&mut changes, |text| fs::write(&files[0], text).unwrap()).await;
        let asked = Instant::now();
        assert!(!changes.are_heard(asked));
        fs::create_dir(dir.path().join("gone")).unwrap();
        changes.due.changed().await.unwrap();
        assert!(changes.are_heard(asked));
        assert!(!changes.are_heard(Instant::now() + BUSY), "as where a look hangs");
    }
}
