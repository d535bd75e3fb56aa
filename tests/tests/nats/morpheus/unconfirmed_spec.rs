//! A spec from a pull request can run no program and send no variable anywhere before its plan is confirmed.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_tests::cloud::cli_host::run_command;
use forest_tests::executables::write_script;
use forest_tests::terminal::PtySession;
use forest_tests::{nats, signed};

use crate::common::cli_host::LocalForestCliFixture;

const NOTE: &str = "not checked until the plan is confirmed";

/// Writes the program `name`, which runs the shell command `line`. Returns the file that it creates before that.
fn write_program(cli: &LocalForestCliFixture, name: &str, line: &str) -> PathBuf {
    let marker = cli.state.path().join(format!("{name}.ran"));
    write_script(&cli.state.path().join(name), &format!("#!/bin/sh\n: >{}\n{line}\n", marker.display()));
    marker
}

/// Builds an `apply` without `--yes`.
fn apply(cli: &LocalForestCliFixture, keys: &str) -> Command {
    let file = cli.state.path().join("spec.yaml");
    fs::write(&file, format!("name: grove\n{keys}")).unwrap();
    cli.raw_command(&["apply", "--timeout", "5m", "-f", file.to_str().unwrap()])
}

/// Returns the output of a dry run, which `--yes` does not confirm.
fn dry_run(cli: &LocalForestCliFixture, keys: &str) -> String {
    let output = run_command(apply(cli, keys).args(["--dry-run", "--yes"]).env("TOKEN", "1canary"));
    output.stdout + &output.stderr
}

/// Asserts that the program with this `marker` runs only after the confirmation. Returns whether the command has
/// succeeded, and its output.
#[track_caller]
fn confirm_at_terminal(cli: &LocalForestCliFixture, keys: &str, marker: &Path) -> (bool, String) {
    let mut session = PtySession::start(&mut apply(cli, keys));
    session.wait_for_text("apply this plan?");
    assert!(!marker.exists(), "a plan has run the program");
    session.type_line("y");
    let (status, output) = session.wait_with_output();
    assert!(marker.exists() && output.contains(NOTE), "{output}");
    (status.success(), output)
}

#[test]
#[ignore = "slow: make test-slow"]
fn spec_runs_no_program_and_sends_no_variable_before_its_plan_is_confirmed() {
    let cli = LocalForestCliFixture::new();
    let old_marker = write_program(&cli, "old", "echo 'nats-server: v2.12.0'");
    let marker = write_program(&cli, "server", &format!("exec {} \"$@\"", nats::server().display()));

    // The result does not matter, because it depends on whether NimsForest's fixed ports are free.
    dry_run(&cli, "engine: { kind: nimsforest, binary: server, standby_binary: old }");
    assert!(!old_marker.exists(), "a plan has run the standby server");

    let (is_applied, output) =
        confirm_at_terminal(&cli, "engine: { binary: server }\nserver: { max_paylod: 2MB }", &marker);
    assert!(!is_applied && output.contains("rejects"), "{output}");
    assert_eq!(cli.processes(), []);
    fs::remove_file(&marker).unwrap();
    let (is_applied, output) = confirm_at_terminal(&cli, "engine: { binary: server }", &marker);
    assert!(is_applied, "{output}");

    let before = signed::read_document(&cli.share_dir(), "grove");
    let older = "nodes: 2\nengine: { binary: old }";
    assert!(dry_run(&cli, older).contains(NOTE));
    run_command(&mut apply(&cli, older)).assert_exit_code(2);
    let (is_applied, output) = confirm_at_terminal(&cli, older, &old_marker);
    assert!(!is_applied && output.contains("downgrade"), "{output}");
    variables_reach_neither_a_bucket_nor_a_server(&cli);
    assert_eq!(signed::read_document(&cli.share_dir(), "grove"), before);
}

fn variables_reach_neither_a_bucket_nor_a_server(cli: &LocalForestCliFixture) {
    let endpoint = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    endpoint.set_nonblocking(true).unwrap();
    let bucket = format!(
        "backup: {{ to: 's3://backups', endpoint: 'http://{}', access_key_id: '${{TOKEN}}', secret_access_key: '${{TOKEN}}' }}",
        endpoint.local_addr().unwrap()
    );
    for keys in ["server: { write_deadline: '${TOKEN}' }", &bucket] {
        let plan = dry_run(cli, keys);
        assert!(plan.contains(NOTE) && !plan.contains("canary"), "{plan}");
    }
    assert_eq!(endpoint.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn spec_cannot_upload_the_operators_credentials_for_buckets() {
    let cli = LocalForestCliFixture::new();
    let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "COPY"];
    let plan = |name: &str| {
        let mut command =
            cli.apply_command(&format!("name: grove\nengine: {{ env: [{name}] }}"), &["--dry-run"]);
        run_command(command.envs(names.map(|name| (name, "bucket-canary"))).env("AWS_REGION", "eu-north-1"))
    };
    for name in names {
        let refused = plan(name).assert_exit_code(2).stdout;
        assert!(refused.contains("cannot upload") && !refused.contains("canary"), "{refused}");
    }
    plan("AWS_REGION").assert_exit_code(0);
}
