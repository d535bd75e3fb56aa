//! Unbound as the resolver of the simulated machines, on its own host. Like a provider's, it remembers a missing name.

use std::fs;
use std::net::Ipv6Addr;
use std::process::Command;

use forest_host::supervisor::ChildCommand;
use tempfile::TempDir;

use super::{SimulatedCloud, dns_address, resolv_conf};
use crate::child_guard::ChildGuard;
use crate::command::run_with_timeout;
use crate::wait::wait_until;

/// A running Unbound. On drop, the machines return to the cloud's own DNS server.
pub struct CachingResolver<'a> {
    cloud: &'a SimulatedCloud,
    _process: ChildGuard,
    _dir: TempDir,
}

impl<'a> CachingResolver<'a> {
    /// Starts the resolver, and makes the running machines of `cloud` use it.
    ///
    /// # Panics
    /// Panics without root or the package `unbound`.
    #[must_use]
    pub fn start(cloud: &'a SimulatedCloud) -> Self {
        let host = cloud.add_outside_host();
        let address = SimulatedCloud::outside_address(host);
        let dir = TempDir::with_prefix("unbound.").expect("failed to create a directory");
        fs::write(dir.path().join("unbound.conf"), config(address)).expect("failed to write unbound.conf");

        let namespace = cloud.network().namespace(host);
        let command = ChildCommand::new("ip")
            .args(["netns", "exec", &namespace, "unbound", "-d", "-c", "unbound.conf"])
            .cwd(dir.path());
        let mut process =
            ChildGuard::start(&command, &dir.path().join("unbound.log")).expect("failed to run `ip`");
        wait_until("Unbound has started", || {
            assert!(process.is_running(), "Unbound has exited; is it installed? {:#?}", process.log_lines());
            process.log_lines().concat().contains("start of service").then_some(())
        });

        write_resolv_conf(cloud, &format!("nameserver {address}\n"));
        Self { cloud, _process: process, _dir: dir }
    }

    /// Returns whether a program on a machine gets an address for `hostname`.
    #[must_use]
    pub fn resolves(&self, hostname: &str) -> bool {
        let mut resolves = false;
        self.cloud.for_each_machine(|machine| {
            let mut command = Command::new("nsenter");
            command.args([
                "--target",
                &machine.pid().to_string(),
                "--net",
                "--mount",
                "getent",
                "ahosts",
                hostname,
            ]);
            resolves |= run_with_timeout(&mut command).status.success();
        });
        resolves
    }
}

impl Drop for CachingResolver<'_> {
    fn drop(&mut self) {
        write_resolv_conf(self.cloud, &resolv_conf());
    }
}

fn write_resolv_conf(cloud: &SimulatedCloud, text: &str) {
    cloud.for_each_machine(|machine| {
        fs::write(machine.path("etc/resolv.conf"), text).expect("failed to write resolv.conf");
    });
}

fn config(address: Ipv6Addr) -> String {
    format!(
        r#"server:
  interface: {address}
  access-control: ::/0 allow
  module-config: iterator
  local-zone: test. nodefault
  username: ""
  chroot: ""
  directory: ""
  pidfile: ""
  use-syslog: no
forward-zone:
  name: .
  forward-addr: {}
"#,
        dns_address()
    )
}
