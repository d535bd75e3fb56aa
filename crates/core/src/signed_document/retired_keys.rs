//! Remembers the ssh keys and the users' NKeys that were removed, so that an outdated spec file cannot bring one back.
//! Only fingerprints are kept, which are small enough to stay permanently.

use std::collections::BTreeSet;

use forest_basics::binary::Sha256;

use super::ForestDocument;
use crate::nats::names::PublicNkey;
use crate::spec::AuthorizedKey;

/// Number of bytes of an NKey's SHA-256 that identify it.
const NKEY_FINGERPRINT_BYTES: usize = 12;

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

    fn current_fingerprints(&self) -> BTreeSet<String> {
        let mut fingerprints: BTreeSet<_> =
            self.spec.hetzner.ssh_keys.iter().map(AuthorizedKey::fingerprint).collect();
        for user in self.clients().users {
            fingerprints.extend(user.keys().map(nkey_fingerprint));
        }
        fingerprints
    }
}

fn nkey_fingerprint(key: &PublicNkey) -> String {
    format!("nkey:{}", Sha256::digest(key.as_str()).hex_prefix(NKEY_FINGERPRINT_BYTES))
}
