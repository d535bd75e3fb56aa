//! Compares the output of commands with golden files: their JSON, including the order of keys, and a plan at a terminal.

use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::Value;

use crate::kit::{CapturedCommandOutput, TempHome, fake_agent_path, run_at_terminal_of_width};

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
    assert_matches_golden_file("reports.txt", &actual);
}

#[test]
fn first_plan_of_the_production_guide_fits_a_phone_and_a_small_window() {
    let home = TempHome::new();
    let guide = include_str!("../../../docs/guides/production.md");
    let spec = guide.split("```").find_map(|block| block.strip_prefix("yaml\n")).unwrap();
    let spec = spec.replace("machines: [nats-1, nats-2, nats-3]", "provider: local\nnodes: 3");
    std::fs::write(home.path().join("grove.yaml"), spec).unwrap();
    let bin = home.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fake-nats-server"), bin.join("nats-server")).unwrap();

    let mut actual = String::new();
    for columns in [45, 80] {
        let mut apply = home.command(&["apply", "-f", "grove.yaml", "--dry-run", "--agent-binary"]);
        apply.arg(fake_agent_path()).env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
        apply.envs(["BACKUP_KEY_ID", "BACKUP_SECRET"].map(|name| (name, "0123456789abcdef")));
        apply.envs(["CHAT_WEBHOOK", "HEARTBEAT"].map(|name| (name, "https://example.org/hook")));

        let (code, text) = run_at_terminal_of_width(apply, columns, "");

        assert_eq!(code, Some(0), "{text}");
        actual.push_str(&format!("== {columns} columns\n{}\n", text.replace('\r', "").trim()));
    }
    assert_matches_golden_file("first-plan.txt", &actual);
}

#[track_caller]
fn assert_matches_golden_file(name: &str, actual: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if !path.exists() {
        std::fs::write(&path, actual).unwrap();
        panic!("golden file {} was missing and has been created: review it", path.display());
    }
    assert_eq!(actual, std::fs::read_to_string(path).unwrap());
}
