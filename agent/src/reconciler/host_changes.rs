//! Detects changes to what the reconcile steps read from this host: their files, the mounts, the network configuration
//! and the nftables ruleset. An idle node skips its passes for as long as the kernel reports none.
//!
//! If any subscription fails, the host never counts as unchanged, and every pass runs.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::AgentSettings;
use crate::engine::launch_options;
use crate::engine::store::META_GROUP_SUBDIR;
use crate::file_events::FileChangeSubscriber;
use crate::firewall::tools::UFW_CONF_PATH;

/// Time for which passes continue after a change. It exceeds the 15 s for which the node waits for a lost address.
const SETTLE_DELAY: Duration = Duration::from_secs(20);
/// `RTMGRP_LINK`, `_IPV4_IFADDR`, `_IPV4_ROUTE`, `_IPV4_RULE`, `_IPV6_IFADDR` and `_IPV6_ROUTE` in `linux/rtnetlink.h`.
const NETWORK_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400;
/// The bit of `NFNLGRP_NFTABLES` in `linux/netfilter/nfnetlink.h`.
const NFTABLES_GROUP: u32 = 0x40;

/// Tells whether the host may have changed since the last reconcile pass.
pub(super) struct HostChangeDetector {
    paths: Arc<[PathBuf]>,
    watches_firewall: bool,
    state: HostWatchState,
}

enum HostWatchState {
    Unsubscribed,
    Subscribing(JoinHandle<io::Result<HostSubscriptions>>),
    Subscribed { subscriptions: HostSubscriptions, since: Instant },
}

impl HostChangeDetector {
    pub(super) fn new(settings: &AgentSettings) -> Self {
        Self {
            paths: step_input_paths(settings).into(),
            watches_firewall: settings.firewall.manage,
            state: HostWatchState::Unsubscribed,
        }
    }

    /// Returns whether the host is known to be unchanged since the last call that returned `false`, after which the
    /// caller must have started a pass. It does not block.
    pub(super) fn is_unchanged(&mut self, now: Instant) -> bool {
        match &mut self.state {
            HostWatchState::Subscribed { subscriptions, since } if !subscriptions.has_event() => {
                return now >= *since + SETTLE_DELAY;
            }
            HostWatchState::Subscribed { .. } | HostWatchState::Unsubscribed => {
                let paths = Arc::clone(&self.paths);
                let watches_firewall = self.watches_firewall;
                let job = spawn_blocking(move || HostSubscriptions::open(&paths, watches_firewall));
                self.state = HostWatchState::Subscribing(job);
            }
            HostWatchState::Subscribing(job) => match job.now_or_never().map(|joined| joined?) {
                Some(Ok(subscriptions)) => {
                    self.state = HostWatchState::Subscribed { subscriptions, since: now }
                }
                Some(Err(err)) => {
                    tracing::debug!(%err, "failed to subscribe to changes of the host; polling instead");
                    self.state = HostWatchState::Unsubscribed;
                }
                None => {}
            },
        }
        false
    }

    /// Waits until one of the files changes. Cancel safe.
    pub(super) async fn file_changed(&mut self) {
        match &self.state {
            HostWatchState::Subscribed { subscriptions, .. } => subscriptions.file_changed.notified().await,
            _ => std::future::pending().await,
        }
        self.state = HostWatchState::Unsubscribed;
    }
}

/// Subscriptions that are good for one event. The events are never read, because a pass finds out what has changed.
struct HostSubscriptions {
    _files: FileChangeSubscriber,
    file_changed: Arc<Notify>,
    /// Descriptors, each with the condition by which it signals a change.
    descriptors: Vec<(OwnedFd, PollFlags)>,
}

impl HostSubscriptions {
    fn open(paths: &[PathBuf], watches_firewall: bool) -> io::Result<Self> {
        let mut descriptors = vec![
            (OwnedFd::from(File::open("/proc/self/mountinfo")?), PollFlags::PRI),
            (subscribe_netlink(None, NETWORK_GROUPS)?, PollFlags::IN),
        ];
        if watches_firewall {
            descriptors.push((subscribe_netlink(Some(netlink::NETFILTER), NFTABLES_GROUP)?, PollFlags::IN));
        }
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
        Ok(Self { _files: files, file_changed, descriptors })
    }

    fn has_event(&self) -> bool {
        let mut descriptors: Vec<_> =
            self.descriptors.iter().map(|(descriptor, flags)| PollFd::new(descriptor, *flags)).collect();
        self.file_changed.notified().now_or_never().is_some()
            || rustix::event::poll(&mut descriptors, Some(&Timespec::default())) != Ok(0)
    }
}

/// Joins the multicast `groups` of a netlink protocol. `None` selects `NETLINK_ROUTE`.
fn subscribe_netlink(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

/// Returns the local files and directories that the checks of the reconcile steps read.
fn step_input_paths(settings: &AgentSettings) -> Vec<PathBuf> {
    let engine = &settings.engine;
    let mut files = vec![settings.node_info.clone(), engine.binary.clone()];
    files.extend(settings.witness.configured_binary().map(|binary| binary.path));
    files.extend(engine.launch_options.env_file.clone());
    files.extend(settings.firewall.manage.then(|| PathBuf::from(UFW_CONF_PATH)));
    let mut paths = vec![
        settings.state_dir.clone(),
        settings.runtime_dir.clone(),
        launch_options::files_dir(settings),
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
    use forest_core::wait::Poller;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn host_counts_as_changed_when_a_missing_path_appears_and_then_settles_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("missing");
        let mut detector = HostChangeDetector {
            paths: [path.clone()].into(),
            watches_firewall: false,
            state: HostWatchState::Unsubscribed,
        };
        let mut now = Instant::now();
        for text in ["created", "modified"] {
            let poller = Poller::new(TIMEOUT, Duration::from_millis(5));
            while !detector.is_unchanged(now) {
                assert!(poller.pause().await, "the host never counted as unchanged");
                now += SETTLE_DELAY;
            }
            std::fs::write(&path, text).unwrap();
            tokio::time::timeout(TIMEOUT, detector.file_changed()).await.unwrap();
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
        let subscriptions = HostSubscriptions::open(&paths, false).unwrap();

        std::fs::remove_dir_all(meta_group).unwrap();

        tokio::time::timeout(TIMEOUT, subscriptions.file_changed.notified()).await.unwrap();
    }

    #[test]
    fn subscribing_fails_if_one_path_produces_no_events() {
        assert!(HostSubscriptions::open(&["/proc/uptime".into()], false).is_err());
    }
}
