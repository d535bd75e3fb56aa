//! The keys of operators and nodes, the certificates that they issue, and the encryption of secrets to them.
//!
//! The module reads no file, and does not know which keys to trust. The [signed document](crate::signed_document) decides that.

pub mod ca;
mod node;
mod operator;
mod recipient;
pub mod seal;

pub use node::{AccountNkey, InvalidNodeKey, NODE_KEY_FILE, NodeKey, NodePublicKey};
pub use operator::{InvalidOperatorKey, OperatorKey, OperatorPublicKey};
pub use recipient::BackupRecipient;
