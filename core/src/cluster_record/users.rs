//! External clients: the users that may connect, and the networks that they may connect from. A user is identified by a
//! public nkey. The seed stays with the user and is never stored here.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

use crate::binary::Sha256;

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
    /// Subjects that the user may publish to.
    publish: Vec<String>,
    /// Subjects that the user may subscribe to, in addition to its own inbox.
    subscribe: Vec<String>,
    /// Inbox prefixes, such as `_INBOX`, below which the user may publish replies.
    respond: Vec<String>,
}

impl UserPermissions {
    /// Returns the user's subject allow lists, or `None` for an unrestricted user.
    #[must_use]
    pub fn allow_lists(&self) -> Option<&SubjectAllowLists> {
        match self {
            Self::Unrestricted => None,
            Self::Limited(lists) => Some(lists),
        }
    }

    /// Returns the form of the permissions that is stored on the share and printed by `morpheus user`.
    #[must_use]
    pub fn listing(&self) -> UserPermissionsListing {
        let lists = self.allow_lists().cloned().unwrap_or_default();
        UserPermissionsListing {
            unrestricted: *self == Self::Unrestricted,
            publish: lists.publish.iter().map(|subject| subject.as_str().to_owned()).collect(),
            subscribe: lists.subscribe.iter().map(|subject| subject.as_str().to_owned()).collect(),
            respond: lists.respond.iter().map(|inbox| inbox.as_str().to_owned()).collect(),
        }
    }

    /// Parses a user's permissions in the form of [`Self::listing`]. A missing key grants nothing, so a damaged entry
    /// never gains permissions.
    fn from_json(entry: &Value) -> Option<Self> {
        let lists = SubjectAllowLists {
            publish: parse_list(&entry["publish"])?,
            subscribe: parse_list(&entry["subscribe"])?,
            respond: parse_list(&entry["respond"])?,
        };
        match entry["unrestricted"] {
            Value::Null | Value::Bool(false) => Some(Self::Limited(lists)),
            Value::Bool(true) if lists == SubjectAllowLists::default() => Some(Self::Unrestricted),
            _ => None,
        }
    }
}

/// Parses an array of strings. Null is an empty list, and any invalid item makes the result `None`.
fn parse_list<T: FromStr>(list: &Value) -> Option<Vec<T>> {
    if list.is_null() {
        return Some(Vec::new());
    }
    list.as_array()?.iter().map(|item| item.as_str()?.parse().ok()).collect()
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
            UserPermissions::Unrestricted => InboxPrefix(DEFAULT_INBOX.to_owned()),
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
}

impl ExternalClientSettings {
    /// Returns a short digest of the users, including their keys and permissions.
    #[must_use]
    pub fn digest(&self) -> String {
        Sha256::digest(users_to_json(&self.users).to_string()).hex_prefix(8)
    }

    /// Returns the user called `name`.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&ExternalNatsUser> {
        self.users.iter().find(|user| user.name.as_str() == name)
    }

    /// Adds `user`, replacing any user with the same name.
    pub fn set_user(&mut self, user: ExternalNatsUser) {
        self.remove_user(user.name.as_str());
        self.users.push(user);
        self.users.sort_by(|one, other| one.name.cmp(&other.name));
    }

    /// Removes the user called `name`, if there is one.
    pub fn remove_user(&mut self, name: &str) {
        self.users.retain(|user| user.name.as_str() != name);
    }

    /// Parses the form that [`Self::to_json`] writes. Returns `None` if any part is invalid.
    pub(crate) fn from_json(json: &Value) -> Option<Self> {
        let from = if json["from"].is_null() { None } else { Some(parse_list(&json["from"])?) };
        let mut clients = Self { users: Vec::new(), from };
        for entry in json["users"].as_object()? {
            // A server identifies a user by its key, so a duplicate key is invalid.
            let user =
                parse_user(entry).filter(|user| clients.users.iter().all(|other| other.key != user.key))?;
            clients.set_user(user);
        }
        Some(clients)
    }

    /// Returns the form that is stored in the signed document.
    pub(crate) fn to_json(&self) -> Value {
        json!({"users": users_to_json(&self.users), "from": self.from})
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

fn parse_user((name, value): (&String, &Value)) -> Option<ExternalNatsUser> {
    let permissions = UserPermissions::from_json(value)?;
    Some(ExternalNatsUser {
        name: name.parse().ok()?,
        key: value.get("nkey")?.as_str()?.parse().ok()?,
        permissions,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NKEY: &str = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4";

    fn key() -> String {
        nkeys::KeyPair::new_user().public_key()
    }

    fn user(name: &str, publish: &[&str]) -> ExternalNatsUser {
        let publish = publish.iter().map(|subject| subject.parse().unwrap()).collect();
        let permissions =
            UserPermissions::Limited(SubjectAllowLists { publish, ..SubjectAllowLists::default() });
        ExternalNatsUser { name: name.parse().unwrap(), key: NKEY.parse().unwrap(), permissions }
    }

    #[test]
    fn nats_users_are_added_replaced_and_removed_and_survive_a_round_trip_through_json() {
        let shop = ExternalNatsUser { key: key().parse().unwrap(), ..user("shop", &["orders.>"]) };
        let app = user("app", &[]);
        let mut clients =
            ExternalClientSettings { users: Vec::new(), from: Some(vec!["10.0.0.0/8".to_owned()]) };
        clients.set_user(shop.clone());
        clients.set_user(app.clone());
        assert_eq!(clients.users, [app, shop.clone()]);
        assert_eq!(ExternalClientSettings::from_json(&clients.to_json()), Some(clients.clone()));
        let digest = clients.digest();
        clients.set_user(user("app", &["a"]));
        assert_ne!(clients.digest(), digest);
        clients.remove_user("app");
        assert_eq!(clients.users, [shop]);
    }

    #[test]
    fn malformed_nats_user_or_allowed_network_settings_are_rejected() {
        let parse = |users: &Value| ExternalClientSettings::from_json(&json!({"users": users}));
        let valid = json!({"nkey": NKEY});
        assert_eq!(parse(&json!({"app": valid})).unwrap().users, [user("app", &[])]);
        assert_eq!(ExternalClientSettings::from_json(&json!({"users": {}, "from": "everywhere"})), None);
        for invalid in [
            json!({"a b": valid}),
            json!({"app": {"nkey": "SU"}}),
            json!({"app": {"nkey": NKEY.replace("UDX", "UDY")}}),
            json!({"app": {"nkey": NKEY, "publish": ["a b"]}}),
            json!({"app": {"nkey": NKEY, "subscribe": "all"}}),
            json!({"app": {"nkey": NKEY, "publish": ["a.>.b"]}}),
            json!({"app": {"nkey": NKEY, "respond": ["$JS.API"]}}),
            json!({"app": {"nkey": NKEY, "unrestricted": "false"}}),
            json!({"app": {"nkey": NKEY, "unrestricted": true, "publish": ["a"]}}),
            json!({"app": valid, "copy": valid}),
            json!(["app"]),
        ] {
            assert_eq!(parse(&invalid), None, "{invalid}");
        }
    }

    #[test]
    fn nats_user_permissions_survive_a_round_trip_through_json() {
        let responder =
            SubjectAllowLists { respond: vec!["_INBOX".parse().unwrap()], ..SubjectAllowLists::default() };
        for permissions in [
            UserPermissions::Unrestricted,
            UserPermissions::Limited(SubjectAllowLists::default()),
            UserPermissions::Limited(responder),
        ] {
            assert_eq!(UserPermissions::from_json(&json!(permissions.listing())), Some(permissions));
        }
    }

    #[test]
    fn nats_user_with_a_misspelled_publish_key_gets_no_permissions() {
        let permissions = UserPermissions::from_json(&json!({"nkey": NKEY, "pubilsh": ["orders.>"]}));
        assert_eq!(permissions, Some(UserPermissions::Limited(SubjectAllowLists::default())));
    }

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
