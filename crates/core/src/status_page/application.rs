//! The section of the status page on NimsForest's events.

use jiff::Timestamp;
use maud::{Markup, html};

use super::widgets::{format_number, render_age, render_panel};
use crate::health::ApplicationSummary;

pub(super) fn render_section(summary: ApplicationSummary<'_>, now: Timestamp) -> Markup {
    let body = html! {
        @if let Some(counts) = summary.counts {
            dl .totals {
                @for (state, count) in counts.by_state {
                    div { dt { (state) } dd id={ "events-" (state) } { (format_number(count)) } }
                }
                div { dt { "failed attempts" } dd #events-failures { (format_number(counts.failures)) } }
            }
            p .muted { "Counting began " (render_age(counts.since, now)) "." }
        } @else {
            p .muted { "No node counts events now." }
        }
        @for refusal in summary.describe_refusals() {
            p .refusing-source { span .muted { "Refused: " } (refusal) }
        }
        @for nim in summary.describe_busy_nims() {
            p .busy-nim { span .muted { "Busy: " } (nim) }
        }
        @if let Some(failure) = summary.last_failure {
            // It may quote a sender, whose backticks must not become a command.
            p #last-failure { span .muted { "Last failure, " (render_age(failure.time, now)) ": " } (failure.message) }
        }
    };
    render_panel("application", "NimsForest's events", "", &body)
}
