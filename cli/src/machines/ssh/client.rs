//! Logs in to existing machines with the operator's own SSH configuration, keys and known hosts. The SSH inventory
//! supplies the aliases and host keys that those lack.
//!
//! A command logs in to each machine at most once while the connection lasts, because hosts limit the rate of logins:
//! `ufw limit ssh` blocks the sixth in 30 seconds. A failed login is not repeated in that time either.
//!
//! The inventory has the account of the operator who added a machine. A colleague's own account is never signed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::id::NodeId;
use forest_basics::platform::OperatingSystem;
use forest_core::spec::MachineSpec;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::connection::{SshConnection, SshLoginTarget, is_refused_login};
use super::inventory::SshMachine;
use super::settings::{SshHostSettings, without_user};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::transport::probe::NodePortForwarder;
use crate::transport::ssh::SshCommandBuilder;

/// Time for which a failed login to one of the operator's own machines is not repeated.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum length of `TMPDIR` in bytes. The sockets are created below it, and their paths are limited to 104 bytes.
const MAX_TEMP_DIR_BYTES: usize = 56;

/// A login, which yields the time at which it finished and its result. If a caller stops waiting, the next one continues
/// the same login.
type SharedLogin = Shared<BoxFuture<'static, (Instant, Result<Arc<SshConnection>, CliError>)>>;

/// SSH client for the operator's own machines, or for one cloud server. Its clones share their connections.
#[derive(Debug, Clone)]
pub(in crate::machines) struct SshClient {
    commands: SshCommandBuilder,
    /// Time for which a failed login is not repeated.
    login_retry_delay: Duration,
    temp_dir: PathBuf,
    /// The directory of the `known_hosts` files with keys from the SSH inventory.
    known_hosts_dir: PathBuf,
    cache: Arc<Mutex<SshClientCache>>,
}

#[derive(Debug, Default)]
struct SshClientCache {
    logins: BTreeMap<SshLoginTarget, SharedLogin>,
    settings: BTreeMap<String, SshHostSettings>,
    /// The time at which each destination last accepted a TCP connection that only tested its port.
    accepted_at: BTreeMap<String, Instant>,
    /// The machines of the inventories that the command has read.
    machines: BTreeMap<NodeId, SshMachine>,
    /// The destinations in the spec file that the command has read.
    listed: Vec<String>,
    /// For each destination, the one with the account that its machine has accepted.
    accepted_as: BTreeMap<String, String>,
    /// The addresses that the nodes have written to the registry.
    registered_addresses: BTreeMap<NodeId, IpAddr>,
}

impl SshClientCache {
    /// Returns the last login to `target` if it is in progress, still open, or has failed too recently to be repeated.
    fn usable_login(&self, target: &SshLoginTarget, retry_delay: Duration) -> Option<SharedLogin> {
        let is_usable = |login: &&SharedLogin| match login.peek() {
            None => true,
            Some((_, Ok(connection))) => connection.is_open(),
            Some((failed_at, Err(_))) => failed_at.elapsed() < retry_delay,
        };
        self.logins.get(target).filter(is_usable).cloned()
    }
}

impl SshClient {
    pub(super) fn new(env: &EnvironmentVariables) -> Result<Self, CliError> {
        Self::with_commands(SshCommandBuilder::new(Vec::new(), env)?, LOGIN_RETRY_DELAY, env)
    }

    /// Creates a client that logs in with `commands`, and repeats a failed login only after `login_retry_delay`.
    pub(in crate::machines) fn with_commands(
        commands: SshCommandBuilder,
        login_retry_delay: Duration,
        env: &EnvironmentVariables,
    ) -> Result<Self, CliError> {
        // ssh gives other characters, such as `%` and `:`, a meaning in the path of a socket.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte);
        let is_usable =
            |dir: &&str| dir.starts_with('/') && dir.len() <= MAX_TEMP_DIR_BYTES && dir.bytes().all(is_plain);
        Ok(Self {
            commands,
            login_retry_delay,
            temp_dir: env
                .get("TMPDIR")
                .filter(is_usable)
                .unwrap_or(OperatingSystem::current().fallback_temp_dir())
                .into(),
            known_hosts_dir: env.state_dir()?.join("known_hosts"),
            cache: Arc::default(),
        })
    }

    fn with_cache<T>(&self, access: impl FnOnce(&mut SshClientCache) -> T) -> T {
        access(&mut self.cache.lock())
    }

    /// Makes the aliases and host keys of these `machines` available to later logins.
    pub(super) fn remember_machines(&self, machines: &BTreeMap<NodeId, SshMachine>) {
        self.with_cache(|cache| cache.machines.extend(machines.clone()));
    }

    /// Returns the machine of `node` as the inventory had it when it was last read.
    pub(super) fn machine_of(&self, node: &NodeId) -> Option<SshMachine> {
        self.with_cache(|cache| cache.machines.get(node).cloned())
    }

    fn machine_at(&self, destination: &str) -> Option<SshMachine> {
        self.with_cache(|cache| {
            let recorded =
                find_machine(cache.machines.values().map(|machine| &machine.destination), destination)?;
            cache.machines.values().find(|machine| machine.destination == *recorded).cloned()
        })
    }

    /// Makes later logins prefer the accounts in the `machines` of a spec.
    pub(super) fn prefer_accounts_of(&self, machines: &[String]) {
        let listed = machines.iter().filter_map(|item| Some(item.parse::<MachineSpec>().ok()?.destination));
        self.with_cache(|cache| cache.listed = listed.collect());
    }

    /// Returns the destination under which the spec lists the machine that the inventory has as `recorded`.
    fn listed_destination(&self, recorded: &str) -> Option<String> {
        let listed = self.with_cache(|cache| find_machine(cache.listed.iter(), recorded).cloned())?;
        if self.machine_at(&listed)?.destination != recorded {
            return None;
        }
        Some(listed)
    }

    /// Returns an `item` of the spec's `machines` with the inventory's account, or `None` if it is not a known machine.
    pub(super) fn with_recorded_account(&self, item: &str) -> Option<String> {
        let listed = item.parse::<MachineSpec>().ok()?.destination;
        let recorded = self.machine_at(&listed)?.destination;
        if self.listed_destination(&recorded)? != listed {
            return None;
        }
        Some(item.replacen(&listed, &recorded, 1))
    }

    /// Returns the settings that the operator's SSH configuration has for `destination`.
    pub(super) async fn settings(&self, destination: &str) -> SshHostSettings {
        if let Some(settings) = self.with_cache(|cache| cache.settings.get(destination).cloned()) {
            return settings;
        }
        let signed_alias = self.machine_at(destination).and_then(|machine| machine.alias_target);
        let settings = SshHostSettings::query(&self.commands, destination, signed_alias).await;
        self.with_cache(|cache| cache.settings.insert(destination.to_owned(), settings.clone()));
        settings
    }

    /// Returns the address at which ssh connects to `machine`, unless the connection goes through a proxy or a
    /// forwarded local port.
    pub(super) async fn direct_address(&self, machine: &SshMachine) -> Option<IpAddr> {
        let settings = self.settings(&machine.destination).await;
        if settings.is_proxied {
            return None;
        }
        let address = match machine.moved_to {
            Some(address) => address,
            None => {
                let reached = self
                    .find_open_connection(&machine.destination)
                    .and_then(|connection| connection.reached_at);
                settings.resolve(reached.or(machine.reached_at)).await?
            }
        };
        if address.is_loopback() {
            return None;
        }
        Some(address)
    }

    /// Records the address that `node` has registered, where its machine is looked for if its own address fails.
    pub(super) fn set_registered_address(&self, node: &NodeId, address: IpAddr) {
        self.with_cache(|cache| cache.registered_addresses.insert(node.clone(), address));
    }

    /// Returns the connection to `destination`, and logs in if there is none.
    ///
    /// # Errors
    /// Fails with `ssh_failed` and what the host printed.
    pub(in crate::machines) async fn connect(
        &self,
        destination: &str,
    ) -> Result<Arc<SshConnection>, CliError> {
        self.connect_at(destination, None).await
    }

    /// Logs in to an existing node's `destination` with the first account that its machine does not refuse: that of the
    /// spec, that of the destination, or the one that ssh uses for the host by default. Fails with the first refusal.
    pub(super) async fn connect_with_any_account(
        &self,
        destination: &str,
        moved_to: Option<IpAddr>,
    ) -> Result<Arc<SshConnection>, CliError> {
        let accepted = self.with_cache(|cache| cache.accepted_as.get(destination).cloned());
        let preferred = accepted.or_else(|| self.listed_destination(destination));
        let mut result = self.connect_at(preferred.as_deref().unwrap_or(destination), moved_to).await;

        if result.as_ref().is_err_and(is_refused_login) {
            let host = without_user(destination);
            let mut default_user = SshHostSettings::query(&self.commands, host, None).await.user;
            if default_user == self.settings(destination).await.user {
                default_user = None;
            }
            let default = default_user.map(|user| format!("{user}@{host}"));
            for other in std::iter::once(destination).chain(default.as_deref()) {
                if let Ok(connection) = self.connect_at(other, moved_to).await {
                    result = Ok(connection);
                    break;
                }
            }
        }

        let connection = result?;
        let accepted = connection.target.destination.clone();
        self.with_cache(|cache| cache.accepted_as.insert(destination.to_owned(), accepted));
        Ok(connection)
    }

    async fn connect_at(
        &self,
        destination: &str,
        moved_to: Option<IpAddr>,
    ) -> Result<Arc<SshConnection>, CliError> {
        let target = SshLoginTarget { destination: destination.to_owned(), moved_to };
        // No lock is held while waiting, because a blocking request to a built-in share can interrupt this future.
        if let Some(login) = self.with_cache(|cache| cache.usable_login(&target, self.login_retry_delay)) {
            return login.await.1;
        }

        let mut settings = self.settings(destination).await;
        if let Some(machine) = self.machine_at(destination) {
            settings.trust_host_keys(&machine.host_keys, &self.known_hosts_dir).await?;
        }

        let commands = self.commands.clone();
        let temp_dir = self.temp_dir.clone();
        let key = target.clone();
        let login = async move {
            let result = SshConnection::open(&commands, target, &settings, &temp_dir).await;
            (Instant::now(), result.map(Arc::new))
        };

        // Another caller may have started a login while this one was reading the settings.
        let login = self.with_cache(|cache| {
            let login =
                cache.usable_login(&key, self.login_retry_delay).unwrap_or_else(|| login.boxed().shared());
            cache.logins.insert(key, login.clone());
            login
        });
        login.await.1
    }

    /// Returns whether the SSH port of `machine` accepts a TCP connection, or `false` if it is behind a proxy. A success
    /// is remembered, because hosts count the connection as a login.
    async fn accepts_connections(&self, machine: &SshMachine) -> bool {
        let accepted_at = self.with_cache(|cache| cache.accepted_at.get(&machine.destination).copied());
        if accepted_at.is_some_and(|at| at.elapsed() < LOGIN_RETRY_DELAY) {
            return true;
        }
        let port = self.settings(&machine.destination).await.port();
        let Some(address) = self.direct_address(machine).await.zip(port) else { return false };
        let is_accepted = TcpStream::connect(address).await.is_ok();
        if is_accepted {
            self.with_cache(|cache| cache.accepted_at.insert(machine.destination.clone(), Instant::now()));
        }
        is_accepted
    }

    /// Returns an open connection to `destination` at any address, so that an address that failed is not tried again.
    fn find_open_connection(&self, destination: &str) -> Option<Arc<SshConnection>> {
        self.with_cache(|cache| {
            let destination = cache.accepted_as.get(destination).map_or(destination, String::as_str);
            let mut logins = cache.logins.iter().filter(|(target, _)| target.destination == destination);
            logins.find_map(|(_, last_login)| {
                let (_, result) = last_login.peek()?;
                result.as_ref().ok().filter(|connection| connection.is_open()).cloned()
            })
        })
    }

    /// Connects to wherever the machine of `node` is now, without checking that it is still the same installation.
    ///
    /// If the destination names an address that the machine had, and that address fails, DHCP may have assigned another.
    /// The node's registered address is tried then. Any node can write it, so the host there must present the host key
    /// that is known for the destination.
    pub(super) async fn connect_to_machine(
        &self,
        node: &NodeId,
        machine: &SshMachine,
    ) -> Result<Arc<SshConnection>, CliError> {
        if let Some(connection) = self.find_open_connection(&machine.destination) {
            return Ok(connection);
        }
        let error = match self.connect_with_any_account(&machine.destination, machine.moved_to).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };

        let failed_address = match machine.moved_to {
            Some(address) => Some(address),
            None => self.settings(&machine.destination).await.resolve(machine.reached_at).await,
        };
        let was_own_address = failed_address.is_some_and(|address| machine.addresses.contains(&address));
        let registered = self.with_cache(|cache| cache.registered_addresses.get(node).copied());

        let mut alternatives = Vec::new();
        if was_own_address && registered.is_some() && registered != failed_address {
            alternatives.push(registered);
        }
        if machine.moved_to.is_some() {
            // The machine may be back at the address that ssh is configured with.
            alternatives.push(None);
        }
        for moved_to in alternatives {
            if let Ok(connection) = self.connect_with_any_account(&machine.destination, moved_to).await {
                return Ok(connection);
            }
        }
        Err(error)
    }

    /// Connects to the machine of `node`, and checks its machine-id and node ID.
    ///
    /// # Errors
    /// Fails with `ssh_failed` if the login fails or leads to another machine.
    pub(super) async fn connect_to_node(
        &self,
        node: &NodeId,
        machine: &SshMachine,
    ) -> Result<Arc<SshConnection>, CliError> {
        let connection = self.connect_to_machine(node, machine).await?;
        connection.identity.require_machine(node, machine)?;
        connection.identity.require_node(node, machine)?;
        Ok(connection)
    }
}

/// Returns the one of `known` that names the machine at `destination`, possibly with another account. If several have its
/// host, that is a gateway on which the account selects the machine.
fn find_machine<'a>(known: impl Iterator<Item = &'a String>, destination: &str) -> Option<&'a String> {
    let on_host: Vec<_> = known.filter(|other| without_user(other) == without_user(destination)).collect();
    on_host.iter().copied().find(|other| on_host.len() == 1 || *other == destination)
}

/// Forwards the ports of a node over the connection to its machine, which is opened on first use.
#[derive(Debug)]
pub(super) struct SshNodePortForwarder {
    pub(super) client: SshClient,
    pub(super) node: NodeId,
    pub(super) machine: SshMachine,
}

impl NodePortForwarder for SshNodePortForwarder {
    fn forward(&self, port: u16) -> BoxFuture<'_, Result<PathBuf, CliError>> {
        async move { self.client.connect_to_node(&self.node, &self.machine).await?.forward(port).await }
            .boxed()
    }

    fn accepts_connections(&self) -> BoxFuture<'_, bool> {
        self.client.accepts_connections(&self.machine).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_account_names_the_same_machine_except_on_a_gateway() {
        let known = ["alice@a", "one@gateway", "two@gateway"].map(str::to_owned);
        let find = |destination| find_machine(known.iter(), destination).map(String::as_str);
        assert_eq!(["bob@a", "a"].map(find), [Some("alice@a"); 2]);
        assert_eq!(find("two@gateway"), Some("two@gateway"));
        assert_eq!(["three@gateway", "alice@a:2222", "alice@b"].map(find), [None; 3]);
    }
}
