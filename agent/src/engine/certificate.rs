//! The node's TLS certificate, with which the forest's servers authenticate each other and encrypt their routes. The
//! private key is generated here and never leaves the node. The certificate is renewed well before it expires, and
//! servers reload it without closing any route.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::address::NodeAddress;
use forest_core::binary::Sha256;
use forest_core::ca::{CertificateAuthority, SuppliedCertificate, ValidityPeriod, common_server_name};
use forest_core::cluster_record::{SharedClusterRecord, TrustedCas};
use forest_core::health::CertificateReport;
use forest_core::reason::Reason;
use forest_core::registry::MAX_SOURCE_ADDRESSES;
use forest_core::secret::Secret;
use forest_core::time::rfc3339;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::config::AgentSettings;
use crate::engine::EngineProperties;
use crate::fault::Fault;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// Names of the TLS PEM files in `runtime_dir` that the servers read.
const CERT_FILE_NAME: &str = "routes.pem";
const CA_FILE_NAME: &str = "routes-ca.pem";

/// The node's persisted TLS certificate, with its key and metadata.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCertificate {
    /// Fingerprint of the issuing CA.
    ca_fingerprint: String,
    /// The node address for which the certificate was issued.
    address: IpAddr,
    #[serde(flatten)]
    client_names: ClientFacingNames,
    #[serde(flatten)]
    validity: ValidityPeriod,
    certificate: String,
    #[serde(with = "forest_core::secret::exposed")]
    key: Secret,
}

/// The additional names under which external clients may reach the node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ClientFacingNames {
    /// The node's other addresses.
    extra_addresses: Vec<IpAddr>,
    /// The DNS names and addresses that all nodes have in common.
    #[serde(default)]
    common_hosts: Vec<String>,
}

impl ClientFacingNames {
    /// Returns whether a certificate with these names serves for `desired`. An address that the node has lost is no
    /// reason for a new certificate, but a name that the operator has removed is.
    fn covers(&self, desired: &Self) -> bool {
        self.common_hosts == desired.common_hosts
            && desired.extra_addresses.iter().all(|ip| self.extra_addresses.contains(ip))
    }
}

impl AgentStateFileContents for StoredCertificate {
    const KIND: StateFileKind = StateFileKind::Certificate;
}

/// TLS files for a server, each as a path and its contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// Certificate and key, in one file.
    pub cert_and_key: (PathBuf, Secret),
    /// Certificates of the trusted CAs.
    pub ca_bundle: (PathBuf, Secret),
    /// Hash of the TLS files that changes when a server must reload: on a new certificate, or when an old CA is no
    /// longer trusted.
    pub digest: String,
}

impl TlsFiles {
    /// Returns the same contents under other file names, for a server that runs as another user.
    #[must_use]
    pub fn with_file_names(mut self, cert_and_key: &str, ca_bundle: &str) -> Self {
        self.cert_and_key.0.set_file_name(cert_and_key);
        self.ca_bundle.0.set_file_name(ca_bundle);
        self
    }

    /// Returns the files with the operator's `certificate`, in the file `file_name`, in place of the node's own.
    #[must_use]
    pub fn with_supplied_certificate(mut self, certificate: &SuppliedCertificate, file_name: &str) -> Self {
        self.cert_and_key.0.set_file_name(file_name);
        self.cert_and_key.1 = format!("{}\n{}", certificate.chain, certificate.key.expose()).into();
        self.digest = Sha256::digest(&certificate.chain).hex_prefix(8);
        self
    }

    /// Returns the path and contents of the certificate file and the CA bundle.
    pub fn files(&self) -> Vec<(PathBuf, Secret)> {
        vec![self.cert_and_key.clone(), self.ca_bundle.clone()]
    }
}

/// Issues and caches the certificate that all servers on this node share.
#[derive(Clone)]
pub struct NodeCertificateIssuer {
    settings: Arc<AgentSettings>,
    cached: Arc<Mutex<Option<StoredCertificate>>>,
}

impl NodeCertificateIssuer {
    /// Creates a certificate manager with an empty cache. The persisted certificate is loaded on first use.
    pub fn new(settings: Arc<AgentSettings>) -> Self {
        Self { settings, cached: Arc::default() }
    }

    /// Returns the TLS files for this node's servers at `address`. Returns `None` if the forest has no CA or the engine
    /// is NimsForest, whose routes do not support TLS. Issues a new certificate if the current one is no longer
    /// suitable, but writes nothing to disk.
    ///
    /// # Errors
    /// Fails with `secrets_missing` if the CA is damaged.
    pub fn current(
        &self,
        record: &SharedClusterRecord,
        address: NodeAddress,
    ) -> Result<Option<TlsFiles>, Fault> {
        if !EngineProperties::of(&self.settings).secures_routes {
            return Ok(None);
        }
        self.ensure_valid(record, address, None)
    }

    /// Returns the TLS files like `current`, with a certificate that covers every address at which clients may reach
    /// this node, the forest's common name, and `hostnames`. Clients get TLS with either engine.
    pub fn for_clients(
        &self,
        record: &SharedClusterRecord,
        address: NodeAddress,
        source_addresses: &[NodeAddress],
        hostnames: &[String],
    ) -> Result<Option<TlsFiles>, Fault> {
        let extra_addresses =
            source_addresses.iter().map(|source| source.ip()).filter(|ip| *ip != address.ip());
        let names = ClientFacingNames {
            extra_addresses: extra_addresses.take(MAX_SOURCE_ADDRESSES).collect(),
            common_hosts: self.common_hosts(hostnames),
        };
        self.ensure_valid(record, address, Some(names))
    }

    /// Returns the names that all nodes' certificates carry, given the `hostnames` of the spec.
    fn common_hosts(&self, hostnames: &[String]) -> Vec<String> {
        // The official Node.js clients verify the name `localhost` if the URL has an IP address (measured with `nats`
        // 2.29.3 and `@nats-io/transport-node` 3.4.0). The CA signs only this forest's nodes, so any name proves as much.
        let fixed_names = [common_server_name(&self.settings.forest), "localhost".to_owned()];
        [&fixed_names[..], hostnames].concat()
    }

    /// Returns the certificate details for `/health`.
    pub fn report(&self) -> Option<CertificateReport> {
        let stored = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        stored.as_ref().map(|stored| CertificateReport {
            fingerprint: Sha256::digest(&stored.certificate).hex_prefix(8),
            ca_fingerprint: stored.ca_fingerprint.clone(),
            not_after: rfc3339(stored.validity.not_after),
        })
    }

    /// Returns the TLS files for `address` and `client_names`. With `None`, the previous certificate's
    /// additional names are kept.
    fn ensure_valid(
        &self,
        record: &SharedClusterRecord,
        address: NodeAddress,
        client_names: Option<ClientFacingNames>,
    ) -> Result<Option<TlsFiles>, Fault> {
        let Some(trust) = record.trusted_cas() else { return Ok(None) };
        let now = Timestamp::now();
        let is_reusable = |stored: &StoredCertificate| {
            let matches_node =
                stored.ca_fingerprint == trust.issuer.fingerprint() && stored.address == address.ip();
            // Replace the certificate at once if its lifetime exceeds the configured one.
            let is_within_lifetime =
                stored.validity.duration().unsigned_abs() <= self.settings.certificate_lifetime;
            matches_node
                && is_within_lifetime
                && client_names.as_ref().is_none_or(|names| stored.client_names.covers(names))
                && !stored.validity.needs_renewal(now)
        };
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        let previous =
            cached.take().or_else(|| AgentStateFile::<StoredCertificate>::new(&self.settings).read());
        let stored = match previous {
            Some(stored) if is_reusable(&stored) => stored,
            previous => {
                let client_names = client_names
                    .or(previous.map(|previous| previous.client_names))
                    .unwrap_or_else(|| ClientFacingNames {
                        extra_addresses: Vec::new(),
                        common_hosts: self.common_hosts(&[]),
                    });
                self.issue(trust.issuer, address.ip(), client_names, now)?
            }
        };
        let tls = self.tls_files(trust, &stored);
        *cached = Some(stored);
        Ok(Some(tls))
    }

    /// Persists the current certificate for later runs of the agent.
    pub fn persist(&self) -> Result<(), Fault> {
        let stored = self.cached.lock().unwrap_or_else(PoisonError::into_inner).clone();
        stored.map_or(Ok(()), |stored| AgentStateFile::new(&self.settings).write(&stored))
    }

    fn issue(
        &self,
        ca: &CertificateAuthority,
        address: IpAddr,
        client_names: ClientFacingNames,
        now: Timestamp,
    ) -> Result<StoredCertificate, Fault> {
        // The servers on one node connect to each other over loopback.
        let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        let addresses =
            [address].into_iter().chain(loopback).chain(client_names.extra_addresses.iter().copied());
        let hosts: Vec<_> =
            addresses.map(|ip| ip.to_string()).chain(client_names.common_hosts.clone()).collect();
        let forest = &self.settings.forest;
        let node = &self.settings.node;
        let lifetime = self.settings.certificate_lifetime;
        let issued = ca.issue(forest, node, &hosts, now, lifetime).map_err(|err| {
            Fault::new(
                Reason::SecretsMissing,
                format!("failed to issue the node certificate because the forest's CA is invalid: {err}"),
            )
        })?;
        let validity = issued.validity;
        let certificate = issued.certificate;
        let key = issued.key;
        let ca_fingerprint = ca.fingerprint();
        Ok(StoredCertificate { ca_fingerprint, address, client_names, validity, certificate, key })
    }

    fn tls_files(&self, trust: TrustedCas<'_>, stored: &StoredCertificate) -> TlsFiles {
        let runtime_path = |name: &str| self.settings.runtime_dir.join(name);
        // The digest covers the previous CA but not the next one. Trusting the next CA can wait for a restart, whereas
        // dropping the previous one requires a reload.
        let previous_ca = trust
            .previous
            .map(|previous_ca| format!(" also trusting {}", previous_ca.fingerprint()))
            .unwrap_or_default();
        TlsFiles {
            cert_and_key: (
                runtime_path(CERT_FILE_NAME),
                format!("{}{}", stored.certificate, stored.key.expose()).into(),
            ),
            ca_bundle: (runtime_path(CA_FILE_NAME), trust.certificates().into()),
            digest: Sha256::digest(&stored.certificate).hex_prefix(8) + &previous_ca,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forest_core::cluster_record::ClusterRecordDocument;
    use forest_core::registry::SharedDocument;

    use super::*;

    fn record_with_ca(ca: &CertificateAuthority) -> SharedClusterRecord {
        let bootstrapped = ClusterRecordDocument::empty()
            .bootstrap(&"n1".parse().unwrap(), "f1", Timestamp::UNIX_EPOCH)
            .unwrap();
        bootstrapped.with_ca(ca).unwrap().record().unwrap().clone()
    }

    #[test]
    fn certificate_is_reused_until_renewal_is_due_or_the_address_or_ca_changes() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(crate::state_file::tests::settings(dir.path()));
        let ca = || CertificateAuthority::generate(&settings.forest, Timestamp::now()).unwrap();
        let record = record_with_ca(&ca());
        let address = "fd00::1".parse().unwrap();
        let certificates = NodeCertificateIssuer::new(Arc::clone(&settings));
        let digest = |manager: &NodeCertificateIssuer, record, address| {
            manager.current(record, address).unwrap().unwrap().digest
        };
        let first = digest(&certificates, &record, address);
        assert_eq!(digest(&certificates, &record, address), first);
        certificates.persist().unwrap();
        let next_run = NodeCertificateIssuer::new(Arc::clone(&settings));
        assert_eq!(
            digest(&next_run, &record, address),
            first,
            "the certificate from the previous agent run is reused"
        );
        assert_ne!(digest(&next_run, &record, "fd00::2".parse().unwrap()), first);
        let other = record_with_ca(&ca());
        assert_ne!(digest(&next_run, &other, address), first);

        let file = AgentStateFile::<StoredCertificate>::new(&settings);
        let stored = file.read().unwrap();
        let age = Duration::from_secs(61 * 24 * 3600);
        let validity = ValidityPeriod {
            issued_at: stored.validity.issued_at - age,
            not_after: stored.validity.not_after - age,
        };
        file.write(&StoredCertificate { validity, ..stored }).unwrap();
        assert_ne!(digest(&NodeCertificateIssuer::new(settings), &record, address), first);
    }

    #[test]
    fn client_facing_tls_certificate_covers_all_node_addresses_and_is_reused_for_routes() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(crate::state_file::tests::settings(dir.path()));
        let record =
            record_with_ca(&CertificateAuthority::generate(&settings.forest, Timestamp::now()).unwrap());
        let certificates = NodeCertificateIssuer::new(settings);
        let address = "fd00::1".parse().unwrap();
        let sources = |others: &[&str]| others.iter().map(|other| other.parse().unwrap()).collect::<Vec<_>>();
        let digest = |others: Option<&[&str]>| {
            let tls = match others {
                Some(others) => certificates.for_clients(&record, address, &sources(others), &[]),
                None => certificates.current(&record, address),
            };
            tls.unwrap().unwrap().digest
        };
        let first = digest(None);
        assert_eq!(digest(Some(&["fd00::1"])), first);
        let wider = digest(Some(&["192.0.2.1", "fd00::1"]));
        assert_ne!(wider, first);
        assert_eq!([digest(None), digest(Some(&[]))], [wider.clone(), wider]);
        assert_eq!(
            certificates.report().unwrap().ca_fingerprint,
            record.credentials.ca.unwrap().fingerprint()
        );
    }

    #[test]
    fn ca_rotation_trusts_both_cas_then_reissues_the_node_certificate_then_drops_the_old_ca() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Arc::new(crate::state_file::tests::settings(dir.path()));
        let [old, new] =
            [1, 2].map(|_| CertificateAuthority::generate(&settings.forest, Timestamp::now()).unwrap());
        let mut record = record_with_ca(&old);
        let certificates = NodeCertificateIssuer::new(settings);
        let mut stages = Vec::new();
        record.credentials = record.credentials.begin_rotation(Some(&new)).unwrap();
        for _ in 0..3 {
            let tls = certificates.current(&record, "fd00::1".parse().unwrap()).unwrap().unwrap();
            let trusted = [&old, &new].map(|ca| tls.ca_bundle.1.expose().contains(&ca.certificate));
            let issuer = certificates.cached.lock().unwrap().clone().unwrap().ca_fingerprint;
            stages.push((issuer == new.fingerprint(), trusted, tls.digest));
            record.credentials = record.credentials.advance_rotation(record.rotation_progress()).unwrap();
        }
        let steps: Vec<_> = stages.iter().map(|(by_new, trusted, _)| (*by_new, *trusted)).collect();
        assert_eq!(steps, [(false, [true, true]), (true, [true, true]), (true, [false, true])]);
        assert_ne!(stages[1].2, stages[2].2, "dropping the old CA must change the digest");
    }

    #[test]
    fn no_tls_certificate_is_issued_without_a_ca_or_on_a_node_that_runs_nimsforest() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = crate::state_file::tests::settings(dir.path());
        let with_ca =
            record_with_ca(&CertificateAuthority::generate(&settings.forest, Timestamp::now()).unwrap());
        let address = "fd00::1".parse().unwrap();
        let mut without_ca = with_ca.clone();
        without_ca.credentials.ca = None;
        let tls_for = |settings: &AgentSettings, record| {
            NodeCertificateIssuer::new(Arc::new(settings.clone())).current(record, address)
        };
        assert!(tls_for(&settings, &without_ca).unwrap().is_none());
        let nimsforest = "{forest_id: f, node_id: n, engine: {kind: nimsforest}}";
        settings.engine = AgentSettings::parse(nimsforest, "agent.yaml".as_ref()).unwrap().engine;
        assert!(tls_for(&settings, &with_ca).unwrap().is_none());
    }
}
