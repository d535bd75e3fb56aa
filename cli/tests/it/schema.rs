//! Validates JSON output against the schemas that `morpheus config schema` prints.

use serde_json::Value;

use crate::kit::TempHome;

/// Checks `value` against the schema called `name`.
pub(crate) fn assert_matches_schema(name: &str, value: &Value) {
    let schema = morpheus::testing::find_schema(name).expect("there is no such schema").to_value();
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

#[test]
fn json_schema_check_rejects_unknown_keys_and_null_in_place_of_an_absent_key() {
    assert_matches_schema("list", &serde_json::json!({"forests": []}));
    for bad in
        [serde_json::json!({"forests": [], "trees": 1}), serde_json::json!({"forests": [], "error": null})]
    {
        assert!(std::panic::catch_unwind(|| assert_matches_schema("list", &bad)).is_err(), "{bad}");
    }
}

#[test]
fn schema_command_prints_a_valid_schema_for_every_name_that_it_lists() {
    let home = TempHome::new();
    let listing = home.run(&["config", "schema", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("schema", &listing);
    for entry in listing["schemas"].as_array().unwrap() {
        let schema =
            home.run(&["config", "schema", entry["name"].as_str().unwrap()]).assert_exit_code(0).json();
        assert_eq!(schema["title"], entry["title"]);
        assert!(jsonschema::validator_for(&schema).is_ok(), "{schema:#}");
    }
}

#[test]
fn schema_command_suggests_the_closest_name_for_an_unknown_one() {
    let output = TempHome::new().run(&["config", "schema", "helth"]).assert_exit_code(2);
    assert!(output.stderr.contains("did you mean `health`?"), "{}", output.stderr);
}
