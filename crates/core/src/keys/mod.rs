//! The keys that the spec and the signed document name.

mod operator;
mod recipient;

pub use operator::{InvalidOperatorKey, OperatorKey, OperatorPublicKey};
pub use recipient::BackupRecipient;
