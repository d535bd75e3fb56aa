//! Follows the work of the components in `forest.yaml` through NimsForest's log. This module does no I/O.
//!
//! A nim that answers a chat writes to no stream, and the management API shows no activity, so the log is the only sign
//! of its work. The lines are those of NimsForest e437216:
//!
//! | Component | A leaf begins with | It ends with |
//! | --- | --- | --- |
//! | Nim, treehouse | `Processing leaf` | `Dropped leaf to` or `Error` |
//! | Songbird | `[Wind] Dropped leaf` on its subject | `Chirped`, `Failed` or `Ignoring` |
//!
//! Trees need no tracking, because they acknowledge a message only when they are done with it. The log can quote
//! outside text, so the result may delay a planned stop or cause a warning, but decides nothing else.

use forest_core::nats::subjects::subject_covers;
use forest_host::supervisor::{LoggedWork, RetainedRunLog, WorkByComponent};

use super::log_patterns::message_of;
use crate::servers::engine::diagnose::quote_log_line;

/// Start of the message that names a songbird and its subject. The log filter must retain that line.
pub(super) const SONGBIRD_START_PREFIX: &str = "[TelegramSongbird] Started: ";
const SONGBIRD_PREFIX: &str = "[TelegramSongbird] ";
const SONGBIRD_END_WORDS: [&str; 3] = ["Chirped ", "Failed ", "Ignoring "];
const DROPPED_LEAF_PREFIX: &str = "[Wind] Dropped leaf: subject=";
/// The start of the messages of each kind of component that logs the beginning of a leaf, and the name of that kind.
const SERIAL_KINDS: [(&str, &str); 2] = [("[Nim:", "nim"), ("[TreeHouse:", "treehouse")];
const SONGBIRD_KIND: &str = "songbird";
/// Maximum number of components that are tracked, far more than any `forest.yaml` has.
const MAX_COMPONENTS: usize = 256;
/// Maximum length of a name that is shown without quotation marks.
const MAX_NAME_BYTES: usize = 40;

/// Adds what `line` says about a component to the work in `log`. A component has a name such as `nim chat`.
pub fn track_work(line: &str, log: &mut RetainedRunLog) {
    let message = message_of(line);
    if let Some(rest) = message.strip_prefix(DROPPED_LEAF_PREFIX) {
        track_dropped_leaf(rest, log);
    } else if let Some(rest) = message.strip_prefix(SONGBIRD_PREFIX) {
        track_songbird(rest, &mut log.work);
    } else {
        track_serial_component(message, &mut log.work);
    }
}

/// Returns the names of the components that have unfinished work.
pub fn busy_components(work: &WorkByComponent) -> Vec<String> {
    work.iter().filter(|(_, work)| work.unfinished > 0).map(|(name, _)| name.clone()).collect()
}

/// Returns whether `component` is the name of a songbird.
pub fn is_songbird(component: &str) -> bool {
    component.starts_with(SONGBIRD_KIND)
}

/// Tracks a nim or a treehouse. Each handles one leaf at a time, and a leaf that cannot be decoded has only an end line,
/// so the lines are not counted against each other.
fn track_serial_component(message: &str, work: &mut WorkByComponent) {
    for (prefix, kind) in SERIAL_KINDS {
        let Some((name, text)) = message.strip_prefix(prefix).and_then(|rest| rest.split_once("] ")) else {
            continue;
        };
        let Some(component) = entry(work, kind, name) else { return };

        if text.starts_with("Processing leaf ") {
            component.unfinished = 1;
        } else if text.starts_with("Dropped leaf to ") || text.starts_with("Error ") {
            component.unfinished = 0;
            component.finished += 1;
        }
    }
}

/// Counts a leaf for each songbird that receives it. `text` starts with the leaf's subject.
fn track_dropped_leaf(text: &str, log: &mut RetainedRunLog) {
    let Some((subject, _)) = text.split_once(", source=") else { return };

    for line in &log.lines {
        let Some((name, filter)) = parse_songbird_start(message_of(&line.raw)) else { continue };
        if subject_covers(filter, subject)
            && let Some(songbird) = entry(&mut log.work, SONGBIRD_KIND, name)
        {
            songbird.unfinished += 1;
        }
    }
}

/// Tracks the end of a songbird's leaf. `text` starts with the songbird's name.
fn track_songbird(text: &str, work: &mut WorkByComponent) {
    let Some((name, outcome)) = text.split_once(": ") else { return };
    if !SONGBIRD_END_WORDS.iter().any(|word| outcome.starts_with(word)) {
        return;
    }

    if let Some(songbird) = entry(work, SONGBIRD_KIND, name) {
        // A leaf from a NATS client has no first line.
        songbird.unfinished = songbird.unfinished.saturating_sub(1);
        songbird.finished += 1;
    }
}

/// Returns the name and the subject filter in the message with which a songbird starts.
fn parse_songbird_start(message: &str) -> Option<(&str, &str)> {
    message.strip_prefix(SONGBIRD_START_PREFIX)?.strip_suffix(')')?.split_once(" (listening: ")
}

fn entry<'a>(work: &'a mut WorkByComponent, kind: &str, name: &str) -> Option<&'a mut LoggedWork> {
    // Messages show the name, which must not be able to carry a sender's sentence into them.
    let is_plain = name.len() <= MAX_NAME_BYTES
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    let component =
        if is_plain { format!("{kind} {name}") } else { format!("{kind} ({})", quote_log_line(name)) };
    if work.len() >= MAX_COMPONENTS && !work.contains_key(&component) {
        return None;
    }
    Some(work.entry(component).or_default())
}

#[cfg(test)]
mod tests {
    use forest_host::supervisor::{ChildLogLineRetentionClass, RetainedLogLine};

    use super::super::log_patterns::classify_line;
    use super::*;

    const SONGBIRD_START: &str = "[TelegramSongbird] Started: telegram (listening: song.telegram.>)";
    const CHAT_START: &str = "[Nim:chat] Processing leaf from song.incoming (source: tree:chat-parser)";
    const CHAT_END: &str = "[Nim:chat] Dropped leaf to song.telegram.7";
    const REPLY: &str = "[Wind] Dropped leaf: subject=song.telegram.7, source=nim:chat";
    const REPLY_SENT: &str = "[TelegramSongbird] telegram: Chirped to chat 7";

    fn busy_after(messages: &[&str]) -> Vec<String> {
        let mut log = RetainedRunLog::default();
        for message in messages {
            let line = format!("2027/01/04 09:00:00 {message}");
            track_work(&line, &mut log);
            if classify_line(&line) != ChildLogLineRetentionClass::Ordinary {
                log.lines.push(RetainedLogLine { raw: line.clone(), redacted: line });
            }
        }
        busy_components(&log.work)
    }

    #[test]
    fn chat_keeps_a_component_busy_until_its_reply_is_sent() {
        let lines = [SONGBIRD_START, CHAT_START, REPLY, CHAT_END, REPLY_SENT];

        assert_eq!(busy_after(&lines[..2]), ["nim chat"]);
        assert_eq!(busy_after(&lines[..4]), ["songbird telegram"]);
        assert_eq!(busy_after(&lines), [""; 0]);
    }

    #[test]
    fn songbird_is_busy_until_every_leaf_on_its_subject_has_ended() {
        let other_leaf = "[Wind] Dropped leaf: subject=song.incoming, source=tree:chat-parser";
        let failure = "[TelegramSongbird] telegram: Failed to send message: status 500";

        assert_eq!(busy_after(&[SONGBIRD_START, other_leaf]), [""; 0]);
        assert_eq!(busy_after(&[SONGBIRD_START, REPLY, REPLY, REPLY_SENT]), ["songbird telegram"]);
        assert_eq!(busy_after(&[SONGBIRD_START, REPLY, REPLY, REPLY_SENT, failure]), [""; 0]);
    }

    #[test]
    fn end_line_without_a_start_hides_no_later_work() {
        let undecodable = "[Nim:chat] Error decoding leaf data: EOF";

        assert_eq!(busy_after(&[undecodable, CHAT_START]), ["nim chat"]);
        assert_eq!(busy_after(&[SONGBIRD_START, REPLY_SENT, REPLY]), ["songbird telegram"]);
    }

    #[test]
    fn error_ends_a_leaf_but_a_warning_does_not() {
        let start = "[TreeHouse:scoring] Processing leaf from contact.created (source: api)";
        let warning = "[Nim:chat] Warning: failed to record to humus: nats: timeout";

        assert_eq!(busy_after(&[start]), ["treehouse scoring"]);
        assert_eq!(busy_after(&[start, "[TreeHouse:scoring] Error in process(): nil"]), [""; 0]);
        assert_eq!(busy_after(&[CHAT_START, warning]), ["nim chat"]);
    }

    #[test]
    fn name_that_could_be_a_sentence_is_marked_as_a_quotation() {
        let busy = busy_after(&["[Nim:a canary] Processing leaf from a"]);
        assert_eq!(busy, ["nim (quoted from the log: \"a canary\")"]);
    }

    #[test]
    fn number_of_tracked_components_is_limited() {
        let lines: Vec<_> =
            (0..1000).map(|number| format!("[Nim:n{number}] Processing leaf from a")).collect();
        let lines: Vec<_> = lines.iter().map(String::as_str).collect();

        assert_eq!(busy_after(&lines).len(), MAX_COMPONENTS);
    }
}
