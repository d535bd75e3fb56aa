//! The node's TLS certificate, with which the forest's servers authenticate each other and encrypt their routes. The
//! private key is generated here and never leaves the node. The certificate is renewed well before it expires, and
//! servers reload it without closing any route.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::address::Address;
use forest_core::authority::{Authority, Term};
use forest_core::health::CertificateReport;
use forest_core::program::Sha256;
use forest_core::reason::Reason;
use forest_core::registry::MOST_ADDRESSES;
use forest_core::secret::Secret;
use forest_core::secrets::{Record, Trust};
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::fault::Fault;
use crate::node::Place;
use crate::settings::{EngineKind, Settings};
use crate::state::{File, Kept, StateFile};

/// Names of the PEM files in `runtime_dir` that the servers read.
const OWN: &str = "routes.pem";
const AUTHORITY: &str = "routes-ca.pem";

/// Returns the path of the PEM file that holds the certificate and its key.
pub fn file(settings: &Settings) -> PathBuf {
    settings.runtime_dir.join(OWN)
}

/// The persisted certificate, with its key and metadata.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Fingerprint of the issuing CA.
    authority: String,
    /// The node's address.
    address: IpAddr,
    /// Additional addresses at which external clients may reach the node.
    more: Vec<IpAddr>,
    #[serde(flatten)]
    term: Term,
    certificate: String,
    #[serde(with = "exposed")]
    key: Secret,
}

impl Kept for Held {
    const FILE: File = File::Certificate;
}

/// Serializes a secret in plain text, for a file that only its owner can read.
mod exposed {
    use forest_core::secret::Secret;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(secret: &Secret, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(secret.expose())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Secret, D::Error> {
        String::deserialize(from).map(Secret::from)
    }
}

/// TLS files for a server, each as a path and its contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// Certificate and key, in one file.
    pub own: (PathBuf, Secret),
    /// Certificates of the trusted CAs.
    pub authority: (PathBuf, Secret),
    /// Value that changes when a server must reload: on a new certificate, or when an old CA is no longer trusted.
    pub digest: String,
}

impl Tls {
    /// Returns the path and contents of both files.
    pub fn files(&self) -> Vec<(PathBuf, Secret)> {
        vec![self.own.clone(), self.authority.clone()]
    }
}

/// Issues and caches the certificate that all servers on this node share.
#[derive(Clone)]
pub struct Certificates {
    settings: Arc<Settings>,
    held: Arc<Mutex<Option<Held>>>,
}

impl Certificates {
    /// Creates an empty cache. The persisted certificate is loaded on first use.
    pub fn new(settings: Arc<Settings>) -> Self {
        Self { settings, held: Arc::default() }
    }

    /// Returns the TLS files for this node's servers at `address`. Returns `None` if the forest has no CA or the engine
    /// is NimsForest, whose routes do not support TLS. Issues a new certificate if the current one is no longer
    /// suitable, but writes nothing to disk.
    ///
    /// # Errors
    /// Fails with `secrets_missing` if the CA is damaged.
    pub fn current(&self, record: &Record, address: Address) -> Result<Option<Tls>, Fault> {
        self.valid_at(record, address, None)
    }

    /// Returns the TLS files like `current`, with a certificate that covers every address at which clients may reach
    /// this node.
    pub fn for_clients(&self, record: &Record, place: &Place) -> Result<Option<Tls>, Fault> {
        let more = place.sends_from.iter().map(|address| address.ip()).filter(|ip| *ip != place.address.ip());
        self.valid_at(record, place.address, Some(more.take(MOST_ADDRESSES).collect()))
    }

    /// Returns the certificate details for `/health`.
    pub fn report(&self) -> Option<CertificateReport> {
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.as_ref().map(|held| CertificateReport {
            fingerprint: Sha256::of(&held.certificate).prefix(8),
            authority: held.authority.clone(),
            until: rfc3339(held.term.until),
        })
    }

    /// Returns the TLS files for `address` and the additional addresses `extra_addresses`. With `None`, the previous certificate's
    /// additional addresses are kept.
    fn valid_at(
        &self,
        record: &Record,
        address: Address,
        more: Option<Vec<IpAddr>>,
    ) -> Result<Option<Tls>, Fault> {
        let Some(trust) = record.trust() else { return Ok(None) };
        if self.settings.engine.kind == EngineKind::Nimsforest {
            return Ok(None);
        }
        let now = Timestamp::now();
        let is_good = |held: &Held| {
            let fits = held.authority == trust.issuer.fingerprint() && held.address == address.ip();
            let is_known = |ip: &IpAddr| held.more.contains(ip);
            // Replace the certificate at once if its lifetime exceeds the configured one.
            let is_short = held.term.lasts().unsigned_abs() <= self.settings.certificate_lifetime;
            fits && is_short && more.iter().flatten().all(is_known) && !held.term.is_due(now)
        };
        let mut known = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        let last = known.take().or_else(|| StateFile::<Held>::new(&self.settings).read());
        let held = match last {
            Some(held) if is_good(&held) => held,
            last => {
                let more = more.or(last.map(|last| last.more)).unwrap_or_default();
                self.issue(trust.issuer, address.ip(), more, now)?
            }
        };
        let tls = self.tls(trust, &held);
        *known = Some(held);
        Ok(Some(tls))
    }

    /// Persists the current certificate for later runs of the agent.
    pub fn keep(&self) -> Result<(), Fault> {
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner).clone();
        held.map_or(Ok(()), |held| StateFile::new(&self.settings).write(&held))
    }

    fn issue(
        &self,
        authority: &Authority,
        address: IpAddr,
        more: Vec<IpAddr>,
        now: Timestamp,
    ) -> Result<Held, Fault> {
        // The servers on one node connect to each other over loopback.
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let addresses: Vec<_> = [address].into_iter().chain(loopback).chain(more.iter().copied()).collect();
        let (forest, node) = (&self.settings.forest, &self.settings.node);
        let lifetime = self.settings.certificate_lifetime;
        let made = authority.issue(forest, node, &addresses, now, lifetime).map_err(|err| {
            Fault::new(
                Reason::SecretsMissing,
                format!("failed to issue the node certificate because the forest's CA is invalid: {err}"),
            )
        })?;
        let (term, certificate, key) = (made.term, made.certificate, made.key);
        let authority = authority.fingerprint();
        Ok(Held { authority, address, more, term, certificate, key })
    }

    fn tls(&self, trust: Trust<'_>, held: &Held) -> Tls {
        let at = |name: &str| self.settings.runtime_dir.join(name);
        // The digest covers the previous CA but not the next one. Trusting the next CA can wait for a restart, whereas
        // dropping the previous one requires a reload.
        let before =
            trust.before.map(|before| format!(" beside {}", before.fingerprint())).unwrap_or_default();
        Tls {
            own: (at(OWN), format!("{}{}", held.certificate, held.key.expose()).into()),
            authority: (at(AUTHORITY), trust.certificates().into()),
            digest: Sha256::of(&held.certificate).prefix(8) + &before,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forest_core::registry::Document;
    use forest_core::secrets::Secrets;

    use super::*;

    fn record(authority: &Authority) -> Record {
        let founded = Secrets::empty().found(&"n1".parse().unwrap(), "f1", Timestamp::UNIX_EPOCH).unwrap();
        founded.certified_by(authority).unwrap().record().unwrap().clone()
    }

    #[test]
    fn certificate_is_reused_until_renewal_is_due_or_the_address_or_ca_changes() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(crate::state::tests::settings(dir.path()));
        let authority = || Authority::generate(&settings.forest, Timestamp::now()).unwrap();
        let (record, address) = (record(&authority()), "fd00::1".parse().unwrap());
        let certificates = Certificates::new(Arc::clone(&settings));
        let digest =
            |of: &Certificates, record, address| of.current(record, address).unwrap().unwrap().digest;
        let first = digest(&certificates, &record, address);
        assert_eq!(digest(&certificates, &record, address), first);
        certificates.keep().unwrap();
        let later = Certificates::new(Arc::clone(&settings));
        assert_eq!(digest(&later, &record, address), first, "the certificate from the previous agent run is reused");
        assert_ne!(digest(&later, &record, "fd00::2".parse().unwrap()), first);
        let other = self::record(&authority());
        assert_ne!(digest(&later, &other, address), first);

        let file = StateFile::<Held>::new(&settings);
        let held = file.read().unwrap();
        let age = Duration::from_secs(61 * 24 * 3600);
        let term = Term { since: held.term.since - age, until: held.term.until - age };
        file.write(&Held { term, ..held }).unwrap();
        assert_ne!(digest(&Certificates::new(settings), &record, address), first);
    }

    #[test]
    fn certificate_for_clients_covers_all_addresses_and_is_reused_for_routes() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(crate::state::tests::settings(dir.path()));
        let record = record(&Authority::generate(&settings.forest, Timestamp::now()).unwrap());
        let certificates = Certificates::new(settings);
        let place = |others: &[&str]| Place {
            address: "fd00::1".parse().unwrap(),
            sends_from: others.iter().map(|other| other.parse().unwrap()).collect(),
        };
        let digest = |others: Option<&[&str]>| {
            let tls = match others {
                Some(others) => certificates.for_clients(&record, &place(others)),
                None => certificates.current(&record, "fd00::1".parse().unwrap()),
            };
            tls.unwrap().unwrap().digest
        };
        let first = digest(None);
        assert_eq!(digest(Some(&["fd00::1"])), first);
        let wider = digest(Some(&["192.0.2.1", "fd00::1"]));
        assert_ne!(wider, first);
        assert_eq!([digest(None), digest(Some(&[]))], [wider.clone(), wider]);
        assert_eq!(certificates.report().unwrap().authority, record.authority.unwrap().fingerprint());
    }

    #[test]
    fn ca_rotation_trusts_both_then_reissues_then_drops_the_old_ca() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(crate::state::tests::settings(dir.path()));
        let [old, new] = [1, 2].map(|_| Authority::generate(&settings.forest, Timestamp::now()).unwrap());
        let founded = Secrets::empty().found(&"n1".parse().unwrap(), "f1", Timestamp::UNIX_EPOCH).unwrap();
        let mut secrets = founded.certified_by(&old).unwrap();
        let certificates = Certificates::new(settings);
        let mut seen = Vec::new();
        secrets = secrets.begin_rotation(Some(&new), Timestamp::UNIX_EPOCH).unwrap();
        for _ in 0..3 {
            let record = secrets.record().unwrap().clone();
            let tls = certificates.current(&record, "fd00::1".parse().unwrap()).unwrap().unwrap();
            let takes =
                [&old, &new].map(|authority| tls.authority.1.expose().contains(&authority.certificate));
            let made = certificates.held.lock().unwrap().clone().unwrap().authority;
            seen.push((made == new.fingerprint(), takes, tls.digest));
            secrets = secrets.advance_rotation(record.progress()).unwrap();
        }
        let steps: Vec<_> = seen.iter().map(|(by_new, takes, _)| (*by_new, *takes)).collect();
        assert_eq!(steps, [(false, [true, true]), (true, [true, true]), (true, [false, true])]);
        assert_ne!(seen[1].2, seen[2].2, "dropping the old CA must change the digest");
    }

    #[test]
    fn no_certificate_is_issued_without_a_ca_or_for_nimsforest() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = crate::state::tests::settings(dir.path());
        let (certified, address) = (
            record(&Authority::generate(&settings.forest, Timestamp::now()).unwrap()),
            "fd00::1".parse().unwrap(),
        );
        let without_ca = Record { authority: None, ..certified.clone() };
        let of = |settings: &Settings, record| {
            Certificates::new(Arc::new(settings.clone())).current(record, address)
        };
        assert!(of(&settings, &without_ca).unwrap().is_none());
        settings.engine.kind = EngineKind::Nimsforest;
        assert!(of(&settings, &certified).unwrap().is_none());
    }
}
