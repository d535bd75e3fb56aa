//! A change to the spec in a forest's signed document, together with what the new spec needs from this machine.

use std::collections::BTreeMap;

use forest_core::binary::EngineKind;
use forest_core::ca::SuppliedCertificate;
use forest_core::cluster_record::NatsUserName;
use forest_core::reason::Reason;
use forest_core::signed_document::{ForestDocument, UserCredentials};
use forest_core::spec::{ForestSpec, SpecDifference};
use serde_json::Value;

use super::report::{ChangeAction, PlannedChange};
use crate::error::CliError;
use crate::forest::keyring::ClientCredentialStore;
use crate::forest::supplied_certificate::load_supplied_certificate;
use crate::provider::CliCommandContext;

/// The keys of a spec that a plan shows as changes to nodes.
const NODE_KEYS: [&str; 2] = ["nodes", "machines"];

/// A validated change from one spec to another.
#[derive(Debug, Clone)]
pub(crate) struct SpecEdit {
    /// The stored spec that the edit is based on. That of a new forest has only a name.
    pub(super) before: ForestSpec,
    /// The spec to store.
    pub(super) after: ForestSpec,
    /// The contents of the files that `clients.certificate` names.
    certificate: Option<SuppliedCertificate>,
    /// The credentials of the added users, once [`Self::create_user_keys`] has run.
    new_credentials: BTreeMap<NatsUserName, UserCredentials>,
}

impl SpecEdit {
    /// Prepares the change from the `current` document, which a new forest does not have, to the spec `desired`. It
    /// changes nothing.
    ///
    /// # Errors
    /// Fails with `not_supported` if the forest cannot follow the spec.
    pub(crate) fn prepare(
        current: Option<&ForestDocument>,
        mut desired: ForestSpec,
        _: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let before =
            current.map_or_else(|| ForestSpec::new(desired.name.clone()), |document| document.spec.clone());
        desired.inherit_from(&before);
        desired.engine = desired.engine.without_local_inputs();
        require_supported_change(&before, &desired)?;
        let certificate = load_supplied_certificate(&desired.clients, current)?;
        desired.clients.certificate = desired.clients.certificate.map(|files| files.without_directories());
        Ok(Self { before, after: desired, certificate, new_credentials: BTreeMap::new() })
    }

    /// Turns an edit that was prepared from the document of a `lost` forest into one for its successor, whose document is
    /// `current`. The users keep their keys.
    pub(super) fn into_recreation(mut self, lost: &ForestDocument, current: Option<&ForestDocument>) -> Self {
        self.before =
            current.map_or_else(|| ForestSpec::new(lost.forest.clone()), |document| document.spec.clone());
        self.new_credentials = lost.user_credentials.clone();
        self
    }

    /// Returns one line of the plan for each changed key.
    pub(super) fn changes(&self) -> Vec<PlannedChange> {
        let differences = self.before.differences(&self.after);
        let settings = differences.iter().filter(|difference| !NODE_KEYS.contains(&difference.key.as_str()));
        settings.map(describe_difference).collect()
    }

    /// Returns the users that the edit adds.
    pub(super) fn added_users(&self) -> impl Iterator<Item = &NatsUserName> {
        self.after.users.keys().filter(|name| !self.before.users.contains_key(*name))
    }

    /// Returns the users that the edit removes.
    pub(super) fn removed_users(&self) -> impl Iterator<Item = &NatsUserName> {
        self.before.users.keys().filter(|name| !self.after.users.contains_key(*name))
    }

    /// Creates the keys of the added users on this machine. A user that was removed earlier gets a new key too, because
    /// the old one may have been stolen.
    pub(super) fn create_user_keys(&mut self, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
        let mut credentials = self.new_credentials.clone();
        for name in self.added_users().filter(|name| !self.new_credentials.contains_key(*name)) {
            let keyring = ClientCredentialStore::for_forest(&self.after.name, cx.env)?;
            credentials.insert(name.clone(), keyring.generate_credentials(name)?);
        }
        self.new_credentials = credentials;
        Ok(())
    }

    /// Writes the new spec into `document`. This runs under the share's write lease.
    ///
    /// # Errors
    /// Fails with `busy` if another command has changed the spec since the edit was prepared.
    pub(super) fn write(&self, document: &mut ForestDocument) -> Result<(), CliError> {
        if document.spec != self.before {
            return Err(changed_concurrently_error(&self.after));
        }
        document.retain_users(|name| self.after.users.contains_key(name));
        document.supplied_certificate.clone_from(&self.certificate);
        document.user_credentials.extend(self.new_credentials.clone());
        document.spec = self.after.clone();
        Ok(())
    }
}

/// Returns the error for a plan that another command has made obsolete.
pub(super) fn changed_concurrently_error(spec: &ForestSpec) -> CliError {
    let message = format!(
        "another command changed forest {} while this one was planning; nothing was changed; run this command again",
        spec.name
    );
    CliError::new(Reason::Busy, message)
}

fn require_supported_change(before: &ForestSpec, after: &ForestSpec) -> Result<(), CliError> {
    let forest = &after.name;
    let problem = if let Some(kind) = before.engine.kind.filter(|kind| after.engine.kind != Some(*kind)) {
        format!(
            "forest {forest} runs {}, and engine.kind cannot be changed; plant a new forest",
            kind.as_str()
        )
    } else if after.engine.kind == Some(EngineKind::Nimsforest)
        && (!after.users.is_empty() || after.clients.key_that_needs_ingress().is_some())
    {
        format!(
            "forest {forest} runs nimsforest, which does not accept external clients; use an SSH tunnel instead \
             (`morpheus connect {forest}`)"
        )
    } else {
        return Ok(());
    };
    Err(CliError::new(Reason::NotSupported, format!("{problem}; nothing was changed")))
}

pub(super) fn describe_difference(SpecDifference { key, before, after }: &SpecDifference) -> PlannedChange {
    // The interval has no default: without it, the forest takes no backups.
    let unset = if key == "backup.every" { "(no scheduled backups)" } else { "(default)" };
    let text = |value: Option<&Value>| value.map_or_else(|| unset.to_owned(), format_value);
    match (key.starts_with("users."), before.as_ref(), after.as_ref()) {
        (true, None, after) => PlannedChange::new(ChangeAction::Add, key, text(after)),
        (true, _, None) => PlannedChange::new(ChangeAction::Remove, key, "its key is revoked"),
        (_, before, after) => {
            PlannedChange::new(ChangeAction::Change, key, format!("{} → {}", text(before), text(after)))
        }
    }
}

/// Formats a value on one line, much as it is written in a spec.
fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(format_value).collect::<Vec<_>>().join(", ")),
        Value::Object(entries) => {
            let entries = entries.iter().map(|(key, value)| format!("{key}: {}", format_value(value)));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use forest_core::cluster_record::ForestCredentials;
    use forest_core::signed_document::OperatorKey;

    use super::*;
    use crate::environment::EnvironmentVariables;
    use crate::ui::Ui;

    fn document(keys: &str) -> ForestDocument {
        let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
        let operator = OperatorKey::generate().unwrap().public_key().clone();
        let mut document = ForestDocument::new(
            spec.name.clone(),
            "a".to_owned(),
            operator,
            ForestCredentials::generate(None),
        );
        document.spec = spec;
        document
    }

    fn prepare(before: &str, after: &str) -> Result<SpecEdit, CliError> {
        let cx = CliCommandContext {
            config_path: None,
            env: &EnvironmentVariables::default(),
            ui: &Ui::non_interactive(),
            lock: &crate::operation_lock::OperationLock::default(),
        };
        SpecEdit::prepare(Some(&document(before)), document(after).spec, &cx)
    }

    #[test]
    fn edit_does_not_undo_a_concurrent_change_to_the_users() {
        let edit = prepare("users: { shop: {} }", "users: { shop: { publish: [a] } }").unwrap();
        for concurrent in ["", "users: { shop: {}, app: {} }"] {
            assert_eq!(edit.write(&mut document(concurrent)).unwrap_err().reason, Reason::Busy);
        }
        edit.write(&mut document("users: { shop: {} }")).unwrap();
    }

    #[test]
    fn only_the_removal_of_a_user_requires_prune() {
        let edit = prepare("jetstream: { sync: 2m }\nusers: { old: {} }", "users: { new: {} }").unwrap();
        let changes = edit.changes();
        let lines: Vec<_> =
            changes.iter().map(|change| (change.subject.as_str(), change.requires_prune)).collect();
        assert_eq!(lines, [("jetstream.sync", false), ("users.new", false), ("users.old", true)]);
        assert_eq!(changes[0].detail, "2m → (default)");
    }

    #[test]
    fn plan_says_that_removing_the_schedule_stops_backups() {
        let edit = prepare("backup: { every: 6h }", "users: {}").unwrap();
        assert_eq!(edit.changes()[0].detail, "6h → (no scheduled backups)");
    }

    #[test]
    fn nimsforest_forest_refuses_another_engine_and_users() {
        for after in ["engine: { kind: nats-server }", "users: { shop: {} }", "clients: { mqtt: true }"] {
            assert_eq!(
                prepare("engine: { kind: nimsforest }", after).unwrap_err().reason,
                Reason::NotSupported
            );
        }
    }
}
