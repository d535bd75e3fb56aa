//! Encrypts secrets with [age](https://age-encryption.org/v1) to the keys of operators and nodes.
//!
//! Every signing key doubles as an age key, so there is no second secret to keep. The Ed25519 key is converted to
//! X25519, as age itself does for SSH keys (<https://eprint.iacr.org/2021/509> analyses this joint use).
#![expect(
    deprecated,
    reason = "age prefers post-quantum keys, which cannot be derived from an Ed25519 public key"
)]

use std::io::Write as _;

use age::x25519;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bech32::{Bech32, Hrp};
use curve25519_dalek::edwards::CompressedEdwardsY;
use forest_basics::secret::Secret;
use sha2::{Digest as _, Sha512};
use zeroize::Zeroizing;

use super::NodePublicKey;

const RECIPIENT_PREFIX: Hrp = Hrp::parse_unchecked("age");
const IDENTITY_PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");

/// A private key to which secrets can be sealed.
pub trait UnsealingKey {
    /// Returns the key as a line of an age identity file, or `None` if it cannot be converted.
    fn age_identity(&self) -> Option<Secret>;
}

/// Converts an Ed25519 public key. Returns `None` if it is not a usable point of the curve.
pub(crate) fn recipient_of(public_key: [u8; 32]) -> Option<x25519::Recipient> {
    bech32::encode::<Bech32>(RECIPIENT_PREFIX, &x25519_public_key(public_key)?).ok()?.parse().ok()
}

pub(super) fn x25519_public_key(ed25519: [u8; 32]) -> Option<[u8; 32]> {
    let point = CompressedEdwardsY(ed25519).decompress().filter(|point| !point.is_small_order())?;
    Some(point.to_montgomery().to_bytes())
}

/// Converts the seed of an Ed25519 key to a line of an age identity file.
pub(crate) fn identity_of(seed: &[u8; 32]) -> Option<Secret> {
    bech32::encode_upper::<Bech32>(IDENTITY_PREFIX, &x25519_secret(seed)).ok().map(Secret::from)
}

/// Returns the secret scalar of an Ed25519 key, which is the first half of its seed's hash (RFC 8032, section 5.1.5).
pub(super) fn x25519_secret(seed: &[u8; 32]) -> Zeroizing<Vec<u8>> {
    let hash: Zeroizing<[u8; 64]> = Zeroizing::new(Sha512::digest(seed).into());
    Zeroizing::new(hash[..32].to_vec())
}

/// Returns an age file in base64 that each of the Ed25519 `public_keys` and of the `age_keys` can read, or `None` if one
/// is unusable.
pub(crate) fn seal(text: &Secret, public_keys: &[[u8; 32]], age_keys: &[String]) -> Option<String> {
    seal_bytes(text.expose().as_bytes(), public_keys, age_keys).map(|file| BASE64_STANDARD.encode(file))
}

/// Returns a binary age file that each of `nodes` can read, or `None` if there is none or a key is unusable.
pub fn seal_to_nodes<'a>(bytes: &[u8], nodes: impl Iterator<Item = &'a NodePublicKey>) -> Option<Vec<u8>> {
    let public_keys: Vec<_> = nodes.map(NodePublicKey::identity_bytes).collect();
    seal_bytes(bytes, &public_keys, &[])
}

/// Returns a new key as a line of an age identity file, and a binary age file that only it can read.
pub(crate) fn seal_to_new_key(bytes: &[u8]) -> Option<(Secret, Vec<u8>)> {
    let key = identity_of(&rand::random())?;
    let recipient = key.expose().parse::<x25519::Identity>().ok()?.to_public();
    Some((key, seal_bytes(bytes, &[], &[recipient.to_string()])?))
}

fn seal_bytes(bytes: &[u8], public_keys: &[[u8; 32]], age_keys: &[String]) -> Option<Vec<u8>> {
    let converted = public_keys.iter().copied().map(recipient_of);
    let recipients: Vec<_> =
        converted.chain(age_keys.iter().map(|key| key.parse().ok())).collect::<Option<_>>()?;
    let recipients = recipients.iter().map(|recipient| recipient as &dyn age::Recipient);
    let mut writer = age::Encryptor::with_recipients(recipients).ok()?.wrap_output(Vec::new()).ok()?;
    writer.write_all(bytes).ok()?;
    writer.finish().ok()
}

/// Reverses [`seal`]. Returns `None` if the file is damaged or sealed to other keys.
pub(crate) fn unseal(sealed: &str, key: &dyn UnsealingKey) -> Option<Secret> {
    let text = unseal_bytes(&BASE64_STANDARD.decode(sealed).ok()?, key)?;
    String::from_utf8(text).ok().map(Secret::from)
}

/// Reverses [`seal_to_nodes`]. Returns `None` if the file is damaged or sealed to other keys.
pub fn unseal_bytes(file: &[u8], key: &dyn UnsealingKey) -> Option<Vec<u8>> {
    let identity: x25519::Identity = key.age_identity()?.expose().parse().ok()?;
    age::decrypt(&identity, file).ok()
}
