//! `morpheus user`: manages the users that external clients connect as.
//!
//! Each user has an nkey. The public key is stored in the forest's signed document, which all agents watch. The seed stays on
//! the operator's machine.

mod connection;
pub(super) mod output;
pub(super) mod permissions;

use std::net::IpAddr;

use clap::{Args, Subcommand};
use forest_core::cluster_record::ExternalNatsUser as UserEntry;
use forest_core::cluster_record::{ExternalClientSettings, NatsUserName, UserPermissions};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::spec::{ANY_NETWORK, ForestSpec, UserSpec};
use ipnet::IpNet;

use crate::clients::keyring::ClientCredentialStore;
use crate::commands::change::{Change, ChangeReport};
use crate::commands::user::connection::{
    ConnectionDetails, ConnectionTestResults, find_unreachable_listeners,
};
use crate::commands::user::output::{
    UserAddOutput, UserFromOutput, UserListEntry, UserListOutput, UserShowOutput,
};
use crate::commands::user::permissions::UserPermissionArgs;
use crate::error::CliError;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::dispatch::{CliCommandContext, OpenedForest};
use crate::plan::{Operation, journal};
use crate::ui::table::render_table;
use crate::ui::{CliCommandResult, pluralize};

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
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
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
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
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
    /// Do not log in as the user to test the connection
    #[arg(long)]
    no_test: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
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
    /// Returns whether the subcommand leaves the forest as it is.
    pub(super) fn is_read_only(&self) -> bool {
        match self {
            Self::Add(UserAddArgs { dry_run, .. })
            | Self::Remove { dry_run, .. }
            | Self::From { dry_run, .. } => *dry_run,
            Self::Show { .. } | Self::List { .. } => true,
        }
    }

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

    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let OpenedForest { provider, record, .. } = &opened;
        let open =
            || Change::open(provider, &record.id, cx, ExecutionOptions::with_dry_run(self.is_read_only()));
        match self {
            Self::List { .. } => {
                Ok(list_users(&record.id, &provider.registry_client().read_signed(&record.id)?.clients()))
            }
            Self::Show { user, .. } => {
                show_user(&record.id, &provider.registry_client().read_signed(&record.id)?.clients(), user)
            }
            Self::Add(add) => add.run(open().await?).await,
            Self::Remove { user, .. } => remove_user(open().await?, user).await,
            Self::From { networks, .. } => {
                set_allowed_networks(allowed_networks(networks)?, open().await?).await
            }
        }
    }
}

/// Edits the stored spec, and runs the change.
async fn apply_edit(
    change: &mut Change<'_>,
    edit: impl FnOnce(&mut ForestSpec),
) -> Result<ChangeReport, CliError> {
    let document = &change.observed.document;
    let mut spec = document.spec.clone();
    edit(&mut spec);
    change.target.set_settings(spec, document.supplied_certificate.clone(), &change.observed)?;
    change.run().await
}

impl UserAddArgs {
    /// Reports the new permissions of a user whose seed is on another machine.
    fn report_permissions(&self, forest: &ForestId, user: &UserEntry) -> CliCommandResult {
        let warnings = self.permissions.warnings(&user.permissions);
        let mut text = format!(
            "{} keeps its key, which is not on this machine\naccess:   {}\ninbox:    {}",
            user.name,
            permissions::summary(&user.permissions),
            user.inbox()
        );
        text.extend(warnings.iter().map(|warning| format!("\nwarning:  {warning}")));
        let output = UserAddOutput {
            forest_id: forest.as_str(),
            user: user.name.as_str(),
            connection: None,
            tested_servers: Vec::new(),
            context: None,
            inbox_prefix: user.inbox().as_str().to_owned(),
            permissions: user.permissions.listing(),
            warnings,
        };
        CliCommandResult::new(&output, text)
    }

    async fn run(&self, mut change: Change<'_>) -> Result<CliCommandResult, CliError> {
        let id = &change.observed.document.forest.clone();
        let keyring = &ClientCredentialStore::for_forest(id, change.executor.cx.env)?;
        let name = &self.user;
        let existing = change.observed.document.clients().user(name.as_str()).cloned();
        let local_key = keyring.read_public_key(name)?;
        let permissions = self.permissions.apply(existing.as_ref().map(|user| &user.permissions))?;
        // Permissions can be changed from any machine, but only one that has the seed can say how to connect.
        let without_seed = existing.as_ref().filter(|user| local_key.as_ref() != Some(&user.key));
        if let Some(user) = without_seed
            && user.permissions == permissions
            && !self.permissions.changes_any_list()
        {
            return Err(missing_seed_error(id, user));
        }
        let set_user = |spec: &mut ForestSpec| {
            spec.users.insert(name.clone(), UserSpec::from(&permissions));
        };
        let report = apply_edit(&mut change, set_user).await?;
        // While only some nodes lag behind, the user can connect to the others.
        let is_lagging = report.error.as_ref().is_some_and(|error| error.reason == Reason::NotHealthy);
        if !report.has_succeeded() && !is_lagging {
            return Ok(report.into_result());
        }
        let Executor { forest, document: updated, .. } = &change.executor;
        let user = require_user(&updated.clients(), name)?;
        if without_seed.is_some() {
            return Ok(report.with_output(self.report_permissions(id, &user)));
        }
        let (endpoints, contexts) = match forest.write_client_contexts(keyring).await {
            Err(_) if is_lagging => return Ok(report.into_result()),
            result => result?,
        };
        let context = contexts.into_iter().find(|context| *context == keyring.context_name(name));
        let clients = updated.clients();
        let connection = ConnectionDetails::new(id, &clients, &user, &endpoints, keyring);
        let test = match self.no_test {
            true => ConnectionTestResults::default(),
            false => connection.test(&keyring.read_seed(name)?).await,
        };
        let tested_servers = test.working_urls();
        let headline = match tested_servers.is_empty() {
            true => format!("{name} is a user of {id}, but its connection is not confirmed"),
            false => format!("{name} can connect to {id} as an external client"),
        };
        let access = permissions::summary(&user.permissions);
        let mut text = format!("{headline}\n{}\naccess:   {access}", connection.render(name));
        if user.permissions.allow_lists().is_some() {
            text.push_str(&format!("\ninbox:    {} (set this as the client's inbox prefix)", user.inbox()));
        }
        let mut warnings = [self.permissions.warnings(&user.permissions), test.failures()].concat();
        if !tested_servers.is_empty() {
            warnings.extend(find_unreachable_listeners(&clients, &endpoints).await);
        }
        text.extend(warnings.iter().map(|warning| format!("\nwarning:  {warning}")));
        if !self.no_test {
            let urls = pluralize(endpoints.nats_urls().len(), "URL");
            text.push_str(&format!("\ntested:   logged in at {} of {urls}", tested_servers.len()));
        }
        if let Some(context) = &context {
            let example = match user.permissions {
                UserPermissions::Unrestricted => "pub hello world",
                UserPermissions::Limited(_) => "rtt",
                UserPermissions::System => "server report jetstream",
            };
            text.push_str(&format!("\ntry:      nats --context {context} {example}"));
        }
        let output = UserAddOutput {
            forest_id: id.as_str(),
            user: name.as_str(),
            connection: Some(connection),
            tested_servers,
            context,
            inbox_prefix: user.inbox().as_str().to_owned(),
            permissions: user.permissions.listing(),
            warnings,
        };
        Ok(report.with_output(CliCommandResult::new(&output, text).with_error(test.error(id, &clients))))
    }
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

async fn remove_user(mut change: Change<'_>, name: &str) -> Result<CliCommandResult, CliError> {
    let document = &change.observed.document;
    let id = &document.forest.clone();
    let keyring = ClientCredentialStore::for_forest(id, change.executor.cx.env)?;
    let clients = document.clients();
    let is_unconfirmed = journal::resumable(document).any(|operation| matches!(operation, Operation::ApplySettings { revoked_user: Some(user), .. } if user == name));
    let names: Vec<String> = clients.users.iter().map(|user| user.name.to_string()).collect();
    let user: Option<NatsUserName> = name.parse().ok();
    let has_local_key = user.as_ref().is_some_and(|user| keyring.users().contains(user));
    if !names.iter().any(|known| known == name) && !has_local_key && !is_unconfirmed {
        return Err(CliError::not_found(Reason::UserUnknown, name, &names));
    }
    let mut report =
        apply_edit(&mut change, |spec| spec.users.retain(|user, _| user.as_str() != name)).await?;
    if !report.is_approved() || change.executor.document.clients().user(name).is_some() {
        return Ok(report.into_result());
    }
    // The key is still on this machine if another machine removed the user.
    user.map_or(Ok(()), |user| keyring.delete_user(&user))?;
    report.text = match report.error {
        None => format!("revoked user {name} and deleted its key from this machine"),
        Some(_) => format!("removed user {name}, but not all nodes have revoked its access yet"),
    };
    // Keys are replaced by `remove` and `add`, and a plain `add` would create an unrestricted user.
    if let Some(removed) = clients.users.iter().find(|user| user.name.as_str() == name) {
        let command = permissions::add_command(id, removed);
        report.add_line(&format!("to add it again with a new key and the same permissions: {command}"));
    }
    Ok(report.into_result())
}

/// Returns the client networks to allow, or `None` for `any`. Rejects `any` next to a network, because it would cancel
/// the limit.
fn allowed_networks(sources: &[ClientNetwork]) -> Result<Option<Vec<String>>, CliError> {
    if sources.contains(&None) && sources.iter().any(Option::is_some) {
        let message =
            "`any` allows every address and cannot be combined with networks; pass one or the other";
        return Err(CliError::usage(message));
    }
    Ok(sources.iter().map(|source| source.map(|network| network.trunc().to_string())).collect())
}

async fn set_allowed_networks(
    networks: Option<Vec<String>>,
    mut change: Change<'_>,
) -> Result<CliCommandResult, CliError> {
    let from = networks.clone().unwrap_or_else(|| vec![ANY_NETWORK.to_owned()]);
    let report = apply_edit(&mut change, |spec| spec.clients.from = Some(from)).await?;
    if !report.has_succeeded() {
        return Ok(report.into_result());
    }
    let forest = &change.executor.forest;
    let id = &forest.record.id;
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
    Ok(report.with_output(CliCommandResult::new(&output, text)))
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
