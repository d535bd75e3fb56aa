//! The users of a signed document. The spec says what each may do, and the document adds how each logs in.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ForestDocument;
use crate::cluster_record::{ExternalClientSettings, ExternalNatsUser, NatsUserName, PublicNkey};
use crate::spec::{ANY_NETWORK, UserSpec};

/// What the servers need in order to authenticate a user. It does not let anyone log in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCredentials {
    /// The public nkey that identifies the user.
    #[serde(rename = "nkey")]
    pub key: PublicNkey,
}

impl ForestDocument {
    /// Returns the external users with their keys, and the networks that they may connect from.
    #[must_use]
    pub fn clients(&self) -> ExternalClientSettings {
        let users = self.spec.users.iter().filter_map(|(name, user)| {
            let UserCredentials { key } = self.user_credentials.get(name)?.clone();
            Some(ExternalNatsUser { name: name.clone(), key, permissions: user.permissions() })
        });
        let from = self.spec.clients.from.clone().filter(|networks| *networks != [ANY_NETWORK]);
        ExternalClientSettings { users: users.collect(), from }
    }

    /// Adds `user`, replacing any user with the same name.
    pub fn set_user(&mut self, user: ExternalNatsUser) {
        let ExternalNatsUser { name, key, permissions } = user;
        self.spec.users.insert(name.clone(), UserSpec::from(&permissions));
        self.user_credentials.insert(name, UserCredentials { key });
    }

    /// Removes the users for which `is_kept` returns `false`.
    pub fn retain_users(&mut self, is_kept: impl Fn(&NatsUserName) -> bool) {
        self.spec.users.retain(|name, _| is_kept(name));
        self.user_credentials.retain(|name, _| is_kept(name));
    }

    /// Returns whether every user has a key of its own, because a server identifies a user by its key.
    pub(super) fn has_valid_users(&self) -> bool {
        let keys: BTreeSet<&str> = self.user_credentials.values().map(|user| user.key.as_str()).collect();
        self.spec.users.keys().eq(self.user_credentials.keys()) && keys.len() == self.spec.users.len()
    }
}
