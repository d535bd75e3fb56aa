//! Validates JSON output against the schemas in `docs/schemas`.

use std::path::Path;

use serde_json::Value;

/// Checks `value` against docs/schemas/NAME.json.
///
/// # Panics
/// Panics if the schema does not exist, or if `value` violates it. The message lists every violation.
#[track_caller]
pub(crate) fn assert_matches_schema(name: &str, value: &Value) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/schemas").join(format!("{name}.json"));
    let schema = std::fs::read(&path).unwrap_or_else(|err| panic!("{}: {err}", path.display()));
    let schema: Value = serde_json::from_slice(&schema).expect("the schema is not valid JSON");
    let validator = jsonschema::validator_for(&schema).expect("the schema is invalid");
    let violations: Vec<String> =
        validator.iter_errors(value).map(|err| format!("{}: {err}", err.instance_path())).collect();
    assert!(violations.is_empty(), "the output violates schema {name}: {violations:#?}\n{value:#}");
}
