//! The operator's host: runs the morpheus binary in a network namespace, with its own home directory, configuration and
//! ssh key.

use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use forest_core::spec::AuthorizedKey;
use serde_json::Value;
use tempfile::TempDir;

use super::{SimulatedCloud, SimulatedMachine};
use crate::apache::{PASSWORD, USER};
use crate::command::RunningCommand;
use crate::executables::write_script;
use crate::fake_hetzner::TOKEN;
use crate::node::{agent_binary, built_binary};

/// The host name from which nodes would mount the share.
const STORAGE_HOST: &str = "box.test";

/// A fake ssh that supports what morpheus needs. It runs the remote command in a shell in the machine's namespaces. For
/// a tunnel, it writes the request to a file and sleeps. The machine's `authorized_keys` must have the public key.
const FAKE_SSH_SCRIPT: &str = r#"#!/bin/sh
identity=$HOME/.ssh/id_ed25519
while [ "$1" != -- ]; do case $1 in -G) exit ;; -L) forward=$2 ;; -i) identity=$2 ;; esac; shift; done
ip=$2
shift 2
machine=$(sed -n "s/^$ip //p" "$HOME/machines")
pid=${machine%% *}
root=${machine#* }
[ -n "$pid" ] && [ -e "/proc/$pid/ns/net" ] || { echo "ssh: connect to host $ip port 22: Connection timed out" >&2; exit 255; }
key=$(cut -d ' ' -f 1,2 "$identity.pub") && grep -q "^$key" "$root/.ssh/authorized_keys" ||
    { echo "root@$ip: Permission denied (publickey)." >&2; exit 255; }
[ -n "$forward" ] && { echo "$$ $pid $forward" > "$HOME/tunnel.new"; mv "$HOME/tunnel.new" "$HOME/tunnel"; exec sleep 600; }
HOME=$root PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin exec nsenter --target "$pid" --net --mount sh -c "$*"
"#;

/// The start of a fake ssh that answers commands itself. It stands in for the query of the settings and for the login
/// whose connection those commands share.
const FAKE_LOGIN_SCRIPT: &str = r#"#!/bin/sh
case " $* " in
*" -G "*) exit ;;
*ControlMaster=yes*) printf '\nmorpheus-output-start\nmachine,\n'; exec cat ;;
esac
"#;

/// A simulated host on which the operator runs the CLI.
pub struct OperatorMachineFixture {
    /// The simulated operator's home directory. The CLI writes nowhere else.
    pub home: TempDir,
    namespace: String,
    endpoint: String,
    certificate: PathBuf,
    /// The file that replaces `/etc/hosts` once it exists. All operators of a cloud share it.
    hosts_file: PathBuf,
}

/// The exit code and output of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedCommandOutput {
    /// The exit code.
    pub code: Option<i32>,
    /// The command's stdout.
    pub stdout: String,
    /// The command's stderr.
    pub stderr: String,
}

impl CapturedCommandOutput {
    /// Converts the output of a finished process.
    #[must_use]
    pub fn from_output(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }

    /// Parses stdout as JSON.
    ///
    /// # Panics
    /// Panics if stdout is not JSON.
    #[must_use]
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|err| panic!("{err}: {self:?}"))
    }

    /// Asserts that the exit code is `code`, and returns `self`.
    ///
    /// # Panics
    /// Panics if the exit code differs.
    #[track_caller]
    pub fn assert_exit_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{}\n{}", self.stdout, self.stderr);
        self
    }
}

impl CapturedCommandOutput {
    /// Asserts that the command exited with `code` or failed with the reason code `reason`.
    ///
    /// # Panics
    /// Panics if it did neither.
    #[track_caller]
    pub fn assert_exit_code_or_reason(&self, code: i32, reason: &str) {
        let is_unexpected = self.code != Some(code) && self.json()["error"]["reason"] != reason;
        assert!(!is_unexpected, "{}\n{}", self.stdout, self.stderr);
    }
}

impl OperatorMachineFixture {
    pub(super) fn new(cloud: &SimulatedCloud, namespace: &str) -> Self {
        let cli = Self {
            home: tempfile::Builder::new()
                .prefix("cli.")
                .tempdir()
                .expect("failed to create a home directory"),
            namespace: namespace.to_owned(),
            endpoint: cloud.api.endpoint(),
            certificate: cloud.storage.certificate_path(),
            hosts_file: cloud.storage.certificate_path().with_file_name("hosts"),
        };
        let key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEo0k1sLdPq4kzMXv3lVyZ2g7QfWbq0m4m8t3n1o2p3q me@workstation\n";
        std::fs::create_dir(cli.path(".ssh")).expect("failed to create a directory");
        std::fs::write(cli.path(".ssh/id_ed25519.pub"), key).expect("failed to write the ssh public key");
        cli.write_config(&cli.default_config(&cloud.storage.url("morpheus/registry.json")));
        cli
    }

    /// Returns this host's public ssh key.
    ///
    /// # Panics
    /// Panics if it is missing or invalid.
    #[must_use]
    pub fn ssh_key(&self) -> AuthorizedKey {
        let text = std::fs::read_to_string(self.path(".ssh/id_ed25519.pub"));
        text.expect("failed to read the ssh public key").parse().expect("invalid ssh public key")
    }

    /// Replaces this host's ssh key, which is otherwise the same on all hosts.
    ///
    /// # Panics
    /// Panics if it cannot be written.
    pub fn set_ssh_key(&self, key: &AuthorizedKey) {
        std::fs::write(self.path(".ssh/id_ed25519.pub"), format!("{key}\n"))
            .expect("failed to write the ssh public key");
    }

    /// Returns the path of `name` in the home directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Returns a morpheus configuration that targets the fake cloud, with the registry at `url`.
    fn default_config(&self, url: &str) -> String {
        format!(
            "machine:\n  provider: hetzner\n  hetzner: {{ server_type: cx23, server_type_fallback: [cpx22], image: debian-12, location: fsn1 }}\n\
             registry:\n  type: storagebox\n  url: \"{url}\"\n  storagebox_host: {STORAGE_HOST}\n  username: {USER}\n  \
             password: \"${{STORAGEBOX_PASSWORD}}\"\nsecrets: {{ hetzner_api_token: \"${{HETZNER_API_TOKEN}}\" }}\n"
        )
    }

    /// Replaces the morpheus configuration file.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    pub fn write_config(&self, text: &str) {
        std::fs::write(self.path("config.yaml"), text).expect("failed to write config.yaml");
    }

    /// Replaces `from` with `to` in the morpheus configuration file.
    ///
    /// # Panics
    /// Panics if the file does not contain `from`.
    pub fn replace_in_config(&self, from: &str, to: &str) {
        let text = std::fs::read_to_string(self.path("config.yaml")).expect("failed to read config.yaml");
        assert!(text.contains(from), "{text}");
        self.write_config(&text.replace(from, to));
    }

    /// Makes `hostname` resolve to `addresses` for all operators, instead of any earlier records.
    ///
    /// # Panics
    /// Panics if the records cannot be written.
    pub fn set_dns_records(&self, hostname: &str, addresses: &[IpAddr]) {
        let mut lines = vec!["127.0.0.1 localhost\n".to_owned()];
        lines.extend(addresses.iter().map(|address| format!("{address} {hostname}\n")));
        std::fs::write(&self.hosts_file, lines.concat()).expect("failed to write the hosts file");
    }

    /// Returns a morpheus command that inherits none of the test's environment.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        self.command_with_binary(&built_binary("morpheus"), args)
    }

    /// Returns a command that runs `binary` on the operator's host, in the environment that morpheus gets.
    #[must_use]
    pub fn command_with_binary(&self, binary: &Path, args: &[&str]) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace]);
        if self.hosts_file.exists() {
            // `ip netns exec` has created a mount namespace, so no other process sees this mount.
            command.args(["sh", "-c", r#"mount --bind "$0" /etc/hosts && exec "$@""#]).arg(&self.hosts_file);
        }
        command.arg(binary).args(args);

        command.env_clear().current_dir(self.home.path()).stdin(Stdio::null());
        let bin_dir = self.path("bin");
        command.env("HOME", self.home.path()).env("MORPHEUS_CONFIG", "config.yaml");
        command.env("MORPHEUS_OPERATOR_KEY", crate::signed::OPERATOR_KEY.seed().expose());
        command.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin_dir.display()));
        command.env("HCLOUD_ENDPOINT", &self.endpoint).env("HETZNER_ENDPOINT", &self.endpoint);
        command.env("HCLOUD_POLL_INTERVAL", "10ms");
        command
            .env("HETZNER_API_TOKEN", TOKEN)
            .env("STORAGEBOX_PASSWORD", PASSWORD)
            .env("SSL_CERT_FILE", &self.certificate);
        command
    }

    /// Installs a fake ssh in `bin` that can log in to `machines` at their addresses.
    pub(super) fn install_fake_ssh<'a>(
        &self,
        machines: impl Iterator<Item = (Ipv6Addr, &'a SimulatedMachine)>,
    ) {
        let machine_list: String = machines
            .map(|(ip, machine)| format!("{ip} {} {}\n", machine.pid(), machine.path("root").display()))
            .collect();
        std::fs::write(self.path("machines"), machine_list).expect("failed to write the machine list");
        std::fs::create_dir_all(self.path("bin")).expect("failed to create a directory");
        write_script(&self.path("bin/ssh"), FAKE_SSH_SCRIPT);
    }

    /// Installs a fake ssh in `bin` that accepts every shared login, and runs `script` in place of each command.
    ///
    /// # Panics
    /// Panics if it cannot be written.
    pub fn install_scripted_ssh(&self, script: &str) {
        std::fs::create_dir_all(self.path("bin")).expect("failed to create a directory");
        write_script(&self.path("bin/ssh"), &[FAKE_LOGIN_SCRIPT, script].concat());
    }

    /// Returns a `plant cloud` command with the nats-server binary `engine` and the extra arguments `args`.
    #[must_use]
    pub fn plant_command(&self, engine: &Path, args: &[&str]) -> Command {
        self.plant_command_with_option("--engine-binary", engine, args)
    }

    /// Returns a `plant cloud` command that passes `engine` as the value of `option`, followed by `args`.
    #[must_use]
    pub fn plant_command_with_option(&self, option: &str, engine: &Path, args: &[&str]) -> Command {
        let mut command = self.command(&["plant", "cloud", "--agent-binary"]);
        command.arg(stripped_agent_binary()).arg(option).arg(engine).args(args);
        command
    }

    /// Requests `url` from the simulated operator's host with the credentials `login`, and returns the HTTP status
    /// code.
    ///
    /// # Panics
    /// Panics if curl cannot be run.
    #[must_use]
    pub fn http_status(&self, url: &str, login: &str) -> String {
        let mut curl = Command::new("ip");
        curl.args([
            "netns",
            "exec",
            &self.namespace,
            "curl",
            "-s",
            "-o",
            "/dev/null",
            "-w",
            "%{http_code}",
            "-u",
            login,
        ]);
        let output =
            curl.arg("--cacert").arg(&self.certificate).arg(url).output().expect("failed to run curl");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs a morpheus command to completion.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> CapturedCommandOutput {
        run_command(&mut self.command(args))
    }
}

/// Runs a command to completion and asserts that it prints no secret.
///
/// # Panics
/// Panics if the command cannot be started, hangs or prints a secret.
#[must_use]
#[track_caller]
pub fn run_command(command: &mut Command) -> CapturedCommandOutput {
    wait_for_output(RunningCommand::new(command))
}

/// Waits for a running command and returns its output.
///
/// # Panics
/// Panics if the command hangs or prints a secret.
#[must_use]
#[track_caller]
pub fn wait_for_output(command: RunningCommand) -> CapturedCommandOutput {
    let output = CapturedCommandOutput::from_output(&command.wait_with_output());
    for secret in [TOKEN, PASSWORD] {
        assert!(
            !output.stdout.contains(secret) && !output.stderr.contains(secret),
            "the command's output contains a secret: {output:?}"
        );
    }
    output
}

/// Returns the path of a stripped copy of the agent binary, because symbols are most of its size. The copy is made once
/// per build.
///
/// # Panics
/// Panics if `strip` (binutils) is not installed.
#[must_use]
pub fn stripped_agent_binary() -> PathBuf {
    static STRIPPED: std::sync::OnceLock<PathBuf> = std::sync::OnceLock::new();
    STRIPPED
        .get_or_init(|| {
            let full = agent_binary();
            let slim = full.with_file_name("forest-agent.slim");
            let modified_time = |path: &Path| path.metadata().and_then(|meta| meta.modified()).ok();
            if modified_time(&slim) < modified_time(&full) {
                let temp_file = slim.with_extension(format!("slim.{}", std::process::id()));
                let status = Command::new("strip").arg("-o").arg(&temp_file).arg(&full).status();
                assert!(status.is_ok_and(|status| status.success()), "failed to run strip: install binutils");
                std::fs::rename(&temp_file, &slim).expect("failed to rename the stripped binary");
            }
            slim
        })
        .clone()
}
