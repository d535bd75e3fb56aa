//! Makes a spec's users and settings the target, with the certificate and the secrets that it names on this machine.

use forest_core::backup_location::BucketCredentials;
use forest_core::nats::names::NatsUserName;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{BackupSpec, ForestSpec, NotifySpec, PortSpec};

use crate::clients::passwords;
use crate::clients::supplied_certificate::{is_publicly_trusted, load_supplied_certificate};
use crate::commands::change::Change;
use crate::error::CliError;
use crate::plan::secret_copies::require_same_token;
use crate::plan::summary::PlannedChange;

impl Change<'_> {
    /// Takes the users and settings from `spec`, and reads the certificate and the credentials that it names.
    pub(crate) fn set_settings(&mut self, spec: ForestSpec) -> Result<(), CliError> {
        let certificate = load_supplied_certificate(&spec.clients, Some(&self.observed.document))?;
        self.target.set_settings(spec, certificate, &self.observed)?;
        self.note_private_ca();
        let before = self.observed.document.spec.clone();
        self.set_bucket_credentials(&before)?;
        self.set_notify_variables()?;
        self.set_passwords(&before, |_| true)
    }

    /// Notes that a TLS port begins to present a supplied certificate which only senders with `ca_file` accept.
    pub(super) fn note_private_ca(&mut self) {
        let before = &self.observed.document;
        let ForestDocument { spec, supplied_certificate, .. } = &self.target.document;
        let is_new = *supplied_certificate != before.supplied_certificate || spec.ports != before.spec.ports;
        let is_presented = spec.ports.values().any(PortSpec::presents_client_certificate);
        if let Some(certificate) = supplied_certificate
            && is_new
            && is_presented
            && !is_publicly_trusted(certificate, &spec.clients.hostnames)
        {
            let note = "the TLS ports present a certificate from a private CA, which public services do not trust; for \
                those, give the port `certificate: auto`";
            self.target.summary.notes.push(note.to_owned());
        }
    }

    /// Reads the credentials for the target's bucket. If their variables are not set, the forest keeps its credentials,
    /// provided that the spec `before` has named the same variables.
    ///
    /// # Errors
    /// Fails with `usage` if they are missing, or must not be uploaded.
    pub(super) fn set_bucket_credentials(&mut self, before: &ForestSpec) -> Result<(), CliError> {
        let ForestDocument { spec, bucket_credentials, .. } = &mut self.target.document;
        let Some(names) = spec.backup.as_ref().and_then(BackupSpec::credential_variables) else {
            return Ok(());
        };

        let is_known = bucket_credentials.is_some()
            && before.backup.as_ref().and_then(BackupSpec::credential_variables) == Some(names);
        let guard = self.executor.cx.upload_guard();
        let [id, secret] = names;
        match (guard.read_variable(id)?, guard.read_variable(secret)?) {
            (Some(access_key_id), Some(secret_access_key)) => {
                let credentials =
                    Some(BucketCredentials { access_key_id, secret_access_key, session_token: None });
                if *bucket_credentials != credentials {
                    self.target.summary.changes.extend(names.map(PlannedChange::upload));
                    *bucket_credentials = credentials;
                }
            }
            (None, None) if is_known => {
                tracing::info!("{id} and {secret} are not set, so the nodes keep their credentials");
            }
            _ => {
                let message = format!(
                    "the credentials for backup.to are in {id} and {secret}, which must both be set; nothing was \
                     changed"
                );
                let next = format!("run `export {id}=… {secret}=…` first");
                return Err(CliError::usage(message).with_next(next));
            }
        }

        self.target.check_changed_bucket(&self.observed);
        Ok(())
    }

    /// Reads the variables of the target's `notify` section. One that is not set keeps its value.
    ///
    /// # Errors
    /// Fails with `usage` if one has no value yet, is not a URL, or must not be uploaded.
    pub(super) fn set_notify_variables(&mut self) -> Result<(), CliError> {
        let ForestDocument { spec, notify_variables, .. } = &mut self.target.document;
        let summary = &mut self.target.summary;
        for name in spec.notify.variables() {
            match self.executor.cx.upload_guard().read_variable(name)? {
                Some(url) if NotifySpec::origin_of(url.expose()).is_some() => {
                    require_same_token(&self.observed.document, name, &url)?;
                    if notify_variables.insert(name.to_owned(), url.clone()) != Some(url) {
                        summary.changes.push(PlannedChange::upload(name));
                    }
                }
                None if notify_variables.contains_key(name) => {
                    tracing::info!("{name} is not set, so the nodes keep its URL");
                }
                _ => {
                    let message = format!("notify needs an HTTP or HTTPS URL in {name}; nothing was changed");
                    let next = format!("run `export {name}=…` first");
                    return Err(CliError::usage(message).with_next(next));
                }
            }
        }
        Ok(())
    }

    /// Reads the passwords of the target's users that `is_selected`. A user whose variable is not set keeps its password,
    /// provided that the spec `before` has named the same variable.
    ///
    /// # Errors
    /// Fails with `usage` if a password is missing or invalid.
    pub(crate) fn set_passwords(
        &mut self,
        before: &ForestSpec,
        is_selected: impl Fn(&NatsUserName) -> bool,
    ) -> Result<(), CliError> {
        let ForestDocument { spec, user_credentials, .. } = &mut self.target.document;
        let earlier_users = before.users();
        for (name, (_, user)) in spec.users().into_iter().filter(|(name, _)| is_selected(name)) {
            let Some(variable) = user.password_variable() else { continue };
            let stored = &mut user_credentials.entry(name.clone()).or_default().password_hash;
            let is_known = stored.is_some()
                && earlier_users.get(name).is_some_and(|(_, earlier)| earlier.password == user.password);
            match passwords::read_hash(name, variable, stored.as_deref(), self.executor.cx.upload_guard())? {
                Some(hash) => *stored = Some(hash),
                None if is_known => {
                    tracing::info!("{variable} is not set, so user {name} keeps its password");
                }
                None => {
                    let message = format!(
                        "the password of user {name} is in {variable}, which is empty or not set; nothing was \
                         changed"
                    );
                    let next = format!("run `export {variable}=…` first");
                    return Err(CliError::usage(message).with_next(next));
                }
            }
        }
        Ok(())
    }
}
