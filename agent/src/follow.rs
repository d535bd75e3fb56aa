//! Registry watcher: detects changes that another node or the CLI makes to the registry or the forest's secrets, so
//! that the agent reacts within a second or two instead of at the next pass.
//!
//! It uses notify's `PollWatcher`, because the kernel sends no notification for changes made by another client of a
//! CIFS share. It only reads timestamps and never opens a file, so a FIFO or similar in a file's place cannot block it.
//! `PollWatcher` has a resolution of one second, so this module also compares the finer timestamp. For file servers
//! without sub-second timestamps it sends a second notification once the second of the change has passed.
//!
//! Notifications are only hints. A pass reads the files itself through a verified directory, and finds the same changes
//! without a hint (within a minute on an idle share). Watching by path is therefore safe, even if nothing is mounted.
//! The directory is never listed, because others may put thousands of files in it. On an idle share only the
//! directory's timestamp is polled, which every lease changes. That takes one request instead of three.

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

/// Duration of fast polling after a change, because one change is usually followed by more.
const BUSY: Duration = Duration::from_secs(10);
/// Maximum time to detect a file that was modified in place, without the lease, on an idle share.
const IN_PLACE: Duration = Duration::from_secs(30);

/// Polling intervals.
#[derive(Debug, Clone, Copy)]
struct Pace {
    busy: Duration,
    quiet: Duration,
    /// Maximum time for which polling the directory's timestamp replaces polling the files.
    by_directory: Duration,
}

const ON_A_DISK: Pace =
    Pace { busy: Duration::from_millis(25), quiet: Duration::from_secs(1), by_directory: Duration::ZERO };
/// The kernel queries the file server at most once a second, however often we poll.
const ON_A_SHARE: Pace =
    Pace { busy: Duration::from_millis(250), quiet: Duration::from_secs(2), by_directory: IN_PLACE };

/// Delay after which the second of a write has certainly passed, provided the server's clock runs at our rate.
const SECOND: Duration = Duration::from_millis(1100);

/// Handle of the watcher thread. Dropping it stops the thread, once any blocked read has returned.
#[derive(Debug)]
pub struct Follower {
    _until_dropped: thread_mpsc::Sender<()>,
}

/// Receiver of change notifications.
#[derive(Debug)]
pub struct Changes {
    hints: mpsc::Receiver<()>,
    /// Deadline by which the next poll should have completed.
    due: watch::Receiver<Instant>,
}

impl Changes {
    /// Waits for a change. Returns `None` if the watcher has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<()> {
        self.hints.recv().await
    }

    /// Returns whether a change would be detected. This is `false` while a poll hangs or the directory is inaccessible.
    pub fn are_heard(&self, now: Instant) -> bool {
        now < *self.due.borrow()
    }
}

impl Follower {
    /// Starts the watcher on its own thread, which may block on the share indefinitely. Notifications do not identify
    /// the file that changed.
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
            // A full channel means that a notification is already pending.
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

/// The watched paths. Each is watched only while it is a regular file.
struct Watched {
    files: [PathBuf; 2],
    /// Identities of the files at the last poll.
    known: [Option<FileIdentity>; 2],
    /// Paths reported by the watcher's initial scan. A file that is missing at that moment is not watched.
    found: Arc<Mutex<BTreeSet<PathBuf>>>,
    changed: thread_mpsc::Sender<()>,
    watcher: PollWatcher,
}

impl Watched {
    fn new(files: [PathBuf; 2], changed: thread_mpsc::Sender<()>) -> Option<Self> {
        let found = Arc::<Mutex<BTreeSet<PathBuf>>>::default();
        let (seen, told) = (Arc::clone(&found), changed.clone());
        // Errors count as changes. The next pass reports a file that cannot be read.
        let heard = move |_: notify::Result<Event>| {
            let _ = told.send(());
        };
        let first = move |path: notify::Result<PathBuf>| {
            lock(&seen).extend(path.ok());
        };
        match PollWatcher::with_initial_scan(heard, Config::default().with_manual_polling(), first) {
            Ok(watcher) => Some(Self { files, known: [None; 2], found, changed, watcher }),
            Err(err) => {
                tracing::warn!(%err, "failed to start the registry watcher; polling in every pass instead");
                None
            }
        }
    }

    /// Polls the files. Creation, deletion and a change of file type are detected here, because `PollWatcher` would
    /// list a directory and cannot watch a missing path.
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

    /// Applies `change` until it is detected. It repeats because a change made while the watch is starting can be
    /// missed.
    async fn heard(changes: &mut Changes, change: impl Fn(&str)) {
        for number in 10..70 {
            // The new contents have the same length and are usually written within the same second.
            change(&number.to_string());
            if tokio::time::timeout(Duration::from_secs(1), changes.next()).await.is_ok() {
                return;
            }
        }
        panic!("the watcher did not detect the change");
    }

    #[tokio::test]
    async fn watcher_detects_created_modified_and_replaced_files() {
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
            // A FIFO in the file's place is detected and does not block the watcher.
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
    async fn watcher_is_reported_unreliable_while_its_directory_is_missing() {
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
        assert!(!changes.are_heard(Instant::now() + BUSY), "a hung poll makes the watcher unhealthy");
    }
}
