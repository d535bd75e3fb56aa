//! Reads the settings that the operator's SSH configuration has for a destination, and derives the options that
//! override those which would break a command.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::known_hosts;
use crate::error::CliError;
use crate::transport::ssh::{SshCommandBuilder, quote_option_path};

/// The connect timeout in seconds, unless the operator has configured one. It limits the wait for a dead machine.
const DEFAULT_CONNECT_TIMEOUT_SECONDS: u32 = 15;
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Options that keep a command's input or output from arriving, with their harmless values. OpenSSH before 8.7 rejects
/// them, so each is passed only if ssh prints it. `IgnoreUnknown` would replace the operator's own list.
const NEWER_OPTIONS: [(&str, &str); 3] =
    [("sessiontype", "default"), ("stdinnull", "no"), ("forkafterauthentication", "no")];

/// The host, port and user that an SSH configuration gives to an alias.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, displaydoc::Display)]
#[displaydoc("{user}@{host_name} port {port}")]
pub(super) struct SshAliasTarget {
    host_name: String,
    port: u16,
    user: String,
}

impl SshAliasTarget {
    /// Returns the options that lead to this target. They leave a port or user alone if the operator has configured it,
    /// which is the case if it differs between the `own` settings and ssh's `defaults`.
    fn overrides(&self, own: &SshHostSettings, defaults: &SshHostSettings) -> Vec<String> {
        let mut overrides = vec![format!("HostName={}", self.host_name.replace('%', "%%"))];
        if own.port == defaults.port {
            overrides.push(format!("Port={}", self.port));
        }
        if own.user == defaults.user {
            overrides.push(format!("User={}", self.user));
        }
        overrides
    }
}

/// The effective SSH settings for a destination, as printed by `ssh -G`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SshHostSettings {
    host_name: String,
    port: Option<String>,
    pub(super) user: Option<String>,
    /// The name under which `known_hosts` has the host's key.
    host_key_name: String,
    /// Whether ssh connects through `ProxyJump` or `ProxyCommand`.
    pub(super) is_proxied: bool,
    /// Maximum time to establish the connection.
    pub(super) connect_timeout: Duration,
    /// What the destination stands for, if the configuration gives it another host name and no proxy.
    pub(super) alias_target: Option<SshAliasTarget>,
    known_hosts_files: Vec<PathBuf>,
    overrides: Vec<String>,
}

impl SshHostSettings {
    /// Queries ssh, which makes no connection for this. If that fails, the login reports why. `signed_alias` applies
    /// unless the operator's configuration says how to reach the destination.
    pub(super) async fn query(
        commands: &SshCommandBuilder,
        destination: &str,
        signed_alias: Option<SshAliasTarget>,
    ) -> Self {
        let own = Self::query_with(commands, destination, &[], Vec::new()).await;
        match signed_alias {
            Some(target) if own.alias_target.is_none() && !own.is_proxied => {
                let defaults =
                    Self::query_with(commands, destination, &["-F", "/dev/null"], Vec::new()).await;
                let mut overrides = target.overrides(&own, &defaults);
                // The option would replace an account that the destination names.
                overrides.retain(|option| !(option.starts_with("User=") && destination.contains('@')));
                Self::query_with(commands, destination, &[], overrides).await
            }
            _ => own,
        }
    }

    async fn query_with(
        commands: &SshCommandBuilder,
        destination: &str,
        flags: &[&str],
        overrides: Vec<String>,
    ) -> Self {
        let (host, port) = split_port(destination);
        let mut options: Vec<&str> = port.into_iter().flat_map(|port| ["-p", port]).chain(["-G"]).collect();
        options.extend_from_slice(flags);
        options.extend(overrides.iter().flat_map(|option| ["-o", option.as_str()]));
        let output = commands.command(&host, &options, &[]).output().await;
        let stdout = output.map(|output| output.stdout).unwrap_or_default();
        let mut settings = Self::parse(&host, &String::from_utf8_lossy(&stdout));
        settings.overrides.extend(overrides);
        settings
    }

    /// Returns the port at which ssh connects, or `None` if ssh could not be queried.
    pub(super) fn port(&self) -> Option<u16> {
        self.port.as_ref()?.parse().ok()
    }

    fn parse(destination: &str, text: &str) -> Self {
        let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '));
        let host_name = value("hostname").unwrap_or_default().to_owned();
        let host_key_name = match (value("hostkeyalias"), value("port")) {
            (Some(alias), _) => alias.to_owned(),
            (None, None | Some("22")) => host_name.clone(),
            (None, Some(port)) => format!("[{host_name}]:{port}"),
        };

        let timeout = value("connecttimeout").and_then(|seconds| seconds.parse().ok());
        let timeout: u32 = timeout.unwrap_or(DEFAULT_CONNECT_TIMEOUT_SECONDS);
        let known = NEWER_OPTIONS.into_iter().filter(|(key, _)| value(key).is_some());
        let overrides = known.map(|(key, value)| format!("{key}={value}"));

        let is_proxied = value("proxyjump").or(value("proxycommand")).is_some_and(|proxy| proxy != "none");
        let named_host = without_user(destination);
        let is_alias = !is_proxied && !named_host.eq_ignore_ascii_case(&host_name);
        let alias_target = if is_alias
            && let Some(port) = value("port")
            && let Some(user) = value("user")
            && let Ok(port) = port.parse()
        {
            Some(SshAliasTarget { host_name: host_name.clone(), port, user: user.to_owned() })
        } else {
            None
        };

        let file_lists = ["userknownhostsfile", "globalknownhostsfile"].into_iter().filter_map(value);
        Self {
            host_name,
            port: value("port").map(str::to_owned),
            user: value("user").map(str::to_owned),
            host_key_name,
            is_proxied,
            alias_target,
            known_hosts_files: file_lists.flat_map(str::split_whitespace).map(PathBuf::from).collect(),
            connect_timeout: Duration::from_secs(timeout.into()),
            overrides: overrides.chain([format!("ConnectTimeout={timeout}")]).collect(),
        }
    }

    /// Returns the `known_hosts` entries that ssh has for the destination with these settings.
    pub(super) async fn host_keys(&self) -> BTreeSet<String> {
        known_hosts::find_entries(&self.host_key_name, &self.known_hosts_files).await
    }

    /// Makes ssh accept the `signed` host keys, unless the operator has a key for the host. They are written to `dir`.
    pub(super) async fn trust_host_keys(
        &mut self,
        signed: &BTreeSet<String>,
        dir: &Path,
    ) -> Result<(), CliError> {
        let own = self.host_keys().await;
        let effective = known_hosts::effective_entries(&own, signed);
        if effective != own {
            let file = known_hosts::write_file(dir, &effective)?;
            self.overrides.push(format!("UserKnownHostsFile={}", quote_option_path(&file)));
            self.overrides.extend(
                ["StrictHostKeyChecking=yes", "UpdateHostKeys=no", "CheckHostIP=no"].map(String::from),
            );
            self.known_hosts_files = vec![file];
        }
        Ok(())
    }

    /// Resolves the host name on this machine. Of several addresses, it prefers the one that ssh has `reached`.
    pub(super) async fn resolve(&self, reached: Option<IpAddr>) -> Option<IpAddr> {
        let lookup = tokio::net::lookup_host((self.host_name.as_str(), 0));
        let addresses = tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await.ok()?.ok()?;
        addresses.map(|address| address.ip()).min_by_key(|address| Some(*address) != reached)
    }

    /// Returns the values of the `-o` options for a login. With `moved_to`, ssh connects to that address instead, and
    /// accepts only the host key that it already knows for the destination.
    pub(super) fn login_options(&self, moved_to: Option<IpAddr>) -> Vec<String> {
        let redirect = moved_to.into_iter().flat_map(|address| {
            [
                format!("HostName={address}"),
                format!("HostKeyAlias={}", self.host_key_name),
                "StrictHostKeyChecking=yes".to_owned(),
                "NoHostAuthenticationForLocalhost=no".to_owned(),
                "CheckHostIP=no".to_owned(),
            ]
        });
        // ssh uses the first value of an option, and the overrides may have a host name too.
        redirect.chain(self.overrides.iter().cloned()).collect()
    }
}

/// Returns the host of `destination`, with its port if it has one.
pub(super) fn without_user(destination: &str) -> &str {
    destination.rsplit_once('@').map_or(destination, |(_, host)| host)
}

/// Splits `user@host:port` or `user@[address]:port`, which ssh does not accept, into a destination and its port.
pub(super) fn split_port(destination: &str) -> (String, Option<&str>) {
    if !destination.starts_with("ssh://")
        && let Some((host, port)) = destination.rsplit_once(':')
        && port.parse::<u16>().is_ok()
        && (host.ends_with(']') || !host.contains(':'))
    {
        return (host.replace(['[', ']'], ""), Some(port));
    }
    (destination.to_owned(), None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signed_alias_leaves_the_operators_own_user_and_port_alone() {
        let target = SshAliasTarget { host_name: "a".to_owned(), port: 2222, user: "alice".to_owned() };
        let defaults = SshHostSettings::parse("web1", "port 22\nuser local\n");
        let overrides = |own: &str| target.overrides(&SshHostSettings::parse("web1", own), &defaults);
        assert_eq!(overrides("port 22\nuser bob\n"), ["HostName=a", "Port=2222"]);
        assert_eq!(overrides("port 23\nuser local\n"), ["HostName=a", "User=alice"]);
    }

    #[test]
    fn port_is_split_from_a_destination_but_not_from_an_ipv6_address() {
        assert_eq!(split_port("ops@a:2222"), ("ops@a".to_owned(), Some("2222")));
        assert_eq!(split_port("ops@[fd00::1]:2222"), ("ops@fd00::1".to_owned(), Some("2222")));
        for unchanged in ["ops@a", "ops@fd00::1", "ssh://ops@a:2222"] {
            assert_eq!(split_port(unchanged), (unchanged.to_owned(), None));
        }
    }

    #[test]
    fn only_options_that_the_installed_ssh_knows_are_overridden() {
        let old = SshHostSettings::parse("a", "hostname a\nport 22\nconnecttimeout none\n");
        assert_eq!(old.login_options(None), ["ConnectTimeout=15"]);
        let new = SshHostSettings::parse(
            "a",
            "hostname a\nport 2222\nconnecttimeout 40\nstdinnull yes\nproxyjump b\n",
        );
        assert_eq!(new.login_options(None), ["stdinnull=no", "ConnectTimeout=40"]);
        assert!(new.is_proxied && !old.is_proxied);
        assert!(new.login_options("10.0.0.2".parse().ok()).contains(&"HostKeyAlias=[a]:2222".to_owned()));
    }
}
