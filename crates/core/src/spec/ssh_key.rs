//! The public ssh keys that a spec lists.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::InvalidSpecValue;

/// It does not quote the value, which may be a private key.
const NOT_A_PUBLIC_KEY: InvalidSpecValue = InvalidSpecValue("is not a public ssh key");

/// A public ssh key, written as in a `.pub` file: `TYPE BASE64 [COMMENT]`.
///
/// It is one line without options, so it can be appended to `authorized_keys`. `==` also compares the comments, whereas
/// [`Self::is_in`] does not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AuthorizedKey {
    algorithm: String,
    /// The key in the encoding of RFC 4253, section 6.6.
    blob: Vec<u8>,
    comment: String,
}

impl AuthorizedKey {
    /// Returns the second field of the line, which identifies the key.
    #[must_use]
    pub fn base64(&self) -> String {
        STANDARD.encode(&self.blob)
    }

    /// Returns the comment, which may be empty. It proves nothing about the key's owner.
    #[must_use]
    pub fn comment(&self) -> &str {
        &self.comment
    }

    /// Returns the fingerprint as `ssh-keygen -l` prints it: `SHA256:` and 43 characters.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!("SHA256:{}", STANDARD_NO_PAD.encode(Sha256::digest(&self.blob)))
    }

    /// Returns whether `keys` has this key, with any comment.
    #[must_use]
    pub fn is_in(&self, keys: &[Self]) -> bool {
        keys.iter().any(|key| key.blob == self.blob)
    }

    /// Appends this key to `keys`, unless it [is in](Self::is_in) them.
    pub fn add_to(&self, keys: &mut Vec<Self>) {
        if !self.is_in(keys) {
            keys.push(self.clone());
        }
    }
}

impl FromStr for AuthorizedKey {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let line = text.trim();
        if line.contains(|c: char| c.is_control() && c != '\t') {
            return Err(NOT_A_PUBLIC_KEY);
        }

        let words: Vec<&str> = line.split_whitespace().collect();
        let [algorithm, base64, comment @ ..] = words.as_slice() else { return Err(NOT_A_PUBLIC_KEY) };
        // sshd would read any other first word as options, and look for another key in the comment.
        let is_algorithm = ["ssh-", "ecdsa-", "sk-"].iter().any(|prefix| algorithm.starts_with(prefix))
            && algorithm.chars().all(|c| c.is_ascii_alphanumeric() || "-@.".contains(c));
        if !is_algorithm {
            return Err(NOT_A_PUBLIC_KEY);
        }

        let blob = STANDARD.decode(base64).map_err(|_| NOT_A_PUBLIC_KEY)?;
        let fields = split_fields(&blob).ok_or(NOT_A_PUBLIC_KEY)?;
        if fields.len() < 2 || fields[0] != algorithm.as_bytes() {
            return Err(NOT_A_PUBLIC_KEY);
        }
        Ok(Self { algorithm: (*algorithm).to_owned(), blob, comment: comment.join(" ") })
    }
}

/// Splits a key into its fields, each of which follows its length. Returns `None` if one is cut short.
fn split_fields(mut blob: &[u8]) -> Option<Vec<&[u8]>> {
    let mut fields = Vec::new();
    while !blob.is_empty() {
        let (length, rest) = blob.split_first_chunk()?;
        let (field, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        fields.push(field);
        blob = rest;
    }
    Some(fields)
}

impl fmt::Display for AuthorizedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.algorithm, self.base64())?;
        if !self.comment.is_empty() {
            write!(f, " {}", self.comment)?;
        }
        Ok(())
    }
}

impl TryFrom<String> for AuthorizedKey {
    type Error = InvalidSpecValue;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<AuthorizedKey> for String {
    fn from(key: AuthorizedKey) -> Self {
        key.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::ForestSpec;

    const ED25519: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEo0k1sLdPq4kzMXv3lVyZ2g7QfWbq0m4m8t3n1o2p3q";
    const ECDSA: &str = "ecdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTYAAAAIbmlzdHAyNTYAAABBBPmsLi8bVk7iieXxe28zym2PTSOvKLeAUA6FFv+YFw907HGwMrSgensSPNrMBIezJdZM8mXk2df7Ursch5zCHY8=";

    #[test]
    fn ssh_key_has_the_fingerprint_that_ssh_keygen_prints() {
        for (text, fingerprint) in [
            (ED25519, "SHA256:yssUyHXzvcqFC55CsFItg3rA7CUHGAqew5gHyVo0j3Q"),
            (ECDSA, "SHA256:v10G8E7d/uSJyNVBJeSA+m5k1JRyk3So522IyGuCfWg"),
        ] {
            let key: AuthorizedKey = format!("{text}\tmy  laptop\r\n").parse().unwrap();

            assert_eq!(key.fingerprint(), fingerprint);
            assert_eq!(key.to_string(), format!("{text} my laptop"));
            assert!(key.is_in(&[text.parse().unwrap()]));
        }
    }

    #[test]
    fn spec_refuses_anything_but_one_whole_ssh_key_and_does_not_quote_it() {
        for text in [
            "-----BEGIN OPENSSH PRIVATE KEY----- AAAA".to_owned(),
            format!("{ED25519} laptop\n{ECDSA}"),
            format!("no-pty {ED25519}"),
            ED25519.replace("ssh-ed25519", "ssh-rsa"),
            ED25519[..ED25519.len() - 4].to_owned(),
        ] {
            let spec = format!("name: grove\nhetzner: {{ ssh_keys: [{text:?}] }}");

            let problem = format!("{:?}", ForestSpec::parse(&spec).unwrap_err());

            assert!(problem.contains("hetzner.ssh_keys") && !problem.contains("AAAA"), "{problem}");
        }
    }
}
