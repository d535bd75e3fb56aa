//! The SSH host keys of cloud servers, which morpheus knows before it first connects.
//!
//! morpheus generates each key and sends the private half in the server's user data. The public half is a label of the
//! server, so every CLI host gets it from the provider's API, where no node can change it. A label holds at most 63
//! characters and no base64, so it has the key as an NKey, which is an Ed25519 key in base32.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_hetzner::types::ResourceLabels;
use nkeys::KeyPair;

use crate::error::CliError;

/// The start of a label's name, which the public key follows. A server has several such labels while it is rebuilt.
const LABEL_PREFIX: &str = "sshkey.";
const KEY_TYPE: &str = "ssh-ed25519";
/// Line length of the base64 text in a private key file, as `ssh-keygen` writes it.
const PEM_LINE_CHARS: usize = 70;

/// The host key for a new server.
pub struct GeneratedSshHostKey {
    /// The private key, in OpenSSH's file format.
    pub private_key: Secret,
    /// The name and the value of the label that publishes the public key.
    pub label: (String, String),
}

impl GeneratedSshHostKey {
    /// Generates an Ed25519 key.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the key cannot be encoded.
    pub fn generate() -> Result<Self, CliError> {
        let failed = |err: nkeys::error::Error| {
            CliError::new(Reason::SshFailed, format!("failed to generate an SSH host key: {err}"))
        };
        let pair = KeyPair::new_server();
        let (_, seed) = nkeys::decode_seed(&pair.seed().map_err(failed)?).map_err(failed)?;
        let (_, public_key) = nkeys::from_public_key(&pair.public_key()).map_err(failed)?;
        let label = (format!("{LABEL_PREFIX}{}", pair.public_key()), KEY_TYPE.to_owned());
        Ok(Self { private_key: encode_private_key(&seed, &public_key), label })
    }
}

/// Returns whether the label `name` publishes a host key.
pub fn is_host_key_label(name: &str) -> bool {
    name.starts_with(LABEL_PREFIX)
}

/// Returns the host keys in a server's labels, each as `ssh-ed25519 AAAA…`.
pub fn published_host_keys(labels: &ResourceLabels) -> Vec<String> {
    let keys = labels.keys().filter_map(|name| nkeys::from_public_key(name.strip_prefix(LABEL_PREFIX)?).ok());
    keys.map(|(_, key)| format!("{KEY_TYPE} {}", BASE64_STANDARD.encode(encode_public_key(&key)))).collect()
}

/// Encodes each part as a `string` of RFC 4251: its length in four bytes, and then its content.
fn encode_strings(parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in parts {
        bytes.extend(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        bytes.extend_from_slice(part);
    }
    bytes
}

fn encode_public_key(key: &[u8; 32]) -> Vec<u8> {
    encode_strings(&[KEY_TYPE.as_bytes(), key])
}

/// Encodes an unencrypted key as [PROTOCOL.key](https://github.com/openssh/openssh-portable/blob/master/PROTOCOL.key)
/// describes.
fn encode_private_key(seed: &[u8; 32], public_key: &[u8; 32]) -> Secret {
    let check_numbers = [0; 8];
    let comment = b"";
    let key = encode_strings(&[KEY_TYPE.as_bytes(), public_key, &[*seed, *public_key].concat(), comment]);
    // The padding makes the length a multiple of eight.
    let private_section = [&check_numbers[..], &key[..], &[1, 2, 3, 4, 5][..]].concat();
    let mut file = b"openssh-key-v1\0".to_vec();
    // The cipher, the key derivation function and its options.
    file.extend(encode_strings(&[b"none", b"none", b""]));
    file.extend(1_u32.to_be_bytes());
    file.extend(encode_strings(&[&encode_public_key(public_key), &private_section]));
    let text = BASE64_STANDARD.encode(file);
    let lines: Vec<_> = text.as_bytes().chunks(PEM_LINE_CHARS).map(String::from_utf8_lossy).collect();
    let label = "OPENSSH PRIVATE KEY";
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n")).into()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn host_key_label_fits_the_api_and_matches_the_private_key_according_to_ssh_keygen() {
        let key = GeneratedSshHostKey::generate().unwrap();
        assert_eq!(key.label.0.len(), 63);
        let labels = [key.label, ("sshkey.damaged".to_owned(), String::new())].into();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, key.private_key.expose()).unwrap();
        // OpenSSH is not a prerequisite of the unit tests.
        let Ok(output) = Command::new("ssh-keygen").arg("-yf").arg(file.path()).output() else { return };
        assert_eq!(
            published_host_keys(&labels),
            [String::from_utf8_lossy(&output.stdout).trim()],
            "{output:?}"
        );
    }
}
