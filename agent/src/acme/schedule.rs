//! Decides when a node orders a certificate, from a history that survives restarts. This module does no I/O.
//!
//! The nodes do not coordinate, so each keeps to its share of [Let's Encrypt's limits](https://letsencrypt.org/docs/rate-limits/):
//!
//! | Limit | Share of a node |
//! | --- | --- |
//! | 5 certificates for one set of identifiers, refilled within a week | All 5, because the set has the node's own address |
//! | 50 new sets for one domain, refilled within a week | An equal part. Renewals of a set are exempt. |
//! | 5 failed validations an hour for one identifier and account | An equal part, or a time slot with more than five nodes |
//!
//! An action counts from the moment before its request, because the agent can crash, and is taken back unless the CA has
//! counted it too. The waits shrink with the lifetime of the certificates if that is far shorter than those of Let's
//! Encrypt, but the CA's own `Retry-After` does not.

use std::collections::BTreeSet;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::time::{doubling_delay, rfc3339};
use forest_core::health::{AcmeCertificateReport, AcmeFailure, AcmeReport};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::goal::AcmeGoal;
use crate::host::state_file::{AgentStateFileContents, StateFileKind};

const CERTIFICATES_PER_SET: usize = 5;
const NEW_SETS_PER_DOMAIN: usize = 50;
const FAILED_VALIDATIONS_PER_HOUR: usize = 5;
const HOUR: SignedDuration = SignedDuration::from_hours(1);
/// Time in which the CA refills a limit on certificates, one at a time. It gives one for a set every 34 hours.
const REFILL_PERIOD: SignedDuration = SignedDuration::from_hours(5 * 34);
/// Time for which an issued certificate is remembered.
const HISTORY_PERIOD: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Added to the CA's period for validations, because it counts an action later than the agent does.
const MARGIN: SignedDuration = SignedDuration::from_mins(2);
/// Length of a node's turn in a forest of more than five nodes. An hour overlaps at most five of them.
const SLOT_LENGTH: SignedDuration = SignedDuration::from_mins(16);

/// Delay after the first failed attempt. It doubles with each further one.
const INITIAL_RETRY_DELAY: SignedDuration = SignedDuration::from_secs(5);
const MAX_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(15);
/// The longest delay after a failure that the agent has found without asking the CA.
const MAX_LOCAL_RETRY_DELAY: SignedDuration = SignedDuration::from_secs(15);

/// A certificate that the CA has issued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IssuedCertificate {
    /// The URL of the CA's directory.
    pub(super) directory: String,
    pub(super) identifiers: Vec<String>,
    /// The certificate, its intermediates and its private key, as PEM.
    #[serde(with = "forest_basics::secret::exposed")]
    pub(super) chain_and_key: Secret,
    pub(super) not_before: Timestamp,
    pub(super) not_after: Timestamp,
}

impl IssuedCertificate {
    fn lifetime(&self) -> SignedDuration {
        self.not_after.duration_since(self.not_before)
    }

    fn matches(&self, goal: &AcmeGoal) -> bool {
        self.directory == goal.ca.directory_url() && self.identifiers == goal.identifiers
    }
}

/// The reason why an attempt has produced no certificate.
#[derive(Debug)]
pub(super) struct OrderFailure {
    pub(super) fault: Box<Fault>,
    /// Whether a validation has failed, or the CA may have issued the certificate.
    pub(super) is_counted: bool,
    /// The pause that the CA has asked for.
    pub(super) retry_after: Option<SignedDuration>,
}

impl From<Fault> for OrderFailure {
    fn from(fault: Fault) -> Self {
        Self { fault: Box::new(fault), is_counted: false, retry_after: None }
    }
}

/// The node's last certificate, and the history of its orders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeState {
    certificate: Option<IssuedCertificate>,
    /// The settings to which `attempts`, `failure` and `retry_after` belong.
    settings_digest: String,
    /// The number of attempts since the last success, and the time of the latest one.
    attempts: Option<(u32, Timestamp)>,
    failure: Option<AcmeFailure>,
    /// The pause that the CA has asked for. It starts with the last time of `failure`.
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after: Option<SignedDuration>,
    /// The directory of the CA to which the remaining fields belong.
    directory: String,
    /// The start of the last validation, if that has failed or was interrupted.
    failed_validation_at: Option<Timestamp>,
    /// The certificates that the CA may have issued within [`HISTORY_PERIOD`], oldest first.
    issuances: Vec<Issuance>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Issuance {
    at: Timestamp,
    identifiers: Vec<String>,
}

impl AgentStateFileContents for AcmeState {
    const KIND: StateFileKind = StateFileKind::AcmeCertificate;
}

impl AcmeState {
    /// Forgets the part of the history that does not apply to `goal`. The certificate stays until it has a successor.
    pub(super) fn adopt(&mut self, goal: &AcmeGoal, now: Timestamp) {
        if self.settings_digest != goal.settings_digest {
            self.settings_digest.clone_from(&goal.settings_digest);
            self.attempts = None;
            self.failure = None;
            self.retry_after = None;
        }
        if self.directory != goal.ca.directory_url() {
            goal.ca.directory_url().clone_into(&mut self.directory);
            self.failed_validation_at = None;
            self.issuances.clear();
        }

        // A clock that was far ahead must not postpone the next order by as much.
        let times = self.issuances.iter_mut().map(|issuance| &mut issuance.at);
        let times = times.chain(self.failure.iter_mut().map(|failure| &mut failure.last_at));
        for time in
            times.chain(&mut self.failed_validation_at).chain(self.attempts.iter_mut().map(|(_, at)| at))
        {
            *time = now.min(*time);
        }
    }

    /// Returns the earliest time at which the next attempt is both needed and allowed. It can be before `now`.
    pub(super) fn next_attempt_at(&self, goal: &AcmeGoal, now: Timestamp) -> Timestamp {
        let limits = [
            self.renewal_time(goal),
            self.retry_time(),
            self.requested_time(),
            self.validation_time(goal),
            self.issuance_time(goal),
        ];
        let earliest = limits.into_iter().flatten().max().unwrap_or(Timestamp::UNIX_EPOCH);

        // A first order skips the slots, because `apply` is waiting for it and a slot can be hours away.
        let is_first_order = self.matching_certificate(goal).is_none() && self.failed_validation_at.is_none();
        if goal.node_count <= FAILED_VALIDATIONS_PER_HOUR || is_first_order {
            return earliest;
        }
        earliest.max(own_slot_start(goal, earliest.max(now)))
    }

    fn renewal_time(&self, goal: &AcmeGoal) -> Option<Timestamp> {
        let certificate = self.matching_certificate(goal)?;
        let half_life = certificate.not_before + certificate.lifetime() / 2;

        // If the clock is days ahead, a new certificate seems to be due at once.
        let last_issued_at =
            self.issuances.last().filter(|_| self.attempts.is_none()).map(|issuance| issuance.at);
        Some(last_issued_at.map_or(half_life, |at| half_life.max(at + certificate.lifetime() / 4)))
    }

    fn retry_time(&self) -> Option<Timestamp> {
        let (count, attempted_at) = self.attempts?;
        let reason = self.failure.as_ref().and_then(|failure| failure.reason.known());
        let limit = match reason {
            Some(Reason::AcmeNoPublicAddress | Reason::AcmePortUnavailable | Reason::AcmeNameUnresolved) => {
                MAX_LOCAL_RETRY_DELAY
            }
            _ => MAX_RETRY_DELAY,
        };

        let limit = self.fit_to_lifetime(limit).unsigned_abs();
        Some(
            attempted_at + doubling_delay(INITIAL_RETRY_DELAY.unsigned_abs(), count.saturating_sub(1), limit),
        )
    }

    fn requested_time(&self) -> Option<Timestamp> {
        self.failure.as_ref()?.last_at.checked_add(self.retry_after?).ok()
    }

    fn validation_time(&self, goal: &AcmeGoal) -> Option<Timestamp> {
        let per_hour = (FAILED_VALIDATIONS_PER_HOUR / goal.node_count.max(1)).max(1);
        let interval = HOUR / i32::try_from(per_hour).unwrap_or(1) + MARGIN;
        Some(self.failed_validation_at? + self.fit_to_lifetime(interval))
    }

    fn issuance_time(&self, goal: &AcmeGoal) -> Option<Timestamp> {
        let period = self.lifetime().map_or(REFILL_PERIOD, |lifetime| REFILL_PERIOD.min(lifetime * 2));

        let of_same_set = self.issuances.iter().filter(|issuance| issuance.identifiers == goal.identifiers);
        let of_same_set: Vec<_> = of_same_set.map(|issuance| issuance.at).collect();
        if !of_same_set.is_empty() {
            return next_use_at(&of_same_set, CERTIFICATES_PER_SET, period);
        }

        let mut sets = BTreeSet::new();
        let of_new_sets = self.issuances.iter().filter(|issuance| sets.insert(&issuance.identifiers));
        let of_new_sets: Vec<_> = of_new_sets.map(|issuance| issuance.at).collect();
        next_use_at(&of_new_sets, (NEW_SETS_PER_DOMAIN / goal.node_count.max(1)).max(1), period)
    }

    /// Shortens `delay`, so that twenty attempts fit into the lifetime of a certificate.
    fn fit_to_lifetime(&self, delay: SignedDuration) -> SignedDuration {
        self.lifetime().map_or(delay, |lifetime| delay.min(lifetime / 20).max(INITIAL_RETRY_DELAY))
    }

    /// Returns the lifetime of the present CA's certificates, if the node has had one.
    fn lifetime(&self) -> Option<SignedDuration> {
        let certificate =
            self.certificate.as_ref().filter(|certificate| certificate.directory == self.directory);
        certificate.map(IssuedCertificate::lifetime)
    }

    fn matching_certificate(&self, goal: &AcmeGoal) -> Option<&IssuedCertificate> {
        self.certificate.as_ref().filter(|certificate| certificate.matches(goal))
    }

    pub(super) fn begin_attempt(&mut self, now: Timestamp) {
        let count = self.attempts.map_or(0, |(count, _)| count);
        self.attempts = Some((count.saturating_add(1), now));
        self.retry_after = None;
    }

    pub(super) fn begin_validation(&mut self, now: Timestamp) {
        self.failed_validation_at = Some(now);
    }

    /// Takes back [`Self::begin_validation`], unless the CA counts `failure`.
    pub(super) fn end_validation(&mut self, failure: Option<&OrderFailure>) {
        if failure.is_none_or(|failure| !failure.is_counted) {
            self.failed_validation_at = None;
        }
    }

    pub(super) fn begin_issuance(&mut self, goal: &AcmeGoal, now: Timestamp) {
        self.issuances.retain(|issuance| now < issuance.at + HISTORY_PERIOD);
        self.issuances.push(Issuance { at: now, identifiers: goal.identifiers.clone() });
    }

    /// Takes back [`Self::begin_issuance`], unless the CA may count `failure`.
    pub(super) fn fail_issuance(&mut self, failure: &OrderFailure) {
        if !failure.is_counted {
            self.issuances.pop();
        }
    }

    pub(super) fn record_certificate(&mut self, certificate: IssuedCertificate) {
        self.certificate = Some(certificate);
        self.attempts = None;
        self.failure = None;
    }

    /// Records the end of a failed attempt, and returns whether its cause differs from the previous one's.
    pub(super) fn record_failure(&mut self, failure: &OrderFailure, now: Timestamp) -> bool {
        let fault = &failure.fault;
        self.retry_after = failure.retry_after;
        let previous = self.failure.take();
        let since = previous.as_ref().map_or(now, |previous| previous.since);

        // The many attempts while a name did not resolve must not prolong the delay after the CA's first error.
        if previous.as_ref().is_some_and(|previous| previous.reason.known() != Some(fault.reason)) {
            self.attempts = Some((1, now));
        }

        let is_new = previous.is_none_or(|previous| previous.message != fault.message);
        self.failure = Some(AcmeFailure {
            reason: fault.reason.into(),
            message: fault.message.clone(),
            since,
            last_at: now,
        });
        is_new
    }

    /// Returns the last certificate, its intermediates and its private key, as PEM.
    pub(super) fn chain_and_key(&self) -> Option<&Secret> {
        self.certificate.as_ref().map(|certificate| &certificate.chain_and_key)
    }

    pub(super) fn report(&self, goal: &AcmeGoal, now: Timestamp) -> AcmeReport {
        let certificate = self.certificate.as_ref().map(|certificate| AcmeCertificateReport {
            matches_settings: certificate.matches(goal),
            not_before: certificate.not_before,
            not_after: certificate.not_after,
        });
        let next_attempt_at = self.next_attempt_at(goal, now).max(now);

        AcmeReport {
            settings_digest: goal.settings_digest.clone(),
            identifiers: goal.identifiers.clone(),
            certificate,
            failure: self.failure.clone().or_else(|| self.explain_postponement(goal, now)),
            next_attempt_at,
        }
    }

    /// Returns why a missing certificate is not ordered although no attempt with these settings is known to have failed.
    fn explain_postponement(&self, goal: &AcmeGoal, now: Timestamp) -> Option<AcmeFailure> {
        // An order that is under way counts towards the limits too.
        let is_ordering = self.attempts.is_some_and(|(_, at)| now < at + MARGIN);
        if self.matching_certificate(goal).is_some() || is_ordering {
            return None;
        }

        let (cause, since) = if self.validation_time(goal) > Some(now) {
            ("an earlier validation has not succeeded", self.failed_validation_at?)
        } else if self.issuance_time(goal) > Some(now) {
            ("this node has had its share of certificates", self.issuances.last()?.at)
        } else {
            return None;
        };
        let until = rfc3339(self.next_attempt_at(goal, now));
        let message = format!("{cause}, so the CA's limits allow no order before {until}");
        Some(AcmeFailure { reason: Reason::AcmeOrderPostponed.into(), message, since, last_at: since })
    }
}

/// Returns the time from which a limit of `capacity` that refills evenly within `period` allows a further use.
fn next_use_at(uses: &[Timestamp], capacity: usize, period: SignedDuration) -> Option<Timestamp> {
    let interval = period / i32::try_from(capacity).ok()?;
    let mut full_at = *uses.first()?;
    for used_at in uses {
        full_at = full_at.max(*used_at) + interval;
    }
    Some(full_at - period + interval)
}

/// Returns the start of this node's first slot that has not ended at `time`.
fn own_slot_start(goal: &AcmeGoal, time: Timestamp) -> Timestamp {
    let [index, count] = [goal.node_index, goal.node_count].map(|number| i64::try_from(number).unwrap_or(1));
    let current = time.as_second() / SLOT_LENGTH.as_secs();
    let own = current + (index - current).rem_euclid(count);
    Timestamp::from_second(own * SLOT_LENGTH.as_secs()).unwrap_or(time)
}

#[cfg(test)]
mod tests;
