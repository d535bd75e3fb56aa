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
    ANY_NETWORK, AccountSpec, AcmeSpec, ClientProtocol, ForestSpec, PortCertificate, PortSpec,
    PrivatePortSpec, SubjectPermissions, UserSpec,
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
    /// The operator's own certificate, if clients see that.
    pub certificate: Option<SuppliedCertificate>,
    /// The CA of the nodes' automatic certificates, if clients see those.
    pub acme: Option<AcmeSpec>,
    /// The port for clients without TLS.
    pub private: Option<PrivatePortSpec>,
}

impl ExternalClientSettings {
    /// Returns a short digest of what an ingress server loads: the users, the listeners and the certificate.
    #[must_use]
    pub fn digest(&self) -> String {
        let chain = self.certificate.as_ref().map(|certificate| &certificate.chain);
        let mut loaded =
            json!([self.users, self.hostnames, self.listeners, self.websocket_no_tls, chain]).to_string();
        // Without these two, the digest is the one that the agents of release 0.2 report.
        loaded.extend(self.acme.as_ref().map(AcmeSpec::directory_url));
        loaded.extend(self.anonymous_login());
        Sha256::digest(loaded).hex_prefix(8)
    }

    /// Returns a short digest of the private port's settings, or `None` if it is closed.
    #[must_use]
    pub fn private_port_digest(&self) -> Option<String> {
        let private = self.private.as_ref().filter(|_| !self.users.is_empty())?;
        Some(Sha256::digest(json!(private).to_string()).hex_prefix(8))
    }

    /// Returns whether clients see a certificate from the forest's CA.
    #[must_use]
    pub fn uses_forest_ca(&self) -> bool {
        self.certificate.is_none() && self.acme.is_none()
    }

    /// Returns the CA of any other certificate, unless operating systems trust it.
    #[must_use]
    pub fn other_private_ca(&self) -> Option<&str> {
        match &self.acme {
            Some(acme) => acme.roots.as_deref(),
            None => self.certificate.as_ref()?.ca.as_deref(),
        }
    }

    /// Returns the name under which the servers know a client of the private port that has no login.
    #[must_use]
    pub fn anonymous_login(&self) -> Option<String> {
        self.private.as_ref()?.anonymous_login()
    }

    /// Returns the user as which such a client acts.
    #[must_use]
    pub fn anonymous_user(&self) -> Option<&ExternalNatsUser> {
        self.user(self.private.as_ref()?.no_auth_user.as_ref()?.as_str())
    }

    /// Returns the user that a server reports as `login`, which is a name or a public key.
    #[must_use]
    pub fn find_by_login(&self, login: &str) -> Option<&ExternalNatsUser> {
        if self.anonymous_login().is_some_and(|anonymous| anonymous == login) {
            return self.anonymous_user();
        }
        let has_key = |user: &&ExternalNatsUser| user.keys().any(|key| key.as_str() == login);
        self.user(login).or_else(|| self.users.iter().find(has_key))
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
        has_clients && clients.uses_forest_ca()
    }

    /// Returns a short digest of the TLS ports, their targets, the host names and the supplied certificate, or `None`
    /// without a TLS port.
    #[must_use]
    pub fn tls_ports_digest(&self) -> Option<String> {
        if !self.spec.has_tls_ports() {
            return None;
        }

        let mut targets = BTreeMap::new();
        for entry in self.spec.ports.values() {
            let certificate = self.spec.has_automatic_certificate(entry).then_some(PortCertificate::Auto);
            targets.extend(entry.tls_port.map(|tls_port| (tls_port, (entry.port, certificate))));
        }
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
            acme: clients.has_automatic_certificate().then(|| self.spec.acme.clone()),
            private: clients.private.clone(),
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
