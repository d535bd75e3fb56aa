//! The warnings about the certificates that clients outside the forest get: the automatic one and the supplied one.
//!
//! Even an expired certificate only warns, because the servers work and a restart would not help. The diagnosis of the
//! whole forest turns that warning into a failure.

use forest_basics::fault::Fault;
use forest_basics::reason::{Reason, ReceivedReasonCode};
use forest_core::health::AcmeReport;
use jiff::{SignedDuration, Timestamp};

use super::HttpCallerTrustLevel;
use crate::node::NodeStatus;

/// Time for which renewals may fail without a warning.
const RENEWAL_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(24);

/// Returns the most serious problem of the two certificates at `now`.
pub(super) fn find_warning(
    node_status: &NodeStatus,
    trust: HttpCallerTrustLevel,
    now: Timestamp,
) -> Option<Fault> {
    let supplied = supplied_certificate_warning(node_status, now);
    if supplied.as_ref().is_some_and(|fault| fault.reason == Reason::SuppliedCertificateExpired) {
        return supplied;
    }

    let background = node_status.background.borrow();
    background.acme.as_ref().and_then(|report| acme_warning(report, trust, now)).or(supplied)
}

/// Warns from the last third of the certificate's life.
fn supplied_certificate_warning(node_status: &NodeStatus, now: Timestamp) -> Option<Fault> {
    let document = node_status.cluster.signed_document.as_ref()?.content();
    let certificate = document.supplied_certificate.as_ref()?;
    if now < certificate.renewal_time() || !document.spec.has_external_clients() {
        return None;
    }

    let not_after = certificate.not_after;
    let (reason, verb) = if now < not_after {
        (Reason::SuppliedCertificateExpiring, "expires")
    } else {
        (Reason::SuppliedCertificateExpired, "expired")
    };
    Some(Fault::new(reason, format!("the certificate for external clients {verb} at {not_after}")))
}

fn acme_warning(report: &AcmeReport, trust: HttpCallerTrustLevel, now: Timestamp) -> Option<Fault> {
    let mut fault = match &report.certificate {
        Some(certificate) if now >= certificate.not_after => {
            let message = format!("the automatic certificate expired at {}", certificate.not_after);
            Fault::new(Reason::AcmeCertificateExpired, message)
        }
        Some(certificate) if certificate.matches_settings => {
            // A day is 15% of the 160 hours for which Let's Encrypt issues.
            let lifetime = certificate.not_after.duration_since(certificate.not_before);
            let grace_period = RENEWAL_GRACE_PERIOD.min(lifetime * 15 / 100);
            // The time counts from the due date, so that attempts that hang or crash count too.
            if now < certificate.not_before + lifetime / 2 + grace_period {
                return None;
            }
            let message = format!(
                "the automatic certificate is not being renewed, and expires at {}",
                certificate.not_after
            );
            Fault::new(Reason::AcmeRenewalFailing, message)
        }
        _ => Fault::new(
            Reason::AcmeCertificateMissing,
            "the node has no automatic certificate for its names yet",
        ),
    };

    if let Some(failure) = report.failure.as_ref().filter(|_| trust == HttpCallerTrustLevel::Trusted) {
        fault.message = format!("{}: {}", fault.message, failure.message);
        fault.remedy_override =
            ReceivedReasonCode::known(&failure.reason).map(|reason| reason.remedy().to_owned());
    }
    Some(fault)
}

#[cfg(test)]
mod tests {
    use forest_core::health::{AcmeCertificateReport, AcmeFailure};

    use super::*;

    const ISSUED_AT: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn after_hours(hours: i64) -> Timestamp {
        ISSUED_AT + SignedDuration::from_hours(hours)
    }

    /// Returns the report of a node whose certificate lasts 160 hours, and whose renewal has failed.
    fn failing_report() -> AcmeReport {
        let certificate = AcmeCertificateReport {
            matches_settings: true,
            not_before: ISSUED_AT,
            not_after: after_hours(160),
        };
        let failure = AcmeFailure {
            reason: Reason::AcmeValidationFailed.into(),
            message: "192.0.2.1 timed out".to_owned(),
            since: after_hours(80),
            last_at: after_hours(80),
        };
        AcmeReport {
            settings_digest: String::new(),
            identifiers: Vec::new(),
            certificate: Some(certificate),
            failure: Some(failure),
            next_attempt_at: after_hours(81),
        }
    }

    #[test]
    fn failing_renewal_warns_after_a_day_and_again_at_the_expiry() {
        let reason_at = |hours| {
            acme_warning(&failing_report(), HttpCallerTrustLevel::Trusted, after_hours(hours))
                .map(|fault| fault.reason)
        };

        let expected = [None, Some(Reason::AcmeRenewalFailing), Some(Reason::AcmeCertificateExpired)];
        assert_eq!([103, 104, 160].map(reason_at), expected);
    }

    #[test]
    fn only_a_trusted_caller_learns_the_cause_and_its_remedy() {
        let warning = |trust| acme_warning(&failing_report(), trust, after_hours(160)).unwrap();

        let trusted = warning(HttpCallerTrustLevel::Trusted);
        assert!(trusted.message.contains("192.0.2.1") && trusted.remedy().contains("port 80"), "{trusted:?}");
        assert!(!warning(HttpCallerTrustLevel::Untrusted).message.contains("192.0.2.1"));
    }
}
