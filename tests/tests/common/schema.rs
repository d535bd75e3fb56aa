//! Validates JSON output against the schemas that `morpheus config schema` prints.

use serde_json::Value;

/// Checks `value` against the schema called `name`.
///
/// # Panics
/// Panics if the schema does not exist, or if `value` violates it. The message lists every violation.
#[track_caller]
pub(crate) fn assert_matches_schema(name: &str, value: &Value) {
    let schema = morpheus::testing::find_schema(name).expect("there is no such schema").to_value();
    let validator = jsonschema::validator_for(&schema).expect("the schema is invalid");
    let violations: Vec<String> =
        validator.iter_errors(value).map(|err| format!("{}: {err}", err.instance_path())).collect();
    assert!(violations.is_empty(), "the output violates schema {name}: {violations:#?}\n{value:#}");
}
