//! Reads the certificate that `clients.certificate` of a spec names, and verifies it as a client would. A certificate
//! that clients reject would otherwise lock them out of every node at once.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_core::ca::SuppliedCertificate;
use forest_core::secret::Secret;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{CertificateFilesSpec, ClientsSpec};
use jiff::Timestamp;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};

use crate::error::CliError;

const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// Returns the certificate that the forest is to present according to `desired`, or `None` for those of its own CA.
///
/// A machine that has neither the certificate nor its key can still apply a spec that leaves their names and the host
/// names as they are. The forest then keeps the certificate of its `current` document.
///
/// # Errors
/// Fails if a file is unreadable, or if a client would reject a new certificate for one of the host names.
pub(crate) fn load_supplied_certificate(
    desired: &ClientsSpec,
    current: Option<&ForestDocument>,
) -> Result<Option<SuppliedCertificate>, CliError> {
    let Some(files) = &desired.certificate else { return Ok(None) };
    let is_described_alike = |document: &&ForestDocument| {
        let clients = &document.spec.clients;
        let has_same_name =
            |other: &CertificateFilesSpec| other.cert_file.file_name() == files.cert_file.file_name();
        clients.hostnames == desired.hostnames && clients.certificate.as_ref().is_some_and(has_same_name)
    };
    let stored =
        current.filter(is_described_alike).and_then(|document| document.supplied_certificate.as_ref());
    if stored.is_some() && !has_local_files(files) {
        return Ok(stored.cloned());
    }
    let chain = read_certificates(&files.cert_file)?;
    let key = read_file(&files.key_file)?;
    let ca = files.ca_file.as_deref().map(read_certificates).transpose()?;
    // The expiry of the certificate in use must not block unrelated changes.
    if stored.is_some_and(|stored| stored.chain == chain && stored.key == key && stored.ca == ca) {
        return Ok(stored.cloned());
    }
    let not_after = verify(&chain, &key, ca.as_deref(), &desired.hostnames).map_err(|problem| {
        let path = files.cert_file.display();
        CliError::usage(format!("clients.certificate: cannot use {path}: {problem}; nothing was changed"))
    })?;
    Ok(Some(SuppliedCertificate { chain, key, ca, not_after }))
}

/// Returns whether this machine has the certificate or its key. The paths of a spec file have been made absolute, so a
/// relative one comes from the stored spec and names nothing here.
pub(crate) fn has_local_files(files: &CertificateFilesSpec) -> bool {
    let may_exist = |path: &Path| path.is_absolute() && path.try_exists().unwrap_or(true);
    may_exist(&files.cert_file) || may_exist(&files.key_file)
}

fn read_file(path: &Path) -> Result<Secret, CliError> {
    fs::read_to_string(path).map(Secret::from).map_err(|err| CliError::local_io("read", path, &err))
}

/// Returns only the certificates of a PEM file, which may also hold a private key.
fn read_certificates(path: &Path) -> Result<String, CliError> {
    let text = read_file(path)?;
    let blocks =
        text.expose().split(CERTIFICATE_BEGIN).skip(1).filter_map(|block| block.split_once(CERTIFICATE_END));
    Ok(blocks.flat_map(|(body, _)| [CERTIFICATE_BEGIN, body, CERTIFICATE_END, "\n"]).collect())
}

/// The reason why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
enum CertificateProblem {
    #[error("it contains no certificate in PEM format")]
    NoCertificate,
    #[error("key_file contains no private key in PEM format, or only one with a passphrase")]
    NoKey,
    #[error("key_file does not contain its private key ({0})")]
    WrongKey(rustls::Error),
    #[error("no trusted CA has issued it; add the intermediate certificates to it, or set ca_file to its CA")]
    UnknownIssuer,
    #[error("clients that connect to {host} would reject it: {cause}")]
    Rejected { host: String, cause: rustls::Error },
}

/// Verifies a certificate for each of `hosts`, and returns the time at which it expires.
fn verify(
    chain: &str,
    key: &Secret,
    ca: Option<&str>,
    hosts: &[String],
) -> Result<Timestamp, CertificateProblem> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chain =
        CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<Vec<_>, _>>().unwrap_or_default();
    let (certificate, intermediates) = chain.split_first().ok_or(CertificateProblem::NoCertificate)?;
    let key =
        PrivateKeyDer::from_pem_slice(key.expose().as_bytes()).map_err(|_| CertificateProblem::NoKey)?;
    CertifiedKey::from_der(chain.clone(), key, &provider).map_err(CertificateProblem::WrongKey)?;

    let mut roots = RootCertStore::empty();
    match ca {
        Some(ca) => roots.add_parsable_certificates(CertificateDer::pem_slice_iter(ca.as_bytes()).flatten()),
        None => roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
    };
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
        .build()
        .map_err(|_| CertificateProblem::UnknownIssuer)?;
    let verify_at = |host: &str, time| -> Result<(), rustls::Error> {
        let name = ServerName::try_from(host).map_err(|_| rustls::Error::UnsupportedNameType)?;
        verifier.verify_server_cert(certificate, intermediates, &name, &[], time).map(drop)
    };
    for host in hosts {
        verify_at(host, UnixTime::now()).map_err(|cause| match cause {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                CertificateProblem::UnknownIssuer
            }
            cause => CertificateProblem::Rejected { host: host.clone(), cause },
        })?;
    }
    // rustls reveals the end of the validity period only in the error for a later time.
    let end_of_time = UnixTime::since_unix_epoch(Duration::MAX);
    let not_after = match hosts.first().map(|host| verify_at(host, end_of_time)) {
        Some(Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after, ..
        }))) => Timestamp::UNIX_EPOCH.checked_add(Duration::from_secs(not_after.as_secs())).ok(),
        _ => None,
    };
    Ok(not_after.unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    use forest_core::ca::DEFAULT_CERTIFICATE_TTL;
    use forest_core::node_key::NodeKey;
    use forest_core::signed_document::OperatorKey;

    use super::*;
    use crate::registry_client::first_document;

    /// Writes a CA, and one file with a certificate for nats.example.org and its key. Returns a spec that uses them.
    fn write_files(dir: &Path, issued_at: Timestamp) -> ClientsSpec {
        let issuer = "company".parse().unwrap();
        let hostnames = vec!["nats.example.org".to_owned()];
        let node = "nats".parse().unwrap();
        let key = NodeKey::generate().unwrap();
        let mut company = first_document(&issuer, String::new(), &OperatorKey::generate().unwrap()).unwrap();
        company.admit(&node, key.public_key()).unwrap();
        let issued =
            key.issue_server_certificate(&node, &hostnames, issued_at, DEFAULT_CERTIFICATE_TTL).unwrap();
        let other_key = NodeKey::generate().unwrap().route_key_pem();
        fs::write(
            dir.join("both.pem"),
            issued.certificate + &company.route_ca_bundle() + issued.key.expose(),
        )
        .unwrap();
        fs::write(dir.join("ca.pem"), company.client_ca_bundle() + other_key.expose()).unwrap();
        let files = CertificateFilesSpec {
            cert_file: dir.join("both.pem"),
            key_file: dir.join("both.pem"),
            ca_file: Some(dir.join("ca.pem")),
        };
        ClientsSpec { hostnames, certificate: Some(files), ..ClientsSpec::default() }
    }

    #[test]
    fn supplied_certificate_has_its_expiry_time_and_no_key_in_its_public_parts() {
        let dir = tempfile::tempdir().unwrap();
        let now = Timestamp::now();
        let loaded = load_supplied_certificate(&write_files(dir.path(), now), None).unwrap().unwrap();
        assert_eq!(loaded.not_after.as_second(), (now + DEFAULT_CERTIFICATE_TTL).as_second());
        assert!(!format!("{loaded:?}").contains("PRIVATE"));
    }

    #[test]
    fn certificate_that_clients_would_reject_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let assert_refused = |spec: &ClientsSpec, expected: &str| {
            let message = load_supplied_certificate(spec, None).unwrap_err().message;
            assert!(message.contains(expected), "{message}");
        };
        assert_refused(&write_files(dir.path(), Timestamp::now() - DEFAULT_CERTIFICATE_TTL * 2), "expired");
        let mut spec = write_files(dir.path(), Timestamp::now());
        spec.hostnames.push("192.0.2.1".to_owned());
        assert_refused(&spec, "connect to 192.0.2.1 would reject it");
        spec.certificate.as_mut().unwrap().ca_file = None;
        assert_refused(&spec, "no trusted CA");
        spec.certificate.as_mut().unwrap().key_file = dir.path().join("ca.pem");
        assert_refused(&spec, "does not contain its private key");
    }
}
