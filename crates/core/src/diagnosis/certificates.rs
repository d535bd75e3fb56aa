//! Refines what the health checks say about the certificates that external clients get.

use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use jiff::Timestamp;

use super::{ForestState, Problem, ProblemSubject};
use crate::health::HealthReport;

/// Time in seconds for which a node may lack its first certificate before that is notified. DNS may be catching up, or
/// the operator may be creating the records.
const FIRST_ORDER_SECONDS: u64 = 900;

/// The reasons of a health check that stand for several causes, each with a remedy of its own.
pub(super) const ACME_REASONS: [Reason; 3] =
    [Reason::AcmeCertificateMissing, Reason::AcmeRenewalFailing, Reason::AcmeCertificateExpired];

/// The effect of a certificate that has expired.
pub(super) const EXPIRY_EFFECT: &str = "clients reject the certificate, so new connections fail";

impl Problem {
    /// Returns whether a node has lacked its automatic certificate so briefly at `now` that nobody needs to be notified.
    #[must_use]
    pub fn awaits_first_certificate(&self, now: Timestamp) -> bool {
        self.has_reason(Reason::AcmeCertificateMissing)
            && self.age_seconds(now).is_some_and(|age| age < FIRST_ORDER_SECONDS)
    }
}

/// Corrects the severity and the age of a `problem` that a health check of `report` has shown.
pub(super) fn refine(report: &HealthReport, mut problem: Problem) -> Problem {
    match problem.reason.known() {
        // The check itself only warns, so that it blocks no command.
        Some(Reason::AcmeCertificateExpired | Reason::SuppliedCertificateExpired) => problem.failing(),
        // The check starts again with the agent, and after each other problem that it has shown.
        Some(Reason::AcmeCertificateMissing | Reason::AcmeRenewalFailing) => {
            if let Some(failure) = report.acme.as_ref().and_then(|acme| acme.failure.as_ref()) {
                problem.since = Some(problem.since.unwrap_or(failure.since).min(failure.since));
            }
            problem
        }
        _ => problem,
    }
}

/// Returns the problems of the expired certificates whose check has another reason to report, such as a peer that is
/// down. That peer may be why the renewals have failed.
pub(super) fn find_hidden_expiries(state: &ForestState<'_>, report: &HealthReport) -> Vec<Problem> {
    let is_reported = |problem: &Problem| {
        let mut checks = report.checks.iter().into_iter();
        checks.any(|(_, check)| check.reason.as_ref() == Some(&problem.reason))
    };

    let expiries = [find_acme_expiry(state, report), find_supplied_expiry(state)];
    let hidden = expiries.into_iter().flatten().filter(|problem| !is_reported(problem));
    hidden.map(|problem| Problem { nodes: vec![report.node_id.to_string()], ..problem.failing() }).collect()
}

fn find_acme_expiry(state: &ForestState<'_>, report: &HealthReport) -> Option<Problem> {
    let acme = report.acme.as_ref()?;
    let expires_at = acme.certificate.as_ref()?.not_after;
    if state.now < expires_at {
        return None;
    }

    let mut message = format!("the automatic certificate expired at {}", rfc3339(expires_at));
    let mut remedy = state.read_logs(report.node_id.as_str());
    if let Some(failure) = &acme.failure {
        message = format!("{message}: {}", failure.message);
        if let Some(cause) = failure.reason.known() {
            remedy = state.usual_remedy(cause);
        }
    }

    let problem = Problem::new(
        ProblemSubject::NodeCheck,
        Reason::AcmeCertificateExpired,
        &message,
        EXPIRY_EFFECT,
        remedy,
    );
    Some(Problem { since: Some(expires_at), ..problem })
}

fn find_supplied_expiry(state: &ForestState<'_>) -> Option<Problem> {
    let document = state.document.filter(|document| document.spec.has_external_clients())?;
    let expires_at = document.supplied_certificate.as_ref()?.not_after;
    if state.now < expires_at {
        return None;
    }

    let reason = Reason::SuppliedCertificateExpired;
    let message = format!("the certificate for external clients expired at {}", rfc3339(expires_at));
    let problem = state.problem(ProblemSubject::NodeCheck, reason, &message, EXPIRY_EFFECT);
    Some(Problem { since: Some(expires_at), ..problem })
}
