//! Renders command results as YAML.

use serde::{Serialize, Serializer};
use serde_json::Value;

/// Serializes a JSON value as YAML, without a trailing newline.
pub(super) fn text(value: &Value) -> String {
    // YAML can represent any JSON value. If serialization fails anyway, fall back to JSON, which is valid YAML.
    let text = serde_saphyr::to_string(&Plain(value)).unwrap_or_else(|_| value.to_string());
    text.trim_end().to_owned()
}

/// A wrapper that serializes numbers as plain numbers. serde_json preserves their original text in a private form that
/// other serializers do not understand.
struct Plain<'a>(&'a Value);

impl Serialize for Plain<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Null => to.serialize_unit(),
            Value::Bool(value) => to.serialize_bool(*value),
            Value::String(value) => to.serialize_str(value),
            Value::Array(values) => to.collect_seq(values.iter().map(Plain)),
            Value::Object(values) => to.collect_map(values.iter().map(|(key, value)| (key, Plain(value)))),
            Value::Number(number) => match (number.as_i64(), number.as_u64()) {
                (Some(whole), _) => to.serialize_i64(whole),
                (None, Some(whole)) => to.serialize_u64(whole),
                (None, None) => to.serialize_f64(number.as_f64().unwrap_or(f64::NAN)),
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
        let yaml = text(&value);
        assert!(yaml.starts_with("forest_id: grove\n"), "{yaml}");
        assert!(!yaml.contains('{') && !yaml.contains("serde_json"), "{yaml}");
        let back: Value = serde_saphyr::from_str(&yaml).unwrap();
        assert_eq!(back, value, "{yaml}");
    }
}
