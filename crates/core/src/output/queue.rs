//! The result of the commands for NimsForest's events.

use std::fmt;
use std::str::FromStr;

use forest_basics::sanitize;
use forest_basics::time::{Rfc3339Schema, rfc3339};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::health::ParkCause;
use crate::streams::{format_count, format_name_list};

/// An action on events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum QueueAction {
    /// They are described.
    List,
    /// They are described with their bodies.
    Show,
    /// NimsForest gets them again.
    Replay,
    /// They are deleted.
    Discard,
}

/// The state of an event.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display, strum::EnumString,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum EventState {
    /// NimsForest works on it, or has yet to.
    Waiting,
    /// It has failed, and stays until the operator replays or discards it.
    Parked,
    /// Its work has succeeded.
    Finished,
    /// A script has returned nothing for it.
    Ignored,
}

impl EventState {
    /// The names of all states.
    pub const NAMES: [&str; 4] = ["waiting", "parked", "finished", "ignored"];
}

/// The stream that stores an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventPlace {
    /// `RIVER`, which has the waiting and the parked events.
    Queue,
    /// The stream of the finished and the ignored events.
    History,
    /// The stream of the webhooks that NimsForest has not accepted yet.
    Webhooks,
}

impl EventPlace {
    fn prefix(self) -> &'static str {
        match self {
            Self::Queue => "",
            Self::History => "h",
            Self::Webhooks => "w",
        }
    }
}

/// The id of a stored event, such as `17`, `h5` or `w2`. An event gets a new one when its state changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct StoredEventId {
    /// The stream.
    pub place: EventPlace,
    /// The sequence number in it.
    pub seq: u64,
}

impl fmt::Display for StoredEventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.place.prefix(), self.seq)
    }
}

/// The error for a text that is no [`StoredEventId`].
#[derive(Debug, thiserror::Error)]
#[error("expected an id as `queue list` shows it, such as 17 or h5")]
pub struct InvalidEventIdError;

impl FromStr for StoredEventId {
    type Err = InvalidEventIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // A phone's keyboard capitalizes the first letter.
        let text = text.to_ascii_lowercase();
        for place in [EventPlace::Queue, EventPlace::History, EventPlace::Webhooks] {
            if let Some(Ok(seq @ 1..)) = text.strip_prefix(place.prefix()).map(str::parse) {
                return Ok(Self { place, seq });
            }
        }
        Err(InvalidEventIdError)
    }
}

impl TryFrom<String> for StoredEventId {
    type Error = InvalidEventIdError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<StoredEventId> for String {
    fn from(id: StoredEventId) -> Self {
        id.to_string()
    }
}

/// The events that a command has listed, shown, replayed or discarded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QueueOutput {
    /// Their number.
    pub count: u64,
    /// The listed or shown events, oldest first.
    pub events: Vec<QueueEvent>,
    /// Whether the limit has left further events out.
    pub has_more: bool,
    /// Number of replayed webhooks that NimsForest has refused again. They stay parked.
    pub refused: u64,
    /// The webhooks that the node could not replay, because it joined after they were stored. They stay parked.
    pub unreadable: Vec<StoredEventId>,
}

/// One of NimsForest's events, or a webhook that was stored for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct QueueEvent {
    /// The id by which a command selects it.
    pub id: StoredEventId,
    /// The time at which the forest accepted it.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
    /// The name of its source in forest.yaml, or else its subject.
    pub source: String,
    /// The subject on which it was published, or `null` for a webhook that NimsForest has not accepted.
    pub subject: Option<String>,
    /// The event's state.
    pub state: EventState,
    /// The reason why it was parked, or `null` in another state.
    pub cause: Option<ParkCause>,
    /// The error with which it was parked, or because of which it waits. It may quote NimsForest's log.
    pub error: Option<String>,
    /// The size of its message.
    pub bytes: u64,
    /// Its payload as text, or the whole message if that is no envelope. It is `null` unless the event is shown.
    pub body: Option<String>,
}

impl QueueEvent {
    /// The headings for [`Self::table_row`].
    pub const TABLE_HEADERS: [&str; 4] = ["id", "time (utc)", "source", "state"];

    /// Returns the event as a row of a table.
    #[must_use]
    pub fn table_row(&self) -> [String; 4] {
        let time = self.time.strftime("%m-%d %H:%M:%S").to_string();
        [self.id.to_string(), time, sanitize::line(&self.source), self.state.to_string()]
    }

    /// Says why the event is not finished. A sender's backticks must not be displayed as a command.
    fn explain(&self) -> Option<String> {
        let ignored = (self.state == EventState::Ignored).then_some("a script has returned nothing for it");
        let error = self.error.as_deref().or(self.cause.map(ParkCause::describe)).or(ignored)?;
        Some(sanitize::line(error).replace('`', "'"))
    }

    fn describe(&self) -> Vec<String> {
        let source = sanitize::line(&self.source);
        let mut lines =
            vec![format!("event {} from {source}, {}: {}", self.id, rfc3339(self.time), self.state)];
        lines.extend(self.explain().map(|error| format!("  reason: {error}")));
        lines.push(match &self.body {
            Some(body) => format!("  body: {}", sanitize::line(body)),
            None => "  body: only a node that was a member at that time can read it".to_owned(),
        });
        lines
    }
}

impl QueueOutput {
    /// Returns whether every selected webhook was replayed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.refused == 0 && self.unreadable.is_empty()
    }

    /// Returns the rows of the table with which the result of `action` begins, if it has one.
    #[must_use]
    pub fn table_rows(&self, action: QueueAction) -> Option<impl Iterator<Item = [String; 4]>> {
        if action != QueueAction::List || self.events.is_empty() {
            return None;
        }
        Some(self.events.iter().map(QueueEvent::table_row))
    }

    /// Returns the lines of the result of `action` that follow any table.
    #[must_use]
    pub fn describe(&self, action: QueueAction) -> Vec<String> {
        if self.count == 0 && self.is_complete() {
            return vec!["no event matches".to_owned()];
        }

        let count = format_count(self.count, "event");
        let mut lines = match action {
            QueueAction::List => self.describe_errors(),
            QueueAction::Show => self.events.iter().flat_map(QueueEvent::describe).collect(),
            QueueAction::Replay => vec![format!("replayed {count}")],
            QueueAction::Discard => vec![format!("discarded {count}")],
        };
        if self.has_more {
            lines.push("there are more; raise --limit, or select with --state or --source".to_owned());
        }
        if self.refused > 0 {
            lines.push(format!("NimsForest has refused {} again", format_count(self.refused, "webhook")));
        }
        if !self.unreadable.is_empty() {
            let count = format_count(self.unreadable.len() as u64, "webhook");
            lines.push(format!("only an older node can read {count}"));
        }
        lines
    }

    /// Returns each error once, with the ids of its events.
    fn describe_errors(&self) -> Vec<String> {
        let mut groups: Vec<(String, Vec<String>)> = Vec::new();
        for event in &self.events {
            let Some(error) = event.explain() else { continue };
            match groups.iter_mut().find(|(known, _)| *known == error) {
                Some((_, ids)) => ids.push(event.id.to_string()),
                None => groups.push((error, vec![event.id.to_string()])),
            }
        }
        groups.iter().map(|(error, ids)| format!("{}: {error}", format_name_list(ids))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_names_the_stream_and_the_sequence_number() {
        for text in ["17", "h5", "w2"] {
            assert_eq!(text.parse::<StoredEventId>().unwrap().to_string(), text);
        }
        assert_eq!("H5".parse::<StoredEventId>().unwrap().place, EventPlace::History);
        for text in ["", "0", "h", "x1", "-1"] {
            assert!(text.parse::<StoredEventId>().is_err(), "{text}");
        }
    }

    fn event(id: &str) -> QueueEvent {
        QueueEvent {
            id: id.parse().unwrap(),
            time: Timestamp::UNIX_EPOCH,
            source: "shop".to_owned(),
            subject: None,
            state: EventState::Parked,
            cause: Some(ParkCause::Failed),
            error: Some("run `this`\nnow".to_owned()),
            bytes: 1,
            body: None,
        }
    }

    #[test]
    fn ignored_event_is_explained() {
        let ignored = QueueEvent { state: EventState::Ignored, cause: None, error: None, ..event("h1") };
        assert!(ignored.describe()[1].contains("a script has returned nothing"));
    }

    #[test]
    fn list_gives_each_error_once_and_on_one_line() {
        let output = QueueOutput { count: 2, events: vec![event("1"), event("2")], ..QueueOutput::default() };

        let lines = output.describe(QueueAction::List);

        assert!(lines.len() == 1 && lines[0].ends_with("2: run 'this' now"), "{lines:?}");
    }
}
