//! This node's certificate, by which the forest's other servers know its own, and they encrypt what they tell each other.
//! Its key is made here and goes nowhere. It is renewed long before it ends, and servers read the next one without
//! closing a route.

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

/// Names of what servers read, in runtime_dir.
const OWN: &str = "routes.pem";
const AUTHORITY: &str = "routes-ca.pem";

/// Where the certificate lies, with its key, for whoever shows it.
pub fn file(settings: &Settings) -> PathBuf {
    settings.runtime_dir.join(OWN)
}

/// What is kept of it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Held {
    /// Who made it.
    authority: String,
    /// Where this node is.
    address: IpAddr,
    /// Where else clients from outside may find it.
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

/// A secret as it stands in a file that only its owner reads.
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

/// What a server reads of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// Certificate and key, in one file.
    pub own: (PathBuf, Secret),
    /// Certificates of those whose it takes.
    pub authority: (PathBuf, Secret),
    /// What is told from what was read before: another certificate, or fewer that are taken.
    pub digest: String,
}

impl Tls {
    /// Both files.
    pub fn files(&self) -> Vec<(PathBuf, Secret)> {
        vec![self.own.clone(), self.authority.clone()]
    }
}

/// Who has the certificate, for all servers of this node.
#[derive(Clone)]
pub struct Certificates {
    settings: Arc<Settings>,
    held: Arc<Mutex<Option<Held>>>,
}

impl Certificates {
    /// For this node.
    pub fn new(settings: Arc<Settings>) -> Self {
        Self { settings, held: Arc::default() }
    }

    /// What servers of this node at `address` are to read; `None` where the forest has no authority, or this node a
    /// NimsForest, whose routes know no encryption. Where none is good any more the next is made, and nothing written.
    ///
    /// # Errors
    /// `secrets_missing` where the authority is damaged.
    pub fn current(&self, record: &Record, address: Address) -> Result<Option<Tls>, Fault> {
        self.valid_at(record, address, None)
    }

    /// The same, good at every address of this node that clients may come to.
    pub fn for_clients(&self, record: &Record, place: &Place) -> Result<Option<Tls>, Fault> {
        let more = place.sends_from.iter().map(|address| address.ip()).filter(|ip| *ip != place.address.ip());
        self.valid_at(record, place.address, Some(more.take(MOST_ADDRESSES).collect()))
    }

    /// What /health says of it.
    pub fn report(&self) -> Option<CertificateReport> {
        let held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.as_ref().map(|held| CertificateReport {
            fingerprint: Sha256::of(&held.certificate).prefix(8),
            authority: held.authority.clone(),
            until: rfc3339(held.term.until),
        })
    }

    /// `more`: where else it has to be good; `None`: what the last one said stays.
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
            // One that lasts for longer than is wanted by now is not waited for.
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

    /// Writes down which one there is, for later lives.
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
        // Its own servers know each other by loopback.
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let addresses: Vec<_> = [address].into_iter().chain(loopback).chain(more.iter().copied()).collect();
        let (forest, node) = (&self.settings.forest, &self.settings.node);
        let lifetime = self.settings.certificate_lifetime;
        let made = authority.issue(forest, node, &addresses, now, lifetime).map_err(|err| {
            Fault::new(
                Reason::SecretsMissing,
                format!("the forest's certificate authority is damaged: {err}"),
            )
        })?;
        let (term, certificate, key) = (made.term, made.certificate, made.key);
        let authority = authority.fingerprint();
        Ok(Held { authority, address, more, term, certificate, key })
    }

    fn tls(&self, trust: Trust<'_>, held: &Held) -> Tls {
        let at = |name: &str| self.settings.runtime_dir.join(name);
        // That there is a next one need not be read before the server starts anew; that one of before is none any more has to.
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
    fn one_is_kept_until_its_time_has_come_or_what_it_says_is_true_no_more() {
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
        assert_eq!(digest(&later, &record, address), first, "by an earlier life");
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
    fn one_for_clients_is_good_at_all_addresses_and_serves_routes_too() {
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
    fn a_replaced_authority_goes_in_steps_that_get_on() {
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
        assert_ne!(seen[1].2, seen[2].2, "the old one is to be forgotten");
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
