//! Reads the lines with which NimsForest's components end their work on a message. This module does no I/O.
//!
//! Patterns match only the start of a text, because the rest can quote a sender.

use super::HandlerKind;
use super::wiring::Stage;
use crate::node::nimsforest::outage::{NeededService, OutageKind};
use crate::servers::engine::nimsforest::log_patterns::strip_timestamp;

/// The error of a script that has returned nothing. NimsForest never reaches its line for a filtered event.
const RETURNED_NOTHING: &str = "Error in process(): process function must return a table, got nil";
/// The starts of a text that reports an error, in lowercase.
const ERROR_STARTS: [&str; 10] =
    ["⚠", "❌", "error", "fail", "warning", "could not", "cannot", "unable", "invalid", "ignoring"];
/// Length of the time that starts a line, without the space after it.
const TIMESTAMP_LEN: usize = "0000/00/00 00:00:00".len();

/// The last lines of each subscription of the built-in nims, without their leading symbols.
const BUILT_IN_NIM_LINES: [(&str, &str, LineMeaning<'static>); 18] = {
    use LineMeaning::{AlsoPublished, Failed, Succeeded};
    [
        ("payment.completed", "Created followup task: ", Succeeded(Some("followup.required"))),
        ("payment.completed", "Emitted thank you email leaf", AlsoPublished("email.send")),
        ("payment.completed", "Error handling payment.completed: ", Failed),
        ("payment.failed", "Created urgent task for failed payment: ", Succeeded(Some("followup.required"))),
        ("payment.failed", "Error handling payment.failed: ", Failed),
        ("data.received", "Created data record: ", Succeeded(Some("data.processed"))),
        ("data.received", "Error handling data.received: ", Failed),
        ("status.update", "Updated entity ", Succeeded(None)),
        ("status.update", "Status update for <nil>: ", Succeeded(None)),
        ("status.update", "Error handling status.update: ", Failed),
        ("notification.required", "HIGH PRIORITY ", Succeeded(Some("notification.send.immediate"))),
        ("notification.required", "Queued notification: ", Succeeded(None)),
        ("notification.required", "Error handling notification.required: ", Failed),
        ("general.>", "Archived general event: ", Succeeded(None)),
        ("general.>", "Failed to archive event: ", Failed),
        ("general.>", "Could not parse event data", Failed),
        ("general.>", "Unhandled subject: ", Failed),
        ("general.>", "Error handling general.", Failed),
    ]
};

/// The meaning of a line for the message that its component is handling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineMeaning<'a> {
    /// The work has succeeded, and has published a leaf on this subject.
    Succeeded(Option<&'a str>),
    /// The work that has just succeeded has published another leaf.
    AlsoPublished(&'a str),
    Ignored,
    Failed,
    /// A part of the work has failed, but the component goes on, and will log a success.
    PartlyFailed,
}

/// A line that ends a component's work on a message, or adds to its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OutcomeLine<'a> {
    pub(super) kind: HandlerKind,
    pub(super) name: &'a str,
    /// The subscription of a built-in nim, if the line shows it.
    subscription: Option<&'static str>,
    pub(super) meaning: LineMeaning<'a>,
    /// The line without its time.
    pub(super) message: &'a str,
    /// The line without its time and its component.
    text: &'a str,
}

impl<'a> OutcomeLine<'a> {
    /// Returns `None` for any other line.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let message = find_message(line)?;
        let (tag, text) = message.strip_prefix('[')?.split_once("] ")?;
        let (kind, name, text) = match tag.split_once(':').unwrap_or((tag, "")) {
            ("Tree", "payment-tree") if text.starts_with("Dropped leaf: ") => {
                (HandlerKind::Tree, "PaymentTree", text)
            }
            ("Tree", "general-tree") if text.starts_with("Dropped leaf: ") => {
                (HandlerKind::Tree, "GeneralTree", text)
            }
            ("Tree", name) | (name @ ("PaymentTree" | "GeneralTree"), _) => (HandlerKind::Tree, name, text),
            ("TreeHouse", name) => (HandlerKind::Treehouse, name, text),
            ("Nim", name) => (HandlerKind::Nim, name, text),
            (name @ ("AfterSalesNim" | "GeneralNim"), _) => (HandlerKind::BuiltInNim, name, text),
            ("TelegramSongbird", _) => {
                let (name, text) = text.split_once(": ")?;
                (HandlerKind::Songbird, name, text)
            }
            _ => return None,
        };

        let words = text.trim_start_matches(|character: char| !character.is_ascii_alphanumeric());
        let mut known = BUILT_IN_NIM_LINES.into_iter().filter(|_| kind == HandlerKind::BuiltInNim);
        let (subscription, meaning) = match known.find(|(_, start, _)| words.starts_with(start)) {
            Some((subscription, _, meaning)) => (Some(subscription), meaning),
            None => (None, meaning_of(kind, text)?),
        };
        Some(Self { kind, name, subscription, meaning, message, text })
    }

    pub(super) fn is_from(&self, stage: &Stage) -> bool {
        let is_same_subscription = self.subscription.is_none_or(|subscription| subscription == stage.input);
        self.kind == stage.kind && self.name == stage.name && is_same_subscription
    }

    /// Returns the outage that the error on this line reports, or `None` if the event itself has failed.
    pub(super) fn outage(&self) -> Option<(NeededService, OutageKind)> {
        match self.kind {
            HandlerKind::Nim if self.meaning == LineMeaning::Failed => {
                let error = self.text.strip_prefix("Error processing: error calling brain: ")?;
                Some((NeededService::Ai, ai_outage(error)?))
            }
            HandlerKind::Songbird => {
                let error = self.text.strip_prefix("Failed to send message: ")?;
                Some((NeededService::Telegram, telegram_outage(error)?))
            }
            HandlerKind::Nim | HandlerKind::BuiltInNim => {
                let (_, error) = self.text.split_once("failed to publish compost: ")?;
                let is_events_own = error.contains("maximum payload") || error.contains("invalid subject");
                if is_events_own { None } else { Some((NeededService::Humus, OutageKind::ServerError)) }
            }
            _ => None,
        }
    }
}

/// Returns what follows the time in `line`. A script's output without a line break may precede that time.
fn find_message(line: &str) -> Option<&str> {
    let after_time = |(end, _): (usize, _)| strip_timestamp(line.get(end.checked_sub(TIMESTAMP_LEN)?..)?);
    strip_timestamp(line).or_else(|| line.match_indices(" [").find_map(after_time))
}

fn meaning_of(kind: HandlerKind, text: &str) -> Option<LineMeaning<'_>> {
    // The built-in nims log the second form too, but it does not show which of their subscriptions has published.
    let subject = text.strip_prefix("Dropped leaf to ");
    let subject = subject.or(text.strip_prefix("Dropped leaf: ").filter(|_| kind == HandlerKind::Tree));
    if subject.is_some() || (kind == HandlerKind::Songbird && text.starts_with("Chirped to chat ")) {
        return Some(LineMeaning::Succeeded(subject));
    }
    if text == RETURNED_NOTHING || text.starts_with("Ignoring unhandled event type: ") {
        return Some(LineMeaning::Ignored);
    }
    if text.starts_with("Warning: failed to record to humus: ") {
        return Some(LineMeaning::PartlyFailed);
    }

    let starts_with =
        |start: &&str| text.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start));
    ERROR_STARTS.iter().any(starts_with).then_some(LineMeaning::Failed)
}

fn ai_outage(error: &str) -> Option<OutageKind> {
    if error.starts_with("failed to make ") || error.starts_with("failed to read ") {
        return Some(OutageKind::Unavailable);
    }

    let (_, rest) = error.split_once(" API request failed with status ")?;
    let (status, body) = rest.split_once(':')?;
    match status.parse().ok()? {
        401..=403 => Some(OutageKind::KeyRefused),
        // Anthropic reports an account without credit as an invalid request.
        400 if body.contains("credit balance is too low") => Some(OutageKind::KeyRefused),
        404 => Some(OutageKind::UnknownModel),
        status => outage_of_status(status),
    }
}

fn telegram_outage(error: &str) -> Option<OutageKind> {
    if error.starts_with("failed to send request: ") {
        return Some(OutageKind::Unavailable);
    }

    // The token is a part of the URL, so a malformed one gets 404. Status 403 means that one chat has blocked the bot.
    match error.strip_prefix("telegram API returned status ")?.parse().ok()? {
        401 | 404 => Some(OutageKind::KeyRefused),
        status => outage_of_status(status),
    }
}

fn outage_of_status(status: u16) -> Option<OutageKind> {
    match status {
        408 | 429 => Some(OutageKind::Unavailable),
        500.. => Some(OutageKind::ServerError),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outage_in(message: &str) -> Option<(NeededService, OutageKind)> {
        OutcomeLine::parse(&format!("2027/01/05 09:00:00 {message}")).unwrap().outage()
    }

    #[test]
    fn only_an_error_that_any_event_would_get_is_an_outage() {
        use OutageKind::{KeyRefused, ServerError, Unavailable, UnknownModel};

        let ai =
            |error: &str| outage_in(&format!("[Nim:chat] Error processing: error calling brain: {error}"));
        for (status, expected) in [
            ("529: {}", Some(ServerError)),
            ("429: {}", Some(Unavailable)),
            ("401: {}", Some(KeyRefused)),
            ("404: {}", Some(UnknownModel)),
            ("400: Your credit balance is too low", Some(KeyRefused)),
            ("400: prompt is too long", None),
        ] {
            let outage = ai(&format!("claude API request failed with status {status}"));
            assert_eq!(outage, expected.map(|kind| (NeededService::Ai, kind)), "{status}");
        }
        assert_eq!(ai("failed to make Claude API request: EOF"), Some((NeededService::Ai, Unavailable)));

        for (error, expected) in [
            ("failed to send request: connection refused", Some(Unavailable)),
            ("telegram API returned status 502", Some(ServerError)),
            ("telegram API returned status 401", Some(KeyRefused)),
            ("telegram API returned status 403", None),
        ] {
            let outage = outage_in(&format!("[TelegramSongbird] bot: Failed to send message: {error}"));
            assert_eq!(outage, expected.map(|kind| (NeededService::Telegram, kind)), "{error}");
        }
    }

    #[test]
    fn script_cannot_report_an_outage() {
        let error = "[Tree:shop] Error in process(): process function error: failed to publish compost: nats: timeout";

        assert_eq!(outage_in(error), None);
    }

    #[test]
    fn line_is_found_after_a_scripts_output_but_not_within_another_line() {
        let line = "2027/01/05 09:00:00 [Tree:shop] Dropped leaf to a";

        let meaning = |text: &str| OutcomeLine::parse(text).map(|line| format!("{:?}", line.meaning));

        assert_eq!(meaning(&format!("progress…{line}")), meaning(line));
        assert!(meaning(line).is_some());
        assert_eq!(meaning(&format!("2027/01/05 09:00:00 [Lua] {line}")), None);
    }
}
