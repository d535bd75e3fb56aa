//! The login that the private port gives to a client without one.
//!
//! It is derived from the node's key, so only this agent has it, and it works only on this node's ingress server. The
//! server's public listeners therefore admit no client without a login.

use forest_basics::secret::Secret;
use forest_core::keys::NodeKey;
use forest_core::signed_document::ExternalClientSettings;
use sha2::{Digest as _, Sha256};

/// The lowest cost that bcrypt allows. The password is random, so a higher one would only slow the server down.
const HASH_COST: u32 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnonymousLogin {
    pub name: String,
    pub password: Secret,
}

impl AnonymousLogin {
    /// Returns the login on the node with this `key`, if `clients` has a `no_auth_user`.
    pub fn of(clients: &ExternalClientSettings, key: &NodeKey) -> Option<Self> {
        let name = clients.anonymous_login()?;
        // No account has such a name.
        let password = key.account_nkey(&name, 0).seed;
        Some(Self { name, password })
    }

    /// Returns the bcrypt hash for the server. It is the same each time, so that the server is not reloaded.
    pub fn password_hash(&self) -> Option<String> {
        let password = self.password.expose();
        let salt = *Sha256::digest(password).first_chunk()?;
        Some(bcrypt::hash_with_salt(password, HASH_COST, salt).ok()?.to_string())
    }
}
