//! The result of the commands for NimsForest's parked events.

use forest_basics::sanitize;
use forest_basics::time::{Rfc3339Schema, rfc3339};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::health::ParkCause;
use crate::streams::format_count;

/// An action on parked events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ParkedAction {
    /// They are described.
    List,
    /// They are described with their contents.
    Show,
    /// They are put back in the queue.
    Replay,
    /// They are deleted.
    Discard,
}

/// The parked events that a command has listed, shown, replayed or discarded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ParkedEventsOutput {
    /// Their number.
    pub count: u64,
    /// The oldest 1,000 of them, or 10 if they are shown.
    pub events: Vec<ParkedEvent>,
}

/// An event that NimsForest could not finish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ParkedEvent {
    /// Its sequence number in `RIVER`.
    pub id: u64,
    /// The subject on which it was published.
    pub subject: String,
    /// The reason why it was parked.
    pub cause: ParkCause,
    /// The time at which it was parked.
    #[schemars(with = "Rfc3339Schema")]
    pub parked_at: Timestamp,
    /// The size of its message.
    pub bytes: u64,
    /// The message as text. It is `null` unless the event is shown.
    pub message: Option<String>,
    /// The payload in its envelope as text. It is `null` unless the event is shown and has one.
    pub payload: Option<String>,
}

impl ParkedEvent {
    /// The headings for [`Self::table_row`].
    pub const TABLE_HEADERS: [&str; 4] = ["id", "subject", "parked", "cause"];

    /// Returns the event as a row of a table.
    #[must_use]
    pub fn table_row(&self) -> [String; 4] {
        let cause = self.cause.describe().to_owned();
        [self.id.to_string(), sanitize::line(&self.subject), rfc3339(self.parked_at), cause]
    }

    fn describe(&self) -> String {
        let [id, subject, time, cause] = self.table_row();
        // A sender has written the text, so it is quoted.
        let text = self.payload.as_ref().or(self.message.as_ref()).map_or("", String::as_str);
        let part = if self.payload.is_some() { "payload" } else { "message" };
        format!("event {id} on {subject}, parked at {time}: {cause}\n  {part}: {text:?}")
    }
}

impl ParkedEventsOutput {
    /// Returns the rows of the table with which the result of `action` begins, if it has one.
    #[must_use]
    pub fn table_rows(&self, action: ParkedAction) -> Option<impl Iterator<Item = [String; 4]>> {
        (action == ParkedAction::List && self.count > 0)
            .then(|| self.events.iter().map(ParkedEvent::table_row))
    }

    /// Returns the lines of the result of `action` that follow any table.
    #[must_use]
    pub fn describe(&self, action: ParkedAction) -> Vec<String> {
        let count = format_count(self.count, "event");
        let mut lines = match action {
            _ if self.count == 0 => return vec!["no event is parked".to_owned()],
            ParkedAction::Replay => return vec![format!("put {count} back in the queue")],
            ParkedAction::Discard => return vec![format!("discarded {count}")],
            ParkedAction::List => Vec::new(),
            ParkedAction::Show => self.events.iter().map(ParkedEvent::describe).collect(),
        };
        if let more @ 1.. = self.count.saturating_sub(self.events.len() as u64) {
            lines.push(format!("and {more} more"));
        }
        lines
    }
}
