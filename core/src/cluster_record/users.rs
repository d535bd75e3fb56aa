//! External clients: the users that may connect, and the networks that they may connect from. A user is identified by a
//! public nkey. The seed stays with the user and is never stored here.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

use crate::binary::Sha256;
use crate::ca::SuppliedCertificate;
use crate::spec::ClientProtocol;

/// The first character of a user's public nkey.
const USER_NKEY_PREFIX: char = 'U';
/// Maximum length of a user name, which becomes part of file names.
const MAX_NAME_LEN: usize = 64;
/// Maximum length of a subject, in bytes.
const MAX_SUBJECT_LEN: usize = 256;
/// Default inbox prefix of the NATS client libraries.
const DEFAULT_INBOX: &str = "_INBOX";

/// A user's name: letters, digits, `-` and `_`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NatsUserName(String);

/// A NATS subject: dot-separated tokens, where `*` matches one token and a final `>` matches the rest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NatsSubject(String);

/// Prefix of the subjects on which a client receives replies, such as `_INBOX` or `_INBOX_shop`.
///
/// The first token is `_INBOX` or starts with `_INBOX_`, and the prefix has no wildcards. It therefore never covers
/// `$JS.API`, `$SYS` or an application's subjects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxPrefix(String);

/// A user's public nkey.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicNkey(String);

/// Error returned for an invalid user name, subject, inbox prefix or public key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidUserField(&'static str);

impl FromStr for NatsUserName {
    type Err = InvalidUserField;

    fn from_str(text: &str) -> Result<Self, InvalidUserField> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let is_valid = (1..=MAX_NAME_LEN).contains(&text.len()) && text.bytes().all(is_allowed);
        is_valid
            .then(|| Self(text.to_owned()))
            .ok_or(InvalidUserField("a user name must be 1 to 64 letters, digits, - and _"))
    }
}

impl FromStr for NatsSubject {
    type Err = InvalidUserField;

    fn from_str(text: &str) -> Result<Self, InvalidUserField> {
        let tokens: Vec<_> = text.split('.').collect();
        let is_token =
            |token: &str| !token.is_empty() && token.chars().all(|c| !c.is_whitespace() && !c.is_control());
        let is_valid = text.len() <= MAX_SUBJECT_LEN && tokens.iter().all(|token| is_token(token));
        let is_wildcard_last =
            tokens.iter().position(|token| *token == ">").is_none_or(|index| index + 1 == tokens.len());
        (is_valid && is_wildcard_last).then(|| Self(text.to_owned())).ok_or(InvalidUserField(
            "a subject must be dot-separated tokens, such as orders.new; * matches one token, and a final > \
             matches the rest",
        ))
    }
}

impl NatsSubject {
    /// Returns `>`, which matches every subject.
    #[must_use]
    pub fn all() -> Self {
        Self(">".to_owned())
    }
}

impl FromStr for InboxPrefix {
    type Err = InvalidUserField;

    /// Parses an inbox prefix. A trailing `.>` is accepted and dropped.
    fn from_str(text: &str) -> Result<Self, InvalidUserField> {
        let prefix = text.strip_suffix(".>").unwrap_or(text);
        let suffix = prefix.strip_prefix(DEFAULT_INBOX);
        let is_inbox = suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(['.', '_']));
        let is_literal = prefix.parse::<NatsSubject>().is_ok() && !prefix.contains(['*', '>']);
        (is_inbox && is_literal).then(|| Self(prefix.to_owned())).ok_or(InvalidUserField(
            "an inbox prefix is _INBOX, _INBOX_NAME or a subject below them, without wildcards; allow other reply subjects \
             with --publish",
        ))
    }
}

impl InboxPrefix {
    /// Returns the wildcard subject that matches every inbox with this prefix, such as `_INBOX.>`.
    #[must_use]
    pub fn wildcard(&self) -> String {
        format!("{self}.>")
    }
}

impl FromStr for PublicNkey {
    type Err = InvalidUserField;

    /// Validates the public nkey, because one invalid key makes nats-server reject its whole configuration.
    fn from_str(text: &str) -> Result<Self, InvalidUserField> {
        let is_valid = text.starts_with(USER_NKEY_PREFIX) && nkeys::from_public_key(text).is_ok();
        is_valid.then(|| Self(text.to_owned())).ok_or(InvalidUserField("not a valid public user nkey"))
    }
}

macro_rules! text {
    ($($name:ident)*) => {$(
        impl $name {
            /// Returns the value as a string slice.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

text! { NatsUserName NatsSubject InboxPrefix PublicNkey }

/// A user's permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UserPermissions {
    /// The user may publish and subscribe to every subject, including the JetStream API.
    Unrestricted,
    /// The user may use only the listed subjects and its own inbox ([`ExternalNatsUser::inbox`]).
    Limited(SubjectAllowLists),
    /// The user belongs to the system account and may monitor the servers. It cannot use the applications' subjects.
    System,
}

/// The subjects that a NATS user with limited permissions may use. An empty list allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubjectAllowLists {
    /// Subjects that the user may publish to.
    pub publish: Vec<NatsSubject>,
    /// Subjects that the user may subscribe to.
    pub subscribe: Vec<NatsSubject>,
    /// Inboxes that the user may publish to, in order to answer requests.
    pub respond: Vec<InboxPrefix>,
}

/// What a user may do.
#[derive(Debug, Serialize, JsonSchema)]
pub struct UserPermissionsListing {
    /// If `true`, the user may use every subject and the lists are empty. If `false`, an empty list allows nothing.
    unrestricted: bool,
    /// If `true`, the user may only monitor the servers through the system account, and the lists are empty.
    system: bool,
    /// Subjects that the user may publish to.
    publish: Vec<String>,
    /// Subjects that the user may subscribe to, in addition to its own inbox.
    subscribe: Vec<String>,
    /// Inbox prefixes, such as `_INBOX`, below which the user may publish replies.
    respond: Vec<String>,
}

impl UserPermissions {
    /// Returns whether the user belongs to the system account.
    #[must_use]
    pub fn is_system(&self) -> bool {
        *self == Self::System
    }

    /// Returns the user's subject allow lists, or `None` for an unrestricted user or a system user.
    #[must_use]
    pub fn allow_lists(&self) -> Option<&SubjectAllowLists> {
        match self {
            Self::Unrestricted | Self::System => None,
            Self::Limited(lists) => Some(lists),
        }
    }

    /// Returns the form of the permissions that is printed by `morpheus user`.
    #[must_use]
    pub fn listing(&self) -> UserPermissionsListing {
        let lists = self.allow_lists().cloned().unwrap_or_default();
        UserPermissionsListing {
            unrestricted: *self == Self::Unrestricted,
            system: self.is_system(),
            publish: lists.publish.iter().map(|subject| subject.as_str().to_owned()).collect(),
            subscribe: lists.subscribe.iter().map(|subject| subject.as_str().to_owned()).collect(),
            respond: lists.respond.iter().map(|inbox| inbox.as_str().to_owned()).collect(),
        }
    }
}

/// The NATS user of a client outside the forest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalNatsUser {
    /// The user name.
    pub name: NatsUserName,
    /// The public nkey that identifies the user.
    pub key: PublicNkey,
    /// The user's permissions.
    pub permissions: UserPermissions,
}

impl ExternalNatsUser {
    /// Returns the prefix of the subjects on which the user receives replies. A limited user has its own prefix,
    /// because a subscription to `_INBOX.>` would also receive the replies to other clients.
    #[must_use]
    pub fn inbox(&self) -> InboxPrefix {
        match self.permissions {
            UserPermissions::Unrestricted | UserPermissions::System => InboxPrefix(DEFAULT_INBOX.to_owned()),
            UserPermissions::Limited(_) => InboxPrefix(format!("{DEFAULT_INBOX}_{}", self.name)),
        }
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
    /// The bcrypt hashes of the users' MQTT passwords. It is empty unless MQTT is enabled.
    pub mqtt_password_hashes: BTreeMap<NatsUserName, String>,
    /// The certificate that clients see, or `None` for those of the forest's CA.
    pub certificate: Option<SuppliedCertificate>,
}

impl ExternalClientSettings {
    /// Returns a short digest of what an ingress server loads: the users, the listeners and the certificate.
    #[must_use]
    pub fn digest(&self) -> String {
        let chain = self.certificate.as_ref().map(|certificate| &certificate.chain);
        let users = users_to_json(&self.users);
        let loaded = json!([users, self.mqtt_password_hashes, self.hostnames, self.listeners, chain]);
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
        let is_application = !user.permissions.is_system();
        let has_login = match protocol {
            ClientProtocol::WebSocket => true,
            ClientProtocol::Mqtt => is_application && self.mqtt_password_hashes.contains_key(&user.name),
            ClientProtocol::LeafNodes => is_application,
        };
        has_login && self.accepts(protocol)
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
        self.listeners != desired.listeners || self.users.iter().any(is_changed_leaf_user)
    }

    /// Returns the user called `name`.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&ExternalNatsUser> {
        self.users.iter().find(|user| user.name.as_str() == name)
    }
}

fn user_to_json(user: &ExternalNatsUser) -> Value {
    let mut entry = json!(user.permissions.listing());
    entry["nkey"] = user.key.as_str().into();
    entry
}

fn users_to_json(users: &[ExternalNatsUser]) -> Value {
    users.iter().map(|user| (user.name.to_string(), user_to_json(user))).collect::<Map<_, _>>().into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn reply_inbox_prefix_parser_accepts_inbox_subjects() {
        for (text, wildcard) in [
            ("_INBOX", "_INBOX.>"),
            ("_INBOX.>", "_INBOX.>"),
            ("_INBOX_shop", "_INBOX_shop.>"),
            ("_INBOX.billing", "_INBOX.billing.>"),
        ] {
            assert_eq!(text.parse::<InboxPrefix>().unwrap().wildcard(), wildcard);
        }
    }

    #[test]
    fn reply_inbox_prefix_parser_rejects_wildcards_and_non_inbox_subjects() {
        let wildcards = [">", "*", "*.>", "_INBOX.*", "_INBOX_*", "_INBOX.>.>"];
        let others = ["", "$JS.API", "$SYS", "$KV.a", "_R_", "orders", "_INBOXES", "_INBOX.", "_INBOX_a b"];
        for text in wildcards.into_iter().chain(others) {
            assert!(text.parse::<InboxPrefix>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn valid_subject_has_no_whitespace_and_no_leading_or_trailing_dot(text in "\\PC{0,20}") {
            if let Ok(subject) = text.parse::<NatsSubject>() {
                prop_assert_eq!(subject.as_str().split_whitespace().count(), 1);
                prop_assert!(!subject.as_str().starts_with('.') && !subject.as_str().ends_with('.'));
            }
        }
    }
}
