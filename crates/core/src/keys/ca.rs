//! The certificates of a forest, encoded as PEM.
//!
//! ```text
//!   root CA ──signs──► one intermediate CA per node ──signs──► that node's server certificates
//!   (operators)        (the node's issuer key)                 (the node's route key)
//! ```
//!
//! External clients trust the root. Routes trust the members' intermediates directly, and an intermediate has the same
//! name and key under every root. Replacing the root therefore never separates two servers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use forest_basics::binary::Sha256;
use forest_basics::clock_skew::ClockSkew;
use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::Secret;
use jiff::{SignedDuration, Timestamp};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SignatureAlgorithm, date_time_ymd,
};
use serde::{Deserialize, Serialize};

use crate::keys::{NodeKey, NodePublicKey, generate_p256_key};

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

/// The operator's own certificate, which the ingress servers and the TLS ports present to external clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuppliedCertificate {
    /// The certificate and its intermediates, as PEM.
    pub chain: String,
    /// The private key, as PEM.
    #[serde(with = "forest_basics::secret::exposed")]
    pub key: Secret,
    /// The issuing CA as PEM, or `None` if operating systems trust it.
    pub ca: Option<String>,
    /// Time from which the certificate is valid.
    pub not_before: Option<Timestamp>,
    /// Time at which the certificate expires.
    pub not_after: Timestamp,
}

impl SuppliedCertificate {
    /// Returns the chain followed by the private key, as PEM.
    #[must_use]
    pub fn chain_and_key(&self) -> Secret {
        [self.chain.as_str(), "\n", self.key.expose()].concat().into()
    }

    /// Returns the time at which the last third of the certificate's life begins.
    #[must_use]
    pub fn renewal_time(&self) -> Timestamp {
        let lifetime = self.not_after.duration_since(self.not_before.unwrap_or(self.not_after));
        self.not_after.checked_sub(lifetime / 3).unwrap_or(self.not_after)
    }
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

/// A forest's root CA, with the intermediates that it has signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootCa {
    /// The self-signed certificate, as PEM.
    pub certificate: String,
    /// The validity period of the root and of its intermediates.
    pub validity: ValidityPeriod,
    /// Whether a former insider can still issue certificates under this root. Only a rotation ends that.
    pub is_exposed: bool,
    /// Those insiders, as far as they were recorded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposures: Vec<CaExposure>,
    /// The certificate of each member's intermediate CA, as PEM.
    pub(crate) intermediates: BTreeMap<NodeId, String>,
    /// The private key as PEM. Only an operator can unseal it, and it is lost with the last operator key.
    #[serde(skip)]
    pub(crate) key: Option<Secret>,
}

/// A former insider that has the key of a root CA, or of one of its intermediates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "snake_case")]
pub enum CaExposure {
    /// The operator has declared a node compromised.
    RevokedNode {
        /// The node's name.
        node: NodeId,
    },
    /// An operator has been removed.
    RemovedOperator {
        /// The operator's public key.
        key: String,
    },
    /// A node has left its disk behind.
    UnwipedDisk {
        /// The node with its machine, such as `grove-node-2 (nats-6)`.
        node: String,
        /// The counter of the operator's acknowledgements of such disks at that time. A higher one covers this disk.
        earlier_acknowledgement: u64,
    },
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

impl RootCa {
    /// Records `exposure`, unless it is known.
    pub fn expose(&mut self, exposure: CaExposure) {
        self.is_exposed = true;
        if !self.exposures.contains(&exposure) {
            self.exposures.push(exposure);
        }
    }

    /// Generates a root for `forest`, without intermediates.
    ///
    /// # Errors
    /// Fails if no randomness is available.
    pub fn generate(forest: &ForestId, now: Timestamp) -> Result<Self, CertificateError> {
        let key = generate_p256_key()?;
        let validity = ValidityPeriod::new(now, CA_CERTIFICATE_TTL);
        let certificate = root_params(forest, &key, validity).self_signed(&key)?.pem();
        Ok(Self {
            is_exposed: false,
            exposures: Vec::new(),
            certificate,
            validity,
            intermediates: BTreeMap::new(),
            key: Some(key.serialize_pem().into()),
        })
    }

    /// Returns the first 8 bytes of the SHA-256 of the certificate's PEM, in hexadecimal.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        Sha256::digest(&self.certificate).hex_prefix(8)
    }

    /// Returns whether the private key is available.
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Replaces the intermediate of `node` with one for `key`. A root whose key is lost only drops the previous one.
    pub(crate) fn certify(
        &mut self,
        forest: &ForestId,
        node: &NodeId,
        key: &NodePublicKey,
    ) -> Result<(), CertificateError> {
        self.intermediates.remove(node);
        let Some(root_key) = &self.key else { return Ok(()) };
        let root_key = KeyPair::from_pem(root_key.expose())?;
        let issuer = Issuer::new(root_params(forest, &root_key, self.validity), root_key);
        let certificate =
            intermediate_params(node, self.validity).signed_by(&IssuerPublicKey(key), &issuer)?;
        self.intermediates.insert(node.clone(), certificate.pem());
        Ok(())
    }
}

struct IssuerPublicKey<'a>(&'a NodePublicKey);

impl PublicKeyData for IssuerPublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.issuer_point()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl NodeKey {
    /// Issues a certificate for the route key, valid for the id of `node` and for `hosts`, each of which is a DNS name or
    /// an IP address. Servers must present it together with the node's intermediate.
    ///
    /// # Errors
    /// Fails if a host is not a valid name.
    pub fn issue_server_certificate(
        &self,
        node: &NodeId,
        hosts: &[String],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<ServerCertificate, CertificateError> {
        let validity = ValidityPeriod::new(now, lifetime);
        // Signing needs only the name from the intermediate's certificate.
        let issuer = Issuer::new(intermediate_params(node, validity), self.issuer_key());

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

        let certificate = params.signed_by(self.route_key(), &issuer)?.pem();
        Ok(ServerCertificate { certificate, key: self.route_key_pem(), validity })
    }

    /// Returns a self-signed certificate for the identity key, for the agent's HTTP port. Callers compare its key with the
    /// signed document, so its dates do not matter. Use it only with TLS 1.3, in which a peer cannot choose how the
    /// signed text begins.
    ///
    /// # Errors
    /// Fails if the certificate cannot be encoded.
    pub fn issue_agent_certificate(
        &self,
        node: &NodeId,
        now: Timestamp,
    ) -> Result<ServerCertificate, CertificateError> {
        let validity = ValidityPeriod::new(now, CA_CERTIFICATE_TTL);
        let key = self.identity_key()?;
        let mut params = certificate_params(node.as_str(), validity);
        params.subject_alt_names = vec![SanType::DnsName(node.as_str().try_into()?)];
        Ok(ServerCertificate {
            certificate: params.self_signed(&key)?.pem(),
            key: key.serialize_pem().into(),
            validity,
        })
    }
}

fn root_params(forest: &ForestId, key: &KeyPair, validity: ValidityPeriod) -> CertificateParams {
    // A client's bundle has two roots during a rotation, and it looks them up by name.
    let role = format!("root CA {}", Sha256::digest(key.der_bytes()).hex_prefix(4));
    ca_params(forest.as_str(), &role, 1, validity)
}

fn intermediate_params(node: &NodeId, validity: ValidityPeriod) -> CertificateParams {
    let mut params = ca_params(node.as_str(), "node CA", 0, validity);
    params.use_authority_key_identifier_extension = true;
    params
}

fn ca_params(name: &str, role: &str, max_path_len: u8, validity: ValidityPeriod) -> CertificateParams {
    let mut params = certificate_params(name, validity);
    params.distinguished_name.push(DnType::OrganizationalUnitName, role);
    // A machine whose clock is ahead must not create a CA that stays invalid after its clock is corrected.
    params.not_before = date_time_ymd(1970, 1, 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(max_path_len));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn certificate_params(name: &str, validity: ValidityPeriod) -> CertificateParams {
    let mut params = CertificateParams::default();
    // The default is derived from the key, which a renewal keeps, but RFC 5280 requires a unique number.
    params.serial_number = Some(rand::random::<[u8; 16]>().to_vec().into());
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
    fn renewal_keeps_the_route_key_and_debug_hides_private_keys() {
        let node = "grove-node-1".parse().unwrap();
        let now = Timestamp::from_second(1_790_000_000).unwrap();
        let key = NodeKey::generate().unwrap();
        let issue = || {
            key.issue_server_certificate(&node, &["fd00::1".to_owned()], now, DEFAULT_CERTIFICATE_TTL)
                .unwrap()
        };
        let first = issue();
        let renewed = issue();
        assert_ne!(first.certificate, renewed.certificate);
        assert_eq!(first.key, renewed.key);
        assert_ne!(first.key, key.issue_agent_certificate(&node, now).unwrap().key);
        let root = RootCa::generate(&"grove".parse().unwrap(), now).unwrap();
        assert!(!format!("{root:?}{first:?}").contains("PRIVATE"));
    }
}
