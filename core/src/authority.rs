//! A forest's certificate authority, and the certificates by which its servers know each other: ECDSA P-256, as PEM.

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
/// All are valid from so long before they are made: the clock of a machine that has just started may be off.
const EARLIER: Duration = DAY;
/// How long the authority is good for.
const AUTHORITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// How long a server's certificate is good for.
pub const LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// The advice for an operation that needs a CA in a forest that has none.
pub const NO_CA_REMEDY: &str = "a forest that was created with NimsForest has no CA and cannot get one: plant a new forest \
                                with nats-server and restore a backup into it";

/// Why a certificate cannot be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a certificate cannot be made: {0}")]
pub struct Unmade(String);

impl From<rcgen::Error> for Unmade {
    fn from(err: rcgen::Error) -> Self {
        Self(err.to_string())
    }
}

/// Whoever has its key makes certificates that every server of the forest takes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authority {
    /// Its own certificate.
    pub certificate: String,
    /// Its key.
    pub key: Secret,
}

/// A server's certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate.
    pub certificate: String,
    /// Its key.
    pub key: Secret,
    /// When it was made, and until when it is good.
    pub term: Term,
}

/// From when to when.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// Made.
    pub since: Timestamp,
    /// Good until.
    pub until: Timestamp,
}

impl Term {
    fn of(now: Timestamp, lifetime: Duration) -> Self {
        // Beyond the end of all times nothing is to be renewed.
        Self { since: now, until: now.checked_add(lifetime).unwrap_or(Timestamp::MAX) }
    }

    /// How long it is, or was, good for in all.
    #[must_use]
    pub fn lasts(&self) -> SignedDuration {
        self.until.duration_since(self.since)
    }

    /// Is it time for the next? At two thirds; and where the clock was ahead when it was made.
    #[must_use]
    pub fn is_due(&self, now: Timestamp) -> bool {
        let (all, age) = (self.lasts(), now.duration_since(self.since));
        age * 3 >= all * 2 || age.is_negative() && age.unsigned_abs() > EARLIER
    }
}

impl Authority {
    /// A new one, of this forest.
    ///
    /// # Errors
    /// There is no randomness.
    pub fn generate(forest: &ForestId, now: Timestamp) -> Result<Self, Unmade> {
        let key = KeyPair::generate()?;
        let mut params = named(forest.as_str(), Term::of(now, AUTHORITY));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { certificate, key: key.serialize_pem().into() })
    }

    /// A certificate for the servers of `node`, which others know by these addresses.
    ///
    /// # Errors
    /// The authority's key is none.
    pub fn issue(
        &self,
        forest: &ForestId,
        node: &NodeId,
        addresses: &[IpAddr],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Certificate, Unmade> {
        let term = Term::of(now, lifetime);
        // Of the authority's own certificate only the name counts here.
        let issuer = Issuer::new(named(forest.as_str(), term), KeyPair::from_pem(self.key.expose())?);
        let key = KeyPair::generate()?;
        let mut params = named(node.as_str(), term);
        params.subject_alt_names = vec![SanType::DnsName(node.as_str().try_into()?)];
        params.subject_alt_names.extend(addresses.iter().copied().map(SanType::IpAddress));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // A server dials others, too.
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&key, &issuer)?.pem();
        Ok(Certificate { certificate, key: key.serialize_pem().into(), term })
    }

    /// As it stands among the forest's secrets.
    pub(crate) fn json(&self) -> Value {
        json!({"certificate": self.certificate, "key": self.key.expose()})
    }

    /// What tells this authority from any other.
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
    fn one_is_renewed_at_two_thirds_and_where_a_clock_was_wrong() {
        let at = |days: i64| Timestamp::from_second(1_790_000_000 + days * 24 * 3600).unwrap();
        let term = Term::of(at(0), LIFETIME);
        assert_eq!(term.until, at(90));
        assert!(!term.is_due(at(0)) && !term.is_due(at(59)) && term.is_due(at(60)));
        assert!(!term.is_due(at(-1)), "valid from a day before");
        assert!(term.is_due(at(-2)), "nobody takes it yet");
    }

    #[test]
    fn a_certificate_is_made_and_nothing_shows_its_key() {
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
