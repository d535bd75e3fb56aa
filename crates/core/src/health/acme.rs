//! The part of the health report that describes a node's automatic certificate.

use forest_basics::reason::ReceivedReasonCode;
use forest_basics::time::Rfc3339Schema;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The state of the certificate that a node obtains for its TLS ports with `certificate: auto`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AcmeReport {
    /// Hash of the host names and the `acme` section that this report is about.
    pub settings_digest: String,
    /// The host names, and the node's own public addresses, that the certificate must cover.
    pub identifiers: Vec<String>,
    /// The last certificate that the node has obtained, or `null` if it has none.
    pub certificate: Option<AcmeCertificateReport>,
    /// The reason why the last attempt has failed, or `null` if it has succeeded or none was made with these settings.
    pub failure: Option<AcmeFailure>,
    /// The earliest time of the next order or renewal.
    #[schemars(with = "Rfc3339Schema")]
    pub next_attempt_at: Timestamp,
}

/// A certificate from an ACME CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AcmeCertificateReport {
    /// Whether it is from the CA of the spec, and for exactly the `identifiers`. It may have expired all the same.
    pub matches_settings: bool,
    /// Time from which it is valid.
    #[schemars(with = "Rfc3339Schema")]
    pub not_before: Timestamp,
    /// Time at which it expires.
    #[schemars(with = "Rfc3339Schema")]
    pub not_after: Timestamp,
}

/// A series of failed attempts to obtain a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AcmeFailure {
    /// The reason code of the last attempt, which starts with `acme_`.
    pub reason: ReceivedReasonCode,
    /// The cause of the last attempt's failure, in the CA's own words if it has given any.
    pub message: String,
    /// Time of the first attempt.
    #[schemars(with = "Rfc3339Schema")]
    pub since: Timestamp,
    /// Time of the last attempt.
    #[schemars(with = "Rfc3339Schema")]
    pub last_at: Timestamp,
}

impl AcmeReport {
    /// Returns whether the node has a certificate that matches its settings and has not expired at `now`.
    #[must_use]
    pub fn has_usable_certificate(&self, now: Timestamp) -> bool {
        self.certificate
            .as_ref()
            .is_some_and(|certificate| certificate.matches_settings && now < certificate.not_after)
    }
}
