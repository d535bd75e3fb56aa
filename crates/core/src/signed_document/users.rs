//! The accounts and users of a signed document. The spec says what each user may do, and the document adds the
//! credentials that the spec leaves out.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::binary::Sha256;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{ClosedPorts, ForestDocument};
use crate::keys::ca::SuppliedCertificate;
use crate::nats::names::{InboxPrefix, NatsUserName, PublicNkey};
use crate::spec::{
    ANY_NETWORK, AccountSpec, ClientProtocol, ForestSpec, PortSpec, SubjectPermissions, UserSpec,
};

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

/// The NATS user of a client outside the forest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExternalNatsUser {
    /// The user name, which is unique across all accounts.
    pub name: NatsUserName,
    /// The account under which the spec lists the user.
    pub account: String,
    /// The user's section of the spec.
    pub spec: UserSpec,
    /// The credentials that the spec leaves out.
    pub credentials: UserCredentials,
}

impl ExternalNatsUser {
    /// Returns the public keys with which the user may log in.
    pub fn keys(&self) -> impl Iterator<Item = &PublicNkey> {
        self.spec.keys.iter().chain(&self.credentials.generated_key)
    }

    /// Returns the prefix of the subjects on which the user receives replies. A limited user has its own prefix,
    /// because a subscription to `_INBOX.>` would also receive the replies to other clients.
    #[must_use]
    pub fn inbox(&self) -> InboxPrefix {
        if self.spec.is_limited() { InboxPrefix::of_user(&self.name) } else { InboxPrefix::shared() }
    }

    /// Returns the subjects that the user may use, or `None` if it is not limited.
    #[must_use]
    pub fn subject_permissions(&self) -> Option<SubjectPermissions> {
        self.spec.subject_permissions(&self.inbox())
    }
}

/// The settings for all NATS clients outside the forest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExternalClientSettings {
    /// The NATS users of external clients, sorted by name.
    pub users: Vec<ExternalNatsUser>,
    /// The networks from which external clients may connect, or `None` to allow any source.
    pub from: Option<Vec<String>>,
    /// The DNS names and addresses under which clients reach the forest. If empty, they use the nodes' addresses.
    pub hostnames: Vec<String>,
    /// The port of each protocol that is accepted in addition to NATS over TLS.
    pub listeners: BTreeMap<ClientProtocol, u16>,
    /// Whether the WebSocket listener has no TLS.
    pub websocket_no_tls: bool,
    /// The certificate that clients see, or `None` for those of the forest's CA.
    pub certificate: Option<SuppliedCertificate>,
}

impl ExternalClientSettings {
    /// Returns a short digest of what an ingress server loads: the users, the listeners and the certificate.
    #[must_use]
    pub fn digest(&self) -> String {
        let chain = self.certificate.as_ref().map(|certificate| &certificate.chain);
        let loaded = json!([self.users, self.hostnames, self.listeners, self.websocket_no_tls, chain]);
        Sha256::digest(loaded.to_string()).hex_prefix(8)
    }

    /// Returns whether `protocol` is enabled.
    #[must_use]
    pub fn accepts(&self, protocol: ClientProtocol) -> bool {
        self.listeners.contains_key(&protocol)
    }

    /// Returns whether `user` can log in over `protocol`.
    #[must_use]
    pub fn admits(&self, user: &ExternalNatsUser, protocol: ClientProtocol) -> bool {
        self.accepts(protocol) && user.spec.may_use(protocol.into())
    }

    /// Returns whether an ingress server that has loaded these settings must restart in order to enforce `desired`.
    ///
    /// A reload cannot add, move or remove a listener. It also authorizes only clients again, so a connected leaf node
    /// would keep the access that its user has lost (measured with 2.12.8 and 2.15.1).
    #[must_use]
    pub fn requires_restart_for(&self, desired: &Self) -> bool {
        let is_changed_leaf_user = |user: &ExternalNatsUser| {
            self.admits(user, ClientProtocol::LeafNodes) && !desired.users.contains(user)
        };
        self.listeners != desired.listeners
            || self.websocket_no_tls != desired.websocket_no_tls
            || self.users.iter().any(is_changed_leaf_user)
    }

    /// Returns the user called `name`.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&ExternalNatsUser> {
        self.users.iter().find(|user| user.name.as_str() == name)
    }
}

impl ForestDocument {
    /// Returns whether external clients verify the servers with the forest's CA.
    #[must_use]
    pub fn is_ca_used_by_clients(&self) -> bool {
        let clients = self.clients();
        let has_clients =
            !clients.users.is_empty() || self.spec.ports.values().any(PortSpec::presents_client_certificate);
        has_clients && clients.certificate.is_none()
    }

    /// Returns a short digest of the TLS ports, their targets, the host names and the supplied certificate, or `None`
    /// without a TLS port.
    #[must_use]
    pub fn tls_ports_digest(&self) -> Option<String> {
        if !self.spec.has_tls_ports() {
            return None;
        }

        let entries = self.spec.ports.values();
        let targets: BTreeMap<u16, _> =
            entries.filter_map(|entry| Some((entry.tls_port?, (entry.port, entry.certificate)))).collect();
        let chain = self.supplied_certificate.as_ref().map(|certificate| &certificate.chain);
        let served = json!([targets, self.spec.clients.hostnames, chain]);
        Some(Sha256::digest(served.to_string()).hex_prefix(8))
    }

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
    /// A forest that is being recreated has no quotas yet, because a server restores nothing that exceeds them.
    #[must_use]
    pub fn server_accounts(&self) -> BTreeMap<String, Map<String, Value>> {
        let retired =
            self.retired_accounts.iter().map(|name| (name.clone(), AccountSpec::default().server_options()));
        let declared = self.spec.all_accounts().map(|(name, account)| match self.closed_ports() {
            ClosedPorts::All => (name.to_owned(), account.without_quotas().server_options()),
            ClosedPorts::None | ClosedPorts::Mqtt => (name.to_owned(), account.server_options()),
        });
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
        self.ensure_acme_account_key();
    }

    /// Returns whether every user has credentials, and keys of its own, because a server identifies a user by its key.
    pub(super) fn has_valid_users(&self) -> bool {
        let users = self.clients().users;
        if !self.spec.users().into_keys().eq(self.user_credentials.keys()) {
            return false;
        }

        let mut keys = BTreeSet::new();
        for key in users.iter().flat_map(ExternalNatsUser::keys) {
            if !keys.insert(key.as_str()) {
                return false;
            }
        }
        true
    }
}
