//! `morpheus user`: manages the users that external clients connect as.
//!
//! The signed document, which all agents watch, holds only public keys and the hashes of passwords. A generated seed stays
//! on the operator's machine.

mod connection;
pub(super) mod output;
pub(super) mod permissions;
mod snippets;

use std::net::IpAddr;

use clap::{Args, Subcommand};
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::yaml::{ConfigProblem, to_yaml};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::nats::account::DEFAULT_ACCOUNT;
use forest_core::nats::names::NatsUserName;
use forest_core::signed_document::{ExternalClientSettings, ExternalNatsUser};
use forest_core::spec::{ANY_NETWORK, ForestSpec, SubjectPermissions, UserProtocol, UserSpec};
use forest_core::streams::format_name_list;
use ipnet::IpNet;

use crate::clients::ingress::WrittenContexts;
use crate::clients::keyring::ClientCredentialStore;
use crate::clients::passwords;
use crate::clients::supplied_certificate::{client_ca, client_tls_config};
use crate::commands::change::Change;
use crate::commands::user::connection::{
    ConnectionDetails, ConnectionTestResults, TestLogin, find_unreachable_listeners,
};
use crate::commands::user::output::{
    UserAddOutput, UserDetails, UserFromOutput, UserListEntry, UserListOutput, UserShowOutput,
};
use crate::commands::user::permissions::UserSpecArgs;
use crate::commands::user::snippets::{ConnectionSnippets, SnippetConnection, SnippetLanguage};
use crate::error::CliError;
use crate::execute::{ExecutionOptions, Executor};
use crate::host::environment::EnvironmentVariables;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::plan::settings::require_usable_user_names;
use crate::plan::{Operation, journal};
use crate::ui::table::Table;
use crate::ui::{CliCommandResult, CommandResult, Text, pluralize};

/// Arguments of `morpheus user`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus user add grove shop --publish 'orders.>'
  morpheus user list grove")]
pub enum UserCommand {
    /// Add a user with its own key, or change a user's permissions
    ///
    /// A new user gets only what the flags grant. An existing user keeps its login and its permissions, and each flag
    /// replaces only its own part.
    Add(Box<UserAddArgs>),
    /// Show a user's permissions, URLs and files, or the code that connects as the user
    #[command(
        after_help = "Examples:\n  morpheus user show grove shop\n  morpheus user show grove shop --code python"
    )]
    Show {
        /// Name of the forest
        forest: String,
        /// Name of the user
        #[arg(value_name = "NAME")]
        user: NatsUserName,
        /// Print only a program that connects, publishes and consumes as the user, in this language
        #[arg(long, value_name = "LANGUAGE")]
        code: Option<SnippetLanguage>,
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
  morpheus user add grove app --unrestricted
  morpheus user add grove shop --publish 'orders.>' --subscribe 'orders.status.*'
  morpheus user add grove billing --consume ORDERS/billing --kv config=read")]
pub struct UserAddArgs {
    /// Name of the forest
    pub forest: String,
    /// Name of the user
    #[arg(value_name = "NAME")]
    pub user: NatsUserName,
    /// The account under `accounts` of the spec (default: the user's current one, or else the default account); required for
    /// a new user if the forest has only named accounts
    #[arg(long, value_name = "NAME")]
    account: Option<String>,
    #[command(flatten)]
    spec: UserSpecArgs,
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
            Self::Add(add) => add.dry_run,
            Self::Remove { dry_run, .. } | Self::From { dry_run, .. } => *dry_run,
            Self::Show { .. } | Self::List { .. } => true,
        }
    }

    /// Returns the name of the forest that the subcommand applies to.
    pub fn forest(&self) -> &str {
        match self {
            Self::Add(add) => &add.forest,
            Self::Show { forest, .. }
            | Self::List { forest }
            | Self::Remove { forest, .. }
            | Self::From { forest, .. } => forest,
        }
    }

    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let OpenedForest { provider, record, .. } = &opened;
        let open =
            || Change::open(provider, &record.id, cx, ExecutionOptions::with_dry_run(self.is_read_only()));
        match self {
            Self::List { .. } => {
                let document = opened.locate().await.read_document_for_display(cx.ui).await?;
                Ok(list_users(&document.spec, &document.clients()))
            }
            Self::Show { user, code, .. } => show_user(&opened, user, *code, cx).await,
            Self::Add(add) => add.run(open().await?).await,
            Self::Remove { user, .. } => remove_user(open().await?, user).await,
            Self::From { networks, .. } => {
                set_allowed_networks(allowed_networks(networks)?, open().await?).await
            }
        }
    }
}

/// Makes the stored spec with `edit` the target.
fn edit_spec(change: &mut Change<'_>, edit: impl FnOnce(&mut ForestSpec)) -> Result<(), CliError> {
    let document = &change.observed.document;
    let mut spec = document.spec.clone();
    edit(&mut spec);
    require_usable_user_names(&document.spec, &spec)?;
    change.target.set_settings(spec, document.supplied_certificate.clone(), &change.observed)
}

fn remove_from_accounts(spec: &mut ForestSpec, name: &str) {
    for account in spec.accounts_mut() {
        account.users.retain(|user, _| user.as_str() != name);
    }
}

/// Checks the users of `spec` by the rules for a file.
fn validate_users(spec: &ForestSpec) -> Result<(), CliError> {
    let mut users_only = ForestSpec::new(spec.name.clone());
    users_only.default_account.clone_from(&spec.default_account);
    users_only.accounts.clone_from(&spec.accounts);
    let problem = to_yaml(&users_only).ok().and_then(|text| ForestSpec::parse(&text).err());
    problem.map_or(Ok(()), |ConfigProblem { key, message, remedy, .. }| {
        Err(CliError::usage(format!("{key} {message}; nothing was changed")).with_next(remedy))
    })
}

/// Returns the command that adds a user to the forest of `spec`, with placeholders.
fn add_command_template(spec: &ForestSpec) -> String {
    let forest = &spec.name;
    if spec.uses_default_account() {
        format!("morpheus user add {forest} NAME")
    } else {
        format!("morpheus user add {forest} NAME --account ACCOUNT")
    }
}

/// Returns the command that gives a client a login, or `None` if the default account, which needs none, is in use.
pub(super) fn required_login_command(spec: &ForestSpec) -> Option<String> {
    if spec.uses_default_account() {
        return None;
    }

    if spec.users().values().all(|(_, user)| user.system) {
        return Some(add_command_template(spec));
    }
    Some(format!("morpheus user show {} NAME", spec.name))
}

impl UserAddArgs {
    /// Returns the account in which `user` belongs.
    ///
    /// # Errors
    /// Fails with `usage` if a new user would land in a default account that nothing uses, and would reach no stream.
    fn choose_account<'a>(&'a self, spec: &'a ForestSpec, user: &UserSpec) -> Result<&'a str, CliError> {
        if let Some(account) = &self.account {
            return Ok(account);
        }
        if let Some((account, _)) = spec.users().get(&self.user).copied() {
            return Ok(account);
        }
        // The spec lists the users of the system account at its top level.
        if user.system || spec.uses_default_account() {
            return Ok(DEFAULT_ACCOUNT);
        }

        let names: Vec<&str> = spec.accounts.keys().map(String::as_str).collect();
        let next = match names.as_slice() {
            [name] => format!("repeat the command with --account {name}"),
            _ => format!("repeat the command with --account and one of {}", format_name_list(&names)),
        };
        let message =
            format!("forest {} has only named accounts, so the new user {} needs one", spec.name, self.user);
        Err(CliError::usage(message).with_next(next))
    }

    fn edit_target(&self, change: &mut Change<'_>) -> Result<(), CliError> {
        let before = &change.observed.document.spec.clone();
        let existing = before.users().get(&self.user).copied();
        let user = self.spec.apply(existing.map(|(_, user)| user))?;

        let account = self.choose_account(before, &user)?;
        if before.account(account).is_none() {
            let names: Vec<_> = before.all_accounts().map(|(name, _)| name).collect();
            let message = format!("forest {} has no account {account}", before.name);
            let next = format!("use one of {}, or add it under `accounts` in the spec", names.join(", "));
            return Err(CliError::usage(message).with_next(next));
        }

        edit_spec(change, |spec| {
            remove_from_accounts(spec, self.user.as_str());
            spec.account_mut(account).and_then(|account| account.users.insert(self.user.clone(), user));
        })?;
        validate_users(&change.target.document.spec)?;

        // The flag asks for the variable's value, so the stored password does not stand in for a missing one.
        change.set_passwords(&ForestSpec::new(before.name.clone()), |name| {
            *name == self.user && self.spec.password_env.is_some()
        })
    }

    /// Returns the secret with which this machine can test the connection of `user`, if it has one and is asked to.
    fn test_login(
        &self,
        user: &ExternalNatsUser,
        keyring: &ClientCredentialStore,
        env: &EnvironmentVariables,
    ) -> Result<Option<TestLogin>, CliError> {
        if self.no_test || !user.spec.may_use(UserProtocol::Nats) {
            return Ok(None);
        }
        if keyring.has_seed_of(user)? {
            return Ok(Some(TestLogin::Seed(keyring.read_seed(&user.name)?)));
        }
        let password = self.spec.password_env.as_ref().and_then(|variable| env.get(variable)).map(Into::into);
        Ok(password
            .filter(|value| !passwords::is_hash(value))
            .map(|password| TestLogin::Password(user.name.clone(), password)))
    }

    async fn run(&self, mut change: Change<'_>) -> CommandResult {
        let id = &change.observed.document.forest.clone();
        let env = change.executor.cx.env;
        let keyring = &ClientCredentialStore::for_forest(id, env)?;
        let name = &self.user;
        self.edit_target(&mut change)?;

        // Without any change, the operator is likely to expect a key.
        if let Some(user) = change.observed.document.clients().user(name.as_str())
            && user.spec.has_generated_key()
            && !keyring.has_seed_of(user)?
            && change.target.document.spec.users() == change.observed.document.spec.users()
            && !self.spec.has_grants()
        {
            return Err(missing_seed_error(id, name, keyring));
        }

        let report = change.run().await?;
        // While only some nodes lag behind, the user can connect to the others.
        let is_lagging = report.error.as_ref().is_some_and(|error| error.reason == Reason::NotHealthy);
        if !report.has_succeeded() && !is_lagging {
            return Ok(report.into_result());
        }

        let Executor { forest, document, .. } = &change.executor;
        let clients = document.clients();
        let user = require_user(&clients, name)?;
        let written = match forest.write_client_contexts(keyring).await {
            Err(_) if is_lagging => return Ok(report.into_result()),
            result => result?,
        };
        let connection = ConnectionDetails::new(forest, &clients, &user, &written, keyring)?;
        let WrittenContexts { endpoints, names: contexts, .. } = written;
        let context = contexts.into_iter().find(|context| *context == keyring.context_name(name));

        let login = self.test_login(&user, keyring, env)?;
        let test = match &login {
            Some(login) => connection.test(login, &client_tls_config(document)).await,
            None => ConnectionTestResults::default(),
        };
        let tested_servers = test.working_urls();

        let mut details = UserDetails::new(id.as_str(), &user, Some(&connection));
        details.warnings.extend(test.failures());
        let headline = if tested_servers.is_empty() {
            format!("{name} is a user of {id}, but its connection is not confirmed")
        } else {
            details.warnings.extend(find_unreachable_listeners(&clients, &endpoints).await);
            format!("{name} can connect to {id} as an external client")
        };

        let mut lines = Text::from_iter([headline.into(), render_details(&details)]);
        if login.is_some() {
            let urls = pluralize(endpoints.nats_urls().len(), "URL");
            lines.push(Text::field("tested", format!("logged in at {} of {urls}", tested_servers.len())));
        }
        let example = match user.spec {
            UserSpec { unrestricted: true, .. } => "pub hello world",
            UserSpec { system: true, .. } => "server report jetstream",
            _ => "rtt",
        };
        if let Some(context) = &context {
            lines.push(Text::command("try:      ", format!("nats --context {context} {example}")));
        }
        lines.push(code_hint(id, name));

        let output = UserAddOutput { details, tested_servers, context };
        Ok(report.with_output(CliCommandResult::new(&output, lines).with_error(test.error(id, &clients))))
    }
}

/// Renders how a user connects and what it may do, with the warnings.
fn render_details(details: &UserDetails<'_>) -> Text {
    let UserDetails { user, account, connection, inbox_prefix, permissions: spec, warnings, .. } = details;
    let mut lines = Text::from_iter(connection.map(|connection| connection.render(user)));
    if let Some(variable) = spec.password_variable() {
        lines.push(Text::field("login", format!("{user}, with the password that was in {variable}")));
    }
    if *account != DEFAULT_ACCOUNT {
        lines.push(Text::field("account", account));
    }

    let protocols: Vec<_> = spec.protocols.iter().map(ToString::to_string).collect();
    if !protocols.is_empty() {
        lines.push(Text::field("only via", protocols.join(", ")));
    }
    lines.push(Text::field("access", permissions::summary(spec)));
    if !spec.may_use_default_inbox() {
        lines.push(Text::field("inbox", format!("{inbox_prefix} (set this as the client's inbox prefix)")));
    }

    if let Some(hint) = permissions::hint(spec) {
        lines.push(Text::note(hint));
    }
    lines.extend(warnings.iter().map(Text::warning));
    lines
}

fn code_hint(forest: &ForestId, user: &NatsUserName) -> Text {
    let hint = format!("`morpheus user show {forest} {user} --code python`, or javascript, go or rust");
    Text::field("code", hint)
}

fn format_networks(networks: Option<&[String]>) -> String {
    networks.map_or_else(|| "any address".to_owned(), |networks| networks.join(", "))
}

/// Explains how to connect if a user's key was generated on another machine. Replacing it would lock out its holder.
fn missing_seed_error(forest: &ForestId, name: &NatsUserName, keyring: &ClientCredentialStore) -> CliError {
    let message = format!("user {name} exists, but its key is not on this machine");
    let next = format!(
        "add a user of your own, or copy the key from the machine that created it to {}, and run \
         `morpheus user show {forest} {name}`",
        keyring.seed_path(name).display()
    );
    CliError::new(Reason::NameTaken, message).with_next(next)
}

async fn remove_user(mut change: Change<'_>, name: &str) -> CommandResult {
    let document = &change.observed.document;
    let id = &document.forest.clone();
    let keyring = ClientCredentialStore::for_forest(id, change.executor.cx.env)?;

    let clients = document.clients();
    let is_unconfirmed = journal::resumable(document).any(|operation| match operation {
        Operation::ApplySettings(settings) => settings.revoked_user.as_deref() == Some(name),
        _ => false,
    });
    let names: Vec<String> = clients.users.iter().map(|user| user.name.to_string()).collect();
    let user: Option<NatsUserName> = name.parse().ok();
    let has_local_key = user.as_ref().is_some_and(|user| keyring.users().contains(user));
    if !names.iter().any(|known| known == name) && !has_local_key && !is_unconfirmed {
        return Err(CliError::not_found(Reason::UserUnknown, name, &names));
    }

    edit_spec(&mut change, |spec| remove_from_accounts(spec, name))?;
    let mut report = change.run().await?;
    if !report.is_approved() || change.executor.document.clients().user(name).is_some() {
        return Ok(report.into_result());
    }

    // The key is still on this machine if another machine removed the user.
    if let Some(user) = user {
        keyring.delete_user(&user)?;
    }
    let outcome = match report.error {
        None if has_local_key => format!("revoked user {name} and deleted its key from this machine"),
        None => format!("revoked user {name}"),
        Some(_) => format!("removed user {name}, but not all nodes have revoked its access yet"),
    };
    report.text = outcome.into();

    // Generated keys are replaced by `remove` and `add`.
    if let Some(removed) = clients.user(name) {
        let command = permissions::add_command(&change.executor.document.spec, removed);
        report.add_line(Text::verbatim(format!("to add it again with the same permissions: {command}")));
    }
    Ok(report.into_result())
}

/// Returns the client networks to allow, or `None` for `any`. Rejects `any` next to a network, because it would cancel
/// the limit.
fn allowed_networks(sources: &[ClientNetwork]) -> Result<Option<Vec<String>>, CliError> {
    if sources.contains(&None) && sources.iter().any(Option::is_some) {
        let message = "`any` allows every address and cannot be combined with networks";
        return Err(CliError::usage(message).with_next("pass one or the other"));
    }
    Ok(sources.iter().map(|source| source.map(|network| network.trunc().to_string())).collect())
}

async fn set_allowed_networks(networks: Option<Vec<String>>, mut change: Change<'_>) -> CommandResult {
    let from = networks.clone().unwrap_or_else(|| vec![ANY_NETWORK.to_owned()]);
    edit_spec(&mut change, |spec| spec.clients.from = Some(from))?;
    let report = change.run().await?;
    if !report.has_succeeded() {
        return Ok(report.into_result());
    }

    let forest = &change.executor.forest;
    let id = &forest.record.id;
    let allowed_from = format_networks(networks.as_deref());
    let mut text = Text::from(format!(
        "clients of {id} may connect from {allowed_from}; the nodes update their firewalls within seconds"
    ));

    let has_no_firewall =
        |report: &HealthReport| report.checks[HealthCheckName::FirewallRules].observed_value.is_null();
    let reports = forest.health_reports().await;
    for (target, _) in forest.nodes.targets.iter().zip(&reports).filter(|(_, report)| report.is_err()) {
        text.push(Text::warning(format!(
            "{} does not respond, and may still admit other addresses",
            target.node
        )));
    }

    let reports = reports.into_iter().flatten();
    let without_firewall: Vec<String> =
        reports.filter(has_no_firewall).map(|report| report.node_id.into()).collect();
    if !without_firewall.is_empty() {
        text.push(Text::warning(format!(
            "forest-agent manages no firewall on {}, so clients can connect there from any address",
            without_firewall.join(", ")
        )));
    }

    let output = UserFromOutput { forest_id: id.as_str(), from: networks, no_firewall: without_firewall };
    Ok(report.with_output(CliCommandResult::new(&output, text)))
}

/// Returns the user called `name`, or an error that lists the forest's users.
fn require_user(clients: &ExternalClientSettings, name: &NatsUserName) -> Result<ExternalNatsUser, CliError> {
    clients.user(name.as_str()).cloned().ok_or_else(|| {
        let names: Vec<String> = clients.users.iter().map(|user| user.name.to_string()).collect();
        CliError::not_found(Reason::UserUnknown, name.as_str(), &names)
    })
}

/// Runs `user show`. It writes the files that it names, so that the snippets work on any operator's device.
async fn show_user(
    opened: &OpenedForest,
    name: &NatsUserName,
    language: Option<SnippetLanguage>,
    cx: &CliCommandContext<'_>,
) -> CommandResult {
    let id = &opened.record.id;
    let forest = opened.locate().await;
    let document = forest.read_document_for_display(cx.ui).await?;
    let clients = document.clients();
    let user = require_user(&clients, name)?;

    let keyring = &ClientCredentialStore::for_forest(id, cx.env)?;
    let written = forest.write_client_contexts(keyring).await;
    let connection =
        written.and_then(|written| ConnectionDetails::new(&forest, &clients, &user, &written, keyring));
    let mut details = UserDetails::new(id.as_str(), &user, connection.as_ref().ok());
    if let Err(error) = &connection {
        details.warnings.push(format!("the URLs are not known: {error}"));
    }
    if user.spec.has_generated_key() && keyring.has_seed_of(&user) == Ok(false) {
        details.warnings.push(missing_seed_error(id, name, keyring).to_string());
    }

    let mut lines = Text::field("user", name);
    lines.extend(details.keys.iter().map(|key| Text::field("nkey", key)));
    lines.push(Text::field("from", format_networks(clients.from.as_deref())));
    lines.push(render_details(&details));
    if cx.ui.is_verbose()
        && let Some(SubjectPermissions { publish, subscribe }) = &details.subjects
    {
        for (heading, subjects) in [
            ("may publish to", &publish.allow),
            ("may not publish to", &publish.deny),
            ("may subscribe to", &subscribe.allow),
            ("may not subscribe to", &subscribe.deny),
        ] {
            if !subjects.is_empty() {
                lines.push_paragraph(format!("{heading}:\n  {}", subjects.join("\n  ")));
            }
        }
    }

    let ca = client_ca(&document);
    let snippets = match &connection {
        Ok(connection) if user.spec.may_use(UserProtocol::Nats) => {
            let connection = SnippetConnection {
                servers: connection.servers_for_code(&clients),
                ca_file: connection.ca_file.as_deref(),
                key_file: connection.key_file.as_deref(),
            };
            Some(ConnectionSnippets::new(&connection, &user, &document.spec))
        }
        _ => None,
    };

    match (language, &snippets) {
        (Some(language), Some(snippets)) => {
            lines = snippets.render(language).into();
            if let Ok(connection) = &connection
                && let Some(note) = connection.private_servers_note(&clients)
            {
                cx.ui.print_info(note);
            }
        }
        (Some(_), None) => {
            let message =
                format!("there is no code for user {name}, because its `protocols` do not include nats");
            return Err(connection.err().unwrap_or(CliError::new(Reason::NotSupported, message)));
        }
        (None, Some(_)) => lines.push(code_hint(id, name)),
        (None, None) => {}
    }

    let output = UserShowOutput { details, from: clients.from.as_deref(), ca, snippets };
    let result = CliCommandResult::new(&output, lines);
    Ok(if language.is_some() { result.verbatim() } else { result })
}

fn list_users(spec: &ForestSpec, clients: &ExternalClientSettings) -> CliCommandResult {
    let forest = &spec.name;
    let users = clients.users.iter().map(|user| UserListEntry {
        name: user.name.as_str(),
        account: &user.account,
        permissions: &user.spec,
    });
    let output =
        UserListOutput { forest_id: forest.as_str(), users: users.collect(), from: clients.from.as_deref() };
    if clients.users.is_empty() {
        let text = format!("forest {forest} has no users; add one with `{}`", add_command_template(spec));
        return CliCommandResult::new(&output, text);
    }

    let rows = clients
        .users
        .iter()
        .map(|user| vec![user.name.to_string(), user.account.clone(), permissions::summary(&user.spec)]);
    let allowed_from = format_networks(clients.from.as_deref());
    let mut text = Text::from(Table::new(&["user", "account", "permissions"], rows));
    text.push(format!("clients may connect from {allowed_from}"));
    CliCommandResult::new(&output, text)
}

#[cfg(test)]
mod tests;
