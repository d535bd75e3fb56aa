//! A forest's certificate authority (CA) and the certificates with which its servers authenticate each other. Keys are
//! ECDSA P-256, and everything is encoded as PEM.

use std::net::IpAddr;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::id::{ForestId, NodeId};
use crate::program::Sha256;
use crate::secret::Secret;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Certificates are backdated by this much, because the clock of a freshly booted machine may be wrong.
const EARLIER: Duration = DAY;
/// Validity period of the CA certificate.
const AUTHORITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Default validity period of a server certificate.
pub const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// The advice for an operation that needs a CA in a forest that has none.
pub const NO_CA_REMEDY: &str = "a forest that was created with NimsForest has no CA and cannot get one: plant a new forest \
                                with nats-server and restore a backup into it";

/// Error returned when a certificate cannot be generated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to generate a certificate: {0}")]
pub struct Unmade(String);

impl From<rcgen::Error> for Unmade {
    fn from(err: rcgen::Error) -> Self {
        Self(err.to_string())
    }
}

/// A forest's CA. Every server of the forest accepts certificates signed with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authority {
    /// The self-signed CA certificate, as PEM.
    pub certificate: String,
    /// The CA's private key, as PEM.
    pub key: Secret,
}

/// A server's certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate, as PEM.
    pub certificate: String,
    /// The private key, as PEM.
    pub key: Secret,
    /// The validity period.
    pub term: Term,
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// Time of issue.
    pub since: Timestamp,
    /// Time of expiry.
    pub until: Timestamp,
}

impl Term {
    fn of(now: Timestamp, lifetime: Duration) -> Self {
        // On overflow the certificate never expires.
        Self { since: now, until: now.checked_add(lifetime).unwrap_or(Timestamp::MAX) }
    }

    /// Returns the total length of the period.
    #[must_use]
    pub fn lasts(&self) -> SignedDuration {
        self.until.duration_since(self.since)
    }

    /// Returns whether the certificate needs renewal: two thirds of its lifetime have passed, or it is not valid yet
    /// because the clock was ahead when it was issued.
    #[must_use]
    pub fn is_due(&self, now: Timestamp) -> bool {
        let (all, age) = (self.lasts(), now.duration_since(self.since));
        age * 3 >= all * 2 || age.is_negative() && age.unsigned_abs() > EARLIER
    }
}

impl Authority {
    /// Generates a CA for `forest`.
    ///
    /// # Errors
    /// Fails if no randomness is available.
    pub fn generate(forest: &ForestId, now: Timestamp) -> Result<Self, Unmade> {
        let key = KeyPair::generate()?;
        let mut params = named(forest.as_str(), Term::of(now, AUTHORITY));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { certificate, key: key.serialize_pem().into() })
    }

    /// Issues a certificate for the servers of `node`, valid for the node id and `addresses`.
    ///
    /// # Errors
    /// Fails if the CA's key is invalid.
    pub fn issue(
        &self,
        forest: &ForestId,
        node: &NodeId,
        addresses: &[IpAddr],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Certificate, Unmade> {
        let term = Term::of(now, lifetime);
        // Signing needs only the name from the CA certificate.
        let issuer = Issuer::new(named(forest.as_str(), term), KeyPair::from_pem(self.key.expose())?);
        let key = KeyPair::generate()?;
        let mut params = named(node.as_str(), term);
        params.subject_alt_names = vec![SanType::DnsName(node.as_str().try_into()?)];
        params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A server also acts as a TLS client when it opens routes.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &issuer)?.pem();
        Ok(Certificate { certificate, key: key.serialize_pem().into(), term })
    }

    /// Returns the JSON form that is stored in the cluster record.
    pub(crate) fn json(&self) -> Value {
        json!({"certificate": self.certificate, "key": self.key.expose()})
    }

    /// Returns the first 8 bytes of the SHA-256 of the CA certificate's PEM, in hexadecimal.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        Sha256::of(&self.certificate).prefix(8)
    }
}

fn named(name: &str, term: Term) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let at = |time: Timestamp| {
        date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(time.as_second()).unwrap_or_default())
    };
    params.not_before = at(term.since.checked_sub(EARLIER).unwrap_or(term.since));
    params.not_after = at(term.until);
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_at_two_thirds_of_the_lifetime_or_if_not_yet_valid() {
        let at = |days: i64| Timestamp::from_second(1_790_000_000 + days * 24 * 3600).unwrap();
        let term = Term::of(at(0), LIFETIME);
        assert_eq!(term.until, at(90));
        assert!(!term.is_due(at(0)) && !term.is_due(at(59)) && term.is_due(at(60)));
        assert!(!term.is_due(at(-1)), "certificates are backdated by one day");
        assert!(term.is_due(at(-2)), "the certificate is not valid yet");
    }

    #[test]
    fn ca_issues_certificates_and_debug_hides_private_keys() {
        let (forest, node) = ("grove".parse().unwrap(), "grove-node-1".parse().unwrap());
        let now = Timestamp::from_second(1_790_000_000).unwrap();
        let authority = Authority::generate(&forest, now).unwrap();
        let address = ["fd00::1".parse().unwrap()];
        let made = authority.issue(&forest, &node, &address, now, LIFETIME).unwrap();
        assert!(made.certificate.starts_with("-----BEGIN CERTIFICATE-----"));
        assert!(made.key.expose().contains("PRIVATE KEY"));
        assert!(!format!("{authority:?}{made:?}").contains("PRIVATE"));
        let other = Authority::generate(&forest, now).unwrap();
        assert_ne!(authority.fingerprint(), other.fingerprint());
        let broken = Authority { key: "no key".into(), ..authority };
        assert!(broken.issue(&forest, &node, &address, now, LIFETIME).is_err());
    }
}
