//! A CA outside the forest, which issues the files of `clients.certificate`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

/// The entry under `clients` that names the files of an [`ExternalCa`], for a spec in the same directory.
pub const CERTIFICATE_KEYS: &str =
    "certificate: { cert_file: own.pem, key_file: own.key, ca_file: company.pem }";

/// The name of the file with the certificate that an [`ExternalCa`] has issued last.
pub const CERTIFICATE_FILE: &str = "own.pem";
/// The name of the file with that certificate's key.
pub const KEY_FILE: &str = "own.key";

const DAY: Duration = Duration::from_hours(24);

/// A CA whose files are in one directory.
pub struct ExternalCa {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: PathBuf,
}

impl ExternalCa {
    /// Creates a CA, and writes its certificate to `dir`.
    ///
    /// # Panics
    /// Panics if the file cannot be written.
    #[must_use]
    pub fn create(dir: &Path) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "company");
        let issuer = CertifiedIssuer::self_signed(params, generate_key()).expect("failed to create the CA");

        let ca = Self { issuer, dir: dir.to_owned() };
        fs::write(ca.ca_file(), ca.issuer.pem()).expect("failed to write the CA");
        ca
    }

    /// Returns the path of the certificate that clients must trust.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.dir.join("company.pem")
    }

    /// Writes a new key and a 90-day certificate for `hostname`, of which `remaining_days` are left.
    ///
    /// # Panics
    /// Panics if the name is invalid or a file cannot be written.
    pub fn issue(&self, hostname: &str, remaining_days: u32) {
        self.issue_for_all(vec![hostname.to_owned()], remaining_days);
    }

    /// Like [`Self::issue`], for several names or addresses.
    ///
    /// # Panics
    /// Panics if a name is invalid or a file cannot be written.
    pub fn issue_for_all(&self, names: Vec<String>, remaining_days: u32) {
        let not_after = SystemTime::now() + DAY * remaining_days;
        let mut params = CertificateParams::new(names).expect("a name is invalid");
        params.not_before = (not_after - DAY * 90).into();
        params.not_after = not_after.into();

        let key = generate_key();
        let certificate = params.signed_by(&key, &self.issuer).expect("failed to sign the certificate");
        fs::write(self.dir.join(CERTIFICATE_FILE), certificate.pem())
            .expect("failed to write the certificate");
        fs::write(self.dir.join(KEY_FILE), key.serialize_pem()).expect("failed to write the key");
    }
}

fn generate_key() -> KeyPair {
    forest_core::keys::generate_p256_key().expect("failed to generate a key")
}
