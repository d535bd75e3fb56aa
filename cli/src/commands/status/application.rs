//! The lines of `status` on NimsForest's events. Pure.

use forest_basics::time::format_duration;
use forest_core::health::{ApplicationSummary, NimsforestFailure};
use forest_core::status_page::widgets::seconds_since;
use forest_core::streams::format_count;
use jiff::{SignedDuration, Timestamp};

use crate::sanitize;
use crate::transport::probe::NodeProbeResult;
use crate::ui::Text;

/// The longest time between a crash of the engine and the moment at which the feeder reports it as an exit.
const NOTICE_DELAY: SignedDuration = SignedDuration::from_secs(5);

pub(super) fn render(summary: ApplicationSummary<'_>, now: Timestamp) -> Text {
    let age = |time| format_duration(seconds_since(time, now));
    let mut lines = Text::default();
    if let Some(counts) = summary.counts {
        let by_state = counts.by_state.map(|(state, count)| format!("{count} {state}"));
        let failures = format_count(counts.failures, "failed attempt");
        let events = format!(
            "{}, {failures} (in {}); see `morpheus queue list FOREST`",
            by_state.join(", "),
            age(counts.since)
        );
        lines.push(Text::field("events", events));
    }
    for refusal in summary.describe_refusals() {
        lines.push(Text::field("refused", refusal));
    }
    for nim in summary.describe_busy_nims() {
        lines.push(Text::field("busy", nim));
    }
    if let Some(NimsforestFailure { time, message }) = summary.last_failure {
        // It may quote a sender, whose backticks must not be displayed as a command.
        let failure = format!("{} ago: {}", age(*time), sanitize::line(message).replace('`', "'"));
        lines.push(Text::field("failure", failure));
    }
    lines
}

/// Returns whether the `last_failure` or the notice of an exit already names the last crash of the probed node's engine.
pub(super) fn names_crash(probe: &NodeProbeResult, last_failure: Option<&NimsforestFailure>) -> bool {
    let Some(report) = probe.report() else { return false };
    let crash = report.engine.last_crash.as_ref().and_then(|crash| crash.exit.time.parse::<Timestamp>().ok());
    let (Some(crashed_at), Some(events)) = (crash, &report.nimsforest_events) else { return false };

    let own_failure = last_failure.filter(|failure| events.last_failure.as_ref() == Some(failure));
    let mut named = events.exits.iter().map(|exit| exit.time).chain(own_failure.map(|failure| failure.time));
    named.any(|time| time.duration_since(crashed_at).abs() <= NOTICE_DELAY)
}
