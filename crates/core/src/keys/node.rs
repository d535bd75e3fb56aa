//! The keys of one node. They are created together, stay the same for the node's life, and are never on the share.
//!
//! | Key | Type | Read by | Purpose |
//! | --- | --- | --- | --- |
//! | Identity key | Ed25519 | The agent | Signs statements, unseals secrets, and authenticates the agent and its tunnel |
//! | Issuer key | P-256 | The agent | Signs the node's certificates, as the key of its intermediate CA |
//! | Route key | P-256 | The servers too | Is the key in those certificates, which the other servers pin |
//!
//! External clients see the last two, and browsers accept no Ed25519 key in a certificate chain.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bech32::{Bech32m, Hrp};
use forest_basics::secret::Secret;
use forest_basics::serde_as_text;
use nkeys::KeyPairType;
use rcgen::{KeyPair, PublicKeyData as _};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use crate::keys::generate_p256_key;
use crate::keys::seal::{self, UnsealingKey};
use crate::nats::account::SYSTEM_ACCOUNT;

/// The name of the file in the agent's `state_dir` that holds [`NodeKey::to_secret`], with mode 0600.
pub const NODE_KEY_FILE: &str = "node.key";

const PUBLIC_KEY_PREFIX: Hrp = Hrp::parse_unchecked("node");
/// Length of the public identity key, which is an nkey.
const NKEY_LEN: usize = 56;
/// The DER bytes that precede an Ed25519 seed in PKCS #8 (RFC 8410, section 7).
const ED25519_PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// The DER bytes that precede an Ed25519 public key in a `SubjectPublicKeyInfo` (RFC 8410, section 4).
const ED25519_SPKI_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// Error returned for text that is not a node's key. It never contains the text, which may be a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidNodeKey {
    /// The text is not a public key.
    #[error("not the public key of a node")]
    Public,
    /// The text is not the content of a key file.
    #[error("not the private key of a node")]
    Private,
}

/// The public halves of a node's keys. It is written as one word with checksums: the identity key as a server nkey, a
/// dot, and the other two in Bech32m.
#[derive(Clone, PartialEq, Eq)]
pub struct NodePublicKey {
    identity: String,
    identity_bytes: [u8; 32],
    route_pin: [u8; 32],
    /// An uncompressed point.
    issuer: [u8; 65],
}

impl NodePublicKey {
    /// Returns the identity key as an nkey, which starts with `N`.
    #[must_use]
    pub fn identity(&self) -> &str {
        &self.identity
    }

    /// Returns the identity key as the DER `SubjectPublicKeyInfo` that the agent's TLS certificate must have.
    #[must_use]
    pub fn identity_spki(&self) -> Vec<u8> {
        [ED25519_SPKI_PREFIX, &self.identity_bytes].concat()
    }

    /// Returns the route key as an item of nats-server's `pinned_certs`: the SHA-256 of its `SubjectPublicKeyInfo`.
    #[must_use]
    pub fn route_pin(&self) -> String {
        const_hex::encode(self.route_pin)
    }

    /// Returns the identity key as a WireGuard public key in base64, or `None` if it is no usable point. It is converted
    /// rather than derived with a hash, so that the signed document alone says who may be a peer.
    #[must_use]
    pub fn wireguard_key(&self) -> Option<String> {
        Some(BASE64_STANDARD.encode(seal::x25519_public_key(self.identity_bytes)?))
    }

    /// Returns a digest of all three keys in 32 hexadecimal digits, for people to compare.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        const_hex::encode(&Sha256::digest(self.to_string())[..16])
    }

    /// Returns whether any of the three keys is also part of `other`.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.identity_bytes == other.identity_bytes
            || self.route_pin == other.route_pin
            || self.issuer == other.issuer
    }

    pub(crate) fn identity_bytes(&self) -> [u8; 32] {
        self.identity_bytes
    }

    pub(crate) fn issuer_point(&self) -> &[u8] {
        &self.issuer
    }

    fn from_parts(identity: &str, route_pin: &[u8], issuer: &[u8]) -> Option<Self> {
        if identity.len() != NKEY_LEN || !identity.starts_with('N') {
            return None;
        }
        Some(Self {
            identity: identity.to_owned(),
            identity_bytes: nkeys::from_public_key(identity).ok()?.1,
            route_pin: route_pin.try_into().ok()?,
            issuer: issuer.try_into().ok()?,
        })
    }
}

impl fmt::Display for NodePublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.", self.identity)?;
        let bytes = [&self.route_pin[..], &self.issuer].concat();
        bech32::encode_to_fmt::<Bech32m, _>(f, PUBLIC_KEY_PREFIX, &bytes).map_err(|_| fmt::Error)
    }
}

impl fmt::Debug for NodePublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodePublicKey").field(&self.identity).finish()
    }
}

impl FromStr for NodePublicKey {
    type Err = InvalidNodeKey;

    fn from_str(text: &str) -> Result<Self, InvalidNodeKey> {
        let parse = || {
            let (identity, rest) = text.split_once('.')?;
            let (_, bytes) = bech32::decode(rest).ok().filter(|(prefix, _)| *prefix == PUBLIC_KEY_PREFIX)?;
            let (route_pin, issuer) = bytes.split_at_checked(32)?;
            Self::from_parts(identity, route_pin, issuer)
        };
        parse().ok_or(InvalidNodeKey::Public)
    }
}

serde_as_text! { NodePublicKey }

/// The private keys of a node. Clones share one copy, and `Debug` shows only the public key.
#[derive(Clone)]
pub struct NodeKey(Arc<KeyMaterial>);

struct KeyMaterial {
    text: Secret,
    seed: Zeroizing<[u8; 32]>,
    identity: nkeys::KeyPair,
    route: KeyPair,
    issuer: KeyPair,
    public_key: NodePublicKey,
}

/// The nkey with which an agent logs in to an account of one of its servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountNkey {
    /// The public key, which starts with `U`.
    pub public_key: String,
    /// The seed, which starts with `SU`.
    pub seed: Secret,
}

impl NodeKey {
    /// Generates random keys.
    ///
    /// # Errors
    /// Fails if no randomness is available.
    pub fn generate() -> Result<Self, InvalidNodeKey> {
        let ecdsa_key = || Some(BASE64_STANDARD.encode(generate_p256_key().ok()?.serialized_der()));
        let text = || Some([nkeys::KeyPair::new_server().seed().ok()?, ecdsa_key()?, ecdsa_key()?].join("."));
        Secret::from(text().ok_or(InvalidNodeKey::Private)?).expose().parse()
    }

    /// Returns the keys as one word: the identity's seed, and the route and issuer keys as PKCS #8 in base64.
    #[must_use]
    pub fn to_secret(&self) -> Secret {
        self.0.text.clone()
    }

    /// Returns the public key.
    #[must_use]
    pub fn public_key(&self) -> &NodePublicKey {
        &self.0.public_key
    }

    /// Derives the agent's nkey for `account` on this node's server whose client port is `port`.
    ///
    /// A login signs a nonce that the server chooses, so it must not use the identity key itself. Each port has its own
    /// key, because a process that occupies the port of a stopped engine could pass on a nonce of the witness.
    #[must_use]
    pub fn account_nkey(&self, account: &str, port: u16) -> AccountNkey {
        let purpose = if account == SYSTEM_ACCOUNT {
            "system account".to_owned()
        } else {
            format!("account {account}")
        };
        let hasher =
            Sha256::new_with_prefix(format!("forest {purpose} nkey")).chain_update(port.to_be_bytes());
        let digest = hasher.chain_update(self.0.seed.as_slice()).finalize();
        // Any 32 bytes are a valid Ed25519 seed, so neither call fails. A server would reject an empty key.
        let keys = nkeys::KeyPair::new_from_raw(KeyPairType::User, digest.into())
            .and_then(|pair| Ok((pair.public_key(), pair.seed()?)));
        let (public_key, seed) = keys.unwrap_or_default();
        AccountNkey { public_key, seed: seed.into() }
    }

    /// Returns the route key as PEM, which is all that the servers get.
    #[must_use]
    pub fn route_key_pem(&self) -> Secret {
        self.0.route.serialize_pem().into()
    }

    /// Returns the private half of [`NodePublicKey::wireguard_key`]. It is as secret as the identity key.
    #[must_use]
    pub fn wireguard_key(&self) -> Secret {
        BASE64_STANDARD.encode(seal::x25519_secret(&self.0.seed)).into()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        self.0.identity.sign(message).ok()
    }

    pub(crate) fn route_key(&self) -> &KeyPair {
        &self.0.route
    }

    pub(crate) fn issuer_key(&self) -> &KeyPair {
        &self.0.issuer
    }

    pub(crate) fn identity_key(&self) -> Result<KeyPair, rcgen::Error> {
        KeyPair::try_from([ED25519_PKCS8_PREFIX, self.0.seed.as_slice()].concat())
    }
}

impl FromStr for NodeKey {
    type Err = InvalidNodeKey;

    fn from_str(text: &str) -> Result<Self, InvalidNodeKey> {
        let text = text.trim();
        let ecdsa_key = |text: &str| KeyPair::try_from(BASE64_STANDARD.decode(text).ok()?).ok();
        let parse = || {
            let (seed, rest) = text.split_once('.')?;
            let (route, issuer) = rest.split_once('.')?;
            let identity = nkeys::KeyPair::from_seed(seed).ok()?;
            let seed = Zeroizing::new(nkeys::decode_seed(seed).ok()?.1);
            let route = ecdsa_key(route)?;
            let issuer = ecdsa_key(issuer)?;
            let route_pin = Sha256::digest(route.subject_public_key_info());
            let public_key =
                NodePublicKey::from_parts(&identity.public_key(), &route_pin, issuer.der_bytes())?;
            Some(KeyMaterial { text: text.into(), seed, identity, route, issuer, public_key })
        };
        parse().map(|material| Self(Arc::new(material))).ok_or(InvalidNodeKey::Private)
    }
}

impl UnsealingKey for NodeKey {
    fn age_identity(&self) -> Option<Secret> {
        seal::identity_of(&self.0.seed)
    }
}

impl PartialEq for NodeKey {
    fn eq(&self, other: &Self) -> bool {
        self.public_key() == other.public_key()
    }
}

impl Eq for NodeKey {}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NodeKey").field(self.public_key()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_keys_survive_as_text_and_a_truncated_or_private_key_is_no_public_key() {
        let key = NodeKey::generate().unwrap();
        let private = key.to_secret();
        let public = key.public_key().to_string();
        assert_eq!(format!("{}\n", private.expose()).parse(), Ok(key.clone()));
        assert_eq!(public.parse().as_ref(), Ok(key.public_key()));
        for text in [&public[..public.len() - 1], &public[1..], private.expose(), ""] {
            assert_eq!(text.parse::<NodePublicKey>(), Err(InvalidNodeKey::Public));
        }
        assert!(private.expose().split('.').all(|part| !format!("{key:?}").contains(part)));
        assert_eq!(key.identity_key().unwrap().subject_public_key_info(), key.public_key().identity_spki());
    }

    #[test]
    fn wireguard_keys_of_a_node_are_an_x25519_pair() {
        let key = NodeKey::generate().unwrap();
        let private = BASE64_STANDARD.decode(key.wireguard_key().expose()).unwrap();
        let public = curve25519_dalek::MontgomeryPoint::mul_base_clamped(private.try_into().unwrap());
        assert_eq!(key.public_key().wireguard_key(), Some(BASE64_STANDARD.encode(public.as_bytes())));
    }

    #[test]
    fn account_key_differs_by_node_account_and_port() {
        let [key, other] = [(); 2].map(|()| NodeKey::generate().unwrap());
        assert_ne!(key.account_nkey(SYSTEM_ACCOUNT, 4222), key.account_nkey("staging", 4222));
        assert_eq!(key.account_nkey(SYSTEM_ACCOUNT, 4222), key.account_nkey(SYSTEM_ACCOUNT, 4222));
        assert_ne!(key.account_nkey(SYSTEM_ACCOUNT, 4222), key.account_nkey(SYSTEM_ACCOUNT, 4223));
        assert_ne!(key.account_nkey(SYSTEM_ACCOUNT, 4222), other.account_nkey(SYSTEM_ACCOUNT, 4222));
    }
}
