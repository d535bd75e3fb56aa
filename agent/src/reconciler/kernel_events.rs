//! The kernel's notifications of changes to the mounts, the network configuration and the nftables ruleset.
//!
//! Each source reports the first change after a quiet period at once, and combines the changes that follow within its
//! minimum interval into one event. No change is lost, because the subscriptions stay open while the agent runs.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::firewall::RULE_TAG_PREFIX;

/// `RTMGRP_LINK`, `_IPV4_IFADDR`, `_IPV4_ROUTE`, `_IPV4_RULE`, `_IPV6_IFADDR` and `_IPV6_ROUTE` in `linux/rtnetlink.h`,
/// and the bit of `RTNLGRP_IPV6_RULE`.
const NETWORK_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400 | 0x4_0000;
/// The bit of `NFNLGRP_NFTABLES` in `linux/netfilter/nfnetlink.h`.
const NFTABLES_GROUP: u32 = 0x40;
/// The upper bound of `NLMSG_GOODSIZE`, up to which nftables packs its notifications into one datagram.
const MAX_DATAGRAM_BYTES: usize = 8192;
/// A host that runs containers changes its mounts and links often, and each of these events costs a full pass.
const MOUNT_AND_NETWORK_INTERVAL: Duration = Duration::from_secs(1);
/// This is short because ports may be open meanwhile. It limits a contest with a program that keeps deleting the table.
const NFTABLES_INTERVAL: Duration = Duration::from_millis(50);

/// The part of the host that has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostChange {
    Files,
    MountsOrNetwork,
    AgentFirewallTable,
    OtherFirewallTable,
}

pub(super) type KernelEventStream = BoxStream<'static, HostChange>;

pub(super) fn mount_changes() -> io::Result<KernelEventStream> {
    let mounts = File::open("/proc/self/mountinfo")?.into();
    events(mounts, Interest::PRIORITY, MOUNT_AND_NETWORK_INTERVAL, |_| HostChange::MountsOrNetwork)
}

pub(super) fn network_changes() -> io::Result<KernelEventStream> {
    let socket = subscribe_netlink(None, NETWORK_GROUPS)?;
    events(socket, Interest::READABLE, MOUNT_AND_NETWORK_INTERVAL, |socket| {
        drain(socket, |_| true);
        HostChange::MountsOrNetwork
    })
}

pub(super) fn nftables_changes() -> io::Result<KernelEventStream> {
    let socket = subscribe_netlink(Some(netlink::NETFILTER), NFTABLES_GROUP)?;
    events(socket, Interest::READABLE, NFTABLES_INTERVAL, read_nftables_change)
}

/// The notification of any nftables object contains the name of its table. Searching for the name is enough, because a
/// false match costs only one check.
fn read_nftables_change(socket: &OwnedFd) -> HostChange {
    if drain(socket, |datagram| memchr::memmem::find(datagram, RULE_TAG_PREFIX.as_bytes()).is_some()) {
        HostChange::AgentFirewallTable
    } else {
        HostChange::OtherFirewallTable
    }
}

/// Returns a stream that calls `read_change` whenever `descriptor` becomes ready, at most once per `min_interval`.
#[expect(deprecated, reason = "the replacement is unsafe, and an OwnedFd meets its safety requirement")]
#[expect(clippy::disallowed_methods, reason = "the pause limits the rate of events")]
fn events(
    descriptor: OwnedFd,
    interest: Interest,
    min_interval: Duration,
    read_change: fn(&OwnedFd) -> HostChange,
) -> io::Result<KernelEventStream> {
    let descriptor = AsyncFd::with_interest(descriptor, interest)?;
    let changes = stream::unfold((descriptor, Duration::ZERO), move |(descriptor, pause)| async move {
        tokio::time::sleep(pause).await;
        // Waiting fails only when the runtime shuts down.
        descriptor.ready(interest).await.ok()?.clear_ready();
        Some((read_change(descriptor.get_ref()), (descriptor, min_interval)))
    });
    Ok(changes.boxed())
}

/// Reads all queued datagrams. Returns whether one of them `is_relevant`, or may have been but was lost.
fn drain(socket: &OwnedFd, is_relevant: fn(&[u8]) -> bool) -> bool {
    let mut buffer = [0; MAX_DATAGRAM_BYTES];
    let mut has_match = false;
    loop {
        match rustix::io::read(socket, &mut buffer) {
            Ok(length) => has_match |= is_relevant(&buffer[..length]),
            // The queue has overflowed, as it does when a large ruleset is flushed. The kernel delivers nothing more
            // until the queue is empty.
            Err(Errno::NOBUFS) => has_match = true,
            Err(err) => return has_match || err != Errno::AGAIN,
        }
    }
}

/// Joins the multicast `groups` of a netlink protocol. `None` selects `NETLINK_ROUTE`.
fn subscribe_netlink(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[tokio::test]
    async fn burst_of_nftables_notifications_is_one_event_that_tells_whether_the_agents_table_changed() {
        let (kernel, socket) = UnixDatagram::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut changes =
            events(socket.into(), Interest::READABLE, Duration::ZERO, read_nftables_change).unwrap();
        for (tables, expected) in [
            (["filter", "forest_agent_ab", "nat"], HostChange::AgentFirewallTable),
            (["filter", "f2b-table", "nat"], HostChange::OtherFirewallTable),
        ] {
            for table in tables {
                kernel.send(table.as_bytes()).unwrap();
            }
            let change = tokio::time::timeout(Duration::from_secs(60), changes.next()).await;
            assert_eq!(change, Ok(Some(expected)));
        }
    }
}
