//! Compares the JSON output of the commands with a golden file, including the order of keys.

use std::path::Path;

use serde_json::Value;

use crate::kit::{CapturedCommandOutput, TempHome};

/// Replaces the times, PIDs and addresses that differ between runs with placeholders.
fn normalize(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::Object(items) => {
            for (key, value) in items {
                match key.as_str() {
                    "created_at" | "time" => *value = "TIME".into(),
                    "instance" | "digest" => *value = "RANDOM".into(),
                    "pid" => *value = 0.into(),
                    _ => normalize(value),
                }
            }
        }
        Value::String(text) => {
            if let Some(start) = text.find("127.") {
                let (before, ip) = text.split_at(start);
                let host = ip.splitn(4, '.').nth(3).unwrap_or_default();
                *text = format!("{before}127.X.Y.{host}");
            }
        }
        _ => {}
    }
}

#[test]
fn json_output_of_cli_commands_matches_the_golden_file() {
    let home = TempHome::new();
    let mut actual = String::new();
    let mut append_output = |label: &str, output: CapturedCommandOutput| {
        let mut json = output.assert_exit_code(0).json();
        normalize(&mut json);
        actual.push_str(&format!("== {label}\n{json:#}\n"));
    };
    append_output("plant --dry-run", home.run_plant(&["medium", "--name", "grove", "--dry-run", "--json"]));
    append_output("plant", home.run_plant(&["--nodes", "2", "--name", "grove", "--json"]));
    for command in [
        "list",
        "status grove",
        "grow grove",
        "grow grove --nodes 1",
        "grow grove --auto",
        "connect grove grove-node-2",
        "teardown grove --yes",
        "list",
    ] {
        let args: Vec<&str> = command.split(' ').chain(["--json"]).collect();
        append_output(command, home.run(&args));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/reports.txt");
    if !path.exists() {
        std::fs::write(&path, &actual).unwrap();
        panic!("golden file {} was missing and has been created: review it", path.display());
    }
    assert_eq!(actual, std::fs::read_to_string(path).unwrap());
}
