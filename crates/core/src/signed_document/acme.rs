//! The ACME account that all nodes of a forest share, so that each can answer the challenges of the others.

use forest_basics::binary::Sha256;
use forest_basics::secret::Secret;
use serde_json::json;

use super::ForestDocument;
use crate::keys::generate_p256_key;

impl ForestDocument {
    /// Returns the account's P-256 key as PKCS #8 PEM. It is `None` unless the spec has `certificate: auto`, and while the
    /// document is sealed.
    #[must_use]
    pub fn acme_account_key(&self) -> Option<&Secret> {
        self.acme_account_key.as_ref()
    }

    /// Returns a short digest of the host names and the `acme` section, or `None` unless the spec has `certificate: auto`.
    #[must_use]
    pub fn acme_settings_digest(&self) -> Option<String> {
        if !self.spec.uses_acme() {
            return None;
        }
        Some(Sha256::digest(json!([self.spec.clients.hostnames, self.spec.acme]).to_string()).hex_prefix(8))
    }

    /// Creates or drops the account key, as the spec requires.
    pub(super) fn ensure_acme_account_key(&mut self) {
        if !self.spec.uses_acme() {
            self.acme_account_key = None;
        } else if self.acme_account_key.is_none() {
            let key = generate_p256_key().ok();
            self.acme_account_key = key.map(|key| key.serialize_pem().into());
        }
    }

    /// Replaces the account key. The members would otherwise keep answering challenges for a former node's copy of it.
    pub(super) fn replace_acme_account_key(&mut self) {
        self.acme_account_key = None;
        self.ensure_acme_account_key();
    }
}
