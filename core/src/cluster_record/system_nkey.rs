//! Derives the nkeys with which agents log in to the system account. The account's secret never leaves the agent: a
//! server's configuration holds only a public key, and a login sends only a signature of the server's nonce.

use nkeys::{KeyPair, KeyPairType};
use sha2::{Digest as _, Sha256};

use super::Credentials;
use crate::secret::Secret;

/// The nkey of the system account's user on one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SystemAccountNkey {
    /// The public key, which starts with `U`.
    pub public_key: String,
    /// The seed, which starts with `SU`.
    pub seed: Secret,
}

impl Credentials {
    /// Derives the system account's nkey for the server whose client port is `port`.
    ///
    /// Each port has its own key. Otherwise a process that occupies the port of a stopped engine could have the agent
    /// sign a nonce of the witness, and log in there.
    #[must_use]
    pub fn system_nkey(&self, port: u16) -> SystemAccountNkey {
        let hasher = Sha256::new_with_prefix("forest system account nkey").chain_update(port.to_be_bytes());
        let digest = hasher.chain_update(self.password.expose()).finalize();
        // Any 32 bytes are a valid Ed25519 seed, so neither call fails. A server would reject an empty key.
        let keys = KeyPair::new_from_raw(KeyPairType::User, digest.into())
            .and_then(|pair| Ok((pair.public_key(), pair.seed()?)));
        let (public_key, seed) = keys.unwrap_or_default();
        SystemAccountNkey { public_key, seed: seed.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_nkey_depends_on_the_secret_and_the_port() {
        let credentials = Credentials::generate("agent");
        let nkey = credentials.system_nkey(4222);
        assert_eq!(KeyPair::from_seed(nkey.seed.expose()).unwrap().public_key(), nkey.public_key);
        assert_eq!(credentials.system_nkey(4222), nkey);
        assert_ne!(credentials.system_nkey(4223), nkey);
        assert_ne!(Credentials::generate("agent").system_nkey(4222), nkey);
    }
}
