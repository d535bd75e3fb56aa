//! Launch options in the cloud. Values reach the engines through the forest's secrets, and files through the artifact
//! store. Neither passes through the provider.

use std::fs;
use std::path::Path;
use std::process::Command;

use forest_tests::cloud::Behind;
use forest_tests::cloud::laptop::said;
use forest_tests::wait::until_value;
use forest_tests::{nats, programs, stand_in};
use serde_json::json;

use crate::common::cloud::{behind, nothing_is_left, well};
use crate::common::schema::check as fits;

const VALUE: &str = "canary-of-the-cli";
const YAML: &str = "# canary-of-forest.yaml\ntreehouses: {}\n";

/// Returns the names of the processes that have the value in their environment.
fn programs_with_it() -> Vec<String> {
    let pids = fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path());
    let read = |dir: &Path, name| {
        String::from_utf8_lossy(&fs::read(dir.join(name)).unwrap_or_default()).into_owned()
    };
    pids.filter(|dir| read(dir, "environ").contains(VALUE))
        .map(|dir| read(&dir, "comm").trim().to_owned())
        .collect()
}

fn given(command: &mut Command) -> &mut Command {
    command.env("KEY", VALUE)
}

#[test]
#[ignore = "slow: make test-full"]
fn launch_options_reach_the_engine_through_the_share_and_not_the_provider() {
    let (cloud, laptop) = behind(Behind::Machine);
    let path = laptop.path("programs");
    fs::create_dir(&path).unwrap();
    programs::copy(&nats::server(), &path.join("nats-server"));
    fs::write(laptop.path("forest.yaml"), YAML).unwrap();
    let args = ["small", "--name", "grove", "--env", "KEY", "--file", "forest.yaml"];
    let mut plant = laptop.plant_with("--forest-binary", &stand_in::binary(), &args);
    plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()));
    let dry = said(given(&mut plant).arg("--dry-run")).exits(0);
    assert!(dry.out.contains("- KEY") && !dry.out.contains("canary-of"), "{}", dry.out);
    let mut plant = laptop.plant_with("--forest-binary", &stand_in::binary(), &args);
    plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()));
    let planted = said(given(&mut plant)).exits(0);
    assert!(!format!("{planted:?}").contains("canary-of"));
    let told: String = cloud.api.world().log.iter().map(|seen| seen.body.to_string()).collect();
    assert!(
        told.contains("path: forest.yaml") && !told.contains("canary-of"),
        "user data should have the file's path but no secret: {told}"
    );
    assert!(!cloud.registry().to_string().contains("canary-of"));
    let programs = programs_with_it();
    assert!(!programs.is_empty() && !programs.iter().any(|name| name == "forest-agent"), "{programs:?}");

    let listed = laptop.run(&["env", "grove", "--json"]).exits(0).json();
    fits("env", &listed);
    assert_eq!((&listed["variables"], &listed["changed"]), (&json!(["KEY"]), &json!([])));
    said(laptop.command(&["env", "grove", "KEY"]).env("KEY", "another-one")).exits(0);
    let check = || laptop.run(&["status", "grove", "--json"]).json()["nodes"][0]["health"]["checks"].clone();
    until_value("the node reports engine_restart_needed", check, |checks| {
        checks["engine:process"][0]["reason"] == "engine_restart_needed"
    });
    laptop.run(&["teardown", "grove", "--yes"]).exits(0);
    nothing_is_left(&cloud);
}

#[test]
#[ignore = "slow: make test-full"]
fn grow_refuses_a_launch_file_that_was_injected_into_the_registry() {
    let (cloud, laptop) = well();
    let args = ["--nodes", "1", "--name", "grove", "--env", "KEY"];
    said(given(&mut laptop.plant(&nats::server(), &args))).exits(0);
    cloud.register("grove");
    laptop.run(&["grow", "grove", "--nodes", "1"]).exits(0);
    let file = json!({"path": "forest.yaml", "file": "evil", "sha256": "e".repeat(64)});
    cloud.edit_registry(|registry| registry["forests"]["grove"]["gifts"]["files"] = json!([file]));
    let refused = laptop.run(&["grow", "grove", "--nodes", "1", "--json"]).json();
    assert_eq!(refused["error"]["reason"], "program_missing", "{refused:#}");
    assert_eq!(cloud.api.world().all("servers").len(), 2);
}
