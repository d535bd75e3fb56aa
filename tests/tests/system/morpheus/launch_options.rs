//! Launch options of a local forest: values come from the caller's environment and do not leak.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use forest_tests::secret_scan::files_containing;
use forest_tests::wait::wait_until;
use forest_tests::{command, process};
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema;

const CANARY: &str = "canary-of-a-caller";

fn environment(pid: u32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/environ")).unwrap_or_default()).into_owned()
}

#[test]
#[ignore = "needs nats-server and a minute: make test-system"]
fn env_variable_passed_to_the_cli_reaches_the_nats_server_and_its_value_does_not_leak() {
    let cli = LocalForestCliFixture::new();
    let run_with_key = |args: &[&str], value: &str| {
        let Output { status, stdout, .. } = command::run_with_timeout(cli.command(args).env("KEY", value));
        let text = String::from_utf8_lossy(&stdout).into_owned();
        assert!(status.success() && !text.contains(CANARY), "{args:?}: {text}");
        serde_json::from_str::<Value>(&text).unwrap()
    };
    run_with_key(&["plant", "local", "small", "--name", "grove", "--env", "KEY"], CANARY);
    let health = || {
        let (_, status) = wait_until("the forest is healthy", || {
            Some(cli.run(&["status", "grove"])).filter(|(code, _)| *code == Some(0))
        });
        status["nodes"][0]["health"].clone()
    };
    let engine = u32::try_from(health()["engine"]["pid"].as_u64().unwrap()).unwrap();
    assert!(environment(engine).contains(&format!("KEY={CANARY}\0")));
    for (pid, command) in process::processes_using(cli.state.path()) {
        assert!(!command.contains(CANARY), "{command}");
        assert!(pid == engine || !environment(pid).contains(CANARY), "{command}");
    }
    for name in files_containing(cli.state.path(), &[CANARY]) {
        assert_eq!(fs::metadata(&name).unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
    // A new variable reaches the nodes too. Both changes take effect only after a restart.
    fs::write(cli.state.path().join("env"), "OTHER=more\n").unwrap();
    fs::set_permissions(cli.state.path().join("env"), fs::Permissions::from_mode(0o600)).unwrap();
    let file = cli.state.path().join("env").display().to_string();
    let changed =
        run_with_key(&["env", "grove", "KEY", "--env-file", &file], "another-one")["details"].take();
    schema::assert_matches_schema("env", &changed);
    assert_eq!(changed["variables"], json!(["KEY", "OTHER"]));
    wait_until("the node reports engine_restart_needed", || {
        let check =
            cli.run(&["status", "grove"]).1["nodes"][0]["health"]["checks"]["engine:process"][0].clone();
        (check["reason"] == "engine_restart_needed").then_some(())
    });
    let dir = cli.state.path().join("morpheus/local/forests/grove/grove-node-1");
    let mut restart = Command::new(dir.join("forest-agent"));
    assert!(
        command::run_with_timeout(restart.args(["restart", "--config"]).arg(dir.join("agent.yaml")))
            .status
            .success()
    );
    let engine = u32::try_from(health()["engine"]["pid"].as_u64().unwrap()).unwrap();
    let engine_env = environment(engine);
    assert!(
        engine_env.contains("KEY=another-one\0") && engine_env.contains("OTHER=more\0"),
        "{engine_env:?}"
    );
    cli.run_ok(&["teardown", "grove"]);
}
