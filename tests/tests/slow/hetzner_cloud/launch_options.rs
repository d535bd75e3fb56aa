//! Launch options in the cloud. Values and files reach the engines through the signed document.
//! Neither passes through the provider.

use std::fs;
use std::path::Path;
use std::process::Command;

use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::wait::wait_for_value;
use forest_tests::{executables, fake_nimsforest, nats};
use serde_json::json;

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing, healthy_cloud};
use crate::common::schema::assert_matches_schema;

const SECRET_VALUE: &str = "canary-of-the-cli";
const FOREST_YAML: &str = "# canary-of-forest.yaml\ntreehouses: {}\n";

/// Returns the names of the processes that have the test's secret value in their environment.
fn processes_with_secret() -> Vec<String> {
    let pids = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let read = |dir: &Path, name| {
        String::from_utf8_lossy(&fs::read(dir.join(name)).unwrap_or_default()).into_owned()
    };
    pids.filter(|dir| read(dir, "environ").contains(SECRET_VALUE))
        .map(|dir| read(&dir, "comm").trim().to_owned())
        .collect()
}

fn with_secret_env(command: &mut Command) -> &mut Command {
    command.env("KEY", SECRET_VALUE)
}

#[test]
#[ignore = "slow: make test-slow"]
fn server_env_values_and_files_reach_nodes_via_the_network_share_not_the_cloud_provider() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let path = cli.path("binaries");
    fs::create_dir(&path).unwrap();
    executables::copy_executable(&nats::oldest_supported(), &path.join("nats-server"));
    fs::write(cli.path("forest.yaml"), FOREST_YAML).unwrap();
    let args = ["small", "--name", "grove", "--env", "KEY", "--file", "forest.yaml"];
    let mut plant = cli.plant_command_with_option("--forest-binary", &fake_nimsforest::binary(), &args);
    plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()));
    let dry_run = run_command(with_secret_env(&mut plant).args(["--dry-run", "-vv"])).assert_exit_code(0);
    assert!(dry_run.stdout.contains("- KEY") && !dry_run.stdout.contains("canary-of"), "{}", dry_run.stdout);
    let mut plant = cli.plant_command_with_option("--forest-binary", &fake_nimsforest::binary(), &args);
    plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()));
    let planted = run_command(with_secret_env(&mut plant)).assert_exit_code(0);
    assert!(!format!("{planted:?}").contains("canary-of"));
    let request_bodies: String =
        cloud.api.project().request_log.iter().map(|request| request.body.to_string()).collect();
    assert!(
        request_bodies.contains("- KEY") && !request_bodies.contains("canary-of"),
        "user data should have the variable's name but no secret: {request_bodies}"
    );
    assert!(!cloud.registry().to_string().contains("canary-of"));
    let process_names = processes_with_secret();
    assert!(
        !process_names.is_empty() && !process_names.iter().any(|name| name == "forest-agent"),
        "{process_names:?}"
    );

    let listed = cli.run(&["env", "grove", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("env", &listed);
    assert_eq!(listed["variables"], json!(["KEY"]));
    run_command(cli.command(&["env", "grove", "KEY"]).env("KEY", "another-one")).assert_exit_code(0);
    let check = || cli.run(&["status", "grove", "--json"]).json()["nodes"][0]["health"]["checks"].clone();
    wait_for_value("the node reports engine_restart_needed", check, |checks| {
        checks["engine:process"][0]["reason"] == "engine_restart_needed"
    });
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}

#[test]
#[ignore = "slow: make test-slow"]
fn files_and_engines_that_were_injected_into_the_registry_are_not_deployed_to_new_nodes() {
    let (cloud, cli) = healthy_cloud();
    fs::write(cli.path("forest.yaml"), FOREST_YAML).unwrap();
    let server = nats::oldest_supported().display().to_string();
    let args = ["--name", "grove", "--env", "KEY", "--file", "forest.yaml", "--standby-binary", &server];
    run_command(with_secret_env(&mut cli.plant_command_with_option(
        "--forest-binary",
        &fake_nimsforest::binary(),
        &args,
    )))
    .assert_exit_code(0);
    cloud.register_members("grove");
    let planted = forest_tests::signed::read_binaries(&cloud.share_dir(), "grove");

    let refused = cli.run(&["grow", "grove", "--nodes", "1", "--engine-binary", &server, "--json"]).json();
    assert_eq!(refused["error"]["reason"], "binary_kind", "{refused:#}");
    assert_eq!(cloud.registry()["forests"]["grove"]["members"], json!(["grove-node-1"]));

    cloud.edit_registry(|registry| {
        let forest = &mut registry["forests"]["grove"];
        forest["binaries"] = planted.clone();
        forest["binaries"]["engine_kind"] = json!("nats-server");
        forest["binaries"]["engine"] = forest["binaries"]["witness"].take();
        forest["launch_options"]["files"] =
            json!([{"path": "evil.yaml", "file": "evil", "sha256": "e".repeat(64)}]);
    });
    fs::remove_dir_all(cli.path(".local/state/morpheus")).unwrap();
    let mut grow = cli.command(&["grow", "grove", "--nodes", "1", "--json", "--engine-binary", &server]);
    let refused = run_command(grow.arg("--agent-binary").arg(stripped_agent_binary())).json();
    assert_eq!(refused["error"]["reason"], "binary_kind", "{refused:#}");

    cli.run(&["grow", "grove", "--nodes", "1"]).assert_exit_code(0);
    let bodies: Vec<String> =
        cloud.api.project().request_log.iter().map(|request| request.body.to_string()).collect();
    let user_data = bodies.iter().find(|body| body.contains("node_id: grove-node-2")).unwrap();
    assert!(user_data.contains("- KEY") && !user_data.contains("evil.yaml"), "{user_data}");
    for expected in [&planted["engine"]["sha256"], &planted["witness"]["sha256"]] {
        assert!(user_data.contains(expected.as_str().unwrap()), "{expected} is missing from {user_data}");
    }
}
