//! Scheduled comparisons of the streams' replicas. The nodes learn of each other's runs from their health reports.
//!
//! A comparison marks a diverged replica in its stream's metadata, from which the stream monitor reports it.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{HealthReport, ScheduledVerificationReport};
use forest_core::spec::VerifySpec;
use forest_core::streams::format_count;
use forest_core::streams::verification::VerificationReport;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{JobState, MAX_DUE_POLL_INTERVAL, Schedule, ScheduledJob, Scheduler};
use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, PersistedValue, StateFileKind};
use crate::node::ObservedNodeState;

/// Maximum time after which an incomplete comparison is repeated. It is long, because each one reads all messages.
const MAX_RETRY_INTERVAL: Duration = Duration::from_hours(6);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct VerificationHistory {
    /// The time at which this node began to follow a schedule. The first comparison is due one interval later.
    followed_since: Option<Timestamp>,
    finished_at: Option<Timestamp>,
    error: Option<String>,
}

impl AgentStateFileContents for VerificationHistory {
    const KIND: StateFileKind = StateFileKind::VerificationHistory;
}

impl VerificationHistory {
    fn time_until_due(&self, every: Duration) -> Duration {
        let interval = if self.error.is_some() { every.min(MAX_RETRY_INTERVAL) } else { every };
        let since = self.finished_at.or(self.followed_since).unwrap_or_default();
        // A time from a clock that was far ahead must not postpone the comparison.
        interval.saturating_sub(Timestamp::now().duration_since(since).unsigned_abs())
    }
}

/// Records that the operator has compared all streams, which ends the warning about an incomplete scheduled comparison.
pub fn record_manual_verification(settings: &AgentSettings) -> Result<(), Fault> {
    let history = VerificationHistory { finished_at: Some(Timestamp::now()), ..Default::default() };
    AgentStateFile::new(settings).write(&history)
}

pub(super) struct VerificationJob<'a> {
    scheduler: &'a Scheduler,
    /// Whether this node's last attempt was incomplete, and has not been reported as such.
    is_retrying: bool,
    history: PersistedValue<VerificationHistory>,
}

impl<'a> VerificationJob<'a> {
    pub(super) async fn load(scheduler: &'a Scheduler) -> Self {
        let history = PersistedValue::load(AgentStateFile::new(&scheduler.settings)).await;
        Self { scheduler, is_retrying: false, history }
    }

    fn publish(&mut self, running: bool) {
        self.history.save();
        let VerificationHistory { finished_at, error, .. } = self.history.value.clone();
        let report = ScheduledVerificationReport { running, finished_at, error };
        self.scheduler.status.send_modify(|status| status.verification = Some(report));
    }

    /// Adopts the result of a more recent comparison, and returns whether a node is down or is running one.
    async fn ask_other_nodes(&mut self) -> bool {
        let nodes = self.scheduler.forest_health.query_all_nodes().await;
        let mut reports = nodes.values().map(|health| Some(&health.as_ref()?.report));
        let history = &mut self.history.value;
        if let Some(newest) = ScheduledVerificationReport::newest(reports.clone().flatten())
            && (history.finished_at..=Some(Timestamp::now())).contains(&newest.finished_at)
        {
            history.finished_at = newest.finished_at;
            history.error.clone_from(&newest.error);
            self.publish(false);
        }
        let is_busy = |report: &HealthReport| report.verification.as_ref().is_some_and(|other| other.running);
        reports.any(|report| report.is_none_or(|report| report.jetstream.is_none() || is_busy(report)))
    }
}

impl ScheduledJob for VerificationJob<'_> {
    type Settings = ();

    fn schedule(observed: &ObservedNodeState) -> Option<Schedule<()>> {
        if observed.share.removed_at.is_some() {
            return None;
        }

        let accepted = observed.share.admitted()?;
        let spec = if accepted.is_open() { &VerifySpec::default() } else { &accepted.content().spec.verify };
        Some(Schedule { every: spec.interval()?, settings: () })
    }

    fn follow(&mut self, schedule: Option<&Schedule<()>>) {
        if schedule.is_none() {
            return self.scheduler.status.send_modify(|status| status.verification = None);
        }
        self.history.value.followed_since.get_or_insert_with(Timestamp::now);
        self.publish(false);
    }

    async fn read_state(&mut self, schedule: &Schedule<()>) -> Option<JobState> {
        // A manual comparison runs in another process.
        let stored = Self::load(self.scheduler).await;
        if stored.history.value.finished_at > self.history.value.finished_at {
            *self = stored;
            self.publish(false);
        }

        let is_due = self.history.value.time_until_due(schedule.every).is_zero();
        let is_forest_busy = is_due && self.ask_other_nodes().await;
        let mut until_due = self.history.value.time_until_due(schedule.every);
        self.is_retrying &= until_due.is_zero();
        if self.history.value.error.is_some() {
            // The operator who follows the remedy expects the warning to end promptly.
            until_due = until_due.min(MAX_DUE_POLL_INTERVAL);
        }

        Some(JobState {
            last_run: self.history.value.finished_at,
            until_due,
            is_postponed: is_forest_busy || self.scheduler.observed.borrow().share.is_command_running(),
        })
    }

    async fn attempt(&mut self) -> bool {
        let scheduler = self.scheduler;
        self.publish(true);

        // The readers of a comparison would get in the way of a command that moves or replaces replicas.
        let cancelled =
            scheduler.wait_for(|state| state.share.is_command_running() || Self::schedule(state).is_none());
        if let Some(result) =
            scheduler.run_child::<VerificationReport>(&["verify"], cancelled).await.transpose()
        {
            let streams = result.as_ref().map_or(0, |report| report.streams.len() as u64);
            let problem = match result {
                Ok(report) => report.problem(),
                Err(err) => Some((Reason::VerificationIncomplete, format!("its process failed ({err})"))),
            };

            let message = match &problem {
                None => {
                    format!("the scheduled verification of {} has passed", format_count(streams, "stream"))
                }
                Some((_, cause)) => format!("the scheduled verification has failed: {cause}"),
            };
            tracing::info!("{message}");
            scheduler.record_event(message);

            let gap = problem.filter(|(reason, _)| *reason == Reason::VerificationIncomplete);
            // A stream may only have been electing a leader, as after the outage that has delayed the comparison.
            self.is_retrying = gap.is_some() && !self.is_retrying;
            if !self.is_retrying {
                self.history.value.error = gap.map(|(_, cause)| cause);
                self.history.value.finished_at = Some(Timestamp::now());
            }
        }

        self.publish(false);
        self.is_retrying
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::state_file::tests::assert_reads_sample;

    #[test]
    fn sample_verification_history_loses_nothing() {
        assert_reads_sample::<VerificationHistory>("verification-history.json");
    }
}
