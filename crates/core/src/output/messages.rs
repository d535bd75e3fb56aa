//! The results of the commands that read a stream or a bucket, and that replay a work queue's failed jobs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use forest_basics::sanitize;
use forest_basics::time::{Rfc3339Schema, rfc3339};
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::streams::format_count;

/// Some messages of a stream, or some keys of a bucket with their current values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamReadOutput {
    /// The name of the stream, after that of its account unless that is the default one.
    pub stream: String,
    /// The selected messages, oldest first.
    pub messages: Vec<ShownMessage>,
    /// Whether reading has ended at a limit, so that further messages may match.
    pub has_more: bool,
}

/// A stored message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ShownMessage {
    /// The sequence number, which is also the revision of a key.
    pub sequence: u64,
    /// The time at which it was stored.
    #[schemars(with = "Rfc3339Schema")]
    pub time: Timestamp,
    /// The subject on which it was published.
    pub subject: String,
    /// The key whose value it is, or `null` unless a bucket was read.
    pub key: Option<String>,
    /// The headers, each as `Name: value`.
    pub headers: Vec<String>,
    /// The payload, or the start of it.
    #[serde(flatten)]
    pub payload: ShownPayload,
}

/// A payload as text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ShownPayload {
    /// The payload, or the start of it.
    pub payload: String,
    /// Whether `payload` is in base64, because the bytes are not UTF-8.
    pub is_base64: bool,
    /// Whether `payload` is only the start.
    pub is_truncated: bool,
    /// The size of the whole payload.
    pub bytes: usize,
}

impl ShownPayload {
    /// Returns at most the first `max_bytes` of `payload`.
    #[must_use]
    pub fn new(payload: &[u8], max_bytes: usize) -> Self {
        let bytes = payload.len();
        let (payload, is_base64) = match str::from_utf8(payload) {
            Ok(text) => (text[..text.floor_char_boundary(max_bytes)].to_owned(), false),
            Err(_) => (BASE64.encode(&payload[..bytes.min(max_bytes)]), true),
        };
        Self { payload, is_base64, is_truncated: bytes > max_bytes, bytes }
    }
}

impl ShownMessage {
    /// Returns a heading and the indented contents, so that no payload can imitate another message.
    fn describe(&self) -> String {
        let name = self.key.as_ref().unwrap_or(&self.subject);
        let mut lines = vec![format!("#{} {} {}", self.sequence, rfc3339(self.time), escape(name))];
        lines.extend(self.headers.iter().map(|header| format!("  {}", escape(header))));

        let ShownPayload { payload, is_base64, is_truncated, bytes } = &self.payload;
        if *is_base64 {
            lines.push("  (binary, in base64)".to_owned());
        }
        if *bytes == 0 {
            lines.push("  (empty)".to_owned());
        }
        lines.extend(payload.split_terminator('\n').map(|line| format!("  | {}", escape(line))));
        if *is_truncated {
            lines.push(format!("  (the start of {bytes} bytes)"));
        }
        lines.join("\n")
    }
}

/// Makes every control character visible. Sanitizing alone would drop colour codes and tabs, which are data here.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if character.is_control() {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    sanitize::text(&escaped).into_owned()
}

impl StreamReadOutput {
    /// Returns the messages as text that must not be wrapped.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut lines: Vec<_> = self.messages.iter().map(ShownMessage::describe).collect();
        if lines.is_empty() {
            lines.push(format!("found nothing in {}", escape(&self.stream)));
        }
        if self.messages.iter().any(|message| message.payload.is_truncated) {
            lines.push("--full prints up to 4 MiB of payloads".to_owned());
        }
        if self.has_more {
            lines.push("for more, use --count or --from".to_owned());
        }
        lines.join("\n")
    }
}

/// The failed jobs of a work queue that a command has replayed, or would replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobReplayOutput {
    /// The name of the queue, after that of its account unless that is the default one.
    pub stream: String,
    /// Whether the jobs were only counted.
    pub dry_run: bool,
    /// The consumers that had failed jobs.
    pub consumers: Vec<ConsumerReplay>,
}

/// The replay of one consumer's failed jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConsumerReplay {
    /// The consumer's name.
    pub name: String,
    /// Number of failed jobs that it delivers again.
    pub replayed: u64,
    /// Number of running jobs that it delivers again too.
    pub repeated: u64,
    /// Number of failed jobs that stay, because the server cannot tell them from running ones yet.
    pub remaining: u64,
}

impl JobReplayOutput {
    /// Returns a sentence for each consumer.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        if self.consumers.is_empty() {
            return vec![format!("{} has no failed jobs", escape(&self.stream))];
        }

        let verb = if self.dry_run { "would replay" } else { "replayed" };
        let describe = |consumer: &ConsumerReplay| {
            let jobs = format_count(consumer.replayed, "failed job");
            let mut sentence = format!("{}: {verb} {jobs}", escape(&consumer.name));
            if consumer.repeated > 0 {
                sentence += &format!(" and {}", format_count(consumer.repeated, "running job"));
            }
            if consumer.remaining > 0 {
                let jobs = format_count(consumer.remaining, "other failed job");
                sentence += &format!("; for {jobs}, run the command again when the running ones have ended");
            }
            sentence
        };
        self.consumers.iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contents(payload: &[u8], max_bytes: usize) -> Vec<String> {
        let message = ShownMessage {
            sequence: 7,
            time: Timestamp::UNIX_EPOCH,
            subject: "orders.new".to_owned(),
            key: None,
            headers: Vec::new(),
            payload: ShownPayload::new(payload, max_bytes),
        };
        let text = message.describe();
        let contents = text.strip_prefix("#7 1970-01-01T00:00:00Z orders.new\n").unwrap();
        contents.lines().map(str::to_owned).collect()
    }

    #[test]
    fn payload_can_neither_control_the_terminal_nor_imitate_a_message() {
        let payload = "\u{1b}[31ma\tb\r\n#8 forged\u{202e}";
        assert_eq!(contents(payload.as_bytes(), 100), [r"  | \u{1b}[31ma\tb\r", r"  | #8 forged\u{202e}"]);
        assert_eq!(contents(b"\xff\x00", 100), ["  (binary, in base64)", "  | /wA="]);
        assert_eq!(contents(b"", 100), ["  (empty)"]);
    }

    #[test]
    fn long_payload_is_cut_between_characters() {
        assert_eq!(contents("aä".as_bytes(), 2), ["  | a", "  (the start of 3 bytes)"]);
        assert_eq!(contents("aä".as_bytes(), 3), ["  | aä"]);
    }
}
