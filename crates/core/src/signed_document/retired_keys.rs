//! Remembers the ssh keys and the users' logins that were removed, so that neither an outdated spec file nor a backup brings
//! one back. Only fingerprints are kept, which are small enough to stay permanently.

use std::collections::BTreeSet;

use forest_basics::binary::Sha256;

use super::ForestDocument;
use crate::nats::names::{NatsUserName, PublicNkey};
use crate::spec::{AuthorizedKey, ForestSpec};

/// Number of bytes of its SHA-256 that identify an NKey or the hash of a password.
const FINGERPRINT_BYTES: usize = 12;

impl ForestDocument {
    /// Adds the keys that only the `previous` document has to [`Self::retired_keys`], and forgets those that are back.
    pub fn record_retired_keys(&mut self, previous: &Self) {
        self.retired_keys.extend(previous.retired_keys.iter().cloned());
        self.retired_keys.extend(previous.current_fingerprints());

        let current = self.current_fingerprints();
        self.retired_keys.retain(|fingerprint| !current.contains(fingerprint));
    }

    /// Returns whether `key` was removed from `hetzner.ssh_keys`, and has not been reinstated.
    #[must_use]
    pub fn has_retired_ssh_key(&self, key: &AuthorizedKey) -> bool {
        self.retired_keys.contains(&key.fingerprint())
    }

    /// Returns whether a user once had `key`, and none has it now.
    #[must_use]
    pub fn has_retired_nkey(&self, key: &PublicNkey) -> bool {
        self.retired_keys.contains(&nkey_fingerprint(key))
    }

    /// Adds the fingerprints of what this document has retired to `known`, and removes those of what it has now.
    pub fn update_retired_fingerprints(&self, known: &mut BTreeSet<String>) {
        known.extend(self.retired_keys.iter().cloned());
        // Release 0.1 has recorded passwords only here.
        known.extend(self.retired_passwords.iter().map(|retired| password_fingerprint(&retired.hash)));

        let current = self.current_fingerprints();
        known.retain(|fingerprint| !current.contains(fingerprint));
    }

    /// Drops the keys and passwords with the `retired` fingerprints. Returns the users that have no login left, which are
    /// dropped too.
    pub fn drop_logins(&mut self, retired: &BTreeSet<String>) -> Vec<NatsUserName> {
        let is_retired = |key: &PublicNkey| retired.contains(&nkey_fingerprint(key));
        let mut spec = self.spec.clone();
        spec.hetzner.ssh_keys.retain(|key| !retired.contains(&key.fingerprint()));

        let mut dropped = Vec::new();
        for user in self.clients().users {
            let Some(account) = spec.account_mut(&user.account) else { continue };
            let mut remaining = user.spec.clone();
            remaining.keys.retain(|key| !is_retired(key));
            if self
                .password_hash_of(&user.name)
                .is_some_and(|hash| retired.contains(&password_fingerprint(hash)))
            {
                remaining.password = None;
            }

            let has_generated_login =
                user.credentials.generated_key.as_ref().is_some_and(|key| !is_retired(key));
            if has_generated_login || !remaining.keys.is_empty() || remaining.password.is_some() {
                account.users.insert(user.name, remaining);
            } else {
                account.users.remove(&user.name);
                dropped.push(user.name);
            }
        }

        self.retired_keys.extend(retired.iter().cloned());
        self.set_spec_and_retire(spec);
        dropped
    }

    /// Drops the users with these `names`, and retires their logins.
    pub fn drop_users(&mut self, names: &[NatsUserName]) {
        let mut spec = self.spec.clone();
        for account in spec.accounts_mut() {
            account.users.retain(|name, _| !names.contains(name));
        }
        self.set_spec_and_retire(spec);
    }

    fn set_spec_and_retire(&mut self, spec: ForestSpec) {
        let previous = self.clone();
        self.set_spec(spec);
        self.record_retired_keys(&previous);
        self.record_retired_passwords(&previous);
    }

    fn current_fingerprints(&self) -> BTreeSet<String> {
        let mut fingerprints: BTreeSet<_> =
            self.spec.hetzner.ssh_keys.iter().map(AuthorizedKey::fingerprint).collect();
        for user in self.clients().users {
            fingerprints.extend(user.keys().map(nkey_fingerprint));
            fingerprints.extend(user.credentials.password_hash.as_deref().map(password_fingerprint));
        }
        fingerprints
    }
}

fn nkey_fingerprint(key: &PublicNkey) -> String {
    format!("nkey:{}", Sha256::digest(key.as_str()).hex_prefix(FINGERPRINT_BYTES))
}

/// The fingerprint is public, but does not help to guess the password, because the salt of `hash` stays sealed.
fn password_fingerprint(hash: &str) -> String {
    format!("password:{}", Sha256::digest(hash).hex_prefix(FINGERPRINT_BYTES))
}
