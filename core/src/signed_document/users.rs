//! The users of a signed document. The spec says what each may do, and the document adds how each logs in.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::ForestDocument;
use crate::cluster_record::{ExternalClientSettings, ExternalNatsUser, NatsUserName, PublicNkey};
use crate::spec::{ANY_NETWORK, ClientProtocol, UserSpec};

/// What the servers need in order to authenticate a user. It does not let anyone log in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCredentials {
    /// The public nkey that identifies the user.
    #[serde(rename = "nkey")]
    pub key: PublicNkey,
    /// The bcrypt hash of the user's MQTT password, or `None` if the user cannot log in over MQTT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mqtt_password_hash: Option<String>,
}

impl ForestDocument {
    /// Returns the external users with their keys, and the settings of the servers that accept them.
    #[must_use]
    pub fn clients(&self) -> ExternalClientSettings {
        let users = self.spec.users.iter().filter_map(|(name, user)| {
            let key = self.user_credentials.get(name)?.key.clone();
            Some(ExternalNatsUser { name: name.clone(), key, permissions: user.permissions() })
        });
        let from = self.spec.clients.from.clone().filter(|networks| *networks != [ANY_NETWORK]);
        let listeners = self.spec.clients.listeners();
        let mqtt_users =
            self.user_credentials.iter().filter(|_| listeners.contains_key(&ClientProtocol::Mqtt));
        let mqtt_password_hashes = mqtt_users
            .filter_map(|(name, user)| Some((name.clone(), user.mqtt_password_hash.clone()?)))
            .collect();
        ExternalClientSettings {
            users: users.collect(),
            from,
            hostnames: self.spec.clients.hostnames.clone(),
            listeners,
            mqtt_password_hashes,
            certificate: self.supplied_certificate.clone(),
        }
    }

    /// Adds `user`, replacing any user with the same name.
    pub fn set_user(&mut self, user: ExternalNatsUser) {
        let ExternalNatsUser { name, key, permissions } = user;
        self.spec.users.insert(name.clone(), UserSpec::from(&permissions));
        self.user_credentials.insert(name, UserCredentials { key, mqtt_password_hash: None });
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
