//! Registry watcher: detects changes that another node or the CLI makes to the registry or the forest's files, so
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
//!
//! A registry on a local disk needs no polling, so there the thread sleeps until the kernel reports a change.
//! The host of a built-in share is asked for a stamp of its files instead.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self as thread_mpsc, RecvTimeoutError};
use std::time::{Duration, Instant};

use forest_core::{cluster_record, signed_document};
use forest_host::atomic_file::{FileIdentity, file_identity, identity_from_metadata};
use forest_host::file_events::FileChangeSubscriber;
use notify::{Config, Event, PollWatcher, RecursiveMode, Watcher};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::config::AgentSettings;

/// Duration of fast polling of the registry files after a change, because one change is usually followed by more.
const FAST_POLL_TTL: Duration = Duration::from_secs(10);
/// Maximum time to detect a registry file that was modified in place, without the write lease, on an idle share.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Intervals at which the registry files are polled for changes.
#[derive(Debug, Clone, Copy)]
struct RegistryPollIntervals {
    active: Duration,
    idle: Duration,
    /// Maximum time for which polling the registry directory's timestamp replaces polling the files.
    full_poll: Duration,
    /// Whether to try file events. On the share, finding out that there are none would cost a request.
    may_have_events: bool,
}

const LOCAL_DISK_INTERVALS: RegistryPollIntervals = RegistryPollIntervals {
    active: Duration::from_millis(25),
    idle: Duration::from_secs(1),
    full_poll: Duration::ZERO,
    may_have_events: true,
};
/// Poll intervals for a registry on the share. The kernel queries the file server at most once a second, however often
/// we poll.
const SHARE_INTERVALS: RegistryPollIntervals = RegistryPollIntervals {
    active: Duration::from_millis(250),
    idle: Duration::from_secs(2),
    full_poll: FULL_POLL_INTERVAL,
    may_have_events: false,
};

/// Poll intervals for a built-in share.
const ACTIVE_STAMP_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_STAMP_INTERVAL: Duration = Duration::from_secs(1);

/// Delay after which a new write is certain to get a later whole-second mtime, provided the file server's clock runs at
/// our rate.
const MTIME_SETTLE_DELAY: Duration = Duration::from_millis(1100);

/// Handle of the thread that watches the registry for changes. Dropping it stops the thread, once any blocked read has
/// returned.
#[derive(Debug)]
pub struct RegistryWatcher {
    /// Holds the only sender of the channel that wakes the thread.
    _stop_on_drop: Arc<thread_mpsc::SyncSender<()>>,
}

/// Receiver of notifications that the registry or the forest's files changed.
#[derive(Debug)]
pub struct RegistryChangeReceiver {
    notifications: mpsc::Receiver<()>,
    /// Deadline by which the next poll of the registry files should have completed.
    poll_deadline: watch::Receiver<Instant>,
}

impl RegistryChangeReceiver {
    /// Waits for a change to the registry or the forest's files. Returns `None` if the watcher has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<()> {
        self.notifications.recv().await
    }

    /// Returns whether a change to the registry would be detected. This is `false` while a poll hangs or the directory
    /// is inaccessible.
    pub fn is_watcher_healthy(&self, now: Instant) -> bool {
        now < *self.poll_deadline.borrow()
    }
}

impl RegistryWatcher {
    /// Starts the registry watcher on its own thread, which may block on the share indefinitely. Notifications do not
    /// identify the file that changed.
    pub fn start(settings: &AgentSettings) -> io::Result<(Self, RegistryChangeReceiver)> {
        let dir = settings.registry.parent().unwrap_or(Path::new("/"));
        let files = [
            settings.registry.clone(),
            dir.join(cluster_record::file_paths(&settings.forest).file),
            dir.join(signed_document::document_paths(&settings.forest).file),
        ];
        Self::for_paths(
            dir.to_owned(),
            files,
            if settings.share.is_some() { SHARE_INTERVALS } else { LOCAL_DISK_INTERVALS },
        )
    }

    /// Like [`Self::start`], for a built-in share. `read_stamp` returns `None` while that is unavailable.
    pub fn poll_stamp(
        read_stamp: impl Fn() -> Option<String> + Send + 'static,
    ) -> io::Result<(Self, RegistryChangeReceiver)> {
        let (notify_tx, notifications) = mpsc::channel(1);
        let (deadline_tx, poll_deadline) = watch::channel(Instant::now());
        let (stop_tx, stop_rx) = thread_mpsc::sync_channel(1);

        let work = move || {
            let mut last_stamp = None;
            let mut last_change = Instant::now();
            let mut interval = Duration::ZERO;
            while stop_rx.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let stamp = read_stamp();
                if stamp != last_stamp {
                    last_stamp = stamp;
                    last_change = Instant::now();
                    // A full channel means that a notification is already pending.
                    let _ = notify_tx.try_send(());
                }

                interval = if last_change.elapsed() < FAST_POLL_TTL {
                    ACTIVE_STAMP_INTERVAL
                } else {
                    IDLE_STAMP_INTERVAL
                };
                if last_stamp.is_some() {
                    deadline_tx.send_replace(Instant::now() + interval + IDLE_STAMP_INTERVAL);
                }
            }
        };

        std::thread::Builder::new().name("registry-watch".to_owned()).spawn(work)?;
        Ok((
            Self { _stop_on_drop: Arc::new(stop_tx) },
            RegistryChangeReceiver { notifications, poll_deadline },
        ))
    }

    fn for_paths(
        dir: PathBuf,
        files: [PathBuf; 3],
        intervals: RegistryPollIntervals,
    ) -> io::Result<(Self, RegistryChangeReceiver)> {
        let (notify_tx, notifications) = mpsc::channel(1);
        let (deadline_tx, poll_deadline) = watch::channel(Instant::now());
        let (wake_tx, wake_rx) = thread_mpsc::sync_channel(1);
        let wake_tx = Arc::new(wake_tx);
        let weak_wake_tx = Arc::downgrade(&wake_tx);
        let events = FileChangeSubscriber::new(move || {
            if let Some(wake_tx) = weak_wake_tx.upgrade() {
                // A full channel means that the thread is about to wake up.
                let _ = wake_tx.try_send(());
            }
        });
        let work =
            move || run_watch_loop(&dir, files, intervals, &notify_tx, &deadline_tx, &events, &wake_rx);
        std::thread::Builder::new().name("registry-watch".to_owned()).spawn(work)?;
        Ok((Self { _stop_on_drop: wake_tx }, RegistryChangeReceiver { notifications, poll_deadline }))
    }
}

#[expect(clippy::disallowed_methods, reason = "the delay debounces file events")]
fn run_watch_loop(
    dir: &Path,
    files: [PathBuf; 3],
    intervals: RegistryPollIntervals,
    notify_tx: &mpsc::Sender<()>,
    deadline_tx: &watch::Sender<Instant>,
    events: &FileChangeSubscriber,
    wake_rx: &thread_mpsc::Receiver<()>,
) {
    let parents = files.iter().filter_map(|file| file.parent());
    let directories: BTreeSet<PathBuf> = parents.chain([dir]).map(Path::to_owned).collect();
    let (change_tx, changes) = thread_mpsc::channel();
    let Some(mut watched) = WatchedRegistryFiles::new(files, change_tx) else { return };

    let mut last_identity = None;
    let mut last_change = Instant::now();
    let mut last_poll = Instant::now();
    let mut renotify_at: Option<Instant> = None;
    loop {
        let polled_at = Instant::now();
        let has_events =
            intervals.may_have_events && directories.iter().all(|path| events.subscribe_once(path));
        let dir_identity = file_identity(dir);
        if dir_identity != last_identity {
            last_identity = dir_identity;
            last_change = Instant::now();
        }

        let is_active = last_change.elapsed() < FAST_POLL_TTL;
        if is_active || last_poll.elapsed() >= intervals.full_poll {
            watched.poll(has_events);
            last_poll = Instant::now();
        }

        let has_changed = changes.try_iter().count() > 0;
        let should_renotify = renotify_at.is_some_and(|renotify_at| renotify_at <= Instant::now());
        if has_changed || should_renotify {
            // A full channel means that a notification is already pending.
            let _ = notify_tx.try_send(());
            renotify_at = if has_changed { Some(Instant::now() + MTIME_SETTLE_DELAY) } else { None };
        }

        let interval = if has_events {
            renotify_at
                .map_or(FULL_POLL_INTERVAL, |renotify_at| renotify_at.saturating_duration_since(polled_at))
        } else if is_active {
            intervals.active
        } else {
            intervals.idle
        };
        if dir_identity.is_some() {
            deadline_tx.send_replace(Instant::now() + interval + MTIME_SETTLE_DELAY);
        }

        match wake_rx.recv_timeout(interval) {
            Ok(()) => std::thread::sleep(intervals.active.saturating_sub(polled_at.elapsed())),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// The watched paths of the registry and the forest's files. Each is watched only while it is a regular file.
struct WatchedRegistryFiles {
    files: [PathBuf; 3],
    /// Identities (device, inode, ctime) of the registry and the forest's files at the last poll.
    identities: [Option<FileIdentity>; 3],
    /// Paths reported by the file watcher's initial scan. A file that is missing at that moment is not watched.
    watched_paths: Arc<Mutex<BTreeSet<PathBuf>>>,
    change_tx: thread_mpsc::Sender<()>,
    watcher: PollWatcher,
}

impl WatchedRegistryFiles {
    fn new(files: [PathBuf; 3], change_tx: thread_mpsc::Sender<()>) -> Option<Self> {
        let watched_paths = Arc::<Mutex<BTreeSet<PathBuf>>>::default();
        let scanned_paths = Arc::clone(&watched_paths);
        let event_tx = change_tx.clone();

        // Errors count as changes. The next pass reports a file that cannot be read.
        let on_event = move |_: notify::Result<Event>| {
            let _ = event_tx.send(());
        };
        let on_initial_scan = move |path: notify::Result<PathBuf>| {
            scanned_paths.lock().extend(path.ok());
        };

        match PollWatcher::with_initial_scan(
            on_event,
            Config::default().with_manual_polling(),
            on_initial_scan,
        ) {
            Ok(watcher) => Some(Self { files, identities: [None; 3], watched_paths, change_tx, watcher }),
            Err(err) => {
                tracing::warn!(%err, "failed to start the registry watcher; reading the registry in every reconcile pass instead");
                None
            }
        }
    }

    /// Polls the registry and the forest's files. Creation, deletion and a change of file type are detected here, because
    /// `PollWatcher` would list a directory and cannot watch a missing path. If the directories `have_events`, it is not
    /// run, because it would report each change again after the thread has gone to sleep.
    fn poll(&mut self, have_events: bool) {
        let mut is_any_watched = false;
        for (file, last_identity) in self.files.iter().zip(&mut self.identities) {
            let current = std::fs::symlink_metadata(file).ok().filter(std::fs::Metadata::is_file);
            let is_file = current.is_some();
            let current = current.as_ref().map(identity_from_metadata);
            if std::mem::replace(last_identity, current) != current {
                let _ = self.change_tx.send(());
            }
            let was_file = self.watched_paths.lock().contains(file);
            if is_file == was_file {
                is_any_watched |= is_file;
                continue;
            }
            let _ = if is_file {
                self.watcher.watch(file, RecursiveMode::NonRecursive)
            } else {
                self.watched_paths.lock().remove(file);
                self.watcher.unwatch(file)
            };
            let _ = self.change_tx.send(());
        }
        if is_any_watched && !have_events {
            let _ = self.watcher.poll();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    /// Applies `change` until the registry watcher detects it. It repeats because a change made while the watch is
    /// starting can be missed.
    async fn repeat_until_detected(changes: &mut RegistryChangeReceiver, change: impl Fn(&str)) {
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
    async fn registry_file_watcher_detects_creation_modification_and_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["registry.json", "secrets.json", "signed.json"].map(|name| dir.path().join(name));
        let (_watcher, mut changes) =
            RegistryWatcher::for_paths(dir.path().to_owned(), files.clone(), LOCAL_DISK_INTERVALS).unwrap();
        for file in &files {
            repeat_until_detected(&mut changes, |text| fs::write(file, text).unwrap()).await;
            repeat_until_detected(&mut changes, |text| fs::write(file, text).unwrap()).await;
            let new = dir.path().join("new");
            repeat_until_detected(&mut changes, |text| {
                fs::write(&new, text).unwrap();
                fs::rename(&new, file).unwrap();
            })
            .await;
            // A FIFO in the file's place is detected and does not block the watcher.
            repeat_until_detected(&mut changes, |_| {
                fs::remove_file(file).unwrap();
                mknodat(CWD, file, FileType::Fifo, Mode::from_raw_mode(0o600), 0).unwrap();
            })
            .await;
            repeat_until_detected(&mut changes, |text| {
                fs::write(&new, text).unwrap();
                fs::rename(&new, file).unwrap();
            })
            .await;
        }
    }

    #[tokio::test]
    async fn registry_file_watcher_is_reported_unreliable_while_its_directory_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let files = ["registry.json", "secrets.json", "signed.json"].map(|name| dir.path().join(name));
        let (_watcher, mut changes) =
            RegistryWatcher::for_paths(dir.path().join("gone"), files.clone(), LOCAL_DISK_INTERVALS).unwrap();
        repeat_until_detected(&mut changes, |text| fs::write(&files[0], text).unwrap()).await;
        let checked_at = Instant::now();
        assert!(!changes.is_watcher_healthy(checked_at));
        fs::create_dir(dir.path().join("gone")).unwrap();
        changes.poll_deadline.changed().await.unwrap();
        assert!(changes.is_watcher_healthy(checked_at));
        assert!(
            !changes.is_watcher_healthy(Instant::now() + FULL_POLL_INTERVAL * 2),
            "a hung poll makes the watcher unhealthy"
        );
    }
}
