//! The elements from which the sections of the status page are built.

use forest_basics::reason::HealthStatus;
use forest_basics::time::{format_duration, rfc3339};
use jiff::Timestamp;
use maud::{Markup, html};

use crate::output::EventStatus;

/// The text in place of a value that is unknown.
pub const MISSING_VALUE: &str = "–";
/// Age in seconds below which a time is shown as "just now". It exceeds the page's refresh interval.
const RECENT_AGE_SECONDS: u64 = 5;

/// The colour and the icon of a state. Each icon has its own shape, so that no state is conveyed by colour alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StatusTone {
    /// Neither good nor bad.
    Info,
    /// Working.
    Pass,
    /// Working, but in need of attention.
    Warn,
    /// Not working.
    Fail,
}

impl From<HealthStatus> for StatusTone {
    fn from(status: HealthStatus) -> Self {
        EventStatus::from(status).into()
    }
}

impl From<EventStatus> for StatusTone {
    fn from(status: EventStatus) -> Self {
        match status {
            EventStatus::Info => Self::Info,
            EventStatus::Pass => Self::Pass,
            EventStatus::Warn => Self::Warn,
            EventStatus::Fail => Self::Fail,
        }
    }
}

impl StatusTone {
    /// Returns the CSS class that selects the tone's colours.
    #[must_use]
    pub fn class(self) -> &'static str {
        self.into()
    }

    /// Renders the icon for a place where the adjacent text names the state. Screen readers skip it.
    #[must_use]
    pub fn render_icon(self) -> Markup {
        html! { svg .icon .(self.class()) aria-hidden="true" { use href={ "#icon-" (self.class()) } {} } }
    }

    /// Renders the icon with a label for screen readers.
    pub(super) fn render_labelled_icon(self) -> Markup {
        html! {
            svg .icon .(self.class()) role="img" aria-label=(self.class()) { use href={ "#icon-" (self.class()) } {} }
        }
    }

    /// Renders `label` on the tone's colour.
    #[must_use]
    pub fn render_badge(self, label: &str) -> Markup {
        html! { span .badge .(self.class()) { (label) } }
    }
}

/// Renders a section of the page. `id` must be unique, and `summary` appears next to the title.
#[must_use]
pub fn render_panel(id: &str, title: &str, summary: &str, body: &Markup) -> Markup {
    html! {
        section .panel id=(id) aria-label=(title) {
            header { h2 { (title) } p .muted { (summary) } }
            (body)
        }
    }
}

/// Renders messages in which backticks enclose commands.
#[derive(Clone, Copy)]
pub struct MessageRenderer<'a> {
    /// Completes the [suggested commands](crate::diagnosis::suggested_command) in a message, so that the viewer can paste them.
    /// The second argument is the node that wrote the message, if one did.
    pub adapt: &'a dyn Fn(&str, Option<&str>) -> String,
}

impl MessageRenderer<'_> {
    /// Renders a message as inline text.
    #[must_use]
    pub fn render(self, message: &str) -> Markup {
        Self::render_adapted(&(self.adapt)(message, None))
    }

    /// Renders a message whose forest-agent commands are meant to run on `node`.
    pub(super) fn render_from(self, node: &str, message: &str) -> Markup {
        Self::render_adapted(&(self.adapt)(message, Some(node)))
    }

    fn render_adapted(message: &str) -> Markup {
        html! {
            @for (index, part) in message.split('`').enumerate() {
                @if index % 2 == 1 { code { (part) } } @else { (part) }
            }
        }
    }

    /// Renders a message across the width of a panel.
    #[must_use]
    pub fn render_notice(self, tone: StatusTone, message: &str) -> Markup {
        html! { p .notice { (tone.render_labelled_icon()) span { (self.render(message)) } } }
    }
}

/// Returns the whole seconds from `time` to `now`, or 0 if `time` is later because the clocks differ.
#[must_use]
pub fn seconds_since(time: Timestamp, now: Timestamp) -> u64 {
    now.duration_since(time).as_secs().try_into().unwrap_or_default()
}

/// Renders a time as its age, such as `3 min ago`, with the exact time as a tooltip.
#[must_use]
pub fn render_age(time: Timestamp, now: Timestamp) -> Markup {
    let age = seconds_since(time, now);
    let exact = rfc3339(time);
    html! {
        time datetime=(exact) title=(exact) {
            @if age < RECENT_AGE_SECONDS { "just now" } @else { (format_duration(age)) " ago" }
        }
    }
}

/// Formats a number with thousands separators, such as `12,400`.
#[must_use]
pub fn format_number(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", format_number(number / 1000), number % 1000),
    }
}

/// Formats a round-trip time that is given in milliseconds.
pub(super) fn format_round_trip(milliseconds: f64) -> String {
    if milliseconds < 0.05 { "<0.1 ms".to_owned() } else { format!("{milliseconds:.1} ms") }
}
