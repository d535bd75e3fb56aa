//! Plans a change to the users and to the settings that need no new machine, binary or server option.

use forest_basics::binary::{EngineKind, Sha256};
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::health::{HealthCheckName, HealthReport};
use forest_core::keys::ca::SuppliedCertificate;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{
    ClientProtocol, EngineSpec, ForestSpec, MachineProviderKind, NotifySpec, SpecDifference,
    SpecDifferenceKind, UserProtocol, UserSpec, account_key, format_value,
};
use serde_json::Value;

use crate::clients::supplied_certificate::is_self_signed;
use crate::error::CliError;
use crate::observe::state::{ObservedForest, awaits_restart};
use crate::plan::defaults::ForestDefaults;
use crate::plan::summary::{ChangeAction, ChangeTopic, PlannedChange};
use crate::plan::{Operation, Planner, SettingsChange, Target, limits};
use crate::record::deployment;
use crate::ui::{format_node_list, pluralize};

/// The keys of a spec that a plan shows as changes to the forest or its nodes.
const NODE_KEYS: [&str; 6] =
    ["nodes", "machines", "provider", "engine.kind", "engine.version", "hetzner.ssh_keys"];

/// The keys that the plan of a new forest shows as part of its servers.
const SERVER_KEYS: [&str; 4] =
    ["hetzner.server_type", "hetzner.server_type_fallback", "hetzner.locations", "hetzner.image"];

impl Target {
    /// Takes the users and settings from `spec`. `certificate` holds the files that `clients.certificate` names.
    ///
    /// # Errors
    /// Fails with `not_supported` if the spec names another kind of engine, and with `local_users_unenforced` if it has
    /// a new `clients.local_users` that a node cannot enforce.
    pub(crate) fn set_settings(
        &mut self,
        mut spec: ForestSpec,
        certificate: Option<SuppliedCertificate>,
        observed: &ObservedForest,
    ) -> Result<(), CliError> {
        let stored = self.document.spec.clone();
        spec.inherit_from(&stored);
        let defaults: ForestDefaults = deployment::section(&self.document)?;
        self.dropped_protections = defaults.dropped_protections(&stored, &spec);
        defaults.fill(&mut spec);

        require_same_engine(&spec, observed.engine_kind().or(spec.engine.kind))?;
        if spec.clients.local_user_limit().is_some() && spec.clients.local_users != stored.clients.local_users
        {
            require_managed_firewalls(&spec, observed)?;
        }
        spec.clients.remove_certificate_directories();
        spec.engine = EngineSpec { version: stored.engine.version, ..spec.engine.without_local_inputs() };
        self.document.supplied_certificate = certificate;
        self.document.requires_tunnel &= !spec.engine.declines_tunnel();
        let ForestSpec { nodes, machines, jetstream, server, .. } = stored;
        self.document.set_spec(ForestSpec { nodes, machines, jetstream, server, ..spec });
        self.applies_settings = true;
        Ok(())
    }
}

impl Planner<'_> {
    pub(super) fn apply_settings(&mut self) -> Result<(), CliError> {
        if !self.target.applies_settings {
            return Ok(());
        }

        let before = &self.observed.document.spec;
        let after = &self.target.document.spec;
        let mut differences = before.differences(after);
        // The list of operators is only checked, so nothing but their names can differ.
        differences.retain(|SpecDifference { key, .. }| {
            !NODE_KEYS.contains(&key.as_str()) && !key.starts_with("operators")
        });
        if self.observed.members().is_empty() {
            differences.retain(|difference| !SERVER_KEYS.contains(&difference.key.as_str()));
            // IPv4 addresses cost extra, whereas their absence is not worth a line.
            if after.hetzner.ipv4 == Some(false) {
                differences.retain(|difference| difference.key != "hetzner.ipv4");
            }
        } else if before.hetzner.network != after.hetzner.network {
            self.note(
                "hetzner.network applies only to new servers; attach or detach the existing ones in the Hetzner Console, \
                 or replace their nodes",
            );
        }

        for difference in &differences {
            let mut change = describe_difference(difference);
            change.requires_prune |= self.target.dropped_protections.contains(&difference.key);
            if self.target.is_planting() {
                change = describe_first_value(difference).unwrap_or(change);
            } else if let Some(effect) = difference.account_effect(before) {
                change.detail = format!("{} ({})", change.detail, effect.label());
            }
            self.plan.summary.changes.push(change);
        }
        self.plan.summary.plants_without_backups =
            self.target.is_planting() && after.backup.as_ref().is_none_or(|backup| backup.every.is_none());
        self.describe_users();
        self.describe_ports();
        self.describe_private_port();
        self.describe_acme_terms();

        let changes_accounts =
            !self.target.is_planting() && before.account_options() != after.account_options();
        if changes_accounts {
            self.check_accounts()?;
        }

        // A founder starts no server before it enforces the limit.
        let changes_local_users = !self.observed.members().is_empty()
            && before.clients.local_user_limit() != after.clients.local_user_limit();
        let excludes_a_user = match (before.clients.local_user_limit(), after.clients.local_user_limit()) {
            (Some(old), Some(new)) => old.iter().any(|user| !new.contains(user)),
            (old, new) => old.is_none() && new.is_some(),
        };
        if changes_local_users && excludes_a_user {
            self.warn("on the nodes, Unix users outside clients.local_users lose their access and their open connections");
        }

        if !self.target.is_planting() {
            self.describe_ingress();
        } else if after.users().is_empty() {
            // The founders start with the document, and only their ingress servers could still be behind.
            return Ok(());
        }

        let remaining_users = self.target.document.clients().users;
        let changed =
            self.observed.document.clients().users.into_iter().find(|user| !remaining_users.contains(user));
        let revoked_user = changed.map(|user| user.name.to_string());
        let changes_ports = before.clients != after.clients
            || before.monitoring_from != after.monitoring_from
            || before.ports != after.ports
            || before.acme != after.acme
            || before.hetzner.load_balancer != after.hetzner.load_balancer
            || self.observed.document.tls_ports_digest() != self.target.document.tls_ports_digest();
        let mut settings =
            SettingsChange { revoked_user, changes_ports, changes_local_users, changes_accounts };

        let mut is_needed = !self.plan.summary.changes.is_empty();
        for earlier in &self.inherited {
            if let Operation::ApplySettings(earlier) = earlier {
                settings.revoked_user = settings.revoked_user.or(earlier.revoked_user.clone());
                settings.changes_ports |= earlier.changes_ports;
                settings.changes_local_users |= earlier.changes_local_users;
                settings.changes_accounts |= earlier.changes_accounts;
                is_needed = true;
            }
        }
        if is_needed {
            self.plan.operations.push(Operation::ApplySettings(settings));
        }
        Ok(())
    }

    /// Describes the changed passwords, and notes what is probably a mistake in a new or changed user.
    fn describe_users(&mut self) {
        let before = &self.observed.document;
        let after = &self.target.document;
        let earlier_users = before.spec.users();
        for (name, (account, user)) in after.spec.users() {
            let key = account_key(account, &format!("users.{name}"));
            let [old, new] = [before, after].map(|document| document.password_hash_of(name));
            if old.is_some() && new.is_some() && old != new {
                self.describe(
                    ChangeAction::Change,
                    format!("{key}.password"),
                    "it has a new value; the user's clients need that",
                );
            }

            if earlier_users.get(name) == Some(&(account, user)) {
                continue;
            }

            let undeclared =
                after.spec.account(account).into_iter().flat_map(|account| account.undeclared_grants(user));
            let mut notes: Vec<_> =
                undeclared.map(|object| format!("the spec does not declare the {object}")).collect();
            if let Some(warning) = user.destruction_warning() {
                self.warn(format!("{key}: {warning}"));
            }
            if let Some(remark) = describe_closed_direction(user) {
                if earlier_users.get(name).is_some_and(|(_, earlier)| earlier.unrestricted) {
                    self.warn(format!("{key}: it was unrestricted, but {remark}"));
                } else if !user.has_grants_besides_subjects() {
                    notes.push(remark.to_owned());
                }
            }
            if user.may_do_nothing() {
                notes.push("it has no permissions, so it can only log in".to_owned());
            }
            let listeners = after.spec.clients.listeners();
            if !user.may_use(UserProtocol::Nats)
                && !listeners.keys().any(|protocol| user.may_use((*protocol).into()))
            {
                notes.push("none of its protocols is enabled under `clients`".to_owned());
            }
            self.plan.summary.notes.extend(notes.iter().map(|note| format!("{key}: {note}")));
        }
    }

    /// Refuses a change of the accounts that existing streams or a node could not follow.
    fn check_accounts(&self) -> Result<(), CliError> {
        let Self { target, observed, .. } = *self;
        let forest = &observed.document.forest;
        if let Some(streams) = &observed.streams {
            limits::check_accounts(&observed.document.spec, &target.document.spec, streams)?;
        }

        for node in &observed.members() {
            if !observed.node(node).is_registered || target.leaving.contains(node) {
                continue;
            }

            let (reason, problem, next) = match &observed.node(node).report {
                // A server that starts without an account never catches up on its streams after a mere reload.
                None => (
                    Reason::AgentUnreachable,
                    "does not respond",
                    format!("run `morpheus node repair {forest}` first"),
                ),
                Some(report) if awaits_restart(report) => (
                    Reason::EngineRestartNeeded,
                    "waits for a restart",
                    format!("run `morpheus node restart {forest}` first"),
                ),
                Some(_) => continue,
            };

            let message = format!(
                "every server must load a change of the accounts, but {node} {problem}; nothing was changed"
            );
            return Err(CliError::new(reason, message).or_next(next));
        }
        Ok(())
    }

    /// Describes the effects on the ingress servers and their clients.
    fn describe_ingress(&mut self) {
        let current = &self.observed.document;
        let spec = &self.target.document.spec;
        let before = current.clients();
        let after = self.target.document.clients();
        let has_users = !spec.users().is_empty();

        if let Some(certificate) = &after.certificate
            && before.certificate != after.certificate
        {
            let detail = format!("a new certificate, valid until {}", certificate.not_after);
            self.describe(ChangeAction::Change, "clients.certificate", detail);
            if is_self_signed(&certificate.chain) {
                self.note("the certificate is self-signed, so clients need it as their CA; Rust's also need it to have CA:FALSE");
            }
        }

        // Either change is what an outdated checkout would cause, and the stored key cannot be recovered afterwards.
        if let Some(old) = &before.certificate
            && after.certificate.as_ref().is_none_or(|new| new.not_after < old.not_after)
        {
            let detail = format!("it is valid until {}, and the spec names no newer one", old.not_after);
            self.describe(ChangeAction::Remove, "the current certificate", detail);
        }

        // An unfinished rollout may be what keeps an ingress server down, so the settings must not wait for that server.
        let is_behind = current.server_rollout.is_finished()
            && self.observed.reports().any(|report| !has_loaded_clients(report, current));
        // The option that lets a leaf node use JetStream names every account, and cannot be reloaded.
        let restarts_for_account = after.accepts(ClientProtocol::LeafNodes)
            && current.server_accounts().len() != self.target.document.server_accounts().len();
        if has_users
            && !before.users.is_empty()
            && (before.requires_restart_for(&after) || restarts_for_account)
        {
            self.describe(ChangeAction::Restart, "external listeners", "external clients reconnect");
        } else if current.spec.users() != spec.users()
            || has_users && before.digest() != after.digest()
            || is_behind
        {
            self.describe(ChangeAction::Reload, "external listeners", "to load the users and certificates");
        }

        let changes_ca = before.uses_forest_ca() != after.uses_forest_ca()
            || before.other_private_ca() != after.other_private_ca();
        if changes_ca && current.spec.has_external_clients() {
            self.warn("external clients can reconnect only if they trust the CA of the new certificate");
        }
        if let Some(key) = spec.clients.key_that_needs_ingress()
            && !has_users
        {
            self.note(format!("clients.{key} has no effect until the forest has a user"));
        }
    }
}

/// Refuses a new user whose name every command would take for an option.
///
/// # Errors
/// Fails with `usage` if `after` has such a user and `before` does not.
pub(crate) fn require_usable_user_names(before: &ForestSpec, after: &ForestSpec) -> Result<(), CliError> {
    let existing = before.users();
    match after
        .users()
        .into_keys()
        .find(|name| name.as_str().starts_with('-') && !existing.contains_key(name))
    {
        Some(name) => {
            let message =
                format!("commands would take the name of user {name} for an option; nothing was changed");
            Err(CliError::usage(message).with_next("choose a name that does not start with a dash"))
        }
        None => Ok(()),
    }
}

/// Describes the direction in which `user` has no subjects, if it has some in the other. nats-server's own configuration
/// would leave that direction open.
fn describe_closed_direction(user: &UserSpec) -> Option<&'static str> {
    match (user.publish.allow.is_empty(), user.subscribe.allow.is_empty()) {
        (true, false) => Some("without `publish`, it may publish to none of your subjects"),
        (false, true) => Some("without `subscribe`, it may subscribe only to its inbox"),
        _ => None,
    }
}

/// Returns whether the ingress server of the node that sent `report` has the users of `document`.
pub(crate) fn has_loaded_clients(report: &HealthReport, document: &ForestDocument) -> bool {
    let clients = document.served_clients();
    let expected_digest = if clients.users.is_empty() { None } else { Some(clients.digest()) };
    report.ingress.as_ref().map(|ingress| &ingress.users_digest) == expected_digest.as_ref()
}

/// Returns whether the node that sent `report` serves the private port of `document`, or has closed it if that has none.
pub(crate) fn serves_private_port(report: &HealthReport, document: &ForestDocument) -> bool {
    let served = report.private_port.as_ref().map(|port| port.settings_digest.clone());
    served == document.served_clients().private_port_digest()
}

/// Returns whether the firewall of the node that sent `report` enforces the `clients.local_users` of `spec`.
pub(crate) fn enforces_local_users(report: &HealthReport, spec: &ForestSpec) -> bool {
    report.local_users.as_ref().map(|users| &users.listed) == spec.clients.local_user_limit()
}

fn require_managed_firewalls(spec: &ForestSpec, observed: &ObservedForest) -> Result<(), CliError> {
    let is_unmanaged = |report: &&HealthReport| {
        let check = &report.checks[HealthCheckName::FirewallRules];
        check.has_reason(Reason::LocalUsersUnenforced)
            || check.status == HealthStatus::Pass && check.observed_value.is_null()
    };
    // A node that has left has no rules either.
    let reports =
        observed.nodes.values().filter(|node| !node.is_departing).filter_map(|node| node.report.as_ref());
    let nodes: Vec<_> = reports.filter(is_unmanaged).map(|report| &report.node_id).collect();

    let (cause, next) = if spec.provider == Some(MachineProviderKind::Local) {
        ("a local forest has no firewall".to_owned(), "remove the key")
    } else if nodes.is_empty() {
        return Ok(());
    } else {
        let cause = format!("the firewall of {} is not managed", format_node_list(&nodes));
        (cause, Reason::LocalUsersUnenforced.remedy())
    };
    let message = format!("clients.local_users cannot be enforced, because {cause}; nothing was changed");
    Err(CliError::new(Reason::LocalUsersUnenforced, message).with_next(next))
}

fn require_same_engine(spec: &ForestSpec, engine: Option<EngineKind>) -> Result<(), CliError> {
    let Some(kind) = engine.filter(|kind| spec.engine.kind.is_some_and(|requested| requested != *kind))
    else {
        return Ok(());
    };
    let message = format!(
        "forest {} runs {}, and engine.kind cannot be changed; nothing was changed",
        spec.name,
        kind.as_str()
    );
    Err(CliError::new(Reason::NotSupported, message).with_next("plant a new forest"))
}

/// Returns the number of certificates in `pem`, and a digest that shows a change of them.
fn summarize_certificates(pem: &str) -> String {
    let count = pluralize(pem.matches("-----BEGIN").count(), "certificate");
    format!("{count} (digest {})", Sha256::digest(pem).hex_prefix(8))
}

/// Returns the change that gives a new forest a value which it did not have, or `None` for any other `difference`.
fn describe_first_value(difference: &SpecDifference) -> Option<PlannedChange> {
    let SpecDifference { key, kind, before: None, after: Some(value) } = difference else { return None };
    let change = match kind {
        SpecDifferenceKind::Account => describe_difference(difference).with_topic(ChangeTopic::Account),
        SpecDifferenceKind::User => describe_difference(difference).with_topic(ChangeTopic::User),
        SpecDifferenceKind::Port => describe_difference(difference),
        SpecDifferenceKind::Setting => {
            PlannedChange::new(ChangeAction::Add, key, format_setting(key, Some(value)))
                .with_topic(ChangeTopic::Setting)
        }
    };
    Some(change)
}

/// Formats the `value` of the spec's `key`, or what applies without one.
fn format_setting(key: &str, value: Option<&Value>) -> String {
    let unset = match key {
        "backup.every" => "(no scheduled backups)",
        "notify.url" | "notify.heartbeat_url" => "(none)",
        "backup.to" => "(the share)",
        "clients.certificate" => "(from the forest's CA)",
        "clients.private.from" => "(no private port)",
        "clients.private.no_auth_user" => "(none)",
        "clients.local_users" => "(every user)",
        "acme.directory" => "(Let's Encrypt)",
        "acme.roots" => "(only the system's)",
        _ => "(default)",
    };

    match value.and_then(Value::as_str).and_then(NotifySpec::origin_of) {
        // The path of a webhook is its password.
        Some(origin) if key.starts_with("notify.") => format!("{origin}/…"),
        _ if key == "clients.local_users" && value == Some(&Value::Array(Vec::new())) => {
            "[] (only root, the engine and the operators)".to_owned()
        }
        _ if key == "acme.roots" => {
            value.and_then(Value::as_str).map_or_else(|| unset.to_owned(), summarize_certificates)
        }
        _ => value.map_or_else(|| unset.to_owned(), format_value),
    }
}

pub(super) fn describe_difference(
    SpecDifference { key, kind, before, after }: &SpecDifference,
) -> PlannedChange {
    let text = |value| format_setting(key, value);
    match (kind, before.as_ref(), after.as_ref()) {
        (SpecDifferenceKind::User | SpecDifferenceKind::Port, None, after) => {
            PlannedChange::new(ChangeAction::Add, key, text(after))
        }
        (SpecDifferenceKind::User, _, None) => {
            PlannedChange::new(ChangeAction::Remove, key, "its login is revoked")
        }
        (SpecDifferenceKind::User, Some(Value::Object(old)), Some(Value::Object(new))) => {
            let names = old.keys().chain(new.keys().filter(|name| !old.contains_key(*name)));
            let changed = names.filter(|name| old.get(*name) != new.get(*name));
            let changed: Vec<_> = changed
                .map(|name| format!("{name}: {} → {}", text(old.get(name)), text(new.get(name))))
                .collect();
            PlannedChange::new(ChangeAction::Change, key, changed.join("; "))
        }
        (SpecDifferenceKind::Port, _, None) => PlannedChange::new(
            ChangeAction::Remove,
            key,
            "the firewalls no longer open the port or limit its sources",
        ),
        (SpecDifferenceKind::Account, None, _) => {
            PlannedChange::new(ChangeAction::Add, key, "with its own subjects and streams")
        }
        (SpecDifferenceKind::Account, _, _) => {
            PlannedChange::new(ChangeAction::Remove, key, "with all of its streams")
        }
        (_, before, after) => {
            PlannedChange::new(ChangeAction::Change, key, format!("{} → {}", text(before), text(after)))
        }
    }
}
