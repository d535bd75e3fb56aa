//! Controls one virtual machine: power on, power cut, reboot, ssh commands and health checks.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal};
use serde_json::Value;

use super::clock_tick::PeriodicVmSigalrmSender;
use super::{GuestKernel, run};
use forest_tests::http;
use forest_tests::wait::{sleep_poll_interval, sleep_poll_intervals, wait_until};

/// Text in cloud-init's final console line.
const CLOUD_INIT_FINISHED: &str = "finished at";
/// Timeout for a VM's boot, far longer than one takes on a loaded host.
const BOOT_TIMEOUT: Duration = Duration::from_secs(1500);
/// Timeout for waiting on the agent of a running VM. It is generous, but leaves time for a second attempt.
const AGENT_TIMEOUT: Duration = Duration::from_secs(600);

/// The interval for polling a VM, as a multiple of the base interval. A VM has one slow CPU, so each poll delays the
/// work that is being waited for.
const POLL_INTERVAL_FACTOR: u64 = 10;

/// A VM's network identity.
#[derive(Debug, Clone)]
pub(crate) struct VmNetworkIdentity {
    /// The VM's hostname.
    pub(crate) name: String,
    /// The VM's IPv6 address.
    pub(crate) ip: Ipv6Addr,
    /// The prefix length of the VM's IPv6 network.
    pub(crate) prefix_len: u8,
}

/// A virtual machine. Its power is cut on drop.
#[derive(Debug)]
pub(crate) struct GuestVm {
    number: u8,
    kernel: GuestKernel,
    host: VmNetworkIdentity,
    dir: PathBuf,
    image: PathBuf,
    process: Option<Child>,
    clock_ticker: Option<PeriodicVmSigalrmSender>,
}

impl GuestVm {
    pub(super) fn new(
        number: u8,
        kernel: GuestKernel,
        host: VmNetworkIdentity,
        dir: &Path,
        image: &Path,
        user_data: &str,
    ) -> anyhow::Result<Self> {
        let dir = dir.to_owned();
        let image = image.to_owned();
        let this = Self { number, kernel, host, dir, image, process: None, clock_ticker: None };
        this.write_seed(user_data)?;
        Ok(this)
    }

    /// Builds the cloud-init seed ISO with the VM's user data, metadata and network configuration.
    fn write_seed(&self, user_data: &str) -> anyhow::Result<()> {
        let seed = self.dir.join("seed");
        fs::create_dir_all(&seed)?;
        fs::write(seed.join("user-data"), user_data)?;
        let name = self.name();
        fs::write(seed.join("meta-data"), format!("instance-id: {name}\nlocal-hostname: {name}\n"))?;
        // Without the `accept-ra` and `link-local` settings, networkd waits for a router that does not exist.
        let network = format!(
            "version: 2\nethernets:\n  {}:\n    addresses: [\"{}/{}\"]\n    accept-ra: false\n    link-local: []\n",
            self.kernel.interface(),
            self.host.ip,
            self.host.prefix_len
        );
        fs::write(seed.join("network-config"), network)?;
        self.build_seed_iso()
    }

    /// Sets the vendor data: a cloud-config that the provider's image would apply at first boot, in addition to the
    /// user data.
    ///
    /// # Errors
    /// Fails if the seed ISO cannot be rebuilt.
    pub(crate) fn set_vendor_data(&self, text: &str) -> anyhow::Result<()> {
        fs::write(self.dir.join("seed/vendor-data"), text)?;
        self.build_seed_iso()
    }

    fn build_seed_iso(&self) -> anyhow::Result<()> {
        let iso = self.dir.join("seed.iso");
        let seed = self.dir.join("seed").display().to_string();
        let iso = iso.to_string_lossy();
        let result =
            run("xorriso", &["-as", "genisoimage", "-quiet", "-o", &iso, "-V", "cidata", "-J", "-r", &seed]);
        result.map(drop)
    }

    /// Returns the VM's hostname.
    #[must_use]
    pub(crate) fn name(&self) -> String {
        self.host.name.clone()
    }

    /// Returns the VM's IPv6 address.
    #[must_use]
    pub(crate) fn ip(&self) -> Ipv6Addr {
        self.host.ip
    }

    /// Powers the VM on. Its disk keeps the contents from the previous run.
    ///
    /// # Errors
    /// Fails if the VM is already on or its kernel cannot be started.
    pub(crate) fn power_on(&mut self) -> anyhow::Result<()> {
        ensure!(self.process.is_none(), "{} is already powered on", self.name());
        let console = File::create(self.console_file())?;
        let mut command = self.kernel.boot_command(self.number, &self.dir, &self.image)?;
        let child = command
            .stdin(Stdio::null())
            .stdout(console.try_clone()?)
            .stderr(console)
            .process_group(0)
            .spawn()
            .with_context(|| format!("failed to start {}", command.get_program().display()))?;
        if self.kernel == GuestKernel::UserMode {
            self.clock_ticker = Some(PeriodicVmSigalrmSender::start(&child)?);
        }
        self.process = Some(child);
        Ok(())
    }

    /// Cuts the VM's power. Data that was not written to disk is lost.
    pub(crate) fn power_cut(&mut self) {
        let Some(mut child) = self.process.take() else { return };
        if let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
        let _ = child.wait();
    }

    /// Reboots the VM by shutting it down cleanly and powering it on again. After its own reboot, User-Mode Linux would
    /// have no network, because the tap device is still held.
    ///
    /// # Errors
    /// Fails if the VM does not shut down.
    pub(crate) fn reboot(&mut self) -> anyhow::Result<()> {
        self.shut_down()?;
        self.power_on()
    }

    /// Shuts the VM down cleanly, and waits until it is off.
    ///
    /// # Errors
    /// Fails if the VM does not shut down.
    pub(crate) fn shut_down(&mut self) -> anyhow::Result<()> {
        // The shutdown cuts the ssh connection, so ignore the result.
        let _ = self.ssh("systemctl poweroff", "")?;
        self.wait_until_off()
    }

    /// Waits until the VM has shut down.
    ///
    /// # Errors
    /// Fails if it keeps running.
    pub(crate) fn wait_until_off(&mut self) -> anyhow::Result<()> {
        let mut child = self.process.take().context("the VM is powered off")?;
        let started_at = Instant::now();
        while child.try_wait()?.is_none() {
            if started_at.elapsed() > BOOT_TIMEOUT {
                self.process = Some(child);
                bail!("timed out waiting for {} to shut down", self.name());
            }
            sleep_poll_interval();
        }
        Ok(())
    }

    /// Waits until cloud-init has finished, with or without errors.
    ///
    /// # Errors
    /// Fails on timeout or if the VM dies.
    pub(crate) fn wait_until_booted(&mut self) -> anyhow::Result<()> {
        let name = self.name();
        let finished = |guest: &mut Self| {
            let console = guest.console();
            Ok(console
                .lines()
                .any(|line| line.contains("Cloud-init v") && line.contains(CLOUD_INIT_FINISHED))
                .then_some(()))
        };
        self.wait_with_timeout(BOOT_TIMEOUT, &format!("cloud-init finishes on {name}"), finished)
    }

    /// Polls `probe` until it returns `Some`, and returns the value.
    ///
    /// # Errors
    /// Fails on timeout, if the VM dies, or if `probe` fails.
    pub(crate) fn wait_until<T>(
        &mut self,
        description: &str,
        probe: impl FnMut(&mut Self) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        self.wait_with_timeout(AGENT_TIMEOUT, description, probe)
    }

    fn wait_with_timeout<T>(
        &mut self,
        timeout: Duration,
        description: &str,
        mut probe: impl FnMut(&mut Self) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let started_at = Instant::now();
        loop {
            if let Some(result) = probe(self)? {
                return Ok(result);
            }
            if let Some(status) = self.process.as_mut().and_then(|child| child.try_wait().ok().flatten()) {
                bail!("{} died ({status}) while waiting until {description}", self.name());
            }
            ensure!(
                started_at.elapsed() < timeout,
                "timed out after {} s waiting until {description}",
                timeout.as_secs()
            );
            sleep_poll_intervals(POLL_INTERVAL_FACTOR);
        }
    }

    /// Returns the console output since the VM was powered on.
    #[must_use]
    pub(crate) fn console(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.console_file()).unwrap_or_default()).replace('\r', "")
    }

    fn console_file(&self) -> PathBuf {
        self.dir.join("console.log")
    }

    /// Runs a shell command in the VM as root and returns its stdout.
    ///
    /// # Errors
    /// Fails if the command fails or the VM is unreachable.
    pub(crate) fn sh(&self, line: &str) -> anyhow::Result<String> {
        self.sh_with_stdin(line, "")
    }

    /// Runs a shell command like [`Self::sh`], with `input` on its stdin. Use it for secrets, which must not be on a
    /// command line.
    ///
    /// # Errors
    /// Fails if the command fails or the VM is unreachable.
    pub(crate) fn sh_with_stdin(&self, line: &str, input: &str) -> anyhow::Result<String> {
        let output = self.ssh(line, input)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "`{line}` in {} failed ({}): {}",
            self.name(),
            output.status,
            stderr.trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    }

    /// Runs a shell command in the VM and returns its output, whatever the exit status.
    ///
    /// # Errors
    /// Fails if ssh cannot be started.
    pub(crate) fn ssh(&self, line: &str, input: &str) -> anyhow::Result<Output> {
        let started_at = Instant::now();
        loop {
            let output = self.ssh_once(line, input)?;
            // A loaded VM may time out during the banner exchange. The command has not started then, so retrying is
            // safe.
            let is_banner_timeout =
                String::from_utf8_lossy(&output.stderr).contains("timed out during banner exchange");
            if !is_banner_timeout || started_at.elapsed() > BOOT_TIMEOUT {
                return Ok(output);
            }
        }
    }

    fn ssh_once(&self, line: &str, input: &str) -> anyhow::Result<Output> {
        let mut child = self.spawn_ssh(line)?;
        // A command that does not read its stdin may have exited already.
        let _ = child.stdin.take().context("ssh has no stdin pipe")?.write_all(input.as_bytes());
        Ok(child.wait_with_output()?)
    }

    /// Starts a shell command in the VM, with piped stdin, stdout and stderr.
    ///
    /// # Errors
    /// Fails if ssh cannot be started.
    pub(crate) fn spawn_ssh(&self, line: &str) -> anyhow::Result<Child> {
        let mut ssh = self.ssh_command();
        ssh.arg(line).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        ssh.spawn().context("failed to start ssh")
    }

    /// Forwards a local loopback port to the same port in the VM, until the returned value is dropped.
    ///
    /// # Errors
    /// Fails if ssh cannot be started.
    pub(crate) fn forward_port(&self, port: u16) -> anyhow::Result<SshTunnel> {
        let mut ssh = self.ssh_command();
        ssh.args(["-N", "-L", &format!("127.0.0.1:{port}:127.0.0.1:{port}")]);
        let child = ssh.stdin(Stdio::null()).spawn().context("failed to start ssh")?;
        let tunnel = SshTunnel(child);
        wait_until(&format!("port {port} is forwarded to {}", self.name()), || {
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()
        });
        Ok(tunnel)
    }

    fn ssh_command(&self) -> Command {
        let mut command = Command::new("ssh");
        command
            .arg("-i")
            .arg(self.image.join("id"))
            .args([
                "-o",
                "StrictHostKeyChecking=no",
                "-o",
                "UserKnownHostsFile=/dev/null",
                "-o",
                "LogLevel=ERROR",
            ])
            .args(["-o", "BatchMode=yes", "-o", "ConnectTimeout=60", "-o", "ServerAliveInterval=60"])
            // The default key exchange takes longer than most of the remote commands.
            .args(["-o", "KexAlgorithms=curve25519-sha256"])
            .arg(format!("root@{}", self.ip()));
        command
    }

    /// Fetches `/health` from outside the VM. Returns `None` if the agent does not respond.
    #[must_use]
    pub(crate) fn health(&self) -> Option<Value> {
        let response = http::get(SocketAddr::new(self.ip().into(), 8223), "/health").ok()?;
        serde_json::from_str(&response.body).ok()
    }

    /// Waits until `/health`, fetched from outside the VM, satisfies `condition`.
    ///
    /// # Errors
    /// Fails on timeout or if the VM dies. The error includes the last report.
    pub(crate) fn wait_for_health(
        &mut self,
        description: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> anyhow::Result<Value> {
        let mut last_health = None;
        let result = self.wait_with_timeout(AGENT_TIMEOUT, description, |guest| {
            last_health = guest.health();
            Ok(last_health.clone().filter(|health| condition(health)))
        });
        result.with_context(|| {
            format!(
                "last /health response: {}",
                last_health.map_or_else(|| "none".into(), |health| health.to_string())
            )
        })
    }

    /// Waits until `/health` passes and the node is ready.
    ///
    /// # Errors
    /// Fails on timeout or if the VM dies.
    pub(crate) fn wait_until_healthy(&mut self) -> anyhow::Result<Value> {
        let description = format!("{} is healthy", self.name());
        self.wait_for_health(&description, |health| health["status"] == "pass" && health["step"] == "ready")
    }

    /// Returns the agent's last log lines and the process list, or the end of the console output if the VM is
    /// unreachable.
    #[must_use]
    pub(crate) fn diagnostics(&self) -> String {
        let line =
            "journalctl --no-pager -o short -u forest-agent -n 12; ps -eo pid,stat,etimes,args | tail -n 20";
        let text = match self.ssh_once(line, "") {
            Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
            Ok(output) => {
                let console = self.console();
                let last_lines: Vec<_> = console.lines().rev().take(20).collect();
                let last_lines: Vec<_> = last_lines.into_iter().rev().collect();
                format!("{}{}", String::from_utf8_lossy(&output.stderr), last_lines.join("\n"))
            }
            Err(err) => format!("{err:#}"),
        };
        text.trim_end().replace('\n', "\n        ")
    }

    /// Saves the console output to `dir`, and also the journal and cloud-init's log if the VM still responds.
    pub(super) fn save_logs(&self, dir: &Path) -> anyhow::Result<()> {
        let file = |suffix: &str| dir.join(format!("{}-{suffix}", self.name()));
        fs::write(file("console.log"), self.console())?;
        if self.process.is_some() {
            for (suffix, line) in [
                ("journal.log", "journalctl --no-pager -o short-precise"),
                ("cloud-init.log", "cat /var/log/cloud-init.log"),
            ] {
                fs::write(file(suffix), self.ssh_once(line, "")?.stdout)?;
            }
        }
        Ok(())
    }
}

/// An ssh port forward, which is closed on drop.
#[derive(Debug)]
pub(crate) struct SshTunnel(Child);

impl Drop for SshTunnel {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for GuestVm {
    fn drop(&mut self) {
        self.power_cut();
    }
}
