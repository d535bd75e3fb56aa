//! `morpheus user`: manages the users that external clients connect as.
//!
//! Each user has an nkey. The public key is stored in the forest's signed document, which all agents watch. The seed stays on
//! the operator's machine.

mod connection;
pub(super) mod output;
mod permissions;

use std::net::IpAddr;

use clap::{Args, Subcommand};
use forest_core::cluster_record::{
    ExternalClientSettings, ExternalNatsUser as UserEntry, NatsUserName, UserPermissions,
};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ANY_NETWORK, ForestSpec, UserSpec};
use ipnet::IpNet;

use self::connection::{ConnectionDetails, ConnectionTestResults, find_unreachable_listeners};
use self::output::{
    UserAddOutput, UserFromOutput, UserListEntry, UserListOutput, UserRemoveOutput, UserShowOutput,
};
use self::permissions::UserPermissionArgs;
use crate::converge::StepContext;
use crate::converge::settings::{SettingsOutcome, SettingsStep};
use crate::error::CliError;
use crate::forest::discovery::ForestWithNodeAddresses;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::provider::{ForestAccess, NodeAccess, ProviderExtras};
use crate::forest::record::ForestRegistryRecord;
use crate::provider::{CliCommandContext, ExistingForestCommand, unmanaged};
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
    /// Do not log in as the user to test the connection
    #[arg(long)]
    no_test: bool,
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
    async fn run_on_unmanaged(
        &self,
        registry: &Registry,
        forest: &ForestId,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        unmanaged::run(self, registry, forest, cx).await
    }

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
            Self::Add(add) => add.run(&UserEditor::open(provider, &record.id, cx).await?).await,
            Self::Remove { user, .. } => {
                remove_user(&UserEditor::open(provider, &record.id, cx).await?, user).await
            }
            Self::From { networks, .. } => {
                let networks = allowed_networks(networks)?;
                set_allowed_networks(&UserEditor::open(provider, &record.id, cx).await?, networks).await
            }
        }
    }
}

/// A forest whose users are about to change, with its newest signed document.
struct UserEditor<'a, P: ForestAccess> {
    context: StepContext<'a, P>,
    forest: ForestWithNodeAddresses<'a, P>,
    document: ForestDocument,
    keyring: ClientCredentialStore,
}

impl<'a, P: NodeAccess + ProviderExtras> UserEditor<'a, P> {
    async fn open(
        provider: &'a P,
        id: &'a ForestId,
        cx: &'a CliCommandContext<'a>,
    ) -> Result<Self, CliError> {
        let forest = ForestWithNodeAddresses::locate_live(provider, id).await?;
        forest.refresh_signed_document().await?;
        Ok(Self {
            context: StepContext::new(provider, id, cx),
            forest,
            document: provider.registry_client().read_signed(id)?,
            keyring: ClientCredentialStore::for_forest(id, cx.env)?,
        })
    }

    /// Edits the stored spec and applies the result. `revoked` is a user that may lose access. It is named even if the
    /// spec does not change, so that a repeated command fails until every node has confirmed.
    async fn apply(
        &self,
        revoked: Option<&str>,
        edit: impl FnOnce(&mut ForestSpec),
    ) -> Result<SettingsOutcome, CliError> {
        let mut spec = self.document.spec.clone();
        edit(&mut spec);
        // Without the nodes' reports, the step does not resume the work of other commands.
        let mut step = SettingsStep::plan(&self.context, &self.forest, &self.document, &[], spec).await?;
        step.revoked_user = revoked.map(str::to_owned);
        step.run(&self.context, &self.forest).await
    }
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

    async fn run<P: NodeAccess + ProviderExtras>(
        &self,
        editor: &UserEditor<'_, P>,
    ) -> Result<CliCommandResult, CliError> {
        let UserEditor { forest, keyring, document, .. } = editor;
        let id = &forest.record.id;
        let name = &self.user;
        let existing = document.clients().user(name.as_str()).cloned();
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
        let revoked = (existing.is_some() && self.permissions.changes_any_list()).then_some(name.as_str());
        let set_user = |spec: &mut ForestSpec| {
            spec.users.insert(name.clone(), UserSpec::from(&permissions));
        };
        let SettingsOutcome { document: updated, problem } = editor.apply(revoked, set_user).await?;
        let user = require_user(&updated.clients(), name)?;
        if let Some(unreachable) =
            problem.as_ref().filter(|problem| problem.reason == Reason::AgentUnreachable)
        {
            return Err(unreachable.clone());
        }
        if without_seed.is_some() {
            return Ok(self.report_permissions(id, &user).with_error(problem));
        }
        let (endpoints, contexts) = match (forest.write_client_contexts(keyring).await, &problem) {
            (Err(_), Some(problem)) => return Err(problem.clone()),
            (result, _) => result?,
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
        Ok(CliCommandResult::new(&output, text).with_error(problem.or_else(|| test.error(id, &clients))))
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

async fn remove_user<P: NodeAccess + ProviderExtras>(
    editor: &UserEditor<'_, P>,
    name: &str,
) -> Result<CliCommandResult, CliError> {
    let UserEditor { forest, keyring, document, .. } = editor;
    let id = &forest.record.id;
    let clients = document.clients();
    let names: Vec<String> = clients.users.iter().map(|user| user.name.to_string()).collect();
    let user: Option<NatsUserName> = name.parse().ok();
    let has_local_key = user.as_ref().is_some_and(|user| keyring.users().contains(user));
    if !names.iter().any(|known| known == name) && !has_local_key {
        return Err(CliError::not_found(Reason::UserUnknown, name, &names));
    }
    let problem =
        editor.apply(Some(name), |spec| spec.users.retain(|user, _| user.as_str() != name)).await?.problem;
    // The key is still on this machine if another machine removed the user.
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
    Ok(sources.iter().map(|source| source.map(|network| network.trunc().to_string())).collect())
}

async fn set_allowed_networks<P: NodeAccess + ProviderExtras>(
    editor: &UserEditor<'_, P>,
    networks: Option<Vec<String>>,
) -> Result<CliCommandResult, CliError> {
    let forest = &editor.forest;
    let id = &forest.record.id;
    let from = networks.clone().unwrap_or_else(|| vec![ANY_NETWORK.to_owned()]);
    let problem = editor.apply(None, |spec| spec.clients.from = Some(from)).await?.problem;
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
    Ok(CliCommandResult::new(&output, text).with_error(problem))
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
