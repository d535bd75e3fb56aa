//! Redacts secrets from text. The agent and morpheus pass every log line that they show through a [`Redactor`], which
//! knows the forest's secret values and also masks the passwords of URLs and the random paths of webhooks.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::RwLock;

use crate::secret::{Secret, URL_SAFE_CHARS};

/// Minimum length of a redacted value, in bytes. Shorter values would match unrelated text.
const MIN_REDACTED_LEN: usize = 6;
/// Minimum length of a path segment that cannot be guessed. That many hexadecimal digits have 80 bits.
const MIN_RANDOM_SEGMENT_LEN: usize = 20;
/// Minimum number of changes between digits, lowercase and uppercase letters in such a segment. Words have fewer.
const MIN_CHARACTER_CLASS_CHANGES: usize = 5;
/// The words that precede a webhook's path in the log of NimsForest e437216.
const WEBHOOK_PATH_LABELS: [&str; 4] = ["POST", "GET", "HEAD", "(path:"];

/// A set of values to redact from log lines. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct Redactor(Arc<RwLock<Vec<Secret>>>);

impl Redactor {
    /// Adds values to the set of secrets to redact from logs. Earlier values stay in it, because a running child
    /// process may still use them.
    pub fn add_secrets<'a>(&self, values: impl IntoIterator<Item = &'a Secret>) {
        let mut secrets = self.0.write();
        // A value with several lines appears in a log one line at a time.
        for value in values.into_iter().flat_map(|value| value.expose().lines()).map(Secret::from) {
            if value.expose().len() >= MIN_REDACTED_LEN && !secrets.contains(&value) {
                secrets.push(value);
            }
        }
        // Replace the longest first, because one value may be a prefix of another.
        secrets.sort_by_key(|value| std::cmp::Reverse(value.expose().len()));
    }

    /// Returns `line` with every secret, every password in a URL and every random segment of a webhook's path replaced by
    /// `***`, or `None` if it contains none of them.
    #[must_use]
    pub fn redact(&self, line: &[u8]) -> Option<String> {
        let secrets = self.0.read();
        let original = String::from_utf8_lossy(line);

        let mut text = original.to_string();
        for secret in secrets.iter() {
            if original.contains(secret.expose()) {
                text = text.replace(secret.expose(), "***");
            }
        }
        let text = mask_bot_tokens(&mask_webhook_paths(&mask_url_passwords(&text)));

        if text == original {
            return None;
        }
        Some(text)
    }
}

/// Returns whether a segment of a path is long and random enough to serve as a secret.
#[must_use]
pub fn is_hard_to_guess(segment: &str) -> bool {
    let characters = segment.chars().filter(char::is_ascii_alphanumeric);
    let classes: Vec<_> =
        characters.map(|character| (character.is_ascii_digit(), character.is_ascii_uppercase())).collect();
    let changes = classes.windows(2).filter(|pair| pair[0] != pair[1]).count();
    classes.len() >= MIN_RANDOM_SEGMENT_LEN && changes >= MIN_CHARACTER_CLASS_CHANGES
}

/// Replaces the random segments of webhook paths with `***`. NimsForest logs the path of each source and request, and
/// nothing else protects a source that checks no signature.
fn mask_webhook_paths(text: &str) -> String {
    let mut output = text.to_owned();
    for (label, path) in text.split(' ').zip(text.split(' ').skip(1)) {
        if !WEBHOOK_PATH_LABELS.contains(&label) {
            continue;
        }

        for segment in path.trim_end_matches(',').split('/').filter(|segment| is_hard_to_guess(segment)) {
            output = output.replace(segment, "***");
        }
    }
    output
}

/// Replaces the token in each URL of Telegram's Bot API with `***`. NimsForest logs that URL when a connection fails, and
/// forest.yaml can have a token that is no known secret.
fn mask_bot_tokens(text: &str) -> String {
    const TOKEN_LABEL: &str = "api.telegram.org/bot";
    let mut parts = text.split(TOKEN_LABEL);
    let mut output = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        output.push_str(TOKEN_LABEL);
        output.push_str("***");
        output.push_str(part.find(['/', ' ']).map_or("", |end| &part[end..]));
    }
    output
}

/// Replaces the password in every `scheme://user:password@host` with `***`. nats-server logs route URLs with their
/// credentials.
#[must_use]
pub fn mask_url_passwords(text: &str) -> String {
    const SCHEME_END: &str = "://";
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(SCHEME_END) {
        let (before, url) = rest.split_at(at + SCHEME_END.len());
        output.push_str(before);
        rest = url;

        if let Some(password) = find_password(url) {
            output.push_str(&url[..password.start]);
            output.push_str("***");
            rest = &url[password.end..];
        }
    }
    output.push_str(rest);
    output
}

/// Returns the position of the password in `url`, which is all the text that follows a `://`.
fn find_password(url: &str) -> Option<Range<usize>> {
    // A comma or an apostrophe often follows a URL, but both are also legal in a password (RFC 3986, section 3.2.1).
    let authority = url.split(|char: char| char.is_whitespace() || "/\"<>".contains(char)).next()?;

    if let Some((login, _host)) = authority.rsplit_once('@') {
        let start = login.find(':')? + 1;
        return Some(start..login.len());
    }

    // A line that was truncated before the host may end with part of a password.
    let start = authority.find(':')? + 1;
    let ends_the_text = authority.len() == url.len();
    if ends_the_text && is_partial_password(&authority[start..]) {
        return Some(start..authority.len());
    }
    None
}

/// Returns whether the text after a colon could be the start of a generated password, and is not a port.
fn is_partial_password(text: &str) -> bool {
    text.bytes().all(|byte| URL_SAFE_CHARS.contains(&byte)) && !text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_token_in_a_url_of_telegram_is_masked() {
        let line = br#"Post "https://api.telegram.org/bot1:canary/sendMessage": refused"#;

        let redacted = Redactor::default().redact(line).unwrap();

        assert_eq!(redacted, r#"Post "https://api.telegram.org/bot***/sendMessage": refused"#);
    }

    #[test]
    fn log_redaction_masks_passwords_in_urls_and_leaves_other_text_unchanged() {
        for (line, output) in [
            (
                "Removed route nats://forest:s3cret@[fd00::1]:6222",
                "Removed route nats://forest:***@[fd00::1]:6222",
            ),
            ("\"nats://a:b@h:1\", \"nats://c:d:e@h:2\"", "\"nats://a:***@h:1\", \"nats://c:***@h:2\""),
            ("nats://user@host:1 http://[::1]:8222/varz", "nats://user@host:1 http://[::1]:8222/varz"),
            ("nats://127.0.0.1:4222", "nats://127.0.0.1:4222"),
            ("cut off: nats://forest:s3cr", "cut off: nats://forest:***"),
            ("12:30 :// a:b@c", "12:30 :// a:b@c"),
        ] {
            assert_eq!(Redactor::default().redact(line.as_bytes()).as_deref().unwrap_or(line), output);
        }
    }

    #[test]
    fn random_segment_is_masked_in_a_webhook_path_but_not_in_a_file_name() {
        let redact = |line: &str| {
            let line = line.replace("RANDOM", "3f9a1c0be47d52a8b6c1d09e7f3a5b24");
            Redactor::default().redact(line.as_bytes())
        };

        for line in [
            "[WebhookServer] Mounted handler 'telegram' at POST /telegram/RANDOM",
            "[TelegramSource] Started: telegram (path: /telegram/RANDOM, publishes: river.telegram)",
            "[WebhookServer] POST /telegram/RANDOM 2.5ms",
        ] {
            assert_eq!(redact(line), Some(line.replace("RANDOM", "***")));
        }
        assert_eq!(redact("[WebhookServer] POST /webhooks/stripe 2.5ms"), None);
        assert_eq!(redact("failed to read /opt/files/RANDOM/forest.yaml"), None);
    }

    #[test]
    fn url_password_is_masked_whichever_legal_punctuation_it_contains() {
        for punctuation in "-._~!$&'()*+,;=:".chars() {
            let url = format!("nats://user:pa{punctuation}ss@host");
            assert_eq!(mask_url_passwords(&url), "nats://user:***@host");
        }
    }

    #[test]
    fn each_url_of_a_list_is_masked_separately() {
        for (list, masked) in [
            ("nats://h:1,nats://a:b@h:2,nats://c:d@h:3", "nats://h:1,nats://a:***@h:2,nats://c:***@h:3"),
            ("'nats://a:b@h:1','nats://h:2'", "'nats://a:***@h:1','nats://h:2'"),
        ] {
            assert_eq!(mask_url_passwords(list), masked);
        }
    }

    #[test]
    fn each_line_of_a_multi_line_secret_is_redacted() {
        let redactor = Redactor::default();
        redactor.add_secrets(&["canary-one\ncanary-two".into()]);
        assert_eq!(redactor.redact(b"key canary-two").as_deref(), Some("key ***"));
    }

    #[test]
    fn known_secret_is_redacted_anywhere_in_a_log_line() {
        let redactor = Redactor::default();
        assert_eq!(redactor.redact(b"s3cret-key"), None);
        redactor.add_secrets(&["s3cret-key".into(), "s3cret-key-2".into(), "true".into()]);
        assert_eq!(redactor.redact(b"a true line"), None);
        let redacted = redactor.clone().redact(b"get /bots3cret-key/x and s3cret-key-2: true");
        assert_eq!(redacted.as_deref(), Some("get /bot***/x and ***: true"));
    }
}
