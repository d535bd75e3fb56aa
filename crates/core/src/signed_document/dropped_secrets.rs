//! Remembers the names of the secrets that leave a forest. They may still be valid where they were issued, and a node can
//! unseal every document from the time of its membership.

use std::collections::BTreeSet;

use super::ForestDocument;
use crate::spec::BackupSpec;

impl ForestDocument {
    /// Brings [`Self::dropped_secrets`] up to date, for a document that is to succeed the unsealed `previous` one.
    pub fn record_dropped_secrets(&mut self, previous: &Self) {
        let kept = self.secret_names();
        let earlier = previous.secret_names().into_iter().map(|name| (name, previous.membership.next_node));
        let all = previous.dropped_secrets.clone().into_iter().chain(earlier);
        self.dropped_secrets = all.filter(|(name, _)| !kept.contains(name)).collect();
    }

    /// Returns a name for each secret that the operator has supplied and that the nodes see.
    fn secret_names(&self) -> BTreeSet<String> {
        let spec = &self.spec;
        let bucket = spec.backup.iter().filter_map(BackupSpec::credential_variables).flatten();
        let passwords = spec.users().into_values().filter_map(|(_, user)| user.password_variable());
        let variables =
            self.variables().into_keys().chain(bucket).chain(passwords).chain(spec.notify.variables());
        let mut names: BTreeSet<_> = variables.map(|name| format!("variable {name}")).collect();
        names.extend(self.engine_files.iter().map(|(path, _)| format!("secrets in the file {path}")));
        let settings = [
            ("notify.url", spec.notify.url.is_some()),
            ("notify.heartbeat_url", spec.notify.heartbeat_url.is_some()),
            ("key of clients.certificate", self.supplied_certificate.is_some()),
        ];
        names.extend(settings.into_iter().filter(|(_, is_set)| *is_set).map(|(name, _)| name.to_owned()));
        names
    }
}
