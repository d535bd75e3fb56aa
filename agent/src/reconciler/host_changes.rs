//! Detects changes to what the reconcile steps read from this host: their files, the mounts, the network configuration
//! and the nftables ruleset. A change wakes the reconciler, and an idle node skips its passes while there is none.
//!
//! If any subscription fails, the host never counts as unchanged, and every pass runs.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::node_files::OPERATOR_LOGINS_PATH;
use forest_host::file_events::FileChangeSubscriber;
use forest_host::service_user::PASSWD_PATH;
use futures::FutureExt as _;
use futures::stream::{SelectAll, StreamExt as _};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::AgentSettings;
use crate::firewall::tools::UFW_CONF_PATH;
use crate::host::state_file::StateFileKind;
use crate::reconciler::kernel_events::{self, HostChange, KernelEventStream};
use crate::servers::engine::store::META_GROUP_SUBDIR;

/// Time for which passes continue after a change. It exceeds the 15 s for which the node waits for a lost address.
const SETTLE_DELAY: Duration = Duration::from_secs(20);

/// Tells whether the host may have changed since the last reconcile pass.
pub(super) struct HostChangeDetector {
    files: StepInputFileWatcher,
    kernel_events: SelectAll<KernelEventStream>,
    has_all_kernel_events: bool,
    /// Whether the kernel has reported a change since the last call of [`Self::is_unchanged`].
    has_kernel_event: bool,
    settled_at: Instant,
}

impl HostChangeDetector {
    pub(super) fn new(settings: &AgentSettings) -> Self {
        let mut sources = vec![kernel_events::mount_changes(), kernel_events::network_changes()];
        if settings.firewall.manage {
            sources.push(kernel_events::nftables_changes());
        }
        for err in sources.iter().filter_map(|source| source.as_ref().err()) {
            tracing::info!(%err, "failed to subscribe to the kernel's notifications; polling instead");
        }

        Self {
            files: StepInputFileWatcher {
                paths: step_input_paths(settings).into(),
                state: FileWatchState::Unsubscribed,
            },
            has_all_kernel_events: sources.iter().all(Result::is_ok),
            kernel_events: sources.into_iter().flatten().collect(),
            has_kernel_event: false,
            settled_at: Instant::now(),
        }
    }

    /// Returns whether the host is known to be unchanged since the last call that returned `false`, after which the
    /// caller must have started a pass. It does not block.
    pub(super) fn is_unchanged(&mut self, now: Instant) -> bool {
        let have_files_changed = !self.files.is_unchanged();
        if std::mem::take(&mut self.has_kernel_event) || have_files_changed {
            self.settled_at = now + SETTLE_DELAY;
        }
        self.has_all_kernel_events && now >= self.settled_at
    }

    /// Waits for a change. Files count only if the node `is_idle`, because a busy agent writes them itself. Cancel safe.
    pub(super) async fn next_change(&mut self, is_idle: bool) -> HostChange {
        tokio::select! {
            Some(change) = self.kernel_events.next() => {
                self.has_kernel_event = true;
                change
            }
            () = self.files.changed(), if is_idle => HostChange::Files,
            else => std::future::pending().await,
        }
    }
}

/// Watches the files that the steps read, and subscribes again after each change.
struct StepInputFileWatcher {
    paths: Arc<[PathBuf]>,
    state: FileWatchState,
}

enum FileWatchState {
    Unsubscribed,
    Subscribing(JoinHandle<io::Result<FileSubscriptions>>),
    Subscribed(FileSubscriptions),
}

impl StepInputFileWatcher {
    /// Returns whether the files are known to be unchanged since the last call that returned `false`.
    fn is_unchanged(&mut self) -> bool {
        match &mut self.state {
            FileWatchState::Subscribed(subscriptions) if !subscriptions.has_event() => return true,
            FileWatchState::Subscribed(_) | FileWatchState::Unsubscribed => {
                let paths = Arc::clone(&self.paths);
                self.state =
                    FileWatchState::Subscribing(spawn_blocking(move || FileSubscriptions::open(&paths)));
            }
            FileWatchState::Subscribing(job) => match job.now_or_never().map(|joined| joined?) {
                Some(Ok(subscriptions)) => self.state = FileWatchState::Subscribed(subscriptions),
                Some(Err(err)) => {
                    tracing::debug!(%err, "failed to subscribe to changes of files; polling instead");
                    self.state = FileWatchState::Unsubscribed;
                }
                None => {}
            },
        }
        false
    }

    /// Waits until one of the files changes. Cancel safe.
    async fn changed(&mut self) {
        match &self.state {
            FileWatchState::Subscribed(subscriptions) => subscriptions.file_changed.notified().await,
            _ => std::future::pending().await,
        }
        self.state = FileWatchState::Unsubscribed;
    }
}

/// Subscriptions that are good for one event. The events are never read, because a pass finds out what has changed.
struct FileSubscriptions {
    _files: FileChangeSubscriber,
    file_changed: Arc<Notify>,
}

impl FileSubscriptions {
    fn open(paths: &[PathBuf]) -> io::Result<Self> {
        let file_changed = Arc::new(Notify::new());
        let notifier = Arc::clone(&file_changed);
        let files = FileChangeSubscriber::new(move || notifier.notify_one());
        for path in paths {
            // The creation of a missing path is a change to its nearest existing ancestor.
            let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path);
            if !files.subscribe_once(existing) {
                return Err(io::Error::other(format!("{} cannot be watched", existing.display())));
            }
        }
        Ok(Self { _files: files, file_changed })
    }

    fn has_event(&self) -> bool {
        self.file_changed.notified().now_or_never().is_some()
    }
}

/// Returns the local files and directories that the checks of the reconcile steps read.
fn step_input_paths(settings: &AgentSettings) -> Vec<PathBuf> {
    let engine = &settings.engine;
    let mut files = vec![settings.node_info.clone(), engine.binary.clone()];
    files.extend(settings.standby_binary().map(|binary| binary.path));
    files.extend(engine.launch_options.env_file.clone());
    if settings.firewall.manage {
        files.extend([UFW_CONF_PATH, PASSWD_PATH, OPERATOR_LOGINS_PATH].map(PathBuf::from));
    }

    let mut paths = vec![
        settings.state_dir.clone(),
        settings.runtime_dir.clone(),
        StateFileKind::EngineFiles.path(settings),
        engine.data_dir.clone(),
        // This file changes only when the meta group's data is deleted. Its directory changes with every commit.
        engine.data_dir.join(META_GROUP_SUBDIR).join("meta.inf"),
    ];

    // A file may be a symbolic link. Its directory reports a new link, and the file itself a change of the target.
    paths.extend(files.iter().filter_map(|file| file.parent().map(Path::to_owned)));
    paths.extend(files);
    paths
}

#[cfg(test)]
mod tests {
    use forest_basics::wait::Poller;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn host_counts_as_changed_when_a_missing_path_appears_and_then_settles_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("missing");
        let mut detector = HostChangeDetector {
            files: StepInputFileWatcher { paths: [path.clone()].into(), state: FileWatchState::Unsubscribed },
            kernel_events: SelectAll::new(),
            has_all_kernel_events: true,
            has_kernel_event: false,
            settled_at: Instant::now(),
        };
        let mut now = Instant::now();
        for text in ["created", "modified"] {
            let poller = Poller::new(TIMEOUT, Duration::from_millis(5));
            while !detector.is_unchanged(now) {
                assert!(poller.pause().await, "the host never counted as unchanged");
                now += SETTLE_DELAY;
            }
            std::fs::write(&path, text).unwrap();
            tokio::time::timeout(TIMEOUT, detector.next_change(true)).await.unwrap();
            assert!(!detector.is_unchanged(now));
        }
    }

    #[tokio::test]
    async fn deleting_the_meta_group_inside_the_store_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings =
            AgentSettings::parse("{forest_id: grove, node_id: n1}", "agent.yaml".as_ref()).unwrap();
        settings.engine.data_dir = dir.path().to_owned();
        let meta_group = dir.path().join(META_GROUP_SUBDIR);
        std::fs::create_dir_all(&meta_group).unwrap();
        std::fs::write(meta_group.join("meta.inf"), "").unwrap();
        let mut paths = step_input_paths(&settings);
        paths.retain(|path| path.starts_with(dir.path()));
        let subscriptions = FileSubscriptions::open(&paths).unwrap();

        std::fs::remove_dir_all(meta_group).unwrap();

        tokio::time::timeout(TIMEOUT, subscriptions.file_changed.notified()).await.unwrap();
    }

    #[test]
    fn subscribing_fails_if_one_path_produces_no_events() {
        assert!(FileSubscriptions::open(&["/proc/uptime".into()]).is_err());
    }
}
