//! User names, subjects, inbox prefixes and public nkeys that are valid by construction.

use std::fmt;
use std::str::FromStr;

use forest_basics::serde_as_text;

/// Prefix of the server tag that every node has and the witness lacks. Streams are placed with one replica per tag.
pub const NODE_TAG_PREFIX: &str = "node:";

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
        if !is_valid {
            return Err(InvalidUserField("a user name must be 1 to 64 letters, digits, - and _"));
        }
        Ok(Self(text.to_owned()))
    }
}

impl FromStr for NatsSubject {
    type Err = InvalidUserField;

    fn from_str(text: &str) -> Result<Self, InvalidUserField> {
        if text.len() > MAX_SUBJECT_LEN {
            return Err(InvalidUserField("a subject can have at most 256 bytes"));
        }

        if text.contains("{{") && text.contains(' ') {
            return Err(InvalidUserField(
                "a subject must be written out, because nothing fills in a template here",
            ));
        }

        let tokens: Vec<_> = text.split('.').collect();
        let is_token =
            |token: &str| !token.is_empty() && token.chars().all(|c| !c.is_whitespace() && !c.is_control());
        let is_valid = tokens.iter().all(|token| is_token(token));
        let is_wildcard_last =
            tokens.iter().position(|token| *token == ">").is_none_or(|index| index + 1 == tokens.len());
        if !is_valid || !is_wildcard_last {
            return Err(InvalidUserField(
                "a subject must be dot-separated tokens, such as orders.new; * matches one token, and a \
                 final > matches the rest",
            ));
        }
        Ok(Self(text.to_owned()))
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
        if !is_inbox || !is_literal {
            return Err(InvalidUserField(
                "an inbox prefix is _INBOX, _INBOX_NAME or a subject below them, without wildcards; allow \
                 other reply subjects under `publish`",
            ));
        }
        Ok(Self(prefix.to_owned()))
    }
}

impl InboxPrefix {
    /// Returns the prefix that all clients use by default.
    pub(crate) fn shared() -> Self {
        Self(DEFAULT_INBOX.to_owned())
    }

    /// Returns the prefix that belongs to `user` alone.
    pub(crate) fn of_user(user: &NatsUserName) -> Self {
        Self(format!("{DEFAULT_INBOX}_{user}"))
    }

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
        if text.starts_with("SU") {
            return Err(InvalidUserField(
                "is a secret seed; write its public key, which starts with U, and replace the seed",
            ));
        }
        let is_valid = text.starts_with(USER_NKEY_PREFIX) && nkeys::from_public_key(text).is_ok();
        if !is_valid {
            return Err(InvalidUserField("not a valid public user nkey"));
        }
        Ok(Self(text.to_owned()))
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

        serde_as_text! { $name }
    )*};
}

text! { NatsUserName NatsSubject InboxPrefix PublicNkey }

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
