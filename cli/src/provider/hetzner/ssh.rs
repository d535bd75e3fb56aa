//! Builds SSH commands for cloud nodes. Hetzner reuses the addresses of deleted servers, so each forest instance has
//! its own `known_hosts` file.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use tokio::process::Command;

use super::labels::ForestCloudLabels;
use crate::atomic_file;
use crate::config::CloudMachineConfig;
use crate::environment::EnvironmentVariables;
use crate::error::CliError;
use crate::forest::hosts::ProviderReportedAddress;
use crate::provider::remote::ssh::SshCommandBuilder;

/// SSH login user. Hetzner's images have no other.
const LOGIN_USER: &str = "root";

/// The ssh options for cloud servers.
const SSH_OPTIONS: [&str; 5] = [
    "ConnectTimeout=10",
    "StrictHostKeyChecking=accept-new",
    // A multiplexed connection could still lead to the previous owner of the address.
    "ControlMaster=no",
    "ControlPath=none",
    // Hashed entries could not be removed by address.
    "HashKnownHosts=no",
];

/// SSH settings for the nodes of a forest.
#[derive(Debug, Clone)]
pub struct CloudSshClient {
    commands: SshCommandBuilder,
    known_hosts: PathBuf,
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
        let dir = known_hosts_dir(env)?;
        atomic_file::create_private_dir(&dir)?;
        let known_hosts = dir.join(known_hosts_file_name(forest_labels));
        let known_hosts_option = format!("UserKnownHostsFile={}", quote_option_path(&known_hosts));
        let options = SSH_OPTIONS.into_iter().chain([known_hosts_option.as_str()]);
        let mut args: Vec<String> = options.flat_map(|option| ["-o", option]).map(str::to_owned).collect();
        if let Some(key) = private_key_path(machine) {
            args.extend(["-i".to_owned(), key.display().to_string()]);
        }
        args.extend(["-l".to_owned(), LOGIN_USER.to_owned()]);
        Ok(Self { commands: SshCommandBuilder::new(args, env)?, known_hosts })
    }

    /// Returns an ssh command that runs `remote_args` on `host`. `extra_options` holds additional ssh options.
    pub fn command(
        &self,
        host: ProviderReportedAddress,
        extra_options: &[&str],
        remote_args: &[&str],
    ) -> Command {
        tracing::debug!("ssh {}: {}", host.ip(), remote_args.join(" "));
        self.commands.command(&host.ip().to_string(), extra_options, remote_args)
    }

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
    Ok(env.state_dir()?.join("known_hosts"))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::provider::remote::ssh::find_ssh_binary;

    fn arguments(command: &Command) -> Vec<String> {
        command.as_std().get_args().map(|arg| arg.to_string_lossy().into_owned()).collect()
    }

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
        let line = arguments(&ssh.command(host, &[], &[]));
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
        let line = arguments(&ssh.command(host, &["-N"], &["true", "a;b"])).join(" ");
        assert!(line.contains("BatchMode=yes") && line.contains("known_hosts/grove-p1"), "{line}");
        assert!(line.contains(&format!("-i {}", key.display())), "{line}");
        assert!(line.ends_with("-l root -N -- 2001:db8::1 'true' 'a;b'"), "{line}");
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
