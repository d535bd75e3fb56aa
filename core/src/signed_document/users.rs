//! The accounts and users of a signed document. The spec says what each user may do, and the document adds the
//! credentials that the spec leaves out.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{ClosedPorts, ForestDocument};
use crate::cluster_record::{ExternalClientSettings, ExternalNatsUser, PublicNkey};
use crate::spec::{ANY_NETWORK, AccountSpec, ClientProtocol, ForestSpec};

/// What the servers need in order to authenticate a user, besides the keys in the spec. It does not let anyone log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCredentials {
    /// The public nkey that morpheus has generated, or `None` if the spec names a login.
    #[serde(rename = "nkey")]
    pub generated_key: Option<PublicNkey>,
    /// The bcrypt hash of the MQTT password that is derived from the generated key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mqtt_password_hash: Option<String>,
    /// The bcrypt hash of the password that the spec refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_hash: Option<String>,
}

impl ForestDocument {
    /// Returns the external users that have their credentials, and the settings of the servers that accept them.
    #[must_use]
    pub fn clients(&self) -> ExternalClientSettings {
        let users = self.spec.users().into_iter().filter_map(|(name, (account, spec))| {
            let credentials = self.user_credentials.get(name)?.clone();
            Some(ExternalNatsUser {
                name: name.clone(),
                account: account.to_owned(),
                spec: spec.clone(),
                credentials,
            })
        });
        let clients = &self.spec.clients;
        ExternalClientSettings {
            users: users.collect(),
            from: clients.from.clone().filter(|networks| *networks != [ANY_NETWORK]),
            hostnames: clients.hostnames.clone(),
            listeners: clients.listeners(),
            websocket_no_tls: clients.websocket_no_tls,
            certificate: self.supplied_certificate.clone(),
        }
    }

    /// Returns the part of [`Self::clients`] that the servers accept now. An unfinished restore closes some ports.
    #[must_use]
    pub fn served_clients(&self) -> ExternalClientSettings {
        let mut clients = self.clients();
        match self.closed_ports() {
            ClosedPorts::None => {}
            ClosedPorts::Mqtt => _ = clients.listeners.remove(&ClientProtocol::Mqtt),
            ClosedPorts::All => clients.users.clear(),
        }
        clients
    }

    /// Returns the [server options](AccountSpec::server_options) of every account that the servers have, by name.
    #[must_use]
    pub fn server_accounts(&self) -> BTreeMap<String, Map<String, Value>> {
        let retired =
            self.retired_accounts.iter().map(|name| (name.clone(), AccountSpec::default().server_options()));
        let declared =
            self.spec.all_accounts().map(|(name, account)| (name.to_owned(), account.server_options()));
        retired.chain(declared).collect()
    }

    /// Replaces the spec. The accounts that it no longer has are retired, and a user loses the credentials that its
    /// login no longer needs.
    pub fn set_spec(&mut self, spec: ForestSpec) {
        self.retired_accounts.extend(self.spec.accounts.keys().cloned());
        self.retired_accounts.retain(|name| !spec.accounts.contains_key(name));
        let users = spec.users();
        self.user_credentials.retain(|name, credentials| {
            let Some((_, user)) = users.get(name) else { return false };
            credentials.password_hash.take_if(|_| user.password.is_none());
            user.has_generated_key() == credentials.generated_key.is_some()
        });
        for (name, _) in users.into_iter().filter(|(_, (_, user))| !user.has_generated_key()) {
            self.user_credentials.entry(name.clone()).or_default();
        }
        self.bucket_credentials.take_if(|_| spec.backup.as_ref().is_none_or(|backup| backup.to.is_none()));
        self.notify_variables.retain(|name, _| spec.notify.variables().any(|used| used == name));
        self.spec = spec;
    }

    /// Returns whether every user has credentials, and keys of its own, because a server identifies a user by its key.
    pub(super) fn has_valid_users(&self) -> bool {
        let users = self.clients().users;
        let mut keys = BTreeSet::new();
        self.spec.users().into_keys().eq(self.user_credentials.keys())
            && users.iter().flat_map(ExternalNatsUser::keys).all(|key| keys.insert(key.as_str()))
    }
}
