//! Builds SSH commands for cloud nodes. Hetzner reuses the addresses of deleted servers, so each forest instance has
//! its own `known_hosts` file. A node may be compromised, so neither the SSH agent, nor X11, nor morpheus's environment
//! variables are forwarded to it.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use forest_core::reason::Reason;
use tokio::process::Command;

use super::labels::ForestCloudLabels;
use crate::atomic_file;
use crate::config::CloudMachineConfig;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::hosts::ProviderReportedAddress;
use crate::shell_quote;

/// Path of the agent binary on a node.
pub const REMOTE_AGENT_PATH: &str = "/usr/local/bin/forest-agent";

/// SSH login user. Hetzner's images have no other.
const LOGIN_USER: &str = "root";

/// Options that the user's SSH configuration cannot override, because ssh uses the first value it finds and reads the
/// command line first.
const SSH_OPTIONS: [&str; 12] = [
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=15",
    "StrictHostKeyChecking=accept-new",
    // A multiplexed connection could still lead to the previous owner of the address.
    "ControlMaster=no",
    "ControlPath=none",
    // Hashed entries could not be removed by address.
    "HashKnownHosts=no",
    // A compromised node could otherwise log in elsewhere as the operator, or capture keystrokes.
    "ForwardAgent=no",
    "ForwardX11=no",
    "GSSAPIDelegateCredentials=no",
    "PermitLocalCommand=no",
    "Tunnel=no",
];

/// SSH settings for the nodes of a forest.
#[derive(Debug, Clone)]
pub struct CloudSshClient {
    binary: PathBuf,
    private_key: Option<PathBuf>,
    known_hosts: PathBuf,
    /// Variables removed from ssh's environment, because the user's configuration could forward them.
    hidden_env_vars: Vec<String>,
}

impl CloudSshClient {
    /// Creates the SSH settings for the nodes of one forest instance.
    ///
    /// # Errors
    /// Returns a [`CliError`] if ssh is not installed or the directory for host keys cannot be created.
    pub fn new(
        machine: &CloudMachineConfig,
        forest_labels: &ForestCloudLabels,
        env: &EnvironmentVariables,
    ) -> Result<Self, CliError> {
        let binary = find_ssh_binary(env)?;
        let dir = known_hosts_dir(env)?;
        atomic_file::create_private_dir(&dir)?;
        let known_hosts = dir.join(known_hosts_file_name(forest_labels));
        Ok(Self {
            binary,
            private_key: private_key_path(machine),
            known_hosts,
            hidden_env_vars: env.reserved_names(),
        })
    }

    /// Returns an ssh command that runs `remote_args` on `host`. `extra_options` holds additional ssh options.
    pub fn command(
        &self,
        host: ProviderReportedAddress,
        extra_options: &[&str],
        remote_args: &[&str],
    ) -> Command {
        tracing::debug!("ssh {}: {}", host.ip(), remote_args.join(" "));
        let mut command = Command::new(&self.binary);
        command
            .args(self.arguments(host, extra_options, remote_args))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        for name in &self.hidden_env_vars {
            command.env_remove(name);
        }
        command
    }

    /// Returns the ssh arguments that run `remote_args` on `host`. `extra_options` holds additional ssh options.
    pub fn arguments(
        &self,
        host: ProviderReportedAddress,
        extra_options: &[&str],
        remote_args: &[&str],
    ) -> Vec<String> {
        let known_hosts = format!("UserKnownHostsFile={}", quote_option_path(&self.known_hosts));
        // A remote command must not open the user's configured port forwards. A tunnel has no remote command and needs
        // forwarding.
        let forwards = (!remote_args.is_empty()).then_some("ClearAllForwardings=yes");
        let options = SSH_OPTIONS.iter().copied().chain([known_hosts.as_str()]).chain(forwards);
        let mut args: Vec<String> = options.flat_map(|option| ["-o", option]).map(str::to_owned).collect();
        if let Some(key) = &self.private_key {
            args.extend(["-i".to_owned(), key.display().to_string()]);
        }
        args.extend(extra_options.iter().map(|text| (*text).to_owned()));
        args.extend(["-l".to_owned(), LOGIN_USER.to_owned(), "--".to_owned(), host.ip().to_string()]);
        args.extend(remote_args.iter().map(|arg| shell_quote::quote(arg)));
        args
    }
}

impl CloudSshClient {
    /// Removes the host key of a deleted server, because a new server may get its address.
    pub fn remove_host_key(&self, ip: IpAddr) {
        let Ok(text) = std::fs::read_to_string(&self.known_hosts) else { return };
        let is_host_entry = |line: &&str| line.split([' ', ',']).next() == Some(&ip.to_string());
        let remaining: String =
            text.lines().filter(|line| !is_host_entry(line)).map(|line| format!("{line}\n")).collect();
        if remaining != text {
            // A stale key only causes an ssh error that names the file.
            let _ = std::fs::write(&self.known_hosts, remaining);
        }
    }
}

/// Quotes a path for an ssh option that takes several paths and expands `%` tokens.
fn quote_option_path(path: &Path) -> String {
    let text = path.display().to_string().replace('\\', r"\\").replace('"', "\\\"").replace('%', "%%");
    format!("\"{text}\"")
}

pub fn delete_known_hosts(forest_labels: &ForestCloudLabels, env: &EnvironmentVariables) {
    if let Ok(dir) = known_hosts_dir(env) {
        // The file may not exist.
        let _ = std::fs::remove_file(dir.join(known_hosts_file_name(forest_labels)));
    }
}

fn known_hosts_dir(env: &EnvironmentVariables) -> Result<PathBuf, CliError> {
    let state = env.xdg_dir("XDG_STATE_HOME", ".local/state");
    state.map(|state| state.join("morpheus/known_hosts")).ok_or_else(|| {
        CliError::new(Reason::LocalState, "cannot locate the state directory: set HOME or XDG_STATE_HOME")
    })
}

fn known_hosts_file_name(forest_labels: &ForestCloudLabels) -> String {
    format!("{}-{}", forest_labels.forest, forest_labels.instance_id)
}

/// Returns the path of the private key, if it is next to the configured public key.
pub fn private_key_path(machine: &CloudMachineConfig) -> Option<PathBuf> {
    let public = machine.key_path.as_ref()?;
    let private = public.with_extension("");
    (private != *public && private.exists()).then_some(private)
}

/// Finds a binary in `PATH`.
pub fn find_in_path(name: &str, env: &EnvironmentVariables) -> Option<PathBuf> {
    let dirs = std::env::split_paths(env.get("PATH").unwrap_or_default());
    dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join(name)).find(|path: &PathBuf| Path::is_file(path))
}

/// Returns the path of the `ssh` binary.
///
/// # Errors
/// Returns a [`CliError`] if it is not in `PATH`.
pub fn find_ssh_binary(env: &EnvironmentVariables) -> Result<PathBuf, CliError> {
    find_in_path("ssh", env).ok_or_else(|| {
        let message = "ssh is not in PATH: install it (Debian, Ubuntu: sudo apt-get install openssh-client)";
        CliError::new(Reason::BinaryMissing, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a home directory that contains a fake `ssh`, and a host address.
    fn fake_home() -> (tempfile::TempDir, ProviderReportedAddress) {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("ssh"), "").unwrap();
        (home, ProviderReportedAddress::from_provider("2001:db8::1".parse().unwrap()))
    }

    fn sample_labels() -> ForestCloudLabels {
        ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: "p1".to_owned() }
    }

    #[test]
    fn known_hosts_path_with_special_characters_is_quoted() {
        let (home, host) = fake_home();
        let home = home.path().to_str().unwrap();
        let state = format!(r#"{home}/my "own" 100%d\state"#);
        let env = EnvironmentVariables::from([("XDG_STATE_HOME", state.as_str()), ("PATH", home)]);
        let ssh = CloudSshClient::new(&CloudMachineConfig::default(), &sample_labels(), &env).unwrap();
        let line = ssh.arguments(host, &[], &[]);
        let option = line.iter().find_map(|arg| arg.strip_prefix("UserKnownHostsFile=")).unwrap();
        let expected = format!(r#""{home}/my \"own\" 100%%d\\state/morpheus/known_hosts/grove-p1""#);
        assert_eq!(option, expected);
    }

    #[test]
    fn ssh_runs_in_batch_mode_with_a_removable_known_hosts_file_per_cluster() {
        let (home, host) = fake_home();
        let path = home.path().to_str().unwrap();
        let env = EnvironmentVariables::from([("HOME", path), ("PATH", path)]);
        let key = home.path().join("id_ed25519");
        std::fs::write(&key, "").unwrap();
        let machine =
            CloudMachineConfig { key_path: Some(key.with_extension("pub")), ..CloudMachineConfig::default() };
        let ssh = CloudSshClient::new(&machine, &sample_labels(), &env).unwrap();
        let line = ssh.arguments(host, &["-N"], &["true", "a;b"]).join(" ");
        assert!(line.contains("BatchMode=yes") && line.contains("known_hosts/grove-p1"), "{line}");
        assert!(line.contains(&format!("-i {}", key.display())), "{line}");
        assert!(line.ends_with("-N -l root -- 2001:db8::1 'true' 'a;b'"), "{line}");
        let known_hosts_path = home.path().join(".local/state/morpheus/known_hosts/grove-p1");
        std::fs::write(&known_hosts_path, "2001:db8::1 ssh-ed25519 A\n2001:db8::11 ssh-ed25519 B\n").unwrap();
        ssh.remove_host_key(host.ip());
        assert_eq!(std::fs::read_to_string(&known_hosts_path).unwrap(), "2001:db8::11 ssh-ed25519 B\n");
        delete_known_hosts(&sample_labels(), &env);
        assert_eq!(home.path().join(".local/state/morpheus/known_hosts").read_dir().unwrap().count(), 0);
    }

    /// Runs the real ssh against a configuration that enables all forwarding for every host.
    #[tokio::test]
    async fn users_ssh_config_cannot_enable_agent_x11_or_tunnel_forwarding_to_a_node() {
        let (home, host) = fake_home();
        let path = format!("{}:/usr/bin:/bin", home.path().display());
        std::fs::remove_file(home.path().join("ssh")).unwrap();
        let home = home.path().to_str().unwrap();
        let env = EnvironmentVariables::from([("HOME", home), ("PATH", &path), ("HCLOUD_TOKEN", "t")]);
        if find_ssh_binary(&env).is_err() {
            return;
        }
        let config = format!("{home}/config");
        let forwarding_options =
            ["forwardagent", "forwardx11", "gssapidelegatecredentials", "permitlocalcommand", "tunnel"];
        let settings: String = forwarding_options.iter().map(|name| format!("  {name} yes\n")).collect();
        std::fs::write(&config, format!("Host *\n{settings}")).unwrap();
        let ssh = CloudSshClient::new(&CloudMachineConfig::default(), &sample_labels(), &env).unwrap();
        let mut command = ssh.command(host, &["-G", "-F", &config], &[]);
        let is_token_removed =
            command.as_std().get_envs().any(|(name, value)| name == "HCLOUD_TOKEN" && value.is_none());
        assert!(
            is_token_removed,
            "the token must be removed from the environment, or SendEnv could forward it"
        );
        let output = command.output().await.unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        for name in forwarding_options {
            let value = stdout.lines().find_map(|line| line.strip_prefix(&format!("{name} ")));
            assert!(["no", "false"].contains(&value.unwrap_or("no")), "{name} {value:?}");
        }
        assert!(stdout.contains("batchmode yes"), "{stdout} {output:?}", output = output.stderr);
    }
}
