//! Lets a JSON value be written as YAML.

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};
use serde_saphyr::DoubleQuoted;

use crate::sanitize;

/// Serializes a JSON object in a form that every serializer understands.
///
/// # Errors
/// Returns the serializer's error.
pub fn serialize_with_plain_numbers<S: Serializer>(
    values: &Map<String, Value>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(values.iter().map(|(key, value)| (key, PlainNumberJsonSerializer(value))))
}

/// A wrapper that serializes numbers as plain numbers. serde_json preserves their original text in a private form that
/// other serializers do not understand.
#[derive(Debug)]
struct PlainNumberJsonSerializer<'a>(&'a Value);

impl Serialize for PlainNumberJsonSerializer<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            // Only this style has escapes, with which any text stays on one line and is safe for a terminal.
            Value::String(text) if text.contains('\n') || sanitize::text(text) != text.as_str() => {
                DoubleQuoted(text).serialize(serializer)
            }
            Value::Null | Value::Bool(_) | Value::String(_) => self.0.serialize(serializer),
            Value::Array(values) => serializer.collect_seq(values.iter().map(PlainNumberJsonSerializer)),
            Value::Object(values) => serialize_with_plain_numbers(values, serializer),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(integer), _) => serializer.serialize_i64(integer),
                (None, Some(integer)) => serializer.serialize_u64(integer),
                (None, None) => serializer.serialize_f64(number.as_f64().unwrap_or(f64::NAN)),
            },
        }
    }
}
