//! Writes values in the [configuration syntax](https://docs.nats.io/running-a-nats-service/configuration) of
//! nats-server, and rewrites the server's errors about that file for the operator, without secrets.
//!
//! Every key and every string is quoted, so none of them can end its value, expand a variable or include a file.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use forest_basics::redact::mask_url_passwords;
use forest_basics::secret::Secret;
use serde_json::Value;

/// Returns `bytes` as a quoted string. Quotes, backslashes and all bytes other than printable ASCII become hex escapes,
/// which nats-server reads back as the same byte.
#[must_use]
pub fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::from("\"");
    for byte in bytes {
        match byte {
            b'"' | b'\\' | 0..0x20 | 0x7f.. => {
                let _ = write!(quoted, "\\x{byte:02x}");
            }
            plain => quoted.push(char::from(*plain)),
        }
    }
    quoted.push('"');
    quoted
}

/// Renders a key and its value on one line. Nested keys are sorted, so equal values have the same text.
#[must_use]
pub fn render_entry(key: &str, value: &Value) -> String {
    format!("{}: {}", quote(key.as_bytes()), render_value(value))
}

fn render_value(value: &Value) -> String {
    match value {
        Value::String(text) => quote(text.as_bytes()),
        Value::Array(items) => {
            format!("[ {} ]", items.iter().map(render_value).collect::<Vec<_>>().join(", "))
        }
        Value::Object(entries) => {
            let sorted: BTreeMap<_, _> = entries.iter().collect();
            let entries: Vec<_> = sorted.into_iter().map(|(key, value)| render_entry(key, value)).collect();
            format!("{{ {} }}", entries.join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

/// Rewrites the `errors` that `nats-server -t` printed about the file `config`, whose name ends in `.conf`, for an
/// operator who never sees that file. Each position is replaced with the option on that line, and `secrets` are masked.
#[must_use]
pub fn describe_rejection<'a>(
    errors: &str,
    config: &str,
    secrets: impl Iterator<Item = &'a Secret>,
) -> String {
    let name_option = |error: &str| {
        let (_, located) = error.rsplit_once(".conf:")?;
        let (position, cause) = located.split_once(": ")?;
        let line_number: usize = position.split(':').next()?.parse().ok()?;
        let option = config.lines().nth(line_number.checked_sub(1)?)?.split('"').nth(1)?;
        // The server reports a value of the wrong type as a failed Go type assertion.
        let cause = cause.replace("interface conversion: interface {} is", "the value's type is");
        let cause = cause.replace("should be converted to a duration", "needs a unit, as in 5s");
        Some(format!("{option}: {cause}"))
    };
    let errors = mask_secrets(errors, secrets);
    let lines = errors.lines().filter(|line| !line.is_empty());
    let described: Vec<_> = lines.map(|line| name_option(line).unwrap_or_else(|| line.to_owned())).collect();
    mask_url_passwords(&described.join("; "))
}

/// Masks `secrets` in a `message` of nats-server. The server may have escaped quotes and other special characters, so
/// the parts between them are masked too.
#[must_use]
pub fn mask_secrets<'a>(message: &str, secrets: impl Iterator<Item = &'a Secret>) -> String {
    /// Masking a shorter part would garble the rest of the message.
    const MIN_PART_LEN: usize = 4;
    let is_escaped = |character: char| !matches!(character, ' '..='~') || matches!(character, '"' | '\\');
    let mut message = message.to_owned();
    for secret in secrets.map(Secret::expose) {
        let parts = secret.split(is_escaped).filter(|part| part.len() >= MIN_PART_LEN);
        for part in [secret].into_iter().chain(parts) {
            message = message.replace(part, "***");
        }
    }
    message
}
