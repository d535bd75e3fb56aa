//! Renders command results as YAML.

use forest_core::yaml::PlainNumberJsonSerializer;
use serde_json::Value;

/// Serializes a JSON value as YAML, without a trailing newline.
pub(super) fn to_yaml(value: &Value) -> String {
    // YAML can represent any JSON value. If serialization fails anyway, fall back to JSON, which is valid YAML.
    let text =
        serde_saphyr::to_string(&PlainNumberJsonSerializer(value)).unwrap_or_else(|_| value.to_string());
    text.trim_end().to_owned()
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
