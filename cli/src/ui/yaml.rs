//! Renders command results as YAML.

use serde::{Serialize, Serializer};
use serde_json::Value;

/// Serializes a JSON value as YAML, without a trailing newline.
pub(super) fn to_yaml(value: &Value) -> String {
    // YAML can represent any JSON value. If serialization fails anyway, fall back to JSON, which is valid YAML.
    let text =
        serde_saphyr::to_string(&PlainNumberJsonSerializer(value)).unwrap_or_else(|_| value.to_string());
    text.trim_end().to_owned()
}

/// A wrapper that serializes numbers as plain numbers. serde_json preserves their original text in a private form that
/// other serializers do not understand.
struct PlainNumberJsonSerializer<'a>(&'a Value);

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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_output_round_trips_to_the_same_json_value() {
        let value = json!({
            "forest_id": "grove", "nodes": [{"cpu": 1.5, "count": 3, "word": "yes", "number": "012"}],
            "none": null, "empty": [], "text": "two\nlines: #1", "control": "\u{1b}[31m",
        });
        let yaml = to_yaml(&value);
        assert!(yaml.starts_with("forest_id: grove\n"), "{yaml}");
        assert!(!yaml.contains('{') && !yaml.contains("serde_json"), "{yaml}");
        let parsed: Value = serde_saphyr::from_str(&yaml).unwrap();
        assert_eq!(parsed, value, "{yaml}");
    }
}
