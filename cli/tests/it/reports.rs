//! Compares the JSON output of the commands with a golden file, including the order of keys.

use std::path::Path;

use serde_json::Value;

use crate::kit::{Home, Said};

/// Replaces the times, PIDs and addresses that differ between runs with placeholders.
fn settled(value: &mut Value) {
    match value {
        Value::Array(all) => all.iter_mut().for_each(settled),
        Value::Object(all) => {
            for (key, value) in all {
                match key.as_str() {
                    "created_at" => *value = "TIME".into(),
                    "pid" => *value = 0.into(),
                    _ => settled(value),
                }
            }
        }
        Value::String(text) => {
            if let Some(at) = text.find("127.") {
                let (before, ip) = text.split_at(at);
                let host = ip.splitn(4, '.').nth(3).unwrap_or_default();
                *text = format!("{before}127.X.Y.{host}");
            }
        }
        _ => {}
    }
}

#[test]
fn json_output_matches_the_golden_file() {
    let home = Home::new();
    let mut found = String::new();
    let mut told = |what: &str, said: Said| {
        let mut json = said.exits(0).json();
        settled(&mut json);
        found.push_str(&format!("== {what}\n{json:#}\n"));
    };
    told("plant --dry-run", home.planted(&["medium", "--name", "grove", "--dry-run", "--json"]));
    told("plant", home.planted(&["--nodes", "2", "--name", "grove", "--json"]));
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
        let words: Vec<&str> = command.split(' ').chain(["--json"]).collect();
        told(command, home.run(&words));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/reports.txt");
    if !path.exists() {
        std::fs::write(&path, &found).unwrap();
        panic!("golden file {} was missing and has been created: review it", path.display());
    }
    assert_eq!(found, std::fs::read_to_string(path).unwrap());
}
