//! Finds a server's own messages in its log. This module does no I/O.
//!
//! Servers quote text from their clients, such as names, subjects and payloads, so a phrase somewhere in a line proves
//! nothing. A message counts only at the start of a line. Even then it is a hint, which a probe must confirm before the
//! agent restarts a server.

/// Returns the rest of `line` after `message`, if nothing but a pid, a timestamp and symbols precede `message`. For a
/// nats-server, `message` must include the level, as in `[INF] Starting nats-server`.
pub fn strip_message<'a>(line: &'a str, message: &str) -> Option<&'a str> {
    let (prefix, rest) = line.split_once(message)?;
    if prefix.contains(char::is_alphabetic) { None } else { Some(rest) }
}

/// Returns whether a line of `text` starts with `message`, as defined by [`strip_message`].
pub fn has_message(text: &str, message: &str) -> bool {
    text.lines().any(|line| strip_message(line, message).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_counts_only_at_the_start_of_a_log_line() {
        let message = "[INF] Canary";
        assert_eq!(strip_message("[7] 2026/11/22 20:16:55.000000 [INF] Canary: 1", message), Some(": 1"));
        assert_eq!(strip_message("[7] [INF] Canary", message), Some(""));
        assert_eq!(strip_message("[7] [ERR] 127.0.0.1:5 - cid:9 - \"[INF] Canary\"", message), None);
        assert!(has_message("first\n   🌲 Canary\n", "Canary"));
        assert!(!has_message("[Tree] received 🌲 Canary\n", "Canary"));
    }
}
