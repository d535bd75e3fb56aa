//! A simulated machine that executes its user data in its own network and mount namespaces.
//!
//! It has private `/etc`, `/opt`, `/run`, `/usr/local/bin` and `/var/lib` directories, and the Storage Box directory is
//! bind-mounted in place of the share. There is no systemd, so `forest-agent install` is replaced with `forest-agent
//! run`. Delays are logged and shortened. The rest of the user data runs unchanged, including curl's name lookup and
//! download over TLS.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use forest_core::keys::{NODE_KEY_FILE, NodeKey};
use serde::Deserialize;
use tempfile::TempDir;

/// The entries of the host's `/etc` that are copied to a new simulated machine.
const COPIED_ETC_ENTRIES: [&str; 6] = ["passwd", "group", "nsswitch.conf", "hosts", "ssl", "ld.so.cache"];

/// The directory of the scripts that cloud-init runs at every boot.
const PER_BOOT_SCRIPTS_DIR: &str = "/var/lib/cloud/scripts/per-boot/";

/// The shell command that supplies the tunnel's device on a kernel without WireGuard. The agent adopts it.
pub(crate) const SUPPLY_WIREGUARD: &str =
    "[ -d /sys/module/wireguard ] || wireguard-go forest0 >/dev/null 2>&1\n";

/// The parts of cloud-init user data that a simulated machine executes.
#[derive(Deserialize)]
struct CloudInitUserData {
    write_files: Vec<CloudInitFileEntry>,
}

#[derive(Deserialize)]
struct CloudInitFileEntry {
    path: String,
    permissions: String,
    content: String,
}

/// Returns the node's key in `user_data`, if that has one.
pub(super) fn node_key_in(user_data: &str) -> Option<NodeKey> {
    let config: CloudInitUserData = serde_saphyr::from_str(user_data).ok()?;
    config.write_files.iter().find(|file| file.path.ends_with(NODE_KEY_FILE))?.content.parse().ok()
}

/// A running simulated machine.
#[derive(Debug)]
pub struct SimulatedMachine {
    /// The name of the cloud server that this machine simulates.
    pub name: String,
    dir: TempDir,
    init_process: Child,
}

impl SimulatedMachine {
    /// Boots the simulated machine in the named network namespace.
    ///
    /// # Panics
    /// Panics if `user_data` is not a cloud-config, or if the machine cannot be set up.
    #[must_use]
    pub fn boot(namespace: &str, name: &str, user_data: &str, share: &Path, certificate: &Path) -> Self {
        let config: CloudInitUserData =
            serde_saphyr::from_str(user_data).expect("the user data is not a valid cloud-config");
        let mut machine = Self::create(name);
        fs::write(machine.path("etc/resolv.conf"), super::resolv_conf())
            .expect("failed to write resolv.conf");
        let mut run_scripts = String::new();
        for mut file in config.write_files {
            if file.path.starts_with(PER_BOOT_SCRIPTS_DIR) {
                file.content = adapt_install_script(&file.content);
                run_scripts = format!("exec {}\n", file.path);
            }
            machine.write_file(&file);
        }
        let share = format!("mount --bind {} /mnt/forest\n", share.display());
        let script = machine.bind_mount_script() + &share + SUPPLY_WIREGUARD + &run_scripts;
        // A real machine already trusts the CA of the Storage Box's certificate.
        let variables = [("CURL_CA_BUNDLE", certificate.as_os_str())];
        machine.start(namespace, &["--mount"], &script, &variables);
        machine
    }

    /// Runs `script` as the simulated machine's first process in the named network namespace. `unshare_flags` select
    /// further namespaces.
    pub(crate) fn start(
        &mut self,
        namespace: &str,
        unshare_flags: &[&str],
        script: &str,
        variables: &[(&str, &OsStr)],
    ) {
        fs::write(self.path("boot.sh"), script).expect("failed to write boot.sh");
        let console = fs::File::create(self.path("console.log")).expect("failed to create console.log");
        let mut command = Command::new("ip");
        command.args(["netns", "exec", namespace, "unshare", "--propagation", "private"]).args(unshare_flags);
        // The fake NimsForest has no embedded server. It finds the nats-server that was downloaded for the witness
        // through `PATH`.
        command.args(["/bin/sh", "-e"]).arg(self.path("boot.sh")).env_clear();
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin:/opt/nimsforest/bin");
        command.envs(variables.iter().copied()).process_group(0).stdin(Stdio::null());
        command.stdout(console.try_clone().expect("failed to clone a file descriptor")).stderr(console);
        self.init_process = command.spawn().expect("failed to boot the simulated machine");
    }

    /// Returns the pid of the simulated machine's init process, whose namespaces all of the machine's processes share.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.init_process.id()
    }

    /// Returns the host path of `name` in the simulated machine's disk directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the host directory that contains everything written to the simulated machine's disk.
    #[must_use]
    pub fn disk_dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the host path of root's `authorized_keys` on a cloud server.
    #[must_use]
    pub fn authorized_keys_path(&self) -> PathBuf {
        self.path("root/.ssh/authorized_keys")
    }

    /// Lets `keys` log in as root, as cloud-init does at the first boot.
    pub(super) fn authorize<'a>(&self, keys: impl Iterator<Item = &'a str>) {
        let text: String = keys.flat_map(|key| [key, "\n"]).collect();
        fs::create_dir_all(self.path("root/.ssh")).expect("failed to create a directory");
        fs::write(self.authorized_keys_path(), text).expect("failed to write authorized_keys");
    }

    /// Kills the simulated machine's init process.
    pub(crate) fn kill(&mut self) {
        let _ = self.init_process.kill();
        let _ = self.init_process.wait();
    }

    /// Returns the simulated machine's console output: the boot log and the agent's log.
    #[must_use]
    pub fn console_log(&self) -> String {
        fs::read_to_string(self.path("console.log")).unwrap_or_default()
    }

    /// Creates a simulated machine with a populated disk, without starting it.
    pub(crate) fn create(name: &str) -> Self {
        let dir =
            tempfile::Builder::new().prefix("machine.").tempdir().expect("failed to create a directory");
        let machine = Self { name: name.to_owned(), dir, init_process: placeholder_process() };
        machine.populate_disk();
        machine
    }

    fn populate_disk(&self) {
        for part in ["etc/morpheus", "opt", "run", "usr-local-bin", "var-lib", "mnt/forest"] {
            fs::create_dir_all(self.path(part)).expect("failed to create a directory");
        }
        for part in COPIED_ETC_ENTRIES {
            let from = Path::new("/etc").join(part);
            if from.exists() {
                let copy_status = Command::new("cp").arg("-a").arg(from).arg(self.path("etc")).status();
                assert!(copy_status.is_ok_and(|status| status.success()), "failed to copy /etc/{part}");
            }
        }
        fs::write(self.path("etc/machine-id"), format!("{:032x}\n", rand::random::<u128>()))
            .expect("failed to write /etc/machine-id");
    }

    /// Maps a path inside the simulated machine to its path on the host.
    fn host_path(&self, path: &str) -> PathBuf {
        for (part, dir) in [("/etc/", "etc"), ("/var/lib/", "var-lib")] {
            if let Some(rest) = path.strip_prefix(part) {
                return self.path(dir).join(rest);
            }
        }
        panic!("the user data writes to {path}, but the simulated machine supports only /etc and /var/lib");
    }

    fn write_file(&self, file: &CloudInitFileEntry) {
        let path = self.host_path(&file.path);
        fs::create_dir_all(path.parent().expect("the path has no parent directory"))
            .expect("failed to create a directory");
        let mode =
            u32::from_str_radix(&file.permissions, 8).expect("the file permissions are not an octal number");
        let mut options = fs::OpenOptions::new();
        let mut output = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&path)
            .expect("failed to create a write_files entry");
        std::io::Write::write_all(&mut output, file.content.as_bytes())
            .expect("failed to write a write_files entry");
        let actual_mode =
            path.metadata().expect("failed to stat the written file").permissions().mode() & 0o777;
        assert_eq!(actual_mode, mode, "{}", path.display());
    }

    /// Returns the shell commands that bind-mount the simulated machine's private directories over the host's.
    pub(crate) fn bind_mount_script(&self) -> String {
        let directories = [
            ("mnt", "/mnt"),
            ("opt", "/opt"),
            ("usr-local-bin", "/usr/local/bin"),
            ("var-lib", "/var/lib"),
            ("etc", "/etc"),
            ("run", "/run"),
        ];
        let line = |(dir, mountpoint): (&str, &str)| {
            format!("mount --bind {} {mountpoint}\n", self.path(dir).display())
        };
        directories.map(line).concat()
    }
}

/// Adapts the installation script to a machine without systemd, and to a test that must not wait.
fn adapt_install_script(script: &str) -> String {
    let shortcuts = "\nsleep() { echo \"sleep $1\"; command sleep 0.1; }\nsync() { :; }\n";
    script
        .replacen('\n', shortcuts, 1)
        .replace("/usr/local/bin/forest-agent install --security-updates\n", "")
        // Run the agent as the systemd unit would. The `exec` does not return.
        .replace("/usr/local/bin/forest-agent status --wait 60s", "exec /usr/local/bin/forest-agent run")
}

impl Drop for SimulatedMachine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let console = self.console_log();
            let tail: Vec<&str> = console.lines().rev().take(25).collect();
            eprintln!("--- console log of {}:", self.name);
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
        self.kill();
    }
}

/// Returns a process that exits immediately, as a placeholder until the simulated machine is started.
fn placeholder_process() -> Child {
    Command::new("true").spawn().expect("failed to run `true`")
}
