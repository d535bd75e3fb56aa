//! Queries the kernel for the host's network configuration over netlink (rtnetlink(7)). The queries are read-only,
//! return immediately, and need only permission to open a netlink socket.
//!
//! Only the few relevant attributes of each message are parsed and the rest are ignored, so both older and newer
//! kernels work.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use forest_basics::address::NodeAddress;
use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_MULTIPART, NLM_F_REQUEST, NetlinkBuffer, NlaBuffer, NlasIterator,
    parse_ip, parse_string, parse_u32,
};
use nix::libc;
use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, sockopt};

use super::{HostNetwork, InterfaceAddress, KernelRouteLookupResult, NetworkInterface};

/// Public addresses used to look up the route to the internet. No packet is ever sent to them. They belong to root name
/// servers, so no private network uses them.
const INTERNET_PROBE_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V6(Ipv6Addr::new(0x2001, 0x503, 0xba3e, 0, 0, 0, 2, 0x30)),
    IpAddr::V4(Ipv4Addr::new(198, 41, 0, 4)),
];
/// Receive timeout of the netlink socket. The kernel normally responds within microseconds.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Receive buffer size in bytes, larger than any single netlink response.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// Maximum attempts at a netlink dump that is interrupted by concurrent changes.
const MAX_DUMP_ATTEMPTS: usize = 5;
/// Length of `struct nlmsghdr`.
const NLMSG_HEADER_BYTES: usize = 16;

/// Returns the host's current interfaces, addresses and uplinks, and the source addresses that it would use to reach
/// `peers`.
///
/// # Errors
/// Fails if netlink access is denied or the kernel does not respond.
pub fn query_network(peers: impl IntoIterator<Item = IpAddr>) -> io::Result<HostNetwork> {
    let mut netlink = NetlinkSocket::open()?;
    let links = netlink.dump(libc::RTM_GETLINK, &[0; 16])?;
    let addresses = netlink.dump(libc::RTM_GETADDR, &[0; 8])?;
    let uplinks = INTERNET_PROBE_ADDRESSES
        .into_iter()
        .filter_map(|destination| netlink.lookup_route(destination))
        .collect();
    let peer_sources: BTreeSet<_> =
        peers.into_iter().filter_map(|peer| Some(netlink.lookup_route(peer)?.source)).collect();
    Ok(HostNetwork {
        links: links.iter().filter_map(|message| parse_link(message)).collect(),
        addresses: addresses.iter().filter_map(|message| parse_address(message)).collect(),
        uplinks,
        peer_sources,
    })
}

/// Returns the addresses of the host's interfaces, in the kernel's order.
///
/// # Errors
/// Fails if the netlink socket cannot be opened, or the kernel does not answer the request.
pub fn list_addresses() -> io::Result<Vec<IpAddr>> {
    let messages = NetlinkSocket::open()?.dump(libc::RTM_GETADDR, &[0; 8])?;
    Ok(messages.iter().filter_map(|message| Some(parse_address(message)?.address.ip())).collect())
}

struct NetlinkResponse {
    /// The payload of each message.
    messages: Vec<Vec<u8>>,
    /// It is `false` if a concurrent change interrupted the dump.
    is_consistent: bool,
}

struct NetlinkSocket {
    socket: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl NetlinkSocket {
    fn open() -> io::Result<Self> {
        // Passing `None` selects protocol 0, which is `NETLINK_ROUTE`.
        let socket =
            rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(RECEIVE_TIMEOUT))?;
        Ok(Self { socket, sequence: 0, buffer: vec![0; RECEIVE_BUFFER_BYTES] })
    }

    /// Requests a netlink dump, and retries if concurrent changes made it inconsistent.
    fn dump(&mut self, kind: u16, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        for _ in 1..MAX_DUMP_ATTEMPTS {
            let response = self.send_request(kind, NLM_F_DUMP, request)?;
            if response.is_consistent {
                return Ok(response.messages);
            }
        }
        // The configuration keeps changing, so accept the last dump even if it is inconsistent.
        Ok(self.send_request(kind, NLM_F_DUMP, request)?.messages)
    }

    /// Returns the route that a packet to `destination` would take, or `None` if there is none.
    fn lookup_route(&mut self, destination: IpAddr) -> Option<KernelRouteLookupResult> {
        let (family, octets) = match destination {
            IpAddr::V4(ip) => (libc::AF_INET, ip.octets().to_vec()),
            IpAddr::V6(ip) => (libc::AF_INET6, ip.octets().to_vec()),
        };
        let bits = u8::try_from(octets.len() * 8).ok()?;
        let mut request = vec![u8::try_from(family).ok()?, bits, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let length = u16::try_from(octets.len() + 4).ok()?;
        request.extend([length.to_ne_bytes(), libc::RTA_DST.to_ne_bytes()].concat());
        request.extend(octets);
        parse_route(self.send_request(libc::RTM_GETROUTE, 0, &request).ok()?.messages.first()?)
    }

    /// Sends a netlink request and collects the messages of its response.
    fn send_request(&mut self, kind: u16, flags: u16, request: &[u8]) -> io::Result<NetlinkResponse> {
        self.sequence += 1;
        let length = u32::try_from(NLMSG_HEADER_BYTES + request.len()).map_err(io::Error::other)?;
        let flags = (NLM_F_REQUEST | flags).to_ne_bytes();
        let length = length.to_ne_bytes();
        let sequence = self.sequence.to_ne_bytes();
        let message = [&length[..], &kind.to_ne_bytes(), &flags, &sequence, &[0; 4], request].concat();
        rustix::net::send(&self.socket, &message, SendFlags::empty())?;

        let mut messages = Vec::new();
        let mut is_consistent = true;
        loop {
            let receive = || rustix::net::recv(&self.socket, &mut self.buffer[..], RecvFlags::TRUNC);
            let (_, length) = retry_on_intr(receive)?;
            let response = self.buffer.get(..length);
            let mut rest =
                response.ok_or_else(|| io::Error::other("netlink response exceeds the receive buffer"))?;
            while !rest.is_empty() {
                let message = NetlinkBuffer::new(rest).map_err(io::Error::other)?;
                let end = usize::try_from(message.length()).map_err(io::Error::other)?.next_multiple_of(4);
                rest = rest.get(end..).unwrap_or_default();
                if message.sequence_number() != self.sequence {
                    continue;
                }

                is_consistent &= message.flags() & NLM_F_DUMP_INTR == 0;
                match i32::from(message.message_type()) {
                    libc::NLMSG_DONE => return Ok(NetlinkResponse { messages, is_consistent }),
                    libc::NLMSG_ERROR => return Err(parse_error(message.payload())),
                    _ => messages.push(message.payload().to_vec()),
                }
                if message.flags() & NLM_F_MULTIPART == 0 {
                    return Ok(NetlinkResponse { messages, is_consistent });
                }
            }
        }
    }
}

/// Parses an `NLMSG_ERROR` payload, which starts with a negated errno.
fn parse_error(payload: &[u8]) -> io::Error {
    let code = payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
    io::Error::from_raw_os_error(code.saturating_neg())
}

/// Parses a netlink link message. Its header is `struct ifinfomsg`: family, type, index, flags, change.
fn parse_link(message: &[u8]) -> Option<NetworkInterface> {
    let (header, attributes) = message.split_at_checked(16)?;
    let flags = read_u32(header, 8)?;
    let has_flag = |flag: i32| flags & flag.cast_unsigned() != 0;
    let mut link = NetworkInterface {
        index: read_u32(header, 4)?,
        loopback: has_flag(libc::IFF_LOOPBACK),
        up: has_flag(libc::IFF_UP),
        carrier: has_flag(libc::IFF_LOWER_UP),
        ..NetworkInterface::default()
    };

    let mut peer_in_other_namespace = false;
    for attribute in NlasIterator::new(attributes).ok()? {
        match attribute.kind_bare() {
            libc::IFLA_IFNAME => link.name = parse_string(attribute.value()).ok()?,
            libc::IFLA_MASTER => link.master = parse_u32(attribute.value()).ok(),
            libc::IFLA_LINK => link.peer = parse_u32(attribute.value()).ok(),
            libc::IFLA_LINK_NETNSID => peer_in_other_namespace = true,
            libc::IFLA_LINKINFO => link.kind = parse_link_kind(&attribute),
            _ => {}
        }
    }

    if peer_in_other_namespace {
        link.peer = None;
    }
    if link.name.is_empty() { None } else { Some(link) }
}

fn parse_link_kind(info: &NlaBuffer<'_>) -> Option<String> {
    let kind = info.nlas().ok()?.find(|attribute| attribute.kind_bare() == libc::IFLA_INFO_KIND)?;
    parse_string(kind.value()).ok()
}

/// Parses a netlink address message. Its header is `struct ifaddrmsg`: family, prefix length, flags, scope, index.
fn parse_address(message: &[u8]) -> Option<InterfaceAddress> {
    let (header, attributes) = message.split_at_checked(8)?;

    let mut flags = u32::from(header[2]);
    let mut created_at = 0;
    let mut local = None;
    let mut address = None;
    for attribute in NlasIterator::new(attributes).ok()? {
        let value = attribute.value();
        match attribute.kind_bare() {
            libc::IFA_LOCAL => local = parse_ip(value).ok(),
            // On a point-to-point link this is the remote end's address.
            libc::IFA_ADDRESS => address = parse_ip(value).ok(),
            libc::IFA_FLAGS => flags = parse_u32(value).ok()?,
            // `struct ifa_cacheinfo`: preferred lifetime, valid lifetime, creation time, update time.
            libc::IFA_CACHEINFO => created_at = read_u32(value, 8)?,
            _ => {}
        }
    }

    let address = NodeAddress::try_from(local.or(address)?).ok()?;
    Some(InterfaceAddress {
        address,
        link: read_u32(header, 4)?,
        created_at,
        // For IPv4 the same bit marks a secondary address in its subnet.
        temporary: address.ip().is_ipv6() && flags & libc::IFA_F_TEMPORARY != 0,
        deprecated: flags & libc::IFA_F_DEPRECATED != 0,
        tentative: flags & libc::IFA_F_TENTATIVE != 0,
        duplicate: flags & libc::IFA_F_DADFAILED != 0,
    })
}

/// Parses a netlink route message. The `struct rtmsg` header is skipped because only the attributes are needed.
fn parse_route(message: &[u8]) -> Option<KernelRouteLookupResult> {
    let mut link = None;
    let mut source = None;
    for attribute in NlasIterator::new(message.get(12..)?).ok()? {
        match attribute.kind_bare() {
            libc::RTA_OIF => link = parse_u32(attribute.value()).ok(),
            libc::RTA_PREFSRC => source = parse_ip(attribute.value()).ok(),
            _ => {}
        }
    }
    Some(KernelRouteLookupResult { link: link?, source: NodeAddress::try_from(source?).ok()? })
}

/// Reads a native-endian `u32` at `offset`.
fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_reports_the_loopback_interface_and_its_address() {
        let network = query_network([Ipv4Addr::LOCALHOST.into()]).unwrap();
        let lo = network.links.iter().find(|link| link.loopback).unwrap();
        assert_eq!((lo.name.as_str(), &lo.kind, lo.master, lo.peer), ("lo", &None, None, None));
        let localhost: NodeAddress = "127.0.0.1".parse().unwrap();
        assert_eq!(network.find_address(localhost).unwrap().link, lo.index);
        assert_eq!(network.peer_sources, BTreeSet::from([localhost]));
        assert!(list_addresses().unwrap().contains(&localhost.ip()));
    }

    #[test]
    fn truncated_or_malformed_netlink_messages_are_ignored() {
        for length in 0..40 {
            let bytes = vec![0xff; length];
            assert_eq!(
                (parse_link(&bytes), parse_address(&bytes), parse_route(&bytes)),
                (None, None, None),
                "{length}"
            );
        }
        assert_eq!(parse_error(&(-101i32).to_ne_bytes()).raw_os_error(), Some(101));
    }

    #[test]
    fn systemd_unit_allows_netlink_sockets() {
        let unit = include_str!("../../../../systemd/forest-agent.service");
        let families = unit.lines().find_map(|line| line.strip_prefix("RestrictAddressFamilies="));
        let allowed =
            families.is_none_or(|families| families.split(' ').any(|family| family == "AF_NETLINK"));
        assert!(allowed, "`address: auto` requires AF_NETLINK: {families:?}");
    }
}
