//! Implements the port forwarding of `ssh -N -L` for the fake ssh, which only records the request.

use std::io;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use super::{CLI_HOST, OperatorMachineFixture, SimulatedCloud, SimulatedCloudMachinePool};
use crate::process;
use crate::wait::{sleep_poll_interval, wait_until};

/// A port on the operator's host that is forwarded to a machine while the ssh process runs.
#[derive(Debug)]
pub struct SshTunnel {
    /// The pid of the ssh process.
    pub ssh_pid: u32,
    /// The ssh tunnel's local port on the operator's host.
    pub port: u16,
}

impl SimulatedCloud {
    /// Waits until the fake ssh of `cli` is asked for a tunnel, then starts forwarding.
    ///
    /// # Panics
    /// Panics if no tunnel is requested, or if it is not from loopback to loopback.
    #[must_use]
    #[track_caller]
    pub fn wait_for_tunnel(&self, cli: &OperatorMachineFixture) -> SshTunnel {
        let request_file = cli.path("tunnel");
        let line =
            wait_until("morpheus requests an ssh tunnel", || std::fs::read_to_string(&request_file).ok());
        std::fs::remove_file(&request_file).expect("failed to remove the tunnel request file");
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [ssh, machine, forward] = fields[..] else { panic!("malformed tunnel request: {line}") };
        let ports = forward.strip_prefix("127.0.0.1:").and_then(|rest| rest.split_once(":127.0.0.1:"));
        let (from, to) = ports.unwrap_or_else(|| panic!("tunnel {forward} is not from loopback to loopback"));
        let number = |text: &str| text.parse::<u16>().expect("invalid port number");
        let ssh_pid = ssh.parse().expect("invalid pid");
        let machine = machine.parse().expect("invalid pid");
        let tunnel = SshTunnel { ssh_pid, port: number(from) };
        let listener = self.servers.network.listen(CLI_HOST, (Ipv4Addr::LOCALHOST, tunnel.port));
        let servers = Arc::clone(&self.servers);
        let to = number(to);
        thread::spawn(move || servers.forward(&listener, ssh_pid, machine, to));
        tunnel
    }

    /// Listens on a loopback port of the operator's host.
    #[must_use]
    pub fn listen_on_cli_host(&self, port: u16) -> TcpListener {
        self.servers.network.listen(CLI_HOST, (Ipv4Addr::LOCALHOST, port))
    }

    /// Connects to a loopback port of the operator's host, from inside that host.
    ///
    /// # Errors
    /// Fails if nothing listens on the port.
    pub fn connect_on_cli_host(&self, port: u16) -> io::Result<TcpStream> {
        self.servers.network.in_namespace(CLI_HOST, || TcpStream::connect((Ipv4Addr::LOCALHOST, port)))
    }
}

impl SimulatedCloudMachinePool {
    /// Forwards connections to `port` on the simulated machine until the process `ssh` exits.
    fn forward(&self, listener: &TcpListener, ssh: u32, machine: u32, port: u16) {
        listener.set_nonblocking(true).expect("failed to set the socket's blocking mode");
        let host = self.running().values().find_map(|(host, backing)| match backing {
            super::RunningServerSimulation::Machine(candidate) => {
                (candidate.pid() == machine).then_some(*host)
            }
            _ => None,
        });
        let host = host.expect("the tunnel's target machine is not running");
        while process::is_running(ssh) {
            let Ok((local, _)) = listener.accept() else {
                sleep_poll_interval();
                continue;
            };
            local.set_nonblocking(false).expect("failed to set the socket's blocking mode");
            if let Ok(remote) =
                self.network.in_namespace(host, || TcpStream::connect((Ipv4Addr::LOCALHOST, port)))
            {
                let clone_streams = || Ok::<_, io::Error>((local.try_clone()?, remote.try_clone()?));
                let (mut local_clone, mut remote_clone) =
                    clone_streams().expect("failed to clone the tunnel's sockets");
                let mut local = local;
                let mut remote = remote;
                thread::spawn(move || io::copy(&mut local, &mut remote));
                thread::spawn(move || io::copy(&mut remote_clone, &mut local_clone));
            }
        }
    }
}
