//! Simulated existing machines for the ssh provider. Each has its own namespaces and directories and runs a real sshd.
//!
//! A script emulates the parts of systemd that forest-agent uses. Host 1 is the operator's host. Requires root and
//! openssh-server. Everything is removed on drop.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::cloud::cli_host::run_command;
use crate::cloud::machine::SUPPLY_WIREGUARD;
use crate::cloud::{CapturedCommandOutput, SimulatedMachine};
use crate::executables::write_script;
use crate::netns::SimulatedHostsBridgeNetwork;
use crate::node::built_binary;
use crate::wait::wait_until;

/// The directory on a machine's disk that has a subdirectory for each generation of the built-in share.
pub const BUILT_IN_SHARE_DIR: &str = "var-lib/forest-agent/share";

/// The sshd configuration. It selects a cheap key exchange, because the default one takes longer than most of the
/// remote commands.
const SSHD_CONFIG: &str = "HostKey /etc/ssh/host_key\nAuthorizedKeysFile /etc/ssh/authorized_keys\nStrictModes no\nUsePAM no\n\
                    KexAlgorithms curve25519-sha256\n\
                    PidFile none\nMaxStartups 100\nSetEnv PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n";

/// The boot script of a simulated machine. It clears the runtime state in `/run` and starts the agent if it is
/// installed.
const BOOT_SCRIPT: &str = "mount -t proc proc /proc
rm -rf /run/units /run/forest-agent /run/reboot-required
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
[ ! -e /etc/systemd/system/forest-agent.service ] || systemctl start forest-agent
exec /usr/sbin/sshd -D -e -f /etc/ssh/sshd_config
";

/// A fake `systemctl`. It runs one main process per service and restarts it when it exits, except with exit code 78.
const FAKE_SYSTEMCTL: &str = r#"#!/bin/sh
for word; do
    case $word in --now) now=1 ;; -*) ;; *) if [ -n "$verb" ]; then unit=${word%.service}; else verb=$word; fi ;; esac
done
mkdir -p /run/units
at=/run/units/$unit
file=/etc/systemd/system/$unit.service
is_running() { main=$(cat "$at" 2>/dev/null) && kill -0 "$main" 2>/dev/null; }
case $verb in
is-active) is_running ;;
start)
    is_running && exit 0
    touch "$at.wanted"
    setsid "$0" hold "$unit" </dev/null >>/run/journal 2>&1 &
    until is_running; do sleep 0.05; done ;;
hold)
    while [ -e "$at.wanted" ]; do
        env $(sed -n 's/^Environment=//p' "$file") $(sed -n 's/^ExecStart=//p' "$file") &
        echo $! >"$at"
        wait $!
        [ $? = 78 ] && break
        sleep 0.2
    done
    rm -f "$at" ;;
disable | stop)
    [ "$verb$now" = disable ] && exit 0
    rm -f "$at.wanted"
    is_running && kill "$main"
    while [ -e "$at" ]; do sleep 0.05; done ;;
reboot) setsid sh -c "$0 stop forest-agent; touch /run/shut-down" </dev/null >/dev/null 2>&1 & ;;
kill) is_running && kill -KILL "$main" ;;
esac
"#;

const FAKE_JOURNALCTL: &str = r#"#!/bin/sh
exec sed 's/["\]/\\&/g; s/[[:cntrl:]]/ /g; s/.*/{"MESSAGE":"&"}/' /run/journal
"#;

/// A set of simulated machines, numbered from 1, and the operator's host, which reaches them as `m1`, `m2` and so on.
pub struct SimulatedSshMachines {
    machines: Vec<SimulatedMachine>,
    has_config: bool,
    /// The operator's home directory.
    pub home: TempDir,
    /// The network, on which machine `n` is host `n + 1`.
    pub network: SimulatedHostsBridgeNetwork,
}

impl SimulatedSshMachines {
    /// Starts `count` simulated SSH machines with nothing installed.
    ///
    /// # Panics
    /// Panics without root, iproute2 or openssh-server.
    #[must_use]
    pub fn new(count: usize) -> Self {
        // It holds the machines' disks. /tmp may be in memory, where morpheus accepts no store.
        let home = tempfile::Builder::new()
            .prefix("cli.")
            .tempdir_in("/var/tmp")
            .expect("failed to create a home directory");
        let network = SimulatedHostsBridgeNetwork::new(count + 1)
            .expect("failed to create the test network, which needs root and iproute2");
        let mut fixture = Self { machines: Vec::new(), has_config: true, home, network };
        for dir in [".ssh", "bin"] {
            fs::create_dir(fixture.path(dir)).expect("failed to create a directory");
        }
        let public_key = generate_key(&fixture.path(".ssh/id"));
        let ssh_dir = fixture.path(".ssh").display().to_string();
        let mut known_hosts = String::new();
        let mut config = format!(
            "Host *\n  IdentityFile {ssh_dir}/id\n  IdentitiesOnly yes\n  UserKnownHostsFile {ssh_dir}/known_hosts\n"
        );
        for n in 1..=count {
            let ip = fixture.network.address(n + 1);
            let machine = SimulatedMachine::create(&format!("m{n}"));
            for dir in ["etc/ssh", "etc/systemd/system", "run/sshd", "run/systemd/system", "root"] {
                fs::create_dir_all(machine.path(dir)).expect("failed to create a directory");
            }
            // Writing to a String cannot fail.
            let _ = writeln!(known_hosts, "{ip} {}", generate_key(&machine.path("etc/ssh/host_key")));
            let _ = writeln!(config, "Host m{n}\n  HostName {ip}\n  User root");
            fs::write(machine.path("etc/ssh/authorized_keys"), &public_key)
                .expect("failed to write authorized_keys");
            // Without a shadow entry, sshd treats the root account as locked.
            fs::write(machine.path("etc/shadow"), "root:*:1::::::\n").expect("failed to write /etc/shadow");
            fs::write(machine.path("etc/ssh/sshd_config"), SSHD_CONFIG)
                .expect("failed to write an ssh configuration file");
            write_script(&machine.path("usr-local-bin/systemctl"), FAKE_SYSTEMCTL);
            write_script(&machine.path("usr-local-bin/journalctl"), FAKE_JOURNALCTL);
            fixture.machines.push(machine);
            fixture.power_on(n);
        }
        fs::write(fixture.path(".ssh/known_hosts"), known_hosts).expect("failed to write known_hosts");
        fs::write(fixture.path(".ssh/config"), config).expect("failed to write an ssh configuration file");
        write_script(
            &fixture.path("bin/ssh"),
            &format!("#!/bin/sh\nexec /usr/bin/ssh -F {ssh_dir}/config \"$@\"\n"),
        );
        for n in 1..=count {
            fixture.wait_for_sshd(n);
        }
        fixture
    }

    /// Like [`Self::new`], for an operator who has no configuration file and logs in as `ops`, who may use sudo. A
    /// forest on these machines uses the built-in share.
    #[must_use]
    pub fn without_config(count: usize) -> Self {
        let mut fixture = Self::new(count);
        fixture.has_config = false;
        (1..=count).for_each(|n| fixture.add_user(n, "ops", 4001, "/bin/sh"));
        fixture.prepend_ssh_config("Host *\n  User ops");
        fixture
    }

    /// Returns whether morpheus is told to read `config.yaml`.
    #[must_use]
    pub fn has_config(&self) -> bool {
        self.has_config
    }

    /// Returns the number of the machine that has the newest confirmed share of `grove`, and its directory.
    #[must_use]
    pub fn find_built_in_share(&self) -> Option<(usize, PathBuf)> {
        let generations = (1..=self.machines.len()).flat_map(|n| {
            let entries = fs::read_dir(self.disk_path(n, BUILT_IN_SHARE_DIR)).into_iter().flatten().flatten();
            entries.filter_map(move |entry| {
                Some((entry.file_name().to_str()?.parse::<u64>().ok()?, n, entry.path()))
            })
        });
        generations
            .filter(|(_, _, dir)| dir.join("secrets/grove.signed.json").exists())
            .max()
            .map(|(_, n, dir)| (n, dir))
    }

    /// Creates the shared directory `share`, and configures morpheus to keep the registry there.
    ///
    /// # Panics
    /// Panics if the files cannot be written.
    pub fn create_share(&self) {
        let share = self.path("share");
        fs::create_dir(&share).expect("failed to create a directory");
        let registry = format!("{{ type: local, path: {}/registry.json }}", share.display());
        fs::write(self.path("config.yaml"), format!("machine: {{ provider: ssh }}\nregistry: {registry}\n"))
            .expect("failed to write config.yaml");
    }

    /// Returns the path of `name` in the operator's home directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Returns the host path of `name` on simulated machine `n`. The top-level directories are `etc`, `opt`, `run`,
    /// `usr-local-bin`, `var-lib`, `mnt` and `root`.
    #[must_use]
    pub fn disk_path(&self, n: usize, name: &str) -> PathBuf {
        self.machines[n - 1].path(name)
    }

    /// Boots simulated machine `n`, which must be off.
    pub fn power_on(&mut self, n: usize) {
        let host = self.network.namespace(n + 1);
        let machine = &mut self.machines[n - 1];
        let root = machine.path("root").display().to_string();
        let boot_commands = format!("mount --bind {root} /root\n{SUPPLY_WIREGUARD}{BOOT_SCRIPT}");
        let boot = machine.bind_mount_script() + &boot_commands;
        machine.start(&host, &["--mount", "--pid", "--fork", "--kill-child"], &boot, &[]);
    }

    /// Waits until the agent of machine `n` has deleted the tunnel's device, and makes the machine ready for another
    /// tunnel. Unlike a kernel module, wireguard-go exits with its device.
    pub fn renew_wireguard(&self, n: usize) {
        wait_until("the tunnel's device is gone", || {
            (self.run(n, "ip link show forest0").code == Some(1)).then_some(())
        });
        let _ = self.run(n, SUPPLY_WIREGUARD).assert_exit_code(0);
    }

    /// Returns the machines on which `systemctl reboot` has stopped the agent. The test kills them and powers them on.
    #[must_use]
    pub fn awaiting_reboot(&self) -> Vec<usize> {
        (1..=self.machines.len()).filter(|n| self.disk_path(*n, "run/shut-down").exists()).collect()
    }

    /// Kills all processes on simulated machine `n` at once.
    pub fn kill(&mut self, n: usize) {
        let _ = fs::remove_file(self.disk_path(n, "run/shut-down"));
        self.machines[n - 1].kill();
    }

    /// Waits until machine `n` accepts logins.
    pub fn wait_for_sshd(&self, n: usize) {
        wait_until("sshd accepts logins", || (self.run(n, "true").code == Some(0)).then_some(()));
    }

    /// Reinstalls the operating system of machine `n` and boots it. Only `/var/lib/nimsforest`, `/mnt` and the host key
    /// survive.
    ///
    /// # Panics
    /// Panics if the machine's files cannot be changed.
    pub fn reinstall(&mut self, n: usize) {
        let _ = self.run(n, "systemctl stop forest-agent");
        self.kill(n);
        for dir in ["etc/morpheus", "etc/systemd/system", "opt", "var-lib/forest-agent"] {
            let _ = fs::remove_dir_all(self.disk_path(n, dir));
            fs::create_dir(self.disk_path(n, dir)).expect("failed to create a directory");
        }
        let _ = fs::remove_file(self.disk_path(n, "usr-local-bin/forest-agent"));
        fs::write(self.disk_path(n, "etc/machine-id"), format!("{:032x}\n", rand::random::<u128>()))
            .expect("failed to write /etc/machine-id");
        self.power_on(n);
        self.wait_for_sshd(n);
    }

    /// Adds a user with the home directory `/mnt/NAME` to machine `n`. Only the user `ops` may use sudo.
    ///
    /// # Panics
    /// Panics if the machine's files cannot be changed.
    pub fn add_user(&self, n: usize, name: &str, id: u32, shell: &str) {
        let script = format!(
            "echo '{name}:x:{id}:{id}::/mnt/{name}:{shell}' >>/etc/passwd; echo '{name}:*:1::::::' >>/etc/shadow
mkdir -p /mnt/{name} /etc/pam.d
printf '%s required pam_permit.so\\n' auth account session >/etc/pam.d/sudo
printf 'Defaults !fqdn, use_pty\\nops ALL=(ALL) NOPASSWD: ALL\\n' >/etc/sudoers; chmod 440 /etc/sudoers"
        );
        let _ = self.run(n, &script).assert_exit_code(0);
    }

    /// Puts `text` at the start of the operator's SSH configuration, where it takes precedence.
    ///
    /// # Panics
    /// Panics if the file cannot be changed.
    pub fn prepend_ssh_config(&self, text: &str) {
        let path = self.path(".ssh/config");
        let config = fs::read_to_string(&path).expect("failed to read the ssh configuration");
        fs::write(path, format!("{text}\n{config}")).expect("failed to write the ssh configuration");
    }

    /// Returns the number of logins that the sshd of machine `n` has accepted since it booted.
    #[must_use]
    pub fn login_count(&self, n: usize) -> usize {
        self.machines[n - 1].console_log().matches("Accepted publickey").count()
    }

    /// Runs a shell command as root on machine `n` over ssh.
    #[must_use]
    pub fn run(&self, n: usize, line: &str) -> CapturedCommandOutput {
        let mut command = self.command("ssh");
        run_command(command.args(["-o", "BatchMode=yes", &format!("root@m{n}"), line]))
    }

    /// Returns a morpheus command that inherits none of the test's environment.
    #[must_use]
    pub fn morpheus(&self, args: &[&str]) -> Command {
        let mut command = self.command(&built_binary("morpheus").display().to_string());
        command.args(args);
        command
    }

    /// Returns a command that runs `binary` on the operator's host and inherits none of the test's environment.
    #[must_use]
    pub fn command(&self, binary: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.network.namespace(1), "env"]);
        command.arg(format!("PATH={}:/usr/sbin:/usr/bin:/sbin:/bin", self.path("bin").display()));
        command.arg(binary).env_clear().current_dir(self.home.path()).stdin(Stdio::null());
        command
            .env("HOME", self.home.path())
            .envs(self.has_config.then_some(("MORPHEUS_CONFIG", "config.yaml")));
        command.env("MORPHEUS_OPERATOR_KEY", crate::signed::OPERATOR_KEY.seed().expose());
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }
}

/// Generates an ssh key at `path` and returns the public key.
///
/// # Panics
/// Panics if ssh-keygen fails.
#[must_use]
pub fn generate_key(path: &std::path::Path) -> String {
    let mut command = Command::new("ssh-keygen");
    let result = command.args(["-q", "-t", "ed25519", "-N", "", "-C", "", "-f"]).arg(path).status();
    assert!(result.is_ok_and(|status| status.success()), "failed to run ssh-keygen: install openssh-client");
    fs::read_to_string(path.with_extension("pub")).expect("failed to read the public key").trim().to_owned()
}

impl Drop for SimulatedSshMachines {
    fn drop(&mut self) {
        for machine in self.machines.iter().filter(|_| std::thread::panicking()) {
            let journal = fs::read_to_string(machine.path("run/journal")).unwrap_or_default();
            let tail: Vec<&str> = journal.lines().rev().take(40).collect();
            eprintln!("--- journal of {}:", machine.name);
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
    }
}
