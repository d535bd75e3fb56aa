//! Classifies a failed HTTP request by the types of the errors that have caused it.

use std::error::Error;
use std::io;

use jiff::Timestamp;
use rustls::CertificateError;

use super::system_roots;
use crate::error::root_cause_message;
use crate::time::rfc3339;

/// Why a request has got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestFailureKind {
    /// Nothing listens on the port.
    Refused,
    /// The TLS protocol has failed.
    Tls,
    /// This machine has rejected the server's certificate.
    Certificate(CertificateRejection),
    /// Any other cause, such as a timeout or a name that does not resolve.
    Other,
}

/// Why this machine has rejected a server's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateRejection {
    /// It has expired or is not valid yet, usually because this machine's clock is wrong.
    ValidityPeriod,
    /// This machine trusts no certificate authority at all.
    NoRoots,
    /// It does not have the key that the client was told to expect.
    OtherKey,
    /// Any other cause, such as an unknown issuer or a wrong name.
    Other,
}

/// A request that has got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RequestFailure {
    /// The class of the cause, on which callers base their decisions.
    pub kind: RequestFailureKind,
    /// Only the root cause, because the outer errors of the HTTP client repeat the URL.
    pub message: String,
}

impl RequestFailure {
    /// Classifies an `error` of the HTTP client.
    pub fn new(error: &(dyn Error + 'static)) -> Self {
        let kind = classify(error);
        let cause = root_cause_message(error);

        let message = match kind {
            RequestFailureKind::Certificate(CertificateRejection::ValidityPeriod) => {
                format!("{cause} (this machine's clock shows {})", rfc3339(Timestamp::now()))
            }
            RequestFailureKind::Certificate(CertificateRejection::NoRoots) => {
                format!("{cause} (found no CA certificates)")
            }
            _ => cause,
        };
        Self { kind, message }
    }

    /// Creates a failure of no particular kind.
    pub fn other(message: impl Into<String>) -> Self {
        Self { kind: RequestFailureKind::Other, message: message.into() }
    }

    /// Returns the next step if the cause probably lies with this machine.
    pub fn next_step(&self) -> Option<&'static str> {
        match self.kind {
            RequestFailureKind::Certificate(CertificateRejection::ValidityPeriod) => {
                Some("if this machine's clock is wrong, run `sudo timedatectl set-ntp true`")
            }
            RequestFailureKind::Certificate(CertificateRejection::NoRoots) => {
                Some("install ca-certificates, or correct SSL_CERT_FILE")
            }
            _ => None,
        }
    }
}

fn classify(error: &(dyn Error + 'static)) -> RequestFailureKind {
    match error.downcast_ref::<rustls::Error>() {
        Some(rustls::Error::InvalidCertificate(cause)) => {
            return RequestFailureKind::Certificate(classify_rejection(cause));
        }
        Some(_) => return RequestFailureKind::Tls,
        None => {}
    }

    if let Some(error) = error.downcast_ref::<io::Error>() {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            return RequestFailureKind::Refused;
        }
        // The `source` of an I/O error skips the error that it wraps.
        if let Some(wrapped) = error.get_ref() {
            return classify(wrapped);
        }
    }

    error.source().map_or(RequestFailureKind::Other, classify)
}

fn classify_rejection(error: &CertificateError) -> CertificateRejection {
    match error {
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. } => CertificateRejection::ValidityPeriod,
        CertificateError::UnknownIssuer if system_roots::certificates().is_empty() => {
            CertificateRejection::NoRoots
        }
        CertificateError::ApplicationVerificationFailure => CertificateRejection::OtherKey,
        _ => CertificateRejection::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::{ProxyPolicy, TrustRoots, client_builder};

    /// Wraps `error` as tokio-rustls and hyper-rustls do.
    fn rejection(error: CertificateError) -> RequestFailure {
        let handshake = io::Error::new(io::ErrorKind::InvalidData, rustls::Error::InvalidCertificate(error));
        RequestFailure::new(&io::Error::other(handshake))
    }

    #[test]
    fn rejected_certificate_is_recognized_by_its_type_and_not_by_its_wording() {
        let other_key = rejection(CertificateError::ApplicationVerificationFailure);
        assert_eq!(other_key.kind, RequestFailureKind::Certificate(CertificateRejection::OtherKey));

        let expired = rejection(CertificateError::Expired);
        assert!(expired.message.contains("clock shows"), "{expired}");
        assert!(expired.next_step().unwrap().contains("timedatectl"));

        let imitation = RequestFailure::new(&io::Error::other("certificate expired"));
        assert_eq!((imitation.kind, imitation.next_step()), (RequestFailureKind::Other, None));
    }

    #[tokio::test]
    async fn request_to_a_closed_port_is_recognized_as_refused() {
        let client = client_builder(ProxyPolicy::unless_loopback(true), TrustRoots::Empty).build().unwrap();

        let error = client.get("https://127.0.0.1:1/health").send().await.unwrap_err();

        assert_eq!(RequestFailure::new(&error).kind, RequestFailureKind::Refused);
    }
}
