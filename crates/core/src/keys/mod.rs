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

/// Generates a P-256 key, as every certificate and ACME account of a forest has.
///
/// # Errors
/// Fails if no randomness is available.
pub fn generate_p256_key() -> Result<rcgen::KeyPair, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}
