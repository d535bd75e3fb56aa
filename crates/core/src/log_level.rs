//! Finds the level that a line of a server's log states.

use tracing::Level;

/// Returns the level of a line from nats-server, NimsForest or the Go runtime. Only the start of the message
/// counts, because the rest may quote a client.
#[must_use]
pub fn line_level(line: &str) -> Level {
    if line.starts_with("panic: ") || line.starts_with("fatal error: ") {
        return Level::ERROR;
    }

    // Skip the pid and the timestamp. The tag is nats-server's level, or a component of NimsForest.
    let text = line.trim_start_matches(|c: char| c.is_ascii_digit() || "[]/:. ".contains(c));
    let has_tag = line[..line.len() - text.len()].ends_with('[');
    let (tag, message) = match text.split_once("] ") {
        Some(parts) if has_tag => parts,
        _ => ("", text),
    };

    match tag {
        "FTL" | "ERR" => Level::ERROR,
        "WRN" => Level::WARN,
        "INF" => Level::INFO,
        "DBG" | "TRC" => Level::DEBUG,
        // Sources and songbirds put their own name first, as in `[WebhookSource] stripe: Failed to read body`.
        _ if tag.ends_with("Source") || tag.ends_with("Songbird") => {
            nimsforest_level(message.split_once(": ").map_or(message, |(_, rest)| rest))
        }
        _ => nimsforest_level(message),
    }
}

/// NimsForest (e437216) has no levels, but words its problems consistently.
fn nimsforest_level(message: &str) -> Level {
    let starts_with = |words: &[&str]| words.iter().any(|word| message.starts_with(word));
    if starts_with(&["❌", "Error ", "Failed ", "Server error", "Dance error", "Request failed"]) {
        Level::ERROR
    } else if starts_with(&[
        "⚠",
        "Warning",
        "Invalid ",
        "Received invalid ",
        "Ignoring non-",
        "Signature verification failed",
    ]) {
        Level::WARN
    } else {
        Level::INFO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_of_a_child_line_depends_only_on_the_start_of_its_message() {
        for (line, level) in [
            ("[7] 2026/11/22 20:16:55.000000 [FTL] Error listening on port", Level::ERROR),
            ("[7] 2026/11/22 20:16:55.000000 [WRN] Waiting for routing", Level::WARN),
            ("[7] 2026/11/22 20:16:55.000000 [INF] Failed \"[ERR] x\"", Level::INFO),
            ("[7] [DBG] Client connection created", Level::DEBUG),
            ("panic: runtime error", Level::ERROR),
            ("2026/11/22 20:16:55 ❌ Failed to create river: [x] y", Level::ERROR),
            ("2026/11/22 20:16:55 [Tree:a] Error in process(): x", Level::ERROR),
            ("2026/11/22 20:16:55 [WebhookSource] stripe: Failed to read body: x", Level::ERROR),
            ("2026/11/22 20:16:55 [Forest] Warning: failed to create tree a", Level::WARN),
            ("  ⚠️  No API key", Level::WARN),
            ("2026/11/22 20:16:55 [PaymentTree] Parsed failed payment: Error x", Level::INFO),
            ("", Level::INFO),
            ("2026/11/22 20:16:55 [TelegramSongbird] bot: Ignoring non-telegram chirp", Level::WARN),
        ] {
            assert_eq!(line_level(line), level, "{line}");
        }
    }
}
