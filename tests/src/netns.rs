//! Simulated hosts for a test: network namespaces on a private bridge, with IPv6 addresses that are used nowhere else.
//! Requires root and iproute2. The namespaces are removed on drop.

use std::fs::File;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::capture::PacketCapture;
use crate::command::RunningCommand;
use crate::process;
use crate::wait::wait_until;

/// Connect timeout after which the packets count as dropped. A refusal arrives immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);

/// The result of a connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpConnectOutcome {
    /// The connection was accepted.
    Open,
    /// The connection was refused, because nothing listens on the port.
    Refused,
    /// The connection attempt timed out without any response.
    Dropped,
}

/// A Linux network bridge and the simulated hosts attached to it.
#[derive(Debug)]
pub struct SimulatedHostsBridgeNetwork {
    name: String,
    host_count: AtomicUsize,
}

impl SimulatedHostsBridgeNetwork {
    /// Creates a Linux network bridge with `hosts` simulated hosts (network namespaces), numbered from 1.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn new(hosts: usize) -> anyhow::Result<Self> {
        static NETWORK_COUNT: AtomicUsize = AtomicUsize::new(0);
        static CLEANUP: Once = Once::new();
        CLEANUP.call_once(remove_stale_namespaces);
        let number = NETWORK_COUNT.fetch_add(1, Ordering::Relaxed);
        let network =
            Self { name: format!("fl{}-{number}", std::process::id()), host_count: AtomicUsize::new(0) };
        let switch = network.switch_namespace();
        run_ip(&["netns", "add", &switch])?;
        run_ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"])?;
        run_ip(&["-n", &switch, "link", "set", "br0", "up"])?;
        for _ in 0..hosts {
            network.add_host()?;
        }
        Ok(network)
    }

    /// Adds a simulated host to the test network and returns its number.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn add_host(&self) -> anyhow::Result<usize> {
        let n = self.host_count.fetch_add(1, Ordering::Relaxed) + 1;
        self.create_host(n)?;
        Ok(n)
    }

    /// Kills all processes on simulated host `n` and removes the host.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn remove_host(&self, n: usize) -> anyhow::Result<()> {
        let host = self.namespace(n);
        wait_until(&format!("all processes in namespace {host} have exited"), || {
            let pids = run_ip(&["netns", "pids", &host]).unwrap_or_default();
            let pids: Vec<u32> = pids.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
            pids.iter().for_each(|pid| process::signal(*pid, Signal::KILL));
            pids.iter().all(|pid| !process::is_running(*pid)).then_some(())
        });
        run_ip(&["netns", "del", &host]).map(drop)
    }

    /// Adds an IP address to simulated host `n`. The prefix should cover a network that all hosts are in.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn add_address(&self, n: usize, address: Ipv6Addr, prefix: u8) -> anyhow::Result<()> {
        let address = format!("{address}/{prefix}");
        run_ip(&["-n", &self.namespace(n), "-6", "addr", "add", &address, "dev", "eth0", "nodad"]).map(drop)
    }

    /// Adds a default IPv6 route through the test network's bridge to simulated host `n`.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn add_default_route(&self, n: usize) -> anyhow::Result<()> {
        run_ip(&["-n", &self.namespace(n), "-6", "route", "add", "default", "dev", "eth0"]).map(drop)
    }

    /// Connects the existing hosts through a second bridge, on which each has its [`Self::private_address`]. The kernel
    /// lists that address last, as it does that of a tunnel.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn add_private_network(&self) -> anyhow::Result<()> {
        let switch = self.switch_namespace();
        run_ip(&["-n", &switch, "link", "add", "br1", "up", "type", "bridge"])?;
        for n in 1..=self.host_count.load(Ordering::Relaxed) {
            let host = self.namespace(n);
            let port = format!("q{n}");
            run_ip(&[
                "-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "eth1", "netns", &host,
            ])?;
            run_ip(&["-n", &switch, "link", "set", &port, "master", "br1", "up"])?;
            let address = format!("{}/64", self.private_address(n));
            run_ip(&["-n", &host, "-6", "addr", "add", &address, "dev", "eth1", "nodad"])?;
            run_ip(&["-n", &host, "link", "set", "eth1", "up"])?;
        }
        Ok(())
    }

    /// Gives simulated host `n` a second interface with the IPv4 `address`, on a /24 that all such hosts share. A host that
    /// has the interface is left alone.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn add_private_ipv4_interface(&self, n: usize, address: &str) -> anyhow::Result<()> {
        let switch = self.switch_namespace();
        let host = self.namespace(n);
        if run_ip(&["-n", &host, "link", "show", "enp7s0"]).is_ok() {
            return Ok(());
        }
        if run_ip(&["-n", &switch, "link", "show", "br2"]).is_err() {
            run_ip(&["-n", &switch, "link", "add", "br2", "up", "type", "bridge"])?;
        }

        let port = format!("r{n}");
        run_ip(&[
            "-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "enp7s0", "netns", &host,
        ])?;
        run_ip(&["-n", &switch, "link", "set", &port, "master", "br2", "up"])?;
        run_ip(&["-n", &host, "link", "set", "enp7s0", "up"])?;
        run_ip(&["-n", &host, "addr", "add", &format!("{address}/24"), "dev", "enp7s0"]).map(drop)
    }

    /// Returns the address of simulated host `n` in the network of [`Self::add_private_network`].
    #[must_use]
    pub fn private_address(&self, n: usize) -> Ipv6Addr {
        let mut segments = self.address(n).segments();
        segments[2] += 1;
        segments.into()
    }

    fn create_host(&self, n: usize) -> anyhow::Result<()> {
        let switch = self.switch_namespace();
        let host = self.namespace(n);
        let port = format!("p{n}");
        run_ip(&["netns", "add", &host])?;
        run_ip(&["-n", &host, "link", "set", "lo", "up"])?;
        // Create the veth pair inside the switch's namespace, so that its names cannot collide with real interfaces.
        run_ip(&[
            "-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &host,
        ])?;
        run_ip(&["-n", &switch, "link", "set", &port, "master", "br0", "up"])?;
        let address = format!("{}/64", self.address(n));
        run_ip(&["-n", &host, "-6", "addr", "add", &address, "dev", "eth0", "nodad"])?;
        run_ip(&["-n", &host, "link", "set", "eth0", "up"]).map(drop)
    }

    /// Attempts a TCP connection from host `n` and returns the result.
    ///
    /// # Panics
    /// Panics if the host does not exist, or on an error other than a refusal or a timeout.
    #[must_use]
    pub fn try_connect(&self, n: usize, target: impl Into<SocketAddr>) -> TcpConnectOutcome {
        let target = target.into();
        match self.in_namespace(n, move || TcpStream::connect_timeout(&target, CONNECT_TIMEOUT)) {
            Ok(_) => TcpConnectOutcome::Open,
            Err(err) if err.kind() == io::ErrorKind::ConnectionRefused => TcpConnectOutcome::Refused,
            Err(err) if err.kind() == io::ErrorKind::TimedOut => TcpConnectOutcome::Dropped,
            Err(err) => panic!("failed to connect to {target} from host {n}: {err}"),
        }
    }

    /// Returns the command that runs a bash `script` on host `n` as `user`, for at most two minutes.
    #[must_use]
    pub fn shell_as(&self, n: usize, user: &str, script: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(n), "setpriv", "--reuid", user]);
        // A test that kills the command reaches only `timeout`, which the script would otherwise outlive.
        command.args(["timeout", "120", "setpriv", "--pdeathsig", "KILL", "bash", "-c", script]);
        command
    }

    /// Returns whether `user` on host `n` can open a TCP connection to `port` of `host`.
    #[must_use]
    pub fn can_connect_as(&self, n: usize, user: &str, host: &str, port: u16) -> bool {
        let output = self.shell_as(n, user, &format!("exec 3<>/dev/tcp/{host}/{port}")).output();
        output.is_ok_and(|output| output.status.success())
    }

    /// Opens a TCP listener on host `n`. The kernel completes connections even if they are never accepted.
    ///
    /// # Panics
    /// Panics if the host does not exist or the address is in use.
    #[must_use]
    pub fn listen(&self, n: usize, address: impl Into<SocketAddr>) -> TcpListener {
        let address = address.into();
        self.in_namespace(n, move || TcpListener::bind(address)).expect("failed to bind the address")
    }

    /// Runs a command on simulated host `n` and returns its stdout.
    ///
    /// # Errors
    /// Fails with the command's stderr if it does not succeed.
    pub fn run(&self, n: usize, command: &[&str]) -> anyhow::Result<String> {
        let host = self.namespace(n);
        run_ip(&[&["netns", "exec", &host], command].concat())
    }

    /// Runs `work` on a thread in the namespace of host `n`. Sockets and threads that it creates stay in that
    /// namespace.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    pub fn in_namespace<T: Send>(&self, n: usize, work: impl FnOnce() -> T + Send) -> T {
        run_in_namespace(&self.namespace(n), work)
    }

    /// Starts capturing everything but ssh on the links of all hosts into `file`.
    #[must_use]
    pub fn capture(&self, file: &Path) -> PacketCapture {
        run_in_namespace(&self.switch_namespace(), || PacketCapture::start_on("br0", file, "not tcp port 22"))
    }

    fn switch_namespace(&self) -> String {
        format!("{}-sw", self.name)
    }

    /// Returns the name of the network namespace of host `n`.
    #[must_use]
    pub fn namespace(&self, n: usize) -> String {
        format!("{}-h{n}", self.name)
    }

    /// Returns the IPv6 address of simulated host `n`.
    #[must_use]
    pub fn address(&self, n: usize) -> Ipv6Addr {
        let last = u16::try_from(n).unwrap_or(u16::MAX);
        Ipv6Addr::new(0xfd5a, 0xf0e5, 0x7, 0, 0, 0, 0, last)
    }

    /// Disconnects simulated host `n` from the test network.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn disconnect(&self, n: usize) -> anyhow::Result<()> {
        run_ip(&["-n", &self.switch_namespace(), "link", "set", &format!("p{n}"), "down"]).map(drop)
    }

    /// Makes simulated host `n` silent, like a dead machine behind a router: packets to and from it vanish, and no host
    /// gets an error.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn silence(&self, n: usize) -> anyhow::Result<()> {
        // A failed neighbor lookup would end connection attempts with "No route to host" after three seconds.
        for other in (1..=self.host_count.load(Ordering::Relaxed)).filter(|other| *other != n) {
            self.pin_neighbor(other, n)?;
            self.pin_neighbor(n, other)?;
        }
        run_ip(&["-n", &self.switch_namespace(), "link", "set", &format!("p{n}"), "nomaster"]).map(drop)
    }

    /// Makes the link of simulated host `n` silently drop the IP packets of more than `bytes`, in both directions.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn drop_packets_above(&self, n: usize, bytes: u16) -> anyhow::Result<()> {
        let mtu = bytes.to_string();
        run_ip(&["-n", &self.switch_namespace(), "link", "set", &format!("p{n}"), "mtu", &mtu]).map(drop)
    }

    /// Starts delaying the link of host `n` by `delay` and limiting it to `bytes_per_second` in each direction, with a
    /// socket in `dir`. The link is down until the returned command is ready, and after it is dropped. It needs
    /// vde-switch and vde-wirefilter, because not every kernel has netem.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn delay_link(
        &self,
        n: usize,
        delay: Duration,
        bytes_per_second: u32,
        dir: &Path,
    ) -> anyhow::Result<RunningCommand> {
        // A neighbor lookup would add a round trip.
        self.silence(n)?;
        let script = format!(
            "ip link add delayed up type bridge; ip link set p{n} master delayed
ip tuntap add near mode tap; ip link set near master delayed up
ip tuntap add far mode tap; ip link set far master br0 up
vde_switch --daemon --hub --tap near --sock {hub}
sleep infinity | wirefilter -v {hub}:tap://far -d {milliseconds} -b {bytes_per_second}",
            hub = dir.join("hub").display(),
            milliseconds = delay.as_millis()
        );
        let mut command = Command::new("ip");
        command.args([
            "netns",
            "exec",
            &self.switch_namespace(),
            "unshare",
            "--pid",
            "--fork",
            "--kill-child",
        ]);
        Ok(RunningCommand::new(command.args(["sh", "-ec", &script])))
    }

    /// Gives `host` a permanent entry for the link-layer address of `neighbor`.
    fn pin_neighbor(&self, host: usize, neighbor: usize) -> anyhow::Result<()> {
        let link = run_ip(&["-n", &self.namespace(neighbor), "-brief", "link", "show", "eth0"])?;
        let mac = link.split_whitespace().nth(2).context("`ip link` printed no link-layer address")?;
        let address = self.address(neighbor).to_string();
        let entry = [&*address, "lladdr", mac, "dev", "eth0", "nud", "permanent"];
        run_ip(&[&["-n", &*self.namespace(host), "neigh", "replace"], &entry[..]].concat()).map(drop)
    }

    /// Reconnects simulated host `n` after [`Self::disconnect`] or [`Self::silence`].
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn reconnect(&self, n: usize) -> anyhow::Result<()> {
        let port = format!("p{n}");
        run_ip(&["-n", &self.switch_namespace(), "link", "set", &port, "master", "br0", "up"]).map(drop)
    }
}

impl Drop for SimulatedHostsBridgeNetwork {
    fn drop(&mut self) {
        for n in 1..=self.host_count.load(Ordering::Relaxed) {
            let _ = run_ip(&["netns", "del", &self.namespace(n)]);
        }
        let _ = run_ip(&["netns", "del", &self.switch_namespace()]);
    }
}

/// Deletes the network namespaces left behind by test processes that were killed before they could clean up.
fn remove_stale_namespaces() {
    let listing = run_ip(&["netns", "list"]).unwrap_or_default();
    let names = listing.lines().filter_map(|line| line.split_whitespace().next());
    for name in names {
        let pid = name.strip_prefix("fl").and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        // This process has not created any namespace yet, so one with its pid belongs to an earlier process.
        if pid.is_some_and(|pid| pid == std::process::id() || !process::is_running(pid)) {
            let _ = run_ip(&["netns", "del", name]);
        }
    }
}

fn run_ip(args: &[&str]) -> anyhow::Result<String> {
    let output: Output =
        Command::new("ip").args(args).output().context("failed to run `ip`: install iproute2")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`ip {}` failed: {}", args.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `work` like [`SimulatedHostsBridgeNetwork::in_namespace`], in the network namespace named `host`.
///
/// # Panics
/// Panics if the namespace does not exist.
pub fn run_in_namespace<T: Send>(host: &str, work: impl FnOnce() -> T + Send) -> T {
    let namespace = File::open(format!("/run/netns/{host}")).expect("failed to open the network namespace");
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("failed to enter the network namespace: run the test as root");
            work()
        });
        thread.join().expect("the thread in the network namespace panicked")
    })
}
