//! End-to-end scenario for an existing machine: `morpheus plant ssh` as a user with sudo, then `upgrade`, a
//! scheduled backup with its restore, and `teardown`.
//!
//! The VM has real systemd, sshd and sudo, a `.bashrc` that prints, and mounts the Storage Box over CIFS. A second
//! scenario has two such VMs, no configuration and the built-in share.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, ensure};
use async_nats::jetstream::stream::Config;
use forest_basics::binary::Sha256;
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::executables::{built_binary, write_script};
use forest_tests::nats;

use crate::fixture::{FOREST, VmNetworkAndBinariesFixture, print_observation};
use crate::machines::storage_box::{PASSWORD, STORAGE_BOX_IP, USER};
use crate::machines::{self, GuestVm};
use crate::unit::unit_property;

/// The SSH destination of the VM, through an alias in the operator's SSH configuration.
const DESTINATION: &str = "ops@machine";
const CLIENT_PORT: u16 = 4222;

/// The user data of an ordinary machine with the user `ops`.
///
/// The VM kernel does not support the nftables inet family, and no server starts without its firewall. A drop-in for
/// the agent's unit therefore disables firewall management in the agent.yaml that morpheus writes.
const USER_DATA: &str = r#"#cloud-config
write_files:
  - path: /etc/sudoers.d/ops
    permissions: "0440"
    content: |
      Defaults !fqdn
      ops ALL=(ALL) NOPASSWD: ALL
  - path: /etc/systemd/system/forest-agent.service.d/lab.conf
    content: |
      [Service]
      ExecStartPre=+/bin/sh -c "grep -q ^firewall: /etc/morpheus/agent.yaml || echo 'firewall: { manage: false }' >>/etc/morpheus/agent.yaml"
runcmd:
  - useradd --create-home --shell /bin/bash --password '*' ops
  - install -d -o ops -m 700 /home/ops/.ssh
  - install -o ops -m 600 /root/.ssh/authorized_keys /home/ops/.ssh/
  - echo 'echo welcome; umask 077' >/home/ops/.bashrc
"#;

/// The operator's computer: a home directory with the configurations of morpheus and ssh.
struct OperatorHome {
    dir: PathBuf,
    certificate: PathBuf,
}

pub(super) fn run(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    // Start from a Storage Box that has never had a forest.
    fixture.lab.storage.reset()?;
    // The mount is private to this process, and makes the Storage Box's name resolve as it does in the VM.
    let hosts = fixture.dir.join("ssh-hosts");
    fs::write(&hosts, format!("127.0.0.1 localhost\n::1 localhost\n{STORAGE_BOX_IP} box.test\n"))?;
    machines::run("mount", &["--bind", &hosts.display().to_string(), "/etc/hosts"])?;
    guests.push(fixture.lab.create_guest(1, USER_DATA)?);
    let guest = &mut guests[0];
    guest.power_on()?;
    guest.wait_until_booted()?;
    let operator = OperatorHome::create(fixture, guest)?;
    operator.configure_storage_box()?;

    let agent = fixture.agent();
    let previous = nats::previous();
    let plant = ["plant", "ssh", DESTINATION, "--name", FOREST, "--timeout", "15m"];
    operator.run(&plant, &[("--agent-binary", &agent), ("--engine-binary", &previous)])?;
    let logins = guest.sh("journalctl --no-pager -o cat -u ssh | grep -c 'Accepted publickey for ops'")?;
    ensure!(logins == "1", "plant logged in {logins} times");
    let state = unit_property(guest, "ActiveState")?;
    ensure!(state == "active", "the agent's unit is {state}");
    guest.sh("grep ' /mnt/forest cifs ' /proc/self/mounts").context("the share is not mounted")?;
    print_observation("planted", "one login, the unit is active, and the share is mounted");
    ensure!(publish_and_count(guest)? == 1, "the stream does not hold the first message");

    // Change the file's contents without changing its behaviour.
    let new_agent = operator.dir.join("forest-agent");
    let bytes = [fs::read(&agent)?, vec![b'\n']].concat();
    fs::write(&new_agent, &bytes)?;
    fs::set_permissions(&new_agent, fs::Permissions::from_mode(0o755))?;
    let upgrade = ["upgrade", FOREST, "--timeout", "15m"];
    operator.run(&upgrade, &[("--agent-binary", &new_agent), ("--engine-binary", &nats::server())])?;
    let health = guest.wait_until_healthy()?;
    ensure!(health["engine"]["version"] == nats::NEWEST_VERSION, "the server was not upgraded: {health}");
    let digest = guest.sh("sha256sum /usr/local/bin/forest-agent")?;
    ensure!(digest.starts_with(&Sha256::digest(&bytes).to_string()), "the agent was not upgraded: {digest}");
    ensure!(publish_and_count(guest)? == 2, "the upgrade lost a message");
    let logs = operator.run(&["logs", FOREST, "--tail", "5"], &[])?;
    ensure!(logs.contains("grove-node-1") && !logs.contains("welcome"), "unexpected log lines");

    back_up_and_restore(&operator, guest)?;

    operator.run(&["teardown", FOREST], &[])?;
    check_uninstalled(guest)?;
    guest.sh("test -d /var/lib/nimsforest/jetstream/jetstream").context("teardown deleted the store")?;
    print_observation("torn down", "no unit, process, mount or binary is left, and the store was kept");
    Ok(())
}

/// Plants two nodes, reboots the host of their share, and moves the share by removing that node.
pub(super) fn run_with_built_in_share(
    fixture: &mut VmNetworkAndBinariesFixture,
    guests: &mut Vec<GuestVm>,
) -> anyhow::Result<()> {
    for n in 1..=2 {
        guests.push(fixture.lab.create_guest(n, USER_DATA)?);
    }
    guests.iter_mut().try_for_each(GuestVm::power_on)?;
    guests.iter_mut().try_for_each(GuestVm::wait_until_booted)?;
    let [host, peer] = &mut guests[..] else { anyhow::bail!("expected two VMs") };
    let operator = OperatorHome::create(fixture, host)?;

    let peer_destination = format!("ops@{}", peer.ip());
    let plant = ["plant", "ssh", DESTINATION, &peer_destination, "--name", FOREST, "--timeout", "15m"];
    operator.run(&plant, &[("--agent-binary", &fixture.agent()), ("--engine-binary", &nats::server())])?;
    host.sh("test -s /var/lib/forest-agent/share/1/registry.json").context("the first node has no share")?;
    for guest in [&mut *host, &mut *peer] {
        guest.wait_until("the agent has copied the registry from within its sandbox", |guest| {
            Ok(guest.sh("grep grove-node-2 /mnt/forest/registry.json").ok())
        })?;
    }
    ensure!(publish_and_count(peer)? == 1, "the stream does not hold the first message");

    // User-Mode Linux cannot start itself again, so its reboot ends with the power off.
    host.sh("mkdir /run/systemd/system/systemd-reboot.service.d; cd /run/systemd/system/systemd-reboot.service.d; \
         printf '[Unit]\\nSuccessAction=poweroff-force\\n' >lab.conf; systemctl daemon-reload; touch /run/reboot-required")?;
    // The report for callers outside the forest does not reveal this.
    host.wait_until("the agent reports the pending reboot", |guest| {
        Ok(guest.sh(r#"curl -s localhost:8223/health | grep '"reboot_required":true'"#).ok())
    })?;
    std::thread::scope(|scope| {
        let reboot =
            scope.spawn(|| operator.run(&["node", "restart", FOREST, "--reboot", "--if-required"], &[]));
        host.wait_until_off()?;
        host.power_on()?;
        reboot.join().expect("the thread that runs morpheus panicked")
    })?;
    operator.run(&["status", FOREST, "--wait"], &[])?;
    ensure!(publish_and_count(peer)? == 2, "the reboot lost a message");

    operator.run(&["shrink", FOREST, "grove-node-1"], &[])?;
    check_uninstalled(host)?;
    peer.sh("test -s /var/lib/forest-agent/share/2/registry.json").context("the share has not moved")?;
    ensure!(publish_and_count(peer)? == 3, "the shrink lost a message");

    operator.run(&["teardown", FOREST], &[])?;
    check_uninstalled(peer)
}

fn check_uninstalled(guest: &GuestVm) -> anyhow::Result<()> {
    let leftovers = guest.sh(
        "ls -d /usr/local/bin/forest-agent* /etc/morpheus/* /opt/nimsforest /etc/systemd/system/forest-*.service \
         2>/dev/null; pgrep -lx 'nats-server|forest-agent'; grep ' cifs ' /proc/self/mounts; true",
    )?;
    ensure!(leftovers.is_empty(), "the removal left: {leftovers}");
    Ok(())
}

/// Lets the agent take backups from within its unit's sandbox to the CIFS mount, and restores one.
fn back_up_and_restore(operator: &OperatorHome, guest: &mut GuestVm) -> anyhow::Result<()> {
    fs::write(
        operator.dir.join("spec.yaml"),
        format!("name: {FOREST}\nbackup: {{ every: 20s, keep: 1 }}\n"),
    )?;
    operator.run(&["apply", "-f", "spec.yaml"], &[])?;
    guest.wait_for_health("a backup exists", |health| health["backup"]["last_good_age_seconds"].is_u64())?;
    let list_manifests = format!("ls /mnt/forest/backups/{FOREST}/*.json");
    let first = guest.sh(&list_manifests)?;
    guest.wait_until("retention has deleted the first backup", |guest| {
        Ok(guest.sh(&list_manifests).ok().filter(|manifests| !manifests.contains(&first)))
    })?;
    operator.run(&["backup", "create", FOREST, "--to", "copies"], &[])?;
    operator
        .run(&["backup", "verify", FOREST, "--from", "copies"], &[("--engine-binary", &nats::server())])?;
    operator.run(&["backup", "restore", FOREST, "--from", "latest", "--overwrite"], &[])?;
    ensure!(publish_and_count(guest)? == 3, "the restore lost a message");
    Ok(())
}

/// Publishes one message to a stream on the VM, and returns the number of messages in it.
fn publish_and_count(guest: &GuestVm) -> anyhow::Result<u64> {
    let _tunnel = guest.forward_port(CLIENT_PORT)?;
    let client =
        BlockingJetStreamTestClient::connect(&[SocketAddr::from((Ipv4Addr::LOCALHOST, CLIENT_PORT))]);
    Ok(client.run(|jetstream| async move {
        create_stream_with_retry(&jetstream, Config { name: "ORDERS".to_owned(), ..Config::default() }).await;
        publish_with_retry(&jetstream, "ORDERS", "order").await;
        get_stream_with_retry(&jetstream, "ORDERS").await.cached_info().state.messages
    }))
}

impl OperatorHome {
    fn create(fixture: &VmNetworkAndBinariesFixture, guest: &GuestVm) -> anyhow::Result<Self> {
        let dir = fixture.dir.join("operator");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(dir.join("bin"))?;
        let home = dir.display();
        let image = fixture.lab.image();
        // The default key exchange is slow in the VM.
        let ssh_config = format!(
            "Host machine\n  HostName {}\nHost *\n  IdentityFile {}/id\n  UserKnownHostsFile {home}/known_hosts\n  \
             StrictHostKeyChecking accept-new\n  ConnectTimeout 120\n  KexAlgorithms curve25519-sha256\n",
            guest.ip(),
            image.display()
        );
        fs::write(dir.join("ssh_config"), ssh_config)?;
        // ssh finds its configuration through the password database, not through HOME.
        write_script(
            &dir.join("bin/ssh"),
            &format!("#!/bin/sh\nexec /usr/bin/ssh -F {home}/ssh_config \"$@\"\n"),
        );
        Ok(Self { dir, certificate: image.join("box.crt") })
    }

    fn configure_storage_box(&self) -> anyhow::Result<()> {
        let config = format!(
            "machine: {{ provider: ssh }}\nregistry:\n  type: storagebox\n  \
             url: https://box.test/morpheus/registry.json\n  storagebox_host: box.test\n  username: {USER}\n  \
             password: \"${{STORAGEBOX_PASSWORD}}\"\n"
        );
        fs::write(self.dir.join("config.yaml"), config)?;
        fs::set_permissions(self.dir.join("config.yaml"), fs::Permissions::from_mode(0o600))?;
        Ok(())
    }

    /// Runs morpheus with `args` and the options that name `files`. Prints and returns its output.
    fn run(&self, args: &[&str], files: &[(&str, &Path)]) -> anyhow::Result<String> {
        let mut command = Command::new(built_binary("morpheus"));
        command.args(args).arg("--yes").env_clear().current_dir(&self.dir).stdin(Stdio::null());
        for (option, path) in files {
            command.arg(option).arg(std::path::absolute(path)?);
        }
        command.env("HOME", &self.dir).env("PATH", format!("{}/bin:/usr/bin:/bin", self.dir.display()));
        command.envs(self.dir.join("config.yaml").exists().then_some(("MORPHEUS_CONFIG", "config.yaml")));
        command.env("SSL_CERT_FILE", &self.certificate);
        let started_at = Instant::now();
        let output =
            command.env("STORAGEBOX_PASSWORD", PASSWORD).output().context("failed to run morpheus")?;
        let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        let line = format!("morpheus {}", args.join(" "));
        let seconds = started_at.elapsed().as_secs();
        let indented = text.trim_end().replace('\n', "\n      ");
        print_observation(&format!("$ {line}"), format!("{}, {seconds} s\n      {indented}", output.status));
        ensure!(output.status.success(), "`{line}` failed: {}", output.status);
        Ok(text)
    }
}
