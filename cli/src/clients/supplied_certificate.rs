//! Reads the certificate that `clients.certificate` of a spec names, and verifies it as a client would. A certificate
//! that clients reject would otherwise lock them out of every node at once.

mod files;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::http::{self, system_roots};
use forest_basics::secret::Secret;
use forest_core::keys::ca::SuppliedCertificate;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{AcmeSpec, CertificateFilesSpec, ClientsSpec};
use jiff::Timestamp;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, ClientConfig, OtherError, RootCertStore, SignatureScheme};
use webpki::EndEntityCert;

use self::files::{assemble_chain, read_certificates, read_key, refusal, to_pem};
use crate::error::CliError;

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
    let Some(files) = desired.certificate_files() else { return Ok(None) };

    let is_described_alike = |document: &&ForestDocument| {
        let clients = &document.spec.clients;
        let has_same_name =
            |other: &CertificateFilesSpec| other.cert_file.file_name() == files.cert_file.file_name();
        clients.hostnames == desired.hostnames && clients.certificate_files().is_some_and(has_same_name)
    };
    let stored =
        current.filter(is_described_alike).and_then(|document| document.supplied_certificate.as_ref());
    if stored.is_some() && !has_local_files(files) {
        return Ok(stored.cloned());
    }

    let certificates = read_certificates(&files.cert_file)?;
    let key = read_key(&files.key_file)?;
    let trusted = files.ca_file.as_deref().map(read_certificates).transpose()?;
    let written = to_pem(&certificates);
    let chain = to_pem(&assemble_chain(certificates, &key, trusted.as_deref().unwrap_or_default()));
    let ca = match &trusted {
        Some(trusted) => Some(to_pem(trusted)),
        None if is_self_signed(&chain) => Some(chain.clone()),
        None => None,
    };

    // The expiry of the certificate in use must not block unrelated changes.
    let stored = stored.filter(|stored| stored.key == key && stored.ca == ca);
    if stored.is_some_and(|stored| stored.chain == chain) {
        return Ok(stored.cloned());
    }

    match verify(&chain, &key, ca.as_deref(), &desired.hostnames) {
        Ok(ValidityPeriod { not_before, not_after }) => {
            Ok(Some(SuppliedCertificate { chain, key, ca, not_before, not_after }))
        }
        // Release 0.1 stored a chain as it was written.
        Err(_) if stored.is_some_and(|stored| stored.chain == written) => Ok(stored.cloned()),
        Err(problem) => {
            let file = match problem {
                CertificateProblem::NoKey
                | CertificateProblem::EncryptedKey
                | CertificateProblem::UnsupportedKey => &files.key_file,
                _ => &files.cert_file,
            };
            let error = refusal(file, &problem.to_string());
            Err(match problem.next_step() {
                Some(step) => error.with_next(step),
                None => error,
            })
        }
    }
}

/// Returns whether a sender that has only the roots of this machine's operating system accepts `certificate` for `hosts`.
pub(crate) fn is_publicly_trusted(certificate: &SuppliedCertificate, hosts: &[String]) -> bool {
    certificate.ca.is_none() || verify(&certificate.chain, &certificate.key, None, hosts).is_ok()
}

/// Returns the CA certificates that the external clients of `document` need, or `None` if operating systems trust the servers.
pub(crate) fn client_ca(document: &ForestDocument) -> Option<String> {
    let clients = document.clients();
    if clients.uses_forest_ca() {
        return Some(document.client_ca_bundle());
    }
    clients.other_private_ca().map(str::to_owned)
}

/// Returns the TLS configuration of a client that trusts the ingress servers of `document`.
pub(crate) fn client_tls_config(document: &ForestDocument) -> ClientConfig {
    if document.spec.clients.has_automatic_certificate() {
        return acme_tls_config(&document.spec.acme);
    }
    let supplied = document.supplied_certificate.as_ref();
    let ca = client_ca(document);
    // rustls has no other way to accept a self-signed certificate that is marked as a CA.
    let self_signed = supplied.filter(|supplied| is_self_signed(&supplied.chain));
    let pinned =
        self_signed.and_then(|supplied| http::pinned_tls_config(parse_pem(&supplied.chain).first()?).ok());
    pinned.unwrap_or_else(|| {
        http::tls_client_builder().with_root_certificates(root_store(ca.as_deref())).with_no_client_auth()
    })
}

/// Returns the TLS configuration of a client that trusts only the operating system's roots and `acme.roots`.
pub(crate) fn acme_tls_config(acme: &AcmeSpec) -> ClientConfig {
    let mut roots = root_store(None);
    roots.add_parsable_certificates(parse_pem(acme.roots.as_deref().unwrap_or_default()));
    http::tls_client_builder().with_root_certificates(roots).with_no_client_auth()
}

/// Returns whether the first certificate in the PEM text `chain` is its own issuer.
pub(crate) fn is_self_signed(chain: &str) -> bool {
    let chain = parse_pem(chain);
    let certificate = chain.first().and_then(|certificate| EndEntityCert::try_from(certificate).ok());
    certificate.is_some_and(|certificate| certificate.subject() == certificate.issuer())
}

fn parse_pem(text: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(text.as_bytes()).flatten().collect()
}

/// Returns the certificates in `ca`, or without it those of the operating system.
fn root_store(ca: Option<&str>) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(ca.map_or_else(|| system_roots::certificates().to_vec(), parse_pem));
    roots
}

/// Returns whether this machine has the certificate or its key. The paths of a spec file have been made absolute, so a
/// relative one comes from the stored spec and names nothing here.
pub(crate) fn has_local_files(files: &CertificateFilesSpec) -> bool {
    let may_exist = |path: &Path| path.is_absolute() && path.try_exists().unwrap_or(true);
    may_exist(&files.cert_file) || may_exist(&files.key_file)
}

/// The reason why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
enum CertificateProblem {
    #[error("it contains no certificate in PEM format")]
    NoCertificate,
    #[error("key_file contains no private key in PEM format")]
    NoKey,
    #[error("its private key has a passphrase")]
    EncryptedKey,
    #[error("not every client supports the type of its key")]
    UnsupportedKey,
    #[error("key_file does not contain its private key")]
    WrongKey,
    #[error("it has no subject alternative name, and clients ignore the common name")]
    NoAlternativeName,
    #[error("it is marked as a CA, but is not in ca_file itself")]
    MarkedAsCa,
    #[error("no trusted CA has issued it")]
    UnknownIssuer,
    #[error("clients that connect to {host} would reject it: {cause}")]
    Rejected { host: String, cause: rustls::Error },
}

impl CertificateProblem {
    fn next_step(&self) -> Option<&'static str> {
        match self {
            Self::NoKey => {
                Some("name the file with the line `-----BEGIN PRIVATE KEY-----`, and keep its line breaks")
            }
            Self::EncryptedKey => {
                Some("run `openssl pkey -in FILE -out NEW.pem`, and name that file in the spec")
            }
            Self::UnsupportedKey => Some("use ECDSA with P-256 or P-384, or RSA with 2048 to 4096 bits"),
            Self::NoAlternativeName => {
                Some("with openssl, add `-addext subjectAltName=DNS:NAME` or `IP:ADDRESS`")
            }
            Self::MarkedAsCa => Some("issue one with `basicConstraints=CA:FALSE`"),
            Self::UnknownIssuer => Some("add the intermediate certificates to it, or set ca_file to its CA"),
            _ => None,
        }
    }
}

/// The times at which a certificate's validity starts and ends.
struct ValidityPeriod {
    not_before: Option<Timestamp>,
    not_after: Timestamp,
}

/// Verifies a certificate for each of `hosts`, and returns when it is valid.
fn verify(
    chain: &str,
    key: &Secret,
    ca: Option<&str>,
    hosts: &[String],
) -> Result<ValidityPeriod, CertificateProblem> {
    let provider = http::crypto_provider();
    let chain = parse_pem(chain);
    let (certificate, intermediates) = chain.split_first().ok_or(CertificateProblem::NoCertificate)?;
    if ["-----BEGIN ENCRYPTED", "4,ENCRYPTED"].iter().any(|mark| key.expose().contains(mark)) {
        return Err(CertificateProblem::EncryptedKey);
    }
    let key =
        PrivateKeyDer::from_pem_slice(key.expose().as_bytes()).map_err(|_| CertificateProblem::NoKey)?;
    let key = provider.key_provider.load_private_key(key).map_err(|_| CertificateProblem::UnsupportedKey)?;
    // This program supports P-521, but Chrome and the Rust clients that use ring do not.
    if key.choose_scheme(&[SignatureScheme::ECDSA_NISTP521_SHA512]).is_some() {
        return Err(CertificateProblem::UnsupportedKey);
    }
    // Any other error concerns the certificate itself, and is explained below.
    if let Err(rustls::Error::InconsistentKeys(_)) = CertifiedKey::new(chain.clone(), key).keys_match() {
        return Err(CertificateProblem::WrongKey);
    }

    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(root_store(ca)), provider)
        .build()
        .map_err(|_| CertificateProblem::UnknownIssuer)?;
    let is_trusted_itself = ca.is_some_and(|ca| parse_pem(ca).contains(certificate));
    let verify_at = |host: &str, time| -> Result<(), rustls::Error> {
        let name = ServerName::try_from(host).map_err(|_| rustls::Error::UnsupportedNameType)?;
        match verifier.verify_server_cert(certificate, intermediates, &name, &[], time) {
            // `openssl req -x509` marks a certificate as a CA, which Go, OpenSSL and browsers accept. The dates have been
            // checked before that mark.
            Err(err)
                if is_trusted_itself && webpki_cause(&err) == Some(&webpki::Error::CaUsedAsEndEntity) =>
            {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, &name)
            }
            result => result.map(drop),
        }
    };
    for host in hosts {
        verify_at(host, UnixTime::now()).map_err(|cause| explain_rejection(host, cause))?;
    }

    // rustls reveals each end of the validity period only in the error for a time beyond it.
    let limit_towards = |since_epoch| match verify_at(hosts.first()?, UnixTime::since_unix_epoch(since_epoch))
    {
        Err(rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { not_after: limit, .. }
            | CertificateError::NotValidYetContext { not_before: limit, .. },
        )) => Timestamp::UNIX_EPOCH.checked_add(Duration::from_secs(limit.as_secs())).ok(),
        _ => None,
    };
    Ok(ValidityPeriod {
        not_before: limit_towards(Duration::ZERO),
        not_after: limit_towards(Duration::MAX).unwrap_or(Timestamp::MAX),
    })
}

fn explain_rejection(host: &str, cause: rustls::Error) -> CertificateProblem {
    match (&cause, webpki_cause(&cause)) {
        (rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer), _) => {
            CertificateProblem::UnknownIssuer
        }
        (
            rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { presented, .. }),
            _,
        ) if presented.is_empty() => CertificateProblem::NoAlternativeName,
        // Version 1 has no extensions.
        (_, Some(webpki::Error::UnsupportedCertVersion)) => CertificateProblem::NoAlternativeName,
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => CertificateProblem::MarkedAsCa,
        _ => CertificateProblem::Rejected { host: host.to_owned(), cause },
    }
}

/// Returns the cause of a rejection for which rustls has no error of its own.
fn webpki_cause(error: &rustls::Error) -> Option<&webpki::Error> {
    let rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error else {
        return None;
    };
    cause.downcast_ref()
}

#[cfg(test)]
mod tests {
    use forest_core::spec::ClientCertificateSpec;
    use std::fs;

    use forest_core::keys::ca::DEFAULT_CERTIFICATE_TTL;
    use forest_core::keys::{NodeKey, OperatorKey};
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa};

    use super::*;
    use crate::share::registry_client::first_document;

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
        ClientsSpec {
            hostnames,
            certificate: Some(ClientCertificateSpec::Files(files)),
            ..ClientsSpec::default()
        }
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
        let mut files = CertificateFilesSpec { ca_file: None, ..spec.certificate_files().unwrap().clone() };
        spec.certificate = Some(ClientCertificateSpec::Files(files.clone()));
        assert_refused(&spec, "no trusted CA");
        files.key_file = dir.path().join("ca.pem");
        spec.certificate = Some(ClientCertificateSpec::Files(files));
        assert_refused(&spec, "does not contain its private key");
    }

    /// The PEM texts of a certificate for nats.example.org, its key and its two issuers.
    struct IssuedChain {
        root: String,
        intermediate: String,
        leaf: String,
        key: String,
    }

    fn issue_chain() -> IssuedChain {
        let authority = |name: &str| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params
        };
        let new_key = || forest_core::keys::generate_p256_key().unwrap();
        let root = CertifiedIssuer::self_signed(authority("root"), new_key()).unwrap();
        let intermediate = CertifiedIssuer::signed_by(authority("intermediate"), new_key(), &root).unwrap();
        let key = new_key();
        let params = CertificateParams::new(["nats.example.org".to_owned()]).unwrap();
        let leaf = params.signed_by(&key, &intermediate).unwrap();
        IssuedChain {
            root: root.pem(),
            intermediate: intermediate.pem(),
            leaf: leaf.pem(),
            key: key.serialize_pem(),
        }
    }

    fn load(cert: impl AsRef<[u8]>, key: &str, ca: &str) -> Result<SuppliedCertificate, CliError> {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, contents: &[u8]| {
            fs::write(dir.path().join(name), contents).unwrap();
            dir.path().join(name)
        };
        let files = CertificateFilesSpec {
            cert_file: write("cert", cert.as_ref()),
            key_file: write("key", key.as_bytes()),
            ca_file: Some(write("ca", ca.as_bytes())),
        };
        let hostnames = vec!["nats.example.org".to_owned()];
        let spec = ClientsSpec {
            hostnames,
            certificate: Some(ClientCertificateSpec::Files(files)),
            ..ClientsSpec::default()
        };
        load_supplied_certificate(&spec, None).map(Option::unwrap)
    }

    #[test]
    fn ports_present_a_whole_chain_in_order_however_the_files_have_it() {
        let IssuedChain { root, intermediate, leaf, key } = issue_chain();
        let expected = format!("{leaf}{intermediate}");
        for (cert, ca) in [
            (format!("{intermediate}{leaf}"), root.clone()),
            (format!("\u{feff}{leaf}\u{feff}{intermediate}"), root.clone()),
            (leaf.clone(), format!("{root}{intermediate}")),
            (leaf.clone(), intermediate.clone()),
            (expected.clone(), format!("{intermediate}{root}")),
        ] {
            let loaded = load(cert, &format!("\u{feff}{key}"), &ca).unwrap();

            assert_eq!(loaded.chain, expected);
            assert_eq!(loaded.key.expose(), key);
            assert!(!is_publicly_trusted(&loaded, &["nats.example.org".to_owned()]));
        }
    }

    #[test]
    fn indented_files_are_read_and_only_an_encrypted_key_gets_advice_about_a_passphrase() {
        let IssuedChain { root, intermediate, leaf, key } = issue_chain();
        let chain = format!("{leaf}{intermediate}");
        let indent = |text: &str| format!("    {}", text.replace('\n', "\n\t"));
        let loaded = load(indent(&chain), &indent(&key), &indent(&root)).unwrap();
        assert_eq!((loaded.chain.as_str(), loaded.key.expose()), (chain.as_str(), key.as_str()));

        let refusal = |key: &str| load(&chain, key, &root).unwrap_err().to_string();
        assert!(refusal(&key.replace("PRIVATE", "ENCRYPTED PRIVATE")).contains("has a passphrase"));
        assert!(!refusal(&key.replace('\n', " ")).contains("passphrase"));
    }

    #[test]
    fn certificate_in_another_format_is_refused_with_that_format() {
        let IssuedChain { root, intermediate, leaf, key } = issue_chain();
        let cut_short = format!("{leaf}{}", &intermediate[..100]);
        for (cert, expected) in [
            (parse_pem(&leaf)[0].as_ref(), "openssl x509 -inform der"),
            (b"\x30\x82\x04\x5c\x02\x01\x03\x30\x82".as_slice(), "openssl pkcs12"),
            (b"-----BEGIN PKCS7-----\n".as_slice(), "openssl pkcs7"),
            (b"\xff\xfe-\0-\0".as_slice(), "UTF-16"),
            (cut_short.as_bytes(), "number 2 is damaged"),
        ] {
            let error = load(cert, &key, &root).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
