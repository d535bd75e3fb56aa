//! Upgrading a cloud forest: binaries are distributed through the share, and the agents install them one node at a
//! time.

use std::time::Duration;

use forest_tests::bounded::Started;
use forest_tests::cloud::laptop::said;
use forest_tests::cloud::{Behind, Cloud, Laptop};
use forest_tests::nats;
use forest_tests::node::agent_binary;
use forest_tests::wait::{random_moment, until_value};
use serde_json::{Value, json};

use crate::common::cloud::{behind, names};
use crate::common::schema::check as fits;

/// Plants two real nodes with the oldest supported nats-server. Also returns the path of the newest one.
fn grove() -> (Cloud, Laptop, String) {
    let new = &nats::server();
    let old = &nats::oldest_supported();
    let (cloud, laptop) = behind(Behind::Machine);
    said(&mut laptop.plant(old, &["--nodes", "2", "--name", "grove"])).exits(0);
    cloud.open_to(&laptop);
    (cloud, laptop, new.to_str().unwrap().to_owned())
}

/// Waits until the forest is healthy and returns each node's engine report.
#[track_caller]
fn engines(laptop: &Laptop) -> Vec<Value> {
    let status = until_value(
        "all nodes are healthy",
        || laptop.run(&["status", "grove", "--json"]).json(),
        |status| status["status"] == "pass",
    );
    let nodes = status["nodes"].as_array().unwrap();
    nodes.iter().map(|node| node["health"]["engine"].clone()).collect()
}

/// Returns the engine pids from the agents' pid records, because remote callers are not shown pids.
fn pids(cloud: &Cloud) -> Vec<u64> {
    let mut pids = Vec::new();
    cloud.each_machine(|machine| {
        let text = std::fs::read(machine.disk().join("run/forest-agent/children.json")).unwrap();
        let recorded: Value = serde_json::from_slice(&text).unwrap();
        pids.push(recorded["children"]["engine"]["process"]["pid"].as_u64().unwrap());
    });
    pids
}

fn runs_the_newest(engine: &Value) -> bool {
    engine["version"] == nats::NEWEST_VERSION
}

/// Asserts that the share holds exactly the binaries in the forest record.
#[track_caller]
fn share_has_what_runs(cloud: &Cloud) {
    let programs = &cloud.registry()["forests"]["grove"]["programs"];
    let mut recorded: Vec<&str> =
        ["agent", "engine"].iter().map(|name| programs[name]["file"].as_str().unwrap()).collect();
    recorded.sort_unstable();
    let files = std::fs::read_dir(cloud.storage.root().join("morpheus/bin")).unwrap();
    let mut files: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    // Partial uploads are only cleaned up after a day.
    files.retain(|name| !name.starts_with(".part."));
    files.sort_unstable();
    assert_eq!(files, recorded);
}

#[test]
#[ignore = "slow: make test-full"]
fn upgrade_installs_a_new_agent_and_engine_on_every_node() {
    let (cloud, laptop, new) = grove();
    let before = engines(&laptop);
    assert!(!before.iter().any(runs_the_newest), "{before:?}");
    laptop.run(&["upgrade", "grove"]).exits(2);
    // A file that is not a binary for these machines is refused.
    let text = laptop.path("text");
    std::fs::write(&text, "text").unwrap();
    let refused = laptop.run(&["upgrade", "grove", "--engine", text.to_str().unwrap(), "--json"]).exits(1);
    assert_eq!(refused.json()["error"]["reason"], "program_architecture");
    assert!(!engines(&laptop).iter().any(runs_the_newest));

    // Simulate a newer agent with a binary that has a different digest.
    let agent = laptop.path("newer-agent");
    let mut bytes = std::fs::read(agent_binary()).unwrap();
    let args = ["upgrade", "grove", "--agent", agent.to_str().unwrap(), "--json"];
    let ran = pids(&cloud);
    bytes.extend(b"newer");
    std::fs::write(&agent, &bytes).unwrap();
    let done = laptop.run(&args).exits(0).json();
    fits("action", &done);
    assert_eq!(names(&done), ["grove-node-1", "grove-node-2"]);
    engines(&laptop);
    assert_eq!(pids(&cloud), ran, "upgrading the agent restarted an engine");
    share_has_what_runs(&cloud);

    let args = ["upgrade", "grove", "--engine", &new, "--json"];
    assert_eq!(names(&laptop.run(&args).exits(0).json()), ["grove-node-1", "grove-node-2"]);
    let (after, run) = (engines(&laptop), pids(&cloud));
    assert!(after.iter().all(runs_the_newest), "{after:?}");
    assert_eq!(cloud.registry()["forests"]["grove"]["upgrading"], json!(null));
    share_has_what_runs(&cloud);
    // A second run changes nothing.
    laptop.run(&args).exits(0);
    engines(&laptop);
    assert_eq!(pids(&cloud), run);
    // New nodes start with the upgraded engine.
    laptop.run(&["grow", "grove", "--nodes", "1"]).exits(0);
    assert_eq!(engines(&laptop).iter().filter(|engine| runs_the_newest(engine)).count(), 3);
}

#[test]
#[ignore = "slow: make test-full"]
fn upgrade_completes_when_rerun_after_a_kill() {
    let (cloud, laptop, new) = grove();
    let args = ["upgrade", "grove", "--engine", &new];
    for _ in 0..2 {
        let mut command = Started::new(&mut laptop.command(&args));
        random_moment(Duration::from_secs(12));
        let _ = command.kill();
    }
    laptop.run(&args).exits(0);
    let after = engines(&laptop);
    assert!(after.len() == 2 && after.iter().all(runs_the_newest), "{after:?}");
    share_has_what_runs(&cloud);
}

#[test]
#[ignore = "slow: make test-full"]
fn refused_agent_is_not_recorded() {
    let (cloud, laptop, _) = grove();
    engines(&laptop);
    let programs = cloud.registry()["forests"]["grove"]["programs"].clone();
    let assert_refused = |agent: &str, reason: &str| {
        let result = laptop.run(&["upgrade", "grove", "--agent", agent, "--json"]).exits(1).json();
        assert_eq!(result["error"]["reason"], reason, "{result:#}");
        let record = &cloud.registry()["forests"]["grove"];
        assert_eq!(record["programs"], programs);
        assert_eq!(record["upgrading"], json!(null));
        share_has_what_runs(&cloud);
    };

    assert_refused("/bin/true", "agent_start");

    // Only the second node refuses, so the first one must not have been upgraded by then.
    let new_agent = laptop.path("new-agent");
    let contents = [std::fs::read(forest_tests::cloud::laptop::agent()).unwrap(), b"new".to_vec()].concat();
    std::fs::write(&new_agent, contents).unwrap();
    cloud.each_machine(|machine| {
        if machine.name == "grove-node-2" {
            std::fs::write(
                machine.disk().join("var-lib/forest-agent/format.json"),
                r#"{"format_version":2}"#,
            )
            .unwrap();
        }
    });
    assert_refused(new_agent.to_str().unwrap(), "state_format");
    cloud.each_machine(|machine| assert!(!machine.disk().join("usr-local-bin/forest-agent.before").exists()));
}
