//! A simulated machine that executes its user data in its own network and mount namespaces.
//!
//! It has private `/etc`, `/opt`, `/run`, `/usr/local/bin` and `/var/lib` directories, and the Storage Box directory is
//! bind-mounted in place of the share. There is no systemd, so `forest-agent install` is replaced with `forest-agent
//! run`. The rest of the user data runs unchanged, including curl's download over TLS.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde::Deserialize;
use tempfile::TempDir;

/// The entries of the host's `/etc` that are copied to a new machine.
const ETC: [&str; 6] = ["passwd", "group", "nsswitch.conf", "hosts", "ssl", "ld.so.cache"];

/// The parts of a cloud-config that are used.
#[derive(Deserialize)]
struct CloudConfig {
    write_files: Vec<WrittenFile>,
    runcmd: Vec<Vec<String>>,
}

#[derive(Deserialize)]
struct WrittenFile {
    path: String,
    permissions: String,
    content: String,
}

/// A running simulated machine.
#[derive(Debug)]
pub struct Machine {
    /// The name of the machine's cloud server.
    pub name: String,
    dir: TempDir,
    first: Child,
}

impl Machine {
    /// Boots the machine in the network namespace `host`.
    ///
    /// # Panics
    /// Panics if `user_data` is not a cloud-config, or if the machine cannot be set up.
    #[must_use]
    pub fn boot(host: &str, name: &str, user_data: &str, share: &Path, certificate: &Path) -> Self {
        let config: CloudConfig = serde_saphyr::from_str(user_data).expect("a cloud-config");
        let mut machine = Self::furnished(name);
        for file in &config.write_files {
            machine.write(file);
        }
        let share = format!("mount --bind {} /mnt/forest\n", share.display());
        let script = machine.mounts() + &share + &commands(&config.runcmd);
        // A real machine already trusts the CA of the Storage Box's certificate.
        let variables = [("CURL_CA_BUNDLE", certificate.as_os_str())];
        machine.start(host, &["--mount"], &script, &variables);
        machine
    }

    /// Runs `script` as the machine's first process in the network namespace `host`. `kinds` are the `unshare` flags
    /// for further namespaces.
    pub(crate) fn start(&mut self, host: &str, kinds: &[&str], script: &str, variables: &[(&str, &OsStr)]) {
        fs::write(self.path("boot.sh"), script).expect("the script is written");
        let console = fs::File::create(self.path("console.log")).expect("a console");
        let mut command = Command::new("ip");
        command.args(["netns", "exec", host, "unshare", "--propagation", "private"]).args(kinds);
        // The fake NimsForest has no embedded server. It finds the nats-server that was downloaded for the witness
        // through `PATH`.
        command.args(["/bin/sh", "-e"]).arg(self.path("boot.sh")).env_clear();
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin:/opt/nimsforest/bin");
        command.envs(variables.iter().copied()).process_group(0).stdin(Stdio::null());
        command.stdout(console.try_clone().expect("a descriptor")).stderr(console);
        self.first = command.spawn().expect("it boots");
    }

    /// Returns the pid of the first process, whose namespaces all of the machine's processes share.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.first.id()
    }

    /// Returns the host path of `name` in the machine's disk directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the host directory that contains everything written to the machine's disk.
    #[must_use]
    pub fn disk(&self) -> &Path {
        self.dir.path()
    }

    /// Kills the machine's first process.
    pub(crate) fn kill(&mut self) {
        let _ = self.first.kill();
        let _ = self.first.wait();
    }

    /// Returns the console output: the boot log and the agent's log.
    #[must_use]
    pub fn console(&self) -> String {
        fs::read_to_string(self.path("console.log")).unwrap_or_default()
    }

    /// Creates a machine with a populated disk, without starting it.
    pub(crate) fn furnished(name: &str) -> Self {
        let dir = tempfile::Builder::new().prefix("machine.").tempdir().expect("a directory");
        let machine = Self { name: name.to_owned(), dir, first: nothing() };
        machine.furnish();
        machine
    }

    fn furnish(&self) {
        for part in ["etc/morpheus", "opt", "run", "usr-local-bin", "var-lib", "mnt/forest"] {
            fs::create_dir_all(self.path(part)).expect("a directory");
        }
        for part in ETC {
            let from = Path::new("/etc").join(part);
            if from.exists() {
                let done = Command::new("cp").arg("-a").arg(from).arg(self.path("etc")).status();
                assert!(done.is_ok_and(|status| status.success()), "/etc/{part} is copied");
            }
        }
        fs::write(self.path("etc/machine-id"), format!("{:032x}\n", rand::random::<u128>())).expect("an id");
    }

    /// Maps a path inside the machine to its path on the host.
    fn on_disk(&self, path: &str) -> PathBuf {
        for (part, dir) in [("/etc/", "etc"), ("/run/", "run")] {
            if let Some(rest) = path.strip_prefix(part) {
                return self.path(dir).join(rest);
            }
        }
        panic!("the user-data writes to {path}, which is no machine's own here");
    }

    fn write(&self, file: &WrittenFile) {
        let path = self.on_disk(&file.path);
        fs::create_dir_all(path.parent().expect("a directory")).expect("its directory");
        let mode = u32::from_str_radix(&file.permissions, 8).expect("an octal mode");
        let mut options = fs::OpenOptions::new();
        let mut open =
            options.write(true).create(true).truncate(true).mode(mode).open(&path).expect("a file");
        std::io::Write::write_all(&mut open, file.content.as_bytes()).expect("it is written");
        let found = path.metadata().expect("it is there").permissions().mode() & 0o777;
        assert_eq!(found, mode, "{}", path.display());
    }

    /// Returns the shell commands that bind-mount the machine's private directories over the host's.
    pub(crate) fn mounts(&self) -> String {
        let places = [
            ("mnt", "/mnt"),
            ("opt", "/opt"),
            ("usr-local-bin", "/usr/local/bin"),
            ("var-lib", "/var/lib"),
            ("etc", "/etc"),
            ("run", "/run"),
        ];
        let line = |(dir, at): (&str, &str)| format!("mount --bind {} {at}\n", self.path(dir).display());
        places.map(line).concat()
    }
}

/// Renders the commands of a cloud-config as a shell script.
fn commands(commands: &[Vec<String>]) -> String {
    let mut script = String::new();
    for command in commands {
        let words: Vec<String> = match command.as_slice() {
            // Run the agent as the systemd unit would. The `exec` does not return.
            [agent, verb] if verb == "install" => vec!["exec".to_owned(), quoted(agent), "run".to_owned()],
            words => words.iter().map(|word| quoted(word)).collect(),
        };
        // Writing to a String cannot fail.
        let _ = writeln!(script, "{}", words.join(" "));
    }
    script
}

impl Drop for Machine {
    #[expect(clippy::print_stderr, reason = "the test's own output, shown only when it fails")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let console = self.console();
            let tail: Vec<&str> = console.lines().rev().take(25).collect();
            eprintln!("--- the console of {}:", self.name);
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
        self.kill();
    }
}

fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Returns a process that exits immediately, as a placeholder until the machine is started.
fn nothing() -> Child {
    Command::new("true").spawn().expect("true can be run")
}
