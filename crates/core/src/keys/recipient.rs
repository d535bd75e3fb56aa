//! The public keys to which backups are encrypted.

#![expect(
    deprecated,
    reason = "age prefers post-quantum keys, which cannot be derived from an operator's public key"
)]

use std::str::FromStr;

use age::x25519;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;

use super::OperatorPublicKey;
use crate::keys::seal;

/// A public key to which backups are encrypted, written as `age1…`.
#[derive(Debug, Clone, PartialEq, Eq, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct BackupRecipient(pub(crate) x25519::Recipient);

impl BackupRecipient {
    pub(crate) fn of_operator(key: &OperatorPublicKey) -> Result<Self, Fault> {
        let recipient = key.to_bytes().and_then(seal::recipient_of).map(Self);
        recipient.ok_or_else(|| {
            Fault::new(Reason::BackupKey, format!("operator key {key} is not a valid Ed25519 key"))
        })
    }
}

impl FromStr for BackupRecipient {
    type Err = Fault;

    fn from_str(text: &str) -> Result<Self, Fault> {
        text.parse().map(Self).map_err(|_| {
            Fault::new(Reason::BackupKey, "not a public X25519 key of age, which starts with age1")
        })
    }
}
