//! Notifications of changes to local files (inotify(7)), which let an idle agent sleep instead of polling.
//!
//! A subscription fires once and must then be renewed, so a file that changes constantly costs no more than polling it.
//! The `notify` crate has no such mode. The whole process shares one inotify instance, because a user may have only 128
//! by default and a local forest runs all of its agents as one user.

use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

/// The `f_type` (statfs(2)) of ext4, XFS, Btrfs, ZFS, F2FS, tmpfs and overlayfs. Other file systems may be remote, and
/// the kernel does not report the changes that another host makes.
const LOCAL_FILE_SYSTEMS: [i128; 7] =
    [0xef53, 0x5846_5342, 0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x0102_1994, 0x794c_7630];

type ChangeCallback = dyn Fn() + Send + Sync;
/// The subscribers of each watch descriptor.
type SubscribersByWatch = BTreeMap<i32, Vec<Weak<ChangeCallback>>>;

static DISPATCHER: LazyLock<Option<Arc<FileEventDispatcher>>> = LazyLock::new(|| {
    FileEventDispatcher::start()
        .inspect_err(|err| tracing::info!(%err, "inotify is unavailable; polling files instead"))
        .ok()
});

/// Calls a function when a file changes. Dropping the last clone ends its subscriptions.
#[derive(Clone)]
pub struct FileChangeSubscriber(Arc<ChangeCallback>);

impl FileChangeSubscriber {
    /// Creates a subscriber. `on_change` runs on another thread and must not block.
    pub fn new(on_change: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(on_change))
    }

    /// Subscribes to the next change of the file at `path`, or of the directory at `path` and its direct entries. Read
    /// the file afterwards, so that no change is missed. Blocks while the path is resolved.
    ///
    /// Returns `false` if the caller has to poll instead, because the path is missing or remote, or a limit is reached.
    #[must_use]
    pub fn subscribe_once(&self, path: &Path) -> bool {
        let is_local =
            rustix::fs::statfs(path).is_ok_and(|stat| LOCAL_FILE_SYSTEMS.contains(&i128::from(stat.f_type)));
        is_local
            && DISPATCHER.as_ref().is_some_and(|dispatcher| dispatcher.add(path, Arc::downgrade(&self.0)))
    }
}

struct FileEventDispatcher {
    inotify: OwnedFd,
    /// `None` once reading the events has failed.
    subscribers: Mutex<Option<SubscribersByWatch>>,
}

impl FileEventDispatcher {
    fn start() -> std::io::Result<Arc<Self>> {
        let inotify = inotify::init(CreateFlags::CLOEXEC)?;
        let dispatcher = Arc::new(Self { inotify, subscribers: Mutex::new(Some(BTreeMap::new())) });
        let reader = Arc::clone(&dispatcher);
        std::thread::Builder::new().name("file-events".to_owned()).spawn(move || reader.run())?;
        Ok(dispatcher)
    }

    fn add(&self, path: &Path, callback: Weak<ChangeCallback>) -> bool {
        let flags = WatchFlags::ONESHOT
            | WatchFlags::MODIFY
            | WatchFlags::ATTRIB
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF;
        // The lock keeps an event from being dispatched before its subscriber is listed.
        let mut subscribers = self.subscribers.lock();
        let Some(subscribers) = subscribers.as_mut() else { return false };
        let Ok(watch) = inotify::add_watch(&self.inotify, path, flags) else { return false };
        let callbacks = subscribers.entry(watch).or_default();
        callbacks.retain(|known| known.strong_count() > 0 && !known.ptr_eq(&callback));
        callbacks.push(callback);
        true
    }

    fn run(&self) {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        loop {
            match events.next() {
                Ok(event) if event.events().contains(ReadFlags::QUEUE_OVERFLOW) => {
                    let all = self.subscribers.lock().replace(BTreeMap::new());
                    notify(all.unwrap_or_default().into_values().flatten());
                }
                Ok(event) => {
                    let callbacks = self.subscribers.lock().as_mut().and_then(|all| all.remove(&event.wd()));
                    notify(callbacks.unwrap_or_default());
                }
                Err(Errno::INTR) => {}
                Err(err) => {
                    tracing::warn!(%err, "failed to read inotify events; polling files instead");
                    let all = self.subscribers.lock().take();
                    notify(all.unwrap_or_default().into_values().flatten());
                    return;
                }
            }
        }
    }
}

fn notify(callbacks: impl IntoIterator<Item = Weak<ChangeCallback>>) {
    for callback in callbacks.into_iter().filter_map(|callback| callback.upgrade()) {
        callback();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[test]
    fn subscription_reports_one_change_and_can_be_renewed() {
        let (sender, changes) = mpsc::channel();
        let [(first, first_dir), (second, second_dir)] = ["first", "second"].map(|name| {
            let sender = sender.clone();
            (FileChangeSubscriber::new(move || sender.send(name).unwrap()), tempfile::tempdir().unwrap())
        });
        let next_change = || changes.recv_timeout(Duration::from_secs(60)).unwrap();
        for _ in 0..2 {
            assert!(first.subscribe_once(first_dir.path()));
            assert!(first.subscribe_once(first_dir.path()));
            assert!(second.subscribe_once(second_dir.path()));
            for dir in [&first_dir, &first_dir, &second_dir] {
                std::fs::write(dir.path().join("file"), "text").unwrap();
            }
            assert_eq!([next_change(), next_change()], ["first", "second"]);
        }
    }

    #[test]
    fn missing_path_and_file_system_without_events_must_be_polled() {
        let subscriber = FileChangeSubscriber::new(|| {});
        assert!(!subscriber.subscribe_once(Path::new("/nowhere/at/all")));
        assert!(!subscriber.subscribe_once(Path::new("/proc/uptime")));
    }
}
