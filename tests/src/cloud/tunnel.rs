//! Implements the port forwarding of `ssh -N -L` for the fake ssh, which only records the request.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use super::{Cloud, LAPTOP, Laptop, Servers};
use crate::process;
use crate::wait::{pause, until};

/// A port on the operator's host that is forwarded to a machine while the ssh process runs.
#[derive(Debug)]
pub struct Tunnel {
    /// The pid of the ssh process.
    pub ssh: u32,
    /// The local port on the operator's host.
    pub port: u16,
}

impl Cloud {
    /// Waits until the fake ssh of `cli` is asked for a tunnel, then starts forwarding.
    ///
    /// # Panics
    /// Panics if no tunnel is requested, or if it is not from loopback to loopback.
    #[must_use]
    #[track_caller]
    pub fn tunnel(&self, laptop: &Laptop) -> Tunnel {
        let asked = laptop.path("tunnel");
        let line = until("morpheus requests an ssh tunnel", || std::fs::read_to_string(&asked).ok());
        std::fs::remove_file(&asked).expect("failed to remove the tunnel request file");
        let words: Vec<&str> = line.split_whitespace().collect();
        let [ssh, machine, forward] = words[..] else { panic!("malformed tunnel request: {line}") };
        let ports = forward.strip_prefix("127.0.0.1:").and_then(|rest| rest.split_once(":127.0.0.1:"));
        let (from, to) = ports.unwrap_or_else(|| panic!("tunnel {forward} is not from loopback to loopback"));
        let number = |text: &str| text.parse::<u16>().expect("invalid port number");
        let (ssh, machine) = (ssh.parse().expect("invalid pid"), machine.parse().expect("invalid pid"));
        let tunnel = Tunnel { ssh, port: number(from) };
        let listener = self.servers.lab.listen(LAPTOP, (Ipv4Addr::LOCALHOST, tunnel.port));
        let (servers, to) = (Arc::clone(&self.servers), number(to));
        thread::spawn(move || servers.forward(&listener, ssh, machine, to));
        tunnel
    }

    /// Listens on a loopback port of the operator's host.
    #[must_use]
    pub fn laptop_listens(&self, port: u16) -> TcpListener {
        self.servers.lab.listen(LAPTOP, (Ipv4Addr::LOCALHOST, port))
    }

    /// Connects to a loopback port of the operator's host, from inside that host.
    ///
    /// # Errors
    /// Fails if nothing listens on the port.
    pub fn laptops_own(&self, port: u16) -> io::Result<TcpStream> {
        self.servers.lab.inside(LAPTOP, || TcpStream::connect((Ipv4Addr::LOCALHOST, port)))
    }
}

impl Servers {
    /// Forwards connections to `port` on the machine until the process `ssh` exits.
    fn forward(&self, listener: &TcpListener, ssh: u32, machine: u32, port: u16) {
        listener.set_nonblocking(true).expect("failed to set the socket's blocking mode");
        let host = self.standing().values().find_map(|(host, standing)| match standing {
            super::Standing::Machine(found) => (found.pid() == machine).then_some(*host),
            _ => None,
        });
        let host = host.expect("the tunnel's target machine is not running");
        while process::runs(ssh) {
            let Ok((near, _)) = listener.accept() else {
                pause();
                continue;
            };
            near.set_nonblocking(false).expect("failed to set the socket's blocking mode");
            if let Ok(far) = self.lab.inside(host, || TcpStream::connect((Ipv4Addr::LOCALHOST, port))) {
                let ends = || Ok::<_, io::Error>((near.try_clone()?, far.try_clone()?));
                let (mut near_again, mut far_again) = ends().expect("failed to clone the tunnel's sockets");
                let (mut near, mut far) = (near, far);
                thread::spawn(move || io::copy(&mut near, &mut far));
                thread::spawn(move || io::copy(&mut far_again, &mut near_again));
            }
        }
    }
}
