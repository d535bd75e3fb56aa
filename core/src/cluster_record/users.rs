//! External clients: the users that may connect, and the networks that they may connect from. Only public keys and the
//! hashes of passwords are stored here.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::json;

use crate::binary::Sha256;
use crate::ca::SuppliedCertificate;
use crate::signed_document::UserCredentials;
use crate::spec::{ClientProtocol, SubjectPermissions, UserSpec};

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
             under `publish`",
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
        match self.spec.is_limited() {
            true => InboxPrefix(format!("{DEFAULT_INBOX}_{}", self.name)),
            false => InboxPrefix(DEFAULT_INBOX.to_owned()),
        }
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
