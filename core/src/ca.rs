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

use crate::binary::Sha256;
use crate::clock_skew::ClockSkew;
use crate::id::{ForestId, NodeId};
use crate::secret::Secret;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Certificates are backdated by this much, because the clock of a freshly booted machine may be wrong.
const BACKDATE_MARGIN: Duration = DAY;
/// Validity period of the CA certificate.
const CA_CERTIFICATE_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Default validity period of a server certificate.
pub const DEFAULT_CERTIFICATE_TTL: Duration = Duration::from_secs(90 * 24 * 3600);

/// Returns whether a clock that is off by `skew` can make a machine reject certificates with this `lifetime`, or issue
/// ones that others reject. Certificates are backdated, and are renewed when a third of their lifetime remains.
#[must_use]
pub fn skew_invalidates_certificates(skew: ClockSkew, lifetime: Duration) -> bool {
    skew.0.unsigned_abs() >= BACKDATE_MARGIN.min(lifetime / 3)
}

/// Returns the name that the certificates of all nodes of `forest` carry. A client can verify it in place of the address
/// that it connects to. The top-level domain `internal` is reserved for private use.
#[must_use]
pub fn common_server_name(forest: &ForestId) -> String {
    format!("{forest}.forest.internal")
}

/// The operator's own certificate, which the ingress servers present to external clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuppliedCertificate {
    /// The certificate and its intermediates, as PEM.
    pub chain: String,
    /// The private key, as PEM.
    #[serde(with = "crate::secret::exposed")]
    pub key: Secret,
    /// The issuing CA as PEM, or `None` if operating systems trust it.
    pub ca: Option<String>,
    /// Time at which the certificate expires.
    pub not_after: Timestamp,
}

/// Error returned when a certificate cannot be generated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to generate a certificate: {0}")]
pub struct CertificateError(String);

impl From<rcgen::Error> for CertificateError {
    fn from(err: rcgen::Error) -> Self {
        Self(err.to_string())
    }
}

/// A forest's CA. Every server of the forest accepts certificates signed with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateAuthority {
    /// The self-signed CA certificate, as PEM.
    pub certificate: String,
    /// The CA's private key, as PEM.
    pub key: Secret,
}

/// A server's certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerCertificate {
    /// The certificate, as PEM.
    pub certificate: String,
    /// The private key, as PEM.
    pub key: Secret,
    /// The validity period of the certificate.
    pub validity: ValidityPeriod,
}

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValidityPeriod {
    /// Time at which the certificate was issued.
    pub issued_at: Timestamp,
    /// Time at which the certificate expires.
    pub not_after: Timestamp,
}

impl ValidityPeriod {
    fn new(now: Timestamp, lifetime: Duration) -> Self {
        // On overflow the certificate never expires.
        Self { issued_at: now, not_after: now.checked_add(lifetime).unwrap_or(Timestamp::MAX) }
    }

    /// Returns the total length of the certificate's validity period.
    #[must_use]
    pub fn duration(&self) -> SignedDuration {
        self.not_after.duration_since(self.issued_at)
    }

    /// Returns whether the certificate needs renewal: two thirds of its lifetime have passed, or it is not valid yet
    /// because the clock was ahead when it was issued.
    #[must_use]
    pub fn needs_renewal(&self, now: Timestamp) -> bool {
        let lifetime = self.duration();
        let age = now.duration_since(self.issued_at);
        age * 3 >= lifetime * 2 || age.is_negative() && age.unsigned_abs() > BACKDATE_MARGIN
    }
}

impl CertificateAuthority {
    /// Generates a CA for `forest`.
    ///
    /// # Errors
    /// Fails if no randomness is available.
    pub fn generate(forest: &ForestId, now: Timestamp) -> Result<Self, CertificateError> {
        let key = KeyPair::generate()?;
        let mut params = certificate_params(forest.as_str(), ValidityPeriod::new(now, CA_CERTIFICATE_TTL));
        // A founder whose clock is ahead must not create a CA that stays invalid after its clock is corrected.
        params.not_before = date_time_ymd(1970, 1, 1);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { certificate, key: key.serialize_pem().into() })
    }

    /// Issues a certificate for the servers of `node`, valid for the node id and for `hosts`, each of which is a DNS
    /// name or an IP address.
    ///
    /// # Errors
    /// Fails if the CA's key is invalid.
    pub fn issue(
        &self,
        forest: &ForestId,
        node: &NodeId,
        hosts: &[String],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<ServerCertificate, CertificateError> {
        let validity = ValidityPeriod::new(now, lifetime);
        // Signing needs only the name from the CA certificate.
        let issuer =
            Issuer::new(certificate_params(forest.as_str(), validity), KeyPair::from_pem(self.key.expose())?);
        let key = KeyPair::generate()?;
        let mut params = certificate_params(node.as_str(), validity);
        params.subject_alt_names = vec![SanType::DnsName(node.as_str().try_into()?)];
        for host in hosts {
            params.subject_alt_names.push(match host.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(host.as_str().try_into()?),
            });
        }
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A server also acts as a TLS client when it opens routes.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &issuer)?.pem();
        Ok(ServerCertificate { certificate, key: key.serialize_pem().into(), validity })
    }

    /// Returns the CA's JSON form that is stored on the share.
    pub(crate) fn to_json(&self) -> Value {
        json!({"certificate": self.certificate, "key": self.key.expose()})
    }

    /// Returns the first 8 bytes of the SHA-256 of the CA certificate's PEM, in hexadecimal.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        Sha256::digest(&self.certificate).hex_prefix(8)
    }
}

fn certificate_params(name: &str, validity: ValidityPeriod) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let to_date_time = |time: Timestamp| {
        date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(time.as_second()).unwrap_or_default())
    };
    params.not_before =
        to_date_time(validity.issued_at.checked_sub(BACKDATE_MARGIN).unwrap_or(validity.issued_at));
    params.not_after = to_date_time(validity.not_after);
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_renewal_is_due_at_two_thirds_of_the_lifetime_or_if_not_yet_valid() {
        let day = |days: i64| Timestamp::from_second(1_790_000_000 + days * 24 * 3600).unwrap();
        let validity = ValidityPeriod::new(day(0), DEFAULT_CERTIFICATE_TTL);
        assert_eq!(validity.not_after, day(90));
        assert!(
            !validity.needs_renewal(day(0))
                && !validity.needs_renewal(day(59))
                && validity.needs_renewal(day(60))
        );
        assert!(!validity.needs_renewal(day(-1)), "certificates are backdated by one day");
        assert!(validity.needs_renewal(day(-2)), "the certificate is not valid yet");
    }

    #[test]
    fn ca_issues_certificates_and_debug_hides_private_keys() {
        let forest = "grove".parse().unwrap();
        let node = "grove-node-1".parse().unwrap();
        let now = Timestamp::from_second(1_790_000_000).unwrap();
        let ca = CertificateAuthority::generate(&forest, now).unwrap();
        let address = ["fd00::1".to_owned()];
        let issued = ca.issue(&forest, &node, &address, now, DEFAULT_CERTIFICATE_TTL).unwrap();
        assert!(issued.certificate.starts_with("-----BEGIN CERTIFICATE-----"));
        assert!(issued.key.expose().contains("PRIVATE KEY"));
        assert!(!format!("{ca:?}{issued:?}").contains("PRIVATE"));
        let other = CertificateAuthority::generate(&forest, now).unwrap();
        assert_ne!(ca.fingerprint(), other.fingerprint());
        let broken = CertificateAuthority { key: "no key".into(), ..ca };
        assert!(broken.issue(&forest, &node, &address, now, DEFAULT_CERTIFICATE_TTL).is_err());
    }
}
