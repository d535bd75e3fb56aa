//! Operator keys. They are nkeys of the operator type, so `nk -gen operator` also creates one.

use std::str::FromStr;

use forest_basics::secret::Secret;
use forest_basics::serde_as_text;
use nkeys::{KeyPair, KeyPairType};
use zeroize::Zeroizing;

use crate::keys::seal::{self, UnsealingKey};

/// Error returned for text that is not an operator key. It never contains the text, which may be a seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidOperatorKey {
    /// The text is not a public operator nkey.
    #[error("not a public operator key, which is 56 characters long and starts with O")]
    Public,
    /// The text is not the seed of an operator nkey.
    #[error("not the seed of an operator key, which is 58 characters long and starts with SO")]
    Seed,
}

/// The public key of an operator, with which nodes verify signed documents.
#[derive(Debug, Clone, PartialEq, Eq, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct OperatorPublicKey(String);

impl OperatorPublicKey {
    pub(crate) fn to_bytes(&self) -> Option<[u8; 32]> {
        Some(nkeys::from_public_key(&self.0).ok()?.1)
    }

    pub(crate) fn has_signed(&self, message: &[u8], signature: &[u8]) -> bool {
        KeyPair::from_public_key(&self.0).is_ok_and(|key| key.verify(message, signature).is_ok())
    }
}

impl FromStr for OperatorPublicKey {
    type Err = InvalidOperatorKey;

    fn from_str(text: &str) -> Result<Self, InvalidOperatorKey> {
        let is_valid = text.starts_with('O') && nkeys::from_public_key(text).is_ok();
        if !is_valid {
            return Err(InvalidOperatorKey::Public);
        }
        Ok(Self(text.to_owned()))
    }
}

serde_as_text! { OperatorPublicKey }

/// The private key of an operator. It never leaves the operator's machine, and `Debug` shows only the public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorKey {
    seed: Secret,
    public_key: OperatorPublicKey,
}

impl OperatorKey {
    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if the key's seed cannot be encoded.
    pub fn generate() -> Result<Self, InvalidOperatorKey> {
        let pair = KeyPair::new_operator();
        let seed = pair.seed().map_err(|_| InvalidOperatorKey::Seed)?.into();
        Ok(Self { seed, public_key: OperatorPublicKey(pair.public_key()) })
    }

    /// Returns the seed, from which the key can be parsed again.
    #[must_use]
    pub fn seed(&self) -> &Secret {
        &self.seed
    }

    /// Returns the public key.
    #[must_use]
    pub fn public_key(&self) -> &OperatorPublicKey {
        &self.public_key
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        KeyPair::from_seed(self.seed.expose()).and_then(|pair| pair.sign(message)).ok()
    }
}

impl UnsealingKey for OperatorKey {
    fn age_identity(&self) -> Option<Secret> {
        seal::identity_of(&Zeroizing::new(nkeys::decode_seed(self.seed.expose()).ok()?.1))
    }
}

impl FromStr for OperatorKey {
    type Err = InvalidOperatorKey;

    fn from_str(seed: &str) -> Result<Self, InvalidOperatorKey> {
        let pair = KeyPair::from_seed(seed).ok().filter(|pair| pair.key_pair_type() == KeyPairType::Operator);
        let public_key = OperatorPublicKey(pair.ok_or(InvalidOperatorKey::Seed)?.public_key());
        Ok(Self { seed: seed.into(), public_key })
    }
}
