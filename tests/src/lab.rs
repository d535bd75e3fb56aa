//! Simulated hosts for a test: network namespaces on a private bridge, with IPv6 addresses that are used nowhere else.
//! Requires root and iproute2. The namespaces are removed on drop.

use std::fs::File;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::process::{Command, Output};
use std::sync::Once;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::process;
use crate::wait::until;

/// Connect timeout after which the packets count as dropped. A refusal arrives immediately.
const SILENCE: Duration = Duration::from_millis(700);

/// The result of a connection attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The connection was accepted.
    Open,
    /// The connection was refused, because nothing listens on the port.
    Refused,
    /// The attempt timed out without any response.
    Dropped,
}

/// A bridge and the simulated hosts attached to it.
#[derive(Debug)]
pub struct Lab {
    name: String,
    hosts: AtomicUsize,
}

impl Lab {
    /// Creates a bridge with `hosts` hosts, numbered from 1.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn new(hosts: usize) -> anyhow::Result<Self> {
        static LABS: AtomicUsize = AtomicUsize::new(0);
        static SWEPT: Once = Once::new();
        SWEPT.call_once(sweep);
        let number = LABS.fetch_add(1, Ordering::Relaxed);
        let lab = Self { name: format!("fl{}-{number}", std::process::id()), hosts: AtomicUsize::new(0) };
        let switch = lab.switch();
        ip(&["netns", "add", &switch])?;
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "br0", "up"])?;
        for _ in 0..hosts {
            lab.join()?;
        }
        Ok(lab)
    }

    /// Adds a host and returns its number.
    ///
    /// # Errors
    /// Fails if an `ip` command fails.
    pub fn join(&self) -> anyhow::Result<usize> {
        let n = self.hosts.fetch_add(1, Ordering::Relaxed) + 1;
        self.add(n)?;
        Ok(n)
    }

    /// Kills all processes on host `n` and removes the host.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn leave(&self, n: usize) -> anyhow::Result<()> {
        let host = self.host(n);
        until(&format!("all processes in namespace {host} have exited"), || {
            let pids = ip(&["netns", "pids", &host]).unwrap_or_default();
            let pids: Vec<u32> = pids.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
            pids.iter().for_each(|pid| process::signal(*pid, Signal::KILL));
            pids.iter().all(|pid| !process::runs(*pid)).then_some(())
        });
        ip(&["netns", "del", &host]).map(drop)
    }

    /// Adds an address to host `n`. The prefix should cover a network that all hosts are in.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn address_more(&self, n: usize, address: Ipv6Addr, prefix: u8) -> anyhow::Result<()> {
        let address = format!("{address}/{prefix}");
        ip(&["-n", &self.host(n), "-6", "addr", "add", &address, "dev", "eth0", "nodad"]).map(drop)
    }

    /// Adds a default IPv6 route through the bridge to host `n`.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn route_everything(&self, n: usize) -> anyhow::Result<()> {
        ip(&["-n", &self.host(n), "-6", "route", "add", "default", "dev", "eth0"]).map(drop)
    }

    fn add(&self, n: usize) -> anyhow::Result<()> {
        let (switch, host, port) = (self.switch(), self.host(n), format!("p{n}"));
        ip(&["netns", "add", &host])?;
        ip(&["-n", &host, "link", "set", "lo", "up"])?;
        // Create the veth pair inside the switch's namespace, so that its names cannot collide with real interfaces.
        ip(&["-n", &switch, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &host])?;
        ip(&["-n", &switch, "link", "set", &port, "master", "br0", "up"])?;
        let address = format!("{}/64", self.address(n));
        ip(&["-n", &host, "-6", "addr", "add", &address, "dev", "eth0", "nodad"])?;
        ip(&["-n", &host, "link", "set", "eth0", "up"]).map(drop)
    }

    /// Attempts a TCP connection from host `n` and returns the result.
    ///
    /// # Panics
    /// Panics if the host does not exist, or on an error other than a refusal or a timeout.
    #[must_use]
    pub fn reach(&self, n: usize, to: impl Into<SocketAddr>) -> Reach {
        let to = to.into();
        match self.inside(n, move || TcpStream::connect_timeout(&to, SILENCE)) {
            Ok(_) => Reach::Open,
            Err(err) if err.kind() == io::ErrorKind::ConnectionRefused => Reach::Refused,
            Err(err) if err.kind() == io::ErrorKind::TimedOut => Reach::Dropped,
            Err(err) => panic!("failed to connect to {to} from host {n}: {err}"),
        }
    }

    /// Opens a TCP listener on host `n`. The kernel completes connections even if they are never accepted.
    ///
    /// # Panics
    /// Panics if the host does not exist or the address is in use.
    #[must_use]
    pub fn listen(&self, n: usize, at: impl Into<SocketAddr>) -> TcpListener {
        let at = at.into();
        self.inside(n, move || TcpListener::bind(at)).expect("failed to bind the address")
    }

    /// Runs a command on host `n` and returns its stdout.
    ///
    /// # Errors
    /// Fails with the command's stderr if it does not succeed.
    pub fn run(&self, n: usize, command: &[&str]) -> anyhow::Result<String> {
        let host = self.host(n);
        ip(&[&["netns", "exec", &host], command].concat())
    }

    /// Runs `work` on a thread in the namespace of host `n`. Sockets and threads that it creates stay in that
    /// namespace.
    ///
    /// # Panics
    /// Panics if the host does not exist.
    pub fn inside<T: Send>(&self, n: usize, work: impl FnOnce() -> T + Send) -> T {
        on(&self.host(n), work)
    }

    fn switch(&self) -> String {
        format!("{}-sw", self.name)
    }

    /// Returns the name of the network namespace of host `n`.
    #[must_use]
    pub fn host(&self, n: usize) -> String {
        format!("{}-h{n}", self.name)
    }

    /// Returns the address of host `n`.
    #[must_use]
    pub fn address(&self, n: usize) -> Ipv6Addr {
        let last = u16::try_from(n).unwrap_or(u16::MAX);
        Ipv6Addr::new(0xfd5a, 0xf0e5, 0x7, 0, 0, 0, 0, last)
    }

    /// Disconnects host `n` from the bridge.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn cut(&self, n: usize) -> anyhow::Result<()> {
        ip(&["-n", &self.switch(), "link", "set", &format!("p{n}"), "down"]).map(drop)
    }

    /// Reconnects host `n` to the bridge.
    ///
    /// # Errors
    /// Fails if the `ip` command fails.
    pub fn connect(&self, n: usize) -> anyhow::Result<()> {
        ip(&["-n", &self.switch(), "link", "set", &format!("p{n}"), "up"]).map(drop)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for n in 1..=self.hosts.load(Ordering::Relaxed) {
            let _ = ip(&["netns", "del", &self.host(n)]);
        }
        let _ = ip(&["netns", "del", &self.switch()]);
    }
}

/// Deletes the namespaces left behind by test processes that were killed before they could clean up.
fn sweep() {
    let named = ip(&["netns", "list"]).unwrap_or_default();
    let names = named.lines().filter_map(|line| line.split_whitespace().next());
    for name in names {
        let pid = name.strip_prefix("fl").and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        // This process has not created any namespace yet, so one with its pid belongs to an earlier process.
        if pid.is_some_and(|pid| pid == std::process::id() || !process::runs(pid)) {
            let _ = ip(&["netns", "del", name]);
        }
    }
}

fn ip(args: &[&str]) -> anyhow::Result<String> {
    let output: Output = Command::new("ip").args(args).output().context("failed to run `ip`: install iproute2")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`ip {}` failed: {}", args.join(" "), said.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `work` like [`Lab::inside`], in the network namespace named `host`.
pub(crate) fn on<T: Send>(host: &str, work: impl FnOnce() -> T + Send) -> T {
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
