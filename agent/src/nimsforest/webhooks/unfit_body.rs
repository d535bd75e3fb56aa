//! Recognizes the bodies that NimsForest can never accept, although it responds with status 500. That status would make
//! the sender try again. This module does no I/O.
//!
//! NimsForest e437216 embeds a body in JSON, encodes that in base64, and publishes it inside another JSON object
//! (`internal/sources/webhook.go` and `internal/core/river.go`). It still gets every request, because another build may
//! accept more.

use axum::http::StatusCode;

/// The start of NimsForest's response if it cannot embed the body, because that is not JSON.
const NOT_JSON_RESPONSE: &[u8] = b"Failed to process payload";
/// The shortest text that NimsForest puts around the body.
const INNER_ENVELOPE: &str = r#"{"body":,"timestamp":"2000-01-01T00:00:00Z","source":""}"#;
/// The shortest text that it puts around the base64.
const OUTER_ENVELOPE: &str = r#"{"subject":"river.","data":"","ts":"2000-01-01T00:00:00Z"}"#;

/// Returns the response that replaces NimsForest's status 500 with the text `response`, if no retry of `body` can succeed.
/// `max_payload` is the limit of NimsForest's server.
pub(super) fn explain_failure(
    body: &[u8],
    response: &[u8],
    max_payload: usize,
) -> Option<(StatusCode, &'static str)> {
    if response.starts_with(NOT_JSON_RESPONSE) {
        return Some((StatusCode::BAD_REQUEST, "NimsForest accepts only a body that is JSON\n"));
    }

    let least_message_bytes =
        OUTER_ENVELOPE.len() + (INNER_ENVELOPE.len() + embedded_length(body)).div_ceil(3) * 4;
    if least_message_bytes > max_payload {
        let text =
            "the body exceeds 768 KiB as NimsForest stores it, where each <, > and & takes six bytes\n";
        return Some((StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    None
}

/// Returns the length of `json` after Go's encoder has removed its white space and made it safe for HTML.
fn embedded_length(json: &[u8]) -> usize {
    let mut length = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        length += match byte {
            b'<' | b'>' | b'&' => 6,
            _ if !is_in_string && byte.is_ascii_whitespace() => 0,
            _ => 1,
        };
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
    }

    // Each of these takes six bytes instead of three.
    let separators = ["\u{2028}", "\u{2029}"].map(|text| memchr::memmem::find_iter(json, text).count());
    length + 3 * separators.iter().sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_for(body: &str, response: &str) -> Option<u16> {
        explain_failure(body.as_bytes(), response.as_bytes(), 1 << 20).map(|(status, _)| status.as_u16())
    }

    #[test]
    fn only_a_failure_that_the_body_causes_becomes_a_client_error() {
        let failure = "Failed to process webhook\n";
        let string_of = |text: &str, count| format!("\"{}\"", text.repeat(count));

        assert_eq!(status_for("a=1", "Failed to process payload\n"), Some(400));
        assert_eq!(status_for(&string_of("<b>", 100_000), failure), Some(413));
        assert_eq!(status_for(&string_of("a", (768 << 10) - 2), failure), Some(413));
        assert_eq!(status_for(&string_of("a", 767 << 10), failure), None);
    }

    #[test]
    fn embedded_length_is_that_of_gos_compact_json() {
        let sent = "{ \"a\\\" b\\\\\" :\n [ \"<\u{2028}\" ] }";
        let embedded = concat!(r#"{"a\" b\\":["\"#, r#"u003c\"#, r#"u2028"]}"#);
        assert_eq!(embedded_length(sent.as_bytes()), embedded.len());
    }
}
