//! `morpheus user`: manages the users that external clients connect as.
//!
//! Each user has an nkey. The public key is stored in the forest's signed document, which all agents watch. The seed stays on
//! the operator's machine.

pub(super) mod output;
mod permissions;

use std::net::IpAddr;
use std::time::Duration;

use clap::{Args, Subcommand};
use forest_core::cluster_record::{
    ExternalClientSettings, ExternalNatsUser as UserEntry, NatsUserName, PublicNkey,
};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::wait::Poller;
use futures::future::join_all;
use ipnet::IpNet;
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::output::{
    UserAddOutput, UserFromOutput, UserListEntry, UserListOutput, UserRemoveOutput, UserShowOutput,
};
use self::permissions::UserPermissionArgs;
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::provider::{ForestAccess, NodeAccess, ProviderExtras};
use crate::forest::readiness::describe_worst_check;
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand};
use crate::ui::CliCommandResult;
use crate::ui::progress::ProgressReporter;
use crate::ui::table::render_table;

/// Maximum wait for the nodes to apply a change of users. It normally takes a second or two.
const USER_RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a TCP connection to a node's server for external clients.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after which an agent that does not respond is reported as unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between health probes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `morpheus user`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus user add grove shop
  morpheus user list grove")]
pub enum UserCommand {
    /// Add a user with its own key, or change a user's permissions
    ///
    /// A new user is unrestricted unless you pass permission flags, and then it gets only what they grant. An existing user
    /// keeps its key and its permissions, and each flag changes only its own part.
    Add(UserAddArgs),
    /// Show a user's permissions and public key
    #[command(after_help = "Examples:\n  morpheus user show grove shop")]
    Show {
        /// Name of the forest
        forest: String,
        /// Name of the user
        #[arg(value_name = "NAME")]
        user: NatsUserName,
    },
    /// List the users and their permissions
    #[command(after_help = "Examples:\n  morpheus user list grove")]
    List {
        /// Name of the forest
        forest: String,
    },
    /// Revoke a user and close its connections immediately
    #[command(after_help = "Examples:\n  morpheus user remove grove shop")]
    Remove {
        /// Name of the forest
        forest: String,
        /// Name of the user
        #[arg(value_name = "NAME")]
        user: String,
    },
    /// Set the networks that external clients may connect from
    #[command(after_help = "Examples:
  morpheus user from grove 192.0.2.0/24
  morpheus user from grove any")]
    From {
        /// Name of the forest
        forest: String,
        /// Networks or addresses, such as 192.0.2.0/24, or `any`
        #[arg(required = true, value_name = "NETWORK", value_parser = parse_network)]
        networks: Vec<ClientNetwork>,
    },
}

/// Arguments of `morpheus user add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus user add grove shop
  morpheus user add grove shop --publish 'orders.>' --subscribe 'orders.status.*'")]
pub struct UserAddArgs {
    /// Name of the forest
    pub forest: String,
    /// Name of the user
    #[arg(value_name = "NAME")]
    pub user: NatsUserName,
    #[command(flatten)]
    permissions: UserPermissionArgs,
}

/// A network that clients may connect from. `None` means any address.
type ClientNetwork = Option<IpNet>;

fn parse_network(text: &str) -> Result<ClientNetwork, CliError> {
    if text == "any" {
        return Ok(None);
    }
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network
        .map(Some)
        .map_err(|_| CliError::usage("expected a network such as 192.0.2.0/24, an IP address, or `any`"))
}

impl UserCommand {
    /// Returns the name of the forest that the subcommand applies to.
    pub fn forest(&self) -> &str {
        match self {
            Self::Add(UserAddArgs { forest, .. })
            | Self::Show { forest, .. }
            | Self::List { forest }
            | Self::Remove { forest, .. }
            | Self::From { forest, .. } => forest,
        }
    }
}

impl ExistingForestCommand for UserCommand {
    async fn run<P: NodeAccess + ProviderExtras>(
        &self,
        provider: &P,
        _: Registry,
        record: ForestRegistryRecord<P::Binaries>,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        match self {
            Self::List { .. } => {
                Ok(list_users(&record.id, &provider.registry_client().read_signed(&record.id)?.clients()))
            }
            Self::Show { user, .. } => {
                show_user(&record.id, &provider.registry_client().read_signed(&record.id)?.clients(), user)
            }
            Self::Add(add) => {
                let _lock = provider.lock(&record.id)?;
                let forest = locate_for_change(provider, &record.id).await?;
                add.run(
                    &forest,
                    &ClientCredentialStore::for_forest(&record.id, cx.env)?,
                    &mut cx.ui.progress(),
                )
                .await
            }
            Self::Remove { user, .. } => {
                let _lock = provider.lock(&record.id)?;
                let forest = locate_for_change(provider, &record.id).await?;
                remove_user(
                    &forest,
                    &ClientCredentialStore::for_forest(&record.id, cx.env)?,
                    user,
                    &mut cx.ui.progress(),
                )
                .await
            }
            Self::From { networks, .. } => {
                let networks = allowed_networks(networks)?;
                let _lock = provider.lock(&record.id)?;
                set_allowed_networks(&locate_for_change(provider, &record.id).await?, networks).await
            }
        }
    }
}

/// Locates the nodes of a forest whose users are about to change, and brings its signed document up to date.
async fn locate_for_change<'a, P: NodeAccess>(
    provider: &'a P,
    forest: &ForestId,
) -> Result<ForestWithNodeAddresses<'a, P>, CliError> {
    let forest = ForestWithNodeAddresses::locate_live(provider, forest).await?;
    forest.refresh_signed_document().await?;
    Ok(forest)
}

impl UserAddArgs {
    /// Returns the user entry to store, given the forest's current `clients`. `existed` says whether the user existed
    /// when `key` was chosen.
    ///
    /// This runs under the registry's write lease, so it never undoes a change that another operator made in the
    /// meantime.
    fn updated_user(
        &self,
        forest: &ForestId,
        clients: &ExternalClientSettings,
        key: &PublicNkey,
        existed: bool,
    ) -> Result<UserEntry, CliError> {
        let name = &self.user;
        let current = clients.user(name.as_str());
        if current.map_or(existed, |user| user.key != *key) {
            let message = format!(
                "another command removed or replaced user {name} while this one ran, so its permissions were not changed; \
                 check with: morpheus user show {forest} {name}"
            );
            return Err(CliError::new(Reason::Busy, message));
        }
        let permissions = self.permissions.apply(current.map(|user| &user.permissions))?;
        Ok(UserEntry { name: name.clone(), key: key.clone(), permissions })
    }

    async fn run<P: ForestAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        keyring: &ClientCredentialStore,
        progress: &mut ProgressReporter,
    ) -> Result<CliCommandResult, CliError> {
        let id = &forest.record.id;
        let name = &self.user;
        let registry_client = forest.provider.registry_client();
        require_ingress_support(forest).await?;
        let existing = registry_client.read_signed(id)?.clients().user(name.as_str()).cloned();
        let key = match (keyring.read_public_key(name)?, &existing) {
            // A removed user always gets a new key, because the old one may have been stolen.
            (_, None) => keyring.generate_key(name)?,
            (Some(key), Some(existing)) if key == existing.key => key,
            (_, Some(existing)) => return Err(missing_seed_error(id, existing)),
        };
        let existed = existing.is_some();
        let updated = registry_client.update_signed(id, |document| {
            let user = self.updated_user(id, &document.clients(), &key, existed)?;
            document.set_user(user);
            Ok(())
        })?;
        let user = require_user(&updated.clients(), name)?;
        // An unreachable node keeps the old permissions, so a command that may withdraw some needs every node to confirm.
        let revoked = (existed && self.permissions.changes_any_list()).then_some(name.as_str());
        let problem = wait_for_user_reload(forest, &updated.clients(), revoked, progress).await;
        if let Some(unreachable) =
            problem.as_ref().filter(|problem| problem.reason == Reason::AgentUnreachable)
        {
            return Err(unreachable.clone());
        }
        let (urls, contexts) = match (forest.write_client_contexts(keyring).await, &problem) {
            (Err(_), Some(problem)) => return Err(problem.clone()),
            (result, _) => result?,
        };
        let context = contexts.into_iter().find(|context| *context == keyring.context_name(name));
        let seed = keyring.seed_path(name);
        let ca = keyring.ca_path();
        let mut text = format!(
            "{name} can connect to {id} as an external client\n\
             servers:  {urls}\n\
             key:      {} (secret; give it only to {name})\n\
             ca:       {}\n\
             access:   {}",
            seed.display(),
            ca.display(),
            permissions::summary(&user.permissions)
        );
        if user.permissions.allow_lists().is_some() {
            text.push_str(&format!("\ninbox:    {} (set this as the client's inbox prefix)", user.inbox()));
        }
        let warnings = self.permissions.warnings(&user.permissions);
        text.extend(warnings.iter().map(|warning| format!("\nwarning:  {warning}")));
        if !is_any_server_reachable(&urls).await {
            text.push_str(&format!(
                "\nnote:     none of the servers is reachable from this machine; if the provider's \
                 firewall blocks them, run `morpheus repair {id}`"
            ));
        }
        if let Some(context) = &context {
            let example = if user.permissions.allow_lists().is_some() { "rtt" } else { "pub hello world" };
            text.push_str(&format!("\ntry:      nats --context {context} {example}"));
        }
        let output = UserAddOutput {
            forest_id: id.as_str(),
            user: name.as_str(),
            servers: urls,
            key_file: seed.display().to_string(),
            ca_file: ca.display().to_string(),
            context,
            inbox_prefix: user.inbox().as_str().to_owned(),
            permissions: user.permissions.listing(),
            warnings,
        };
        Ok(CliCommandResult::new(&output, text).with_error(problem))
    }
}

/// Returns whether any of the comma-separated servers accepts a TCP connection from this machine.
async fn is_any_server_reachable(urls: &str) -> bool {
    let attempts = urls.split(',').map(|url| async move {
        let address = url.trim_start_matches("tls://").to_owned();
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.is_ok_and(|connection| connection.is_ok())
    });
    join_all(attempts).await.contains(&true)
}

/// Reports that the user's key was created on another machine.
fn missing_seed_error(forest: &ForestId, user: &UserEntry) -> CliError {
    let name = &user.name;
    let message = format!(
        "user {name} already exists, and its seed is not on this machine; to replace its key and keep its permissions, run \
         `morpheus user remove {forest} {name}`, then `{}`",
        permissions::add_command(forest, user)
    );
    CliError::new(Reason::NameTaken, message)
}

/// Checks that the forest can accept external clients: every reachable node runs nats-server.
async fn require_ingress_support<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
) -> Result<(), CliError> {
    let id = &forest.record.id;
    let refuse =
        |message: String| Err(CliError::new(Reason::NotSupported, format!("{message}; nothing was changed")));
    let probes = forest.provider.http().probe_all(&forest.nodes.targets).await;
    for probe in &probes {
        let (node, Ok(health)) = (&probe.target.node, &probe.health) else { continue };
        if health.report.engine.kind != "nats-server" {
            let message =
                format!("{node} runs {}, which does not accept external clients", health.report.engine.kind);
            return refuse(format!("{message}; use an SSH tunnel instead (`morpheus connect {id}`)"));
        }
    }
    Ok(())
}

/// Waits until every node has applied the current list of users, and returns the failure if one has not.
///
/// An unreachable node applies the list when it comes back. That is reported as a failure only if no node responds, or
/// if the user `revoked` may have lost access or permissions.
async fn wait_for_user_reload<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    clients: &ExternalClientSettings,
    revoked: Option<&str>,
    progress: &mut ProgressReporter,
) -> Option<CliError> {
    let expected_digest = (!clients.users.is_empty()).then(|| clients.digest());
    let poller = Poller::new(USER_RELOAD_TIMEOUT, POLL_INTERVAL);
    loop {
        let mut pending = Vec::new();
        let mut unreachable = Vec::new();
        let mut last_error = String::new();
        for (target, report) in forest.nodes.targets.iter().zip(forest.health_reports().await) {
            let report = match report {
                Ok(report) => report,
                Err(err) => {
                    unreachable.push(target.node.to_string());
                    last_error = err.to_string();
                    continue;
                }
            };
            if report.ingress.as_ref().map(|ingress| &ingress.users_digest) != expected_digest.as_ref() {
                pending.push(format!("{}: {}", target.node, describe_worst_check(&report)));
                progress.set_status(target.node.as_str(), "reloading users");
            }
        }
        let any_reachable = unreachable.len() < forest.nodes.targets.len();
        if pending.is_empty() && (unreachable.is_empty() || revoked.is_none() && any_reachable) {
            return None;
        }
        if pending.is_empty() && poller.elapsed() > UNREACHABLE_TIMEOUT {
            let id = &forest.record.id;
            let nodes = unreachable.join(", ");
            let message = match revoked {
                Some(user) => format!(
                    "the agent on {nodes} is unreachable, so user {user} may keep its previous access \
                     there; run `morpheus repair {id}`"
                ),
                None => format!(
                    "all agents of forest {id} are unreachable: {last_error}; the change is saved and takes \
                     effect when they are back; run `morpheus repair {id}`, then this command again"
                ),
            };
            return Some(CliError::new(Reason::AgentUnreachable, message));
        }
        if !poller.pause().await {
            let message =
                format!("timed out waiting for all nodes to reload their users: {}", pending.join("; "));
            return Some(CliError::new(Reason::NotHealthy, message));
        }
    }
}

async fn remove_user<P: ForestAccess>(
    forest: &ForestWithNodeAddresses<'_, P>,
    keyring: &ClientCredentialStore,
    name: &str,
    progress: &mut ProgressReporter,
) -> Result<CliCommandResult, CliError> {
    let id = &forest.record.id;
    let registry_client = forest.provider.registry_client();
    let clients = registry_client.read_signed(id)?.clients();
    let names: Vec<String> = clients.users.iter().map(|user| user.name.to_string()).collect();
    let user: Option<NatsUserName> = name.parse().ok();
    let has_local_key = user.as_ref().is_some_and(|user| keyring.users().contains(user));
    if !names.iter().any(|known| known == name) && !has_local_key {
        return Err(CliError::not_found(Reason::UserUnknown, name, &names));
    }
    let updated = registry_client.update_signed(id, |document| {
        document.retain_users(|user| user.as_str() != name);
        Ok(())
    })?;
    let problem = wait_for_user_reload(forest, &updated.clients(), Some(name), progress).await;
    user.map_or(Ok(()), |user| keyring.delete_user(&user))?;
    let mut text = match problem {
        None => format!("revoked user {name} and deleted its key from this machine"),
        Some(_) => format!("removed user {name}, but not all nodes have revoked its access yet"),
    };
    // Keys are replaced by `remove` and `add`, and a plain `add` would create an unrestricted user.
    if let Some(removed) = clients.users.iter().find(|user| user.name.as_str() == name) {
        let command = permissions::add_command(id, removed);
        text.push_str(&format!("\nto add it again with a new key and the same permissions: {command}"));
    }
    let output = UserRemoveOutput { forest_id: id.as_str(), user: name };
    Ok(CliCommandResult::new(&output, text).with_error(problem))
}

/// Returns the client networks to allow, or `None` for `any`. Rejects `any` next to a network, because it would cancel
/// the limit.
fn allowed_networks(sources: &[ClientNetwork]) -> Result<Option<Vec<String>>, CliError> {
    if sources.contains(&None) && sources.iter().any(Option::is_some) {
        let message =
            "`any` allows every address and cannot be combined with networks; pass one or the other";
        return Err(CliError::usage(message));
    }
    Ok(sources.iter().map(|source| source.map(|network| network.to_string())).collect())
}

async fn set_allowed_networks<P: ProviderExtras>(
    forest: &ForestWithNodeAddresses<'_, P>,
    networks: Option<Vec<String>>,
) -> Result<CliCommandResult, CliError> {
    let id = &forest.record.id;
    let registry_client = forest.provider.registry_client();
    registry_client.update_signed(id, |document| {
        document.spec.clients.from.clone_from(&networks);
        Ok(())
    })?;
    forest.provider.apply_client_networks(&forest.record).await?;
    let allowed_from =
        networks.as_ref().map_or_else(|| "any address".to_owned(), |networks| networks.join(", "));
    let mut text = format!(
        "clients of {id} may connect from {allowed_from}; the nodes update their firewalls within seconds"
    );
    let has_no_firewall =
        |report: &HealthReport| report.checks[HealthCheckName::FirewallRules].observed_value.is_null();
    let reports = forest.health_reports().await.into_iter().flatten();
    let without_firewall: Vec<String> =
        reports.filter(has_no_firewall).map(|report| report.node_id).collect();
    if !without_firewall.is_empty() {
        text.push_str(&format!(
            "\nnote:     forest-agent manages no firewall on {}, so clients can connect there from any \
             address",
            without_firewall.join(", ")
        ));
    }
    let output = UserFromOutput { forest_id: id.as_str(), from: networks, no_firewall: without_firewall };
    Ok(CliCommandResult::new(&output, text))
}

/// Returns the user called `name`, or an error that lists the forest's users.
fn require_user(clients: &ExternalClientSettings, name: &NatsUserName) -> Result<UserEntry, CliError> {
    clients.user(name.as_str()).cloned().ok_or_else(|| {
        let names: Vec<String> = clients.users.iter().map(|user| user.name.to_string()).collect();
        CliError::not_found(Reason::UserUnknown, name.as_str(), &names)
    })
}

/// Runs `user show`.
fn show_user(
    forest: &ForestId,
    clients: &ExternalClientSettings,
    name: &NatsUserName,
) -> Result<CliCommandResult, CliError> {
    let user = require_user(clients, name)?;
    let allowed_from = clients.from.clone();
    let warnings = permissions::warnings(&user.permissions);
    let mut text = format!(
        "user:     {name}\n\
         nkey:     {}\n\
         access:   {}\n\
         inbox:    {}\n\
         from:     {}",
        user.key,
        permissions::summary(&user.permissions),
        user.inbox(),
        allowed_from.as_ref().map_or_else(|| "any address".to_owned(), |networks| networks.join(", "))
    );
    text.extend(warnings.iter().map(|warning| format!("\nwarning:  {warning}")));
    let output = UserShowOutput {
        forest_id: forest.as_str(),
        user: name.as_str(),
        nkey: user.key.as_str(),
        permissions: user.permissions.listing(),
        inbox_prefix: user.inbox().as_str().to_owned(),
        from: allowed_from,
        warnings,
    };
    Ok(CliCommandResult::new(&output, text))
}

fn list_users(forest: &ForestId, clients: &ExternalClientSettings) -> CliCommandResult {
    let users = clients
        .users
        .iter()
        .map(|user| UserListEntry { name: user.name.as_str(), permissions: user.permissions.listing() });
    let output =
        UserListOutput { forest_id: forest.as_str(), users: users.collect(), from: clients.from.as_deref() };
    if clients.users.is_empty() {
        let text = format!("forest {forest} has no users; add one with `morpheus user add {forest} NAME`");
        return CliCommandResult::new(&output, text);
    }
    let rows =
        clients.users.iter().map(|user| vec![user.name.to_string(), permissions::summary(&user.permissions)]);
    let allowed_from =
        clients.from.as_ref().map_or_else(|| "any address".to_owned(), |networks| networks.join(", "));
    let text =
        format!("{}\nclients may connect from {allowed_from}", render_table(&["user", "permissions"], rows));
    CliCommandResult::new(&output, text)
}

#[cfg(test)]
mod tests;
