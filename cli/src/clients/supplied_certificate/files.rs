//! Reads the PEM files of a supplied certificate, and assembles the chain that the ports present.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use forest_basics::secret::{BYTE_ORDER_MARK, Secret};
use forest_core::diagnosis::suggested_command::quote_if_needed;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use webpki::EndEntityCert;

use crate::error::CliError;

const CERTIFICATE_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";
/// Maximum size of a file, in bytes.
const MAX_FILE_BYTES: usize = 1 << 20;

/// One certificate of a PEM file.
#[derive(Clone)]
pub(super) struct PemCertificate {
    /// Its block as it is written, so that an unchanged file gives an unchanged document.
    text: String,
    der: CertificateDer<'static>,
}

impl PemCertificate {
    fn has_issued(&self, other: &Self) -> bool {
        match (EndEntityCert::try_from(&self.der), EndEntityCert::try_from(&other.der)) {
            (Ok(own), Ok(other)) => own.subject() == other.issuer(),
            _ => false,
        }
    }

    fn is_root(&self) -> bool {
        self.has_issued(self)
    }

    fn has_key(&self, key: &Secret) -> bool {
        let Ok(key) = PrivateKeyDer::from_pem_slice(key.expose().as_bytes()) else { return false };
        let Ok(key) = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key) else { return false };
        CertifiedKey::new(vec![self.der.clone()], key).keys_match().is_ok()
    }
}

pub(super) fn to_pem(certificates: &[PemCertificate]) -> String {
    certificates.iter().map(|certificate| certificate.text.as_str()).collect()
}

/// Returns the `certificates` in the order that TLS requires: the one for `key`, and then each one's issuer. An intermediate
/// that only `trusted` has is added, because a sender has nothing but its roots and what the port presents.
pub(super) fn assemble_chain(
    mut certificates: Vec<PemCertificate>,
    key: &Secret,
    trusted: &[PemCertificate],
) -> Vec<PemCertificate> {
    let Some(own) = certificates.iter().position(|certificate| certificate.has_key(key)) else {
        return certificates;
    };
    let mut intermediates =
        Vec::from_iter(trusted.iter().filter(|certificate| !certificate.is_root()).cloned());

    let mut chain = vec![certificates.remove(own)];
    while let Some(last) = chain.last().filter(|last| !last.is_root()) {
        let Some(issuer) =
            take_issuer(&mut certificates, last).or_else(|| take_issuer(&mut intermediates, last))
        else {
            break;
        };
        chain.push(issuer);
    }
    chain.extend(certificates);
    chain
}

fn take_issuer(candidates: &mut Vec<PemCertificate>, of: &PemCertificate) -> Option<PemCertificate> {
    let index = candidates.iter().position(|candidate| candidate.has_issued(of))?;
    Some(candidates.remove(index))
}

/// Returns only the certificates of a PEM file, which may also hold a private key. There is at least one.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<PemCertificate>, CliError> {
    let text = read_pem(path, "x509")?;
    let mut certificates = Vec::new();
    for block in text.expose().split(CERTIFICATE_BEGIN).skip(1) {
        let certificate = block.split_once(CERTIFICATE_END).and_then(|(body, _)| {
            let text = [CERTIFICATE_BEGIN, body, CERTIFICATE_END, "\n"].concat();
            Some(PemCertificate { der: CertificateDer::from_pem_slice(text.as_bytes()).ok()?, text })
        });
        let problem = format!("its certificate number {} is damaged or incomplete", certificates.len() + 1);
        certificates
            .push(certificate.ok_or_else(|| refusal(path, &problem).with_next("get the file again"))?);
    }

    if !certificates.is_empty() {
        return Ok(certificates);
    }
    if text.expose().contains("-----BEGIN PKCS7") {
        return Err(wrong_format(path, "PKCS #7 (.p7b)", "pkcs7 -print_certs"));
    }
    Err(refusal(path, "it contains no certificate in PEM format"))
}

pub(super) fn read_key(path: &Path) -> Result<Secret, CliError> {
    read_pem(path, "pkey")
}

/// Reads a text file. `der_tool` is the command of openssl that would convert it from DER.
fn read_pem(path: &Path, der_tool: &str) -> Result<Secret, CliError> {
    let mut bytes = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    result.map_err(|err| CliError::local_io("read", path, &err))?;
    if bytes.len() > MAX_FILE_BYTES {
        return Err(refusal(path, &format!("it exceeds the limit of {} MiB", MAX_FILE_BYTES >> 20)));
    }

    // Both binary formats start with an ASN.1 sequence and its length. In PKCS #12, the version 3 follows.
    match bytes.as_slice() {
        [0x30, 0x82, _, _, 2, 1, 3, ..] | [0x30, 0x80, 2, 1, 3, ..] => {
            Err(wrong_format(path, "PKCS #12 (.pfx or .p12)", "pkcs12 -nodes"))
        }
        [0x30, 0x81 | 0x82, ..] | [0x30, _, 2, 1, ..] => {
            Err(wrong_format(path, "DER", &format!("{der_tool} -inform der")))
        }
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            Err(refusal(path, "it has the encoding UTF-16").with_next("save it as UTF-8"))
        }
        _ => Ok(without_margins(&String::from_utf8_lossy(&bytes)).into()),
    }
}

/// Removes what precedes the text of each line: the indentation of a block that was copied from YAML or a web page, and
/// the byte order mark that each of several joined files may have brought.
fn without_margins(text: &str) -> String {
    text.replace(BYTE_ORDER_MARK, "")
        .split_inclusive('\n')
        .map(|line| line.trim_start_matches([' ', '\t']))
        .collect()
}

fn wrong_format(path: &Path, format: &str, tool: &str) -> CliError {
    let file = quote_if_needed(&path.to_string_lossy());
    let next = format!("run `openssl {tool} -in {file} -out NEW.pem`, and name that file in the spec");
    refusal(path, &format!("it has the format {format} instead of PEM")).with_next(next)
}

pub(super) fn refusal(path: &Path, problem: &str) -> CliError {
    CliError::usage(format!(
        "clients.certificate: cannot use {}: {problem}; nothing was changed",
        path.display()
    ))
}
