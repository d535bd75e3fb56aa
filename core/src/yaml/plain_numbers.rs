//! Lets a JSON value be written as YAML.

use serde::{Serialize, Serializer};
use serde_json::Value;

/// A wrapper that serializes numbers as plain numbers. serde_json preserves their original text in a private form that
/// other serializers do not understand.
#[derive(Debug)]
pub struct PlainNumberJsonSerializer<'a>(pub &'a Value);

impl Serialize for PlainNumberJsonSerializer<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Null => serializer.serialize_unit(),
            Value::Bool(value) => serializer.serialize_bool(*value),
            Value::String(value) => serializer.serialize_str(value),
            Value::Array(values) => serializer.collect_seq(values.iter().map(PlainNumberJsonSerializer)),
            Value::Object(values) => serializer
                .collect_map(values.iter().map(|(key, value)| (key, PlainNumberJsonSerializer(value)))),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(integer), _) => serializer.serialize_i64(integer),
                (None, Some(integer)) => serializer.serialize_u64(integer),
                (None, None) => serializer.serialize_f64(number.as_f64().unwrap_or(f64::NAN)),
            },
        }
    }
}
