//! Forest and node ids that are valid by construction.
//!
//! Ids become file names, NATS server names, labels and command arguments, so anything but plain characters is rejected
//! at parse time.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;

use crate::serde_as_text;

/// Maximum id length in bytes. A node id is used as a DNS label, which has this limit.
pub const MAX_ID_LEN: usize = 63;

/// Error returned for a string that is not a valid forest or node id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidIdError {
    /// The id is empty.
    #[error("an id cannot be empty")]
    Empty,
    /// The id is longer than 63 bytes.
    #[error("`{0}` is {len} characters long, but the limit for an id is {MAX_ID_LEN}", len = .0.chars().count())]
    TooLong(String),
    /// The id has a character outside `[a-z0-9-]`, or a hyphen at either end.
    #[error("`{id}` is not a valid id: {found} at position {position}; use only a-z, 0-9 and inner hyphens")]
    InvalidCharacter {
        /// The rejected id.
        id: String,
        /// A description of the offending character in the invalid id.
        found: String,
        /// The offending character's position in the id, starting at 1.
        position: usize,
    },
}

fn validate_id(text: &str) -> Result<(), InvalidIdError> {
    if text.is_empty() {
        return Err(InvalidIdError::Empty);
    }

    let length = text.chars().count();
    for (index, c) in text.chars().enumerate() {
        let position = index + 1;
        let found = match c {
            'a'..='z' | '0'..='9' => continue,
            '-' if position == 1 => "a leading hyphen".to_owned(),
            '-' if position == length => "a trailing hyphen".to_owned(),
            '-' => continue,
            'A'..='Z' => format!("the capital letter `{c}`"),
            c => format!("the character {c:?}"),
        };
        return Err(InvalidIdError::InvalidCharacter { id: text.to_owned(), found, position });
    }

    if text.len() > MAX_ID_LEN {
        return Err(InvalidIdError::TooLong(text.to_owned()));
    }
    Ok(())
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, JsonSchema)]
        #[schemars(extend("pattern" = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"))]
        pub struct $name(String);

        impl $name {
            /// Returns the id as a string slice.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = InvalidIdError;
            fn from_str(text: &str) -> Result<Self, InvalidIdError> {
                validate_id(text).map(|()| Self(text.to_owned()))
            }
        }

        serde_as_text! { $name }

        impl From<$name> for String {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

id! {
    /// The name of a forest, which is one NATS cluster.
    ForestId
}

id! {
    /// The name of a node, unique in its forest. It is also the NATS `server_name`, so it never changes.
    NodeId
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn node_id_parse_error_names_the_problem_and_its_position() {
        let err = |text: &str| text.parse::<NodeId>().unwrap_err().to_string();
        assert_eq!(err(""), "an id cannot be empty");
        assert!(err("Grove").contains("the capital letter `G` at position 1"));
        assert!(err("grove-").contains("a trailing hyphen at position 6"));
        assert!(err("grove/../x").contains("'/' at position 6"));
        assert!(err(&"a".repeat(64)).contains("64 characters long"));
    }

    proptest! {
        #[test]
        fn every_lowercase_dns_label_is_accepted_as_a_node_id(id in "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?") {
            prop_assert_eq!(id.parse::<NodeId>().map(String::from), Ok(id));
        }

        #[test]
        fn every_accepted_forest_id_is_a_valid_dns_label(text in "\\PC{0,70}") {
            if let Ok(id) = text.parse::<ForestId>() {
                let id = id.as_str();
                prop_assert!(!id.is_empty() && id.len() <= MAX_ID_LEN);
                prop_assert!(id.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'));
                prop_assert!(!id.starts_with('-') && !id.ends_with('-'));
            }
        }
    }
}
