//! Validates JSON output against the schemas in `docs/schemas`.

use std::path::Path;

use serde_json::Value;

/// Checks `value` against docs/schemas/NAME.json.
pub(crate) fn assert_matches_schema(name: &str, value: &Value) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/schemas").join(format!("{name}.json"));
    let schema: Value = serde_json::from_slice(&std::fs::read(&path).expect("failed to read the schema"))
        .expect("the schema is not valid JSON");
    let validator = jsonschema::validator_for(&schema).expect("the schema is invalid");
    let errors: Vec<String> =
        validator.iter_errors(value).map(|err| format!("{}: {err}", err.instance_path())).collect();
    assert_eq!(errors, [""; 0], "{name}: {value:#}");
}

#[test]
fn json_schema_check_rejects_cli_error_output_with_a_malformed_reason_code() {
    let good = serde_json::json!({"error": {"reason": "usage", "message": "m"}});
    assert_matches_schema("error", &good);
    let bad = serde_json::json!({"error": {"reason": "Not Stable", "message": "m"}});
    assert!(std::panic::catch_unwind(|| assert_matches_schema("error", &bad)).is_err());
}
