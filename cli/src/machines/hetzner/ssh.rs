//! Builds SSH commands for cloud nodes. ssh accepts only the host keys that the API lists for the server, also at the
//! first contact, so it does not matter that Hetzner reuses the addresses of deleted servers.
//!
//! All requests and scripts of a command share one connection to each server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_hetzner::types::CloudServer;
use tokio::process::Command;

use super::host_key::published_host_keys;
use super::hosts::server_host;
use super::labels::ForestCloudLabels;
use crate::config::CloudMachineConfig;
use crate::error::CliError;
use crate::host::atomic_file;
use crate::host::environment::EnvironmentVariables;
use crate::machines::ssh::client::SshClient;
use crate::transport::hosts::ProviderReportedAddress;
use crate::transport::probe::has_ipv6;
use crate::transport::ssh::{SshCommandBuilder, quote_option_path};

/// SSH login user. Hetzner's images have no other.
const LOGIN_USER: &str = "root";

/// The ssh options for cloud servers.
const SSH_OPTIONS: [&str; 7] = [
    "ConnectTimeout=10",
    "StrictHostKeyChecking=yes",
    "HostKeyAlgorithms=ssh-ed25519",
    // The server's own `known_hosts` file is the only source of keys, and ssh adds nothing to it.
    "GlobalKnownHostsFile=/dev/null",
    "VerifyHostKeyDNS=no",
    "UpdateHostKeys=no",
    "CheckHostIP=no",
];

/// SSH client for one cloud server. Its clones share their connection.
#[derive(Debug, Clone)]
pub struct CloudSshClient {
    commands: SshCommandBuilder,
    pub(super) client: SshClient,
    /// The address of the server.
    pub host: ProviderReportedAddress,
}

impl CloudSshClient {
    /// Creates the SSH settings for `server`, and writes its `known_hosts` file.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the server has no address or no host key, ssh is not installed, or the file cannot be
    /// written.
    pub fn new(
        machine: &CloudMachineConfig,
        forest_labels: &ForestCloudLabels,
        server: &CloudServer,
        env: &EnvironmentVariables,
    ) -> Result<Self, CliError> {
        let refused = |cause: &str| {
            CliError::new(Reason::SshFailed, format!("cannot log in to {}: {cause}", server.name))
        };
        let host = server_host(server, has_ipv6()).ok_or_else(|| refused("the server has no address"))?;

        let keys = published_host_keys(&server.labels);
        if keys.is_empty() {
            let next = format!(
                "delete the server in the Hetzner Cloud Console once its streams have other replicas, and run \
                 `morpheus node repair {}`",
                forest_labels.forest
            );
            return Err(refused("the server has lost the label with its SSH host key").with_next(next));
        }

        let known_hosts = known_hosts_dir(forest_labels, env)?.join(server.id.to_string());
        let entries: Vec<String> = keys.iter().map(|key| format!("* {key}\n")).collect();
        atomic_file::replace_in_private_dir(&known_hosts, &entries.concat())?;

        let known_hosts_option = format!("UserKnownHostsFile={}", quote_option_path(&known_hosts));
        let options = SSH_OPTIONS.into_iter().chain([known_hosts_option.as_str()]);
        let mut args: Vec<String> = options.flat_map(|option| ["-o", option]).map(str::to_owned).collect();
        if let Some(key) = machine.key_path.as_deref().and_then(private_key_path) {
            args.extend(["-i".to_owned(), key.display().to_string()]);
        }
        args.extend(["-l".to_owned(), LOGIN_USER.to_owned()]);
        let commands = SshCommandBuilder::new(args, env)?;
        // These servers do not limit the rate of logins, and one that is booting must be reachable as soon as it is up.
        let client = SshClient::with_commands(commands.clone(), Duration::ZERO, env)?;
        Ok(Self { commands, client, host })
    }

    /// Returns an ssh command that logs in by itself and runs `remote_args`, for a session that lasts as long as the
    /// operator wants. `extra_options` holds additional ssh options.
    pub fn command(&self, extra_options: &[&str], remote_args: &[&str]) -> Command {
        tracing::debug!("ssh {}: {}", self.host.ip(), remote_args.join(" "));
        // A connection that the user's configuration shares could still lead to the previous owner of the address.
        let options = [&["-S", "none"], extra_options].concat();
        self.commands.command(&self.host.ip().to_string(), &options, remote_args)
    }
}

pub fn delete_known_hosts(forest_labels: &ForestCloudLabels, env: &EnvironmentVariables) {
    if let Ok(dir) = known_hosts_dir(forest_labels, env) {
        // Leftover files hold only public keys, and are never read again.
        let _ = atomic_file::remove_dir_if_exists(&dir);
    }
}

fn known_hosts_dir(
    forest_labels: &ForestCloudLabels,
    env: &EnvironmentVariables,
) -> Result<PathBuf, CliError> {
    Ok(env.state_dir()?.join("known_hosts").join(forest_labels.directory_name()))
}

/// Returns the path of the private key, if it is next to the file of the `public` key.
pub fn private_key_path(public: &Path) -> Option<PathBuf> {
    let private = public.with_extension("");
    if private == public || !private.exists() {
        return None;
    }
    Some(private)
}

#[cfg(test)]
mod tests {
    use forest_basics::binary::Sha256;
    use serde_json::json;

    use super::*;
    use crate::machines::hetzner::host_key::GeneratedSshHostKey;
    use crate::transport::ssh::find_ssh_binary;

    fn arguments(command: &Command) -> Vec<String> {
        command.as_std().get_args().map(|arg| arg.to_string_lossy().into_owned()).collect()
    }

    /// Returns a home directory that contains a fake `ssh`, and a server with a host key.
    fn fake_home() -> (tempfile::TempDir, CloudServer) {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("ssh"), "").unwrap();
        let server = json!({"id": 7, "name": "n", "public_net": {"ipv6": {"ip": "2001:db8::/64"}}});
        let labels = [GeneratedSshHostKey::generate().unwrap().label].into();
        (home, CloudServer { labels, ..serde_json::from_value(server).unwrap() })
    }

    fn sample_labels() -> ForestCloudLabels {
        ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: "p1".to_owned() }
    }

    #[test]
    fn known_hosts_path_with_special_characters_is_quoted() {
        let (home, server) = fake_home();
        let home = home.path().to_str().unwrap();
        let state = format!(r#"{home}/my "own" 100%d\state"#);
        let env = EnvironmentVariables::from([("XDG_STATE_HOME", state.as_str()), ("PATH", home)]);
        let ssh =
            CloudSshClient::new(&CloudMachineConfig::default(), &sample_labels(), &server, &env).unwrap();
        let line = arguments(&ssh.command(&[], &[]));
        let option = line.iter().find_map(|arg| arg.strip_prefix("UserKnownHostsFile=")).unwrap();
        let instance = Sha256::digest("p1").hex_prefix(8);
        let expected =
            format!(r#""{home}/my \"own\" 100%%d\\state/morpheus/known_hosts/grove-{instance}/7""#);
        assert_eq!(option, expected);
    }

    #[test]
    fn ssh_runs_in_batch_mode_and_accepts_only_the_host_key_in_the_servers_labels() {
        let (home, server) = fake_home();
        let path = home.path().to_str().unwrap();
        let env = EnvironmentVariables::from([("HOME", path), ("PATH", path)]);
        let key = home.path().join("id_ed25519");
        std::fs::write(&key, "").unwrap();
        let machine =
            CloudMachineConfig { key_path: Some(key.with_extension("pub")), ..CloudMachineConfig::default() };
        let ssh = CloudSshClient::new(&machine, &sample_labels(), &server, &env).unwrap();
        let line = arguments(&ssh.command(&["-N"], &["true", "a;b"])).join(" ");
        assert!(line.contains("BatchMode=yes") && line.contains("StrictHostKeyChecking=yes"), "{line}");
        assert!(line.contains(&format!("-i {}", key.display())), "{line}");
        assert!(line.ends_with("-l root -S none -N -- 2001:db8::1 'true' 'a;b'"), "{line}");
        let known_hosts = std::fs::read_to_string(known_hosts_dir(&sample_labels(), &env).unwrap().join("7"));
        assert_eq!(known_hosts.unwrap(), format!("* {}\n", published_host_keys(&server.labels)[0]));
        let unlabelled = CloudServer { labels: [].into(), ..server };
        let error = CloudSshClient::new(&machine, &sample_labels(), &unlabelled, &env).unwrap_err();
        assert!(error.message.contains("SSH host key"), "{error}");
        delete_known_hosts(&sample_labels(), &env);
        assert_eq!(home.path().join(".local/state/morpheus/known_hosts").read_dir().unwrap().count(), 0);
    }

    /// Runs the real ssh against a configuration that enables all forwarding for every host.
    #[tokio::test]
    async fn users_ssh_config_cannot_enable_agent_x11_or_tunnel_forwarding_to_a_node() {
        let (home, server) = fake_home();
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
        let ssh =
            CloudSshClient::new(&CloudMachineConfig::default(), &sample_labels(), &server, &env).unwrap();
        let mut command = ssh.command(&["-G", "-F", &config], &[]);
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
