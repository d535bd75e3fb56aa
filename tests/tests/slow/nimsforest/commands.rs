//! The commands of morpheus on a forest that runs NimsForest, on simulated ssh machines and as a local forest.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::netns::SimulatedHostsBridgeNetwork;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::{executables, nats, nimsforest};
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::ssh::{
    dir_entry_names, machines_with_share, morpheus_command, read_registry, run_morpheus,
};

/// A forest.yaml with the layout of NimsForest's own, whose scripts are in a sibling directory.
const FOREST_YAML: &str = "trees:
  orders:
    watches: river.orders
    publishes: order.placed
    script: ../scripts/trees/orders.lua
";
const SCRIPT: &str = "function process(input)\n  return input\nend\n";

fn write_config_files(dir: &Path) {
    for (name, text) in [("app/config/forest.yaml", FOREST_YAML), ("app/scripts/trees/orders.lua", SCRIPT)] {
        fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
        fs::write(dir.join(name), text).unwrap();
    }
}

/// Writes a copy of NimsForest to `name` in `dir`. Each name gives another digest.
fn write_nimsforest(dir: &Path, name: &str) {
    let path = dir.join(name);
    assert!(Command::new("strip").arg("-o").arg(&path).arg(nimsforest::binary()).status().unwrap().success());
    fs::OpenOptions::new().append(true).open(path).unwrap().write_all(name.as_bytes()).unwrap();
}

/// Runs `morpheus plant` on the first machine. The real NimsForest ignores the variable.
fn plant(machines: &SimulatedSshMachines, options: &str) -> CapturedCommandOutput {
    let line = format!(
        "plant ssh root@m1 --name grove --json --agent-binary {} --env FAKE_NIMSFOREST_NATS_SERVER \
         --env ANTHROPIC_API_KEY {options}",
        stripped_agent_binary().display()
    );
    let mut command = morpheus_command(machines, &line);
    command
        .env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded())
        .env("ANTHROPIC_API_KEY", "unused");
    run_command(&mut command)
}

#[track_caller]
fn assert_refused(output: CapturedCommandOutput, reason: &str) {
    let result = output.assert_exit_code(1).json();
    assert_eq!(result["error"]["reason"], reason, "{result:#}");
}

#[track_caller]
fn assert_runs_binary(machines: &SimulatedSshMachines, n: usize, name: &str) {
    let installed = fs::read(machines.disk_path(n, "opt/nimsforest/bin/forest")).unwrap();
    assert!(installed.ends_with(name.as_bytes()), "machine {n} should have {name}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn ssh_commands_refuse_the_wrong_kind_of_binary_and_need_no_original_files() {
    let machines = machines_with_share(3);
    write_config_files(machines.home.path());
    write_nimsforest(machines.home.path(), "app/forest-1");
    // The first server in PATH has the wrong minor version.
    executables::copy_executable(&nats::server(), &machines.path("bin/nats-server-x86_64"));
    executables::copy_executable(&nats::oldest_supported(), &machines.path("bin/nats-server"));
    let server = nats::oldest_supported().display().to_string();

    assert_refused(plant(&machines, &format!("--forest-binary {server}")), "binary_kind");
    assert_refused(plant(&machines, "--engine-binary app/forest-1"), "binary_kind");
    let wrong_standby = format!("--forest-binary app/forest-1 --standby-binary {}", nats::server().display());
    assert_refused(plant(&machines, &wrong_standby), "nimsforest_no_server");
    assert_eq!(
        dir_entry_names(&machines.disk_path(1, "opt")),
        [""; 0],
        "a refused plant should install nothing"
    );

    let _ =
        plant(&machines, "--forest-binary app/forest-1 --file app/config/forest.yaml").assert_exit_code(0);
    let _ = run_morpheus(&machines, "doctor grove").assert_exit_code(0);

    // A new node needs none of the operator's original files.
    fs::remove_dir_all(machines.path("app")).unwrap();
    fs::remove_file(machines.path("bin/nats-server")).unwrap();
    let grow = "grow grove --nodes 1 --machine root@m2 --json";
    assert_refused(run_morpheus(&machines, &format!("{grow} --engine-binary {server}")), "binary_kind");
    assert_eq!(read_registry(&machines)["forests"]["grove"]["members"].as_array().unwrap().len(), 1);
    let _ = run_morpheus(&machines, grow).assert_exit_code(0);
    assert_runs_binary(&machines, 2, "forest-1");

    assert_refused(
        run_morpheus(&machines, &format!("upgrade grove --engine-binary {server} --json")),
        "binary_kind",
    );
    write_nimsforest(machines.home.path(), "forest-2");
    let upgraded = run_morpheus(&machines, "upgrade grove --forest-binary forest-2 --json --yes")
        .assert_exit_code(0)
        .json();
    assert_eq!(upgraded["data_safety"]["comparison_error"], Value::Null, "{upgraded:#}");
    (1..=2).for_each(|n| assert_runs_binary(&machines, n, "forest-2"));

    // The next node gets the upgraded binary.
    fs::remove_file(machines.path("forest-2")).unwrap();
    let preview = run_morpheus(&machines, "grow grove --nodes 1 --machine root@m3 --dry-run -v");
    let engine =
        forest_tests::signed::read_binaries(&machines.path("share"), "grove")["engine"]["sha256"].clone();
    assert!(preview.assert_exit_code(0).stdout.contains(engine.as_str().unwrap()));
}

#[test]
#[ignore = "slow: make test-slow"]
fn local_nimsforest_forest_keeps_its_standby_server_and_restarts_only_for_a_new_engine() {
    SimulatedHostsBridgeNetwork::new(1).unwrap().in_namespace(1, || {
        let cli = LocalForestCliFixture::new();
        let dir = cli.state.path();
        write_config_files(dir);
        write_nimsforest(dir, "forest-1");
        write_nimsforest(dir, "forest-2");
        executables::copy_executable(&nats::oldest_supported(), &dir.join("standby"));
        let run = |line: &str| {
            let mut command = cli.raw_command(&line.split(' ').collect::<Vec<_>>());
            command.args(["--json", "--yes"]).current_dir(dir).env("ANTHROPIC_API_KEY", "unused");
            run_command(command.env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded()))
        };
        let engine_pid = || {
            let status = run("status grove").json();
            assert_eq!(status["nodes"][0]["health"]["role"], "active", "{status:#}");
            status["nodes"][0]["health"]["engine"]["pid"].as_u64().unwrap()
        };
        let plant = "plant local --name grove --accept-exposure --timeout 5m --file app/config/forest.yaml \
                     --env ANTHROPIC_API_KEY --env FAKE_NIMSFOREST_NATS_SERVER";
        assert_refused(run(&format!("{plant} --engine-binary forest-1")), "binary_kind");
        assert_refused(run(&format!("{plant} --forest-binary standby")), "binary_kind");
        run(&format!("{plant} --forest-binary forest-1 --standby-binary standby")).assert_exit_code(0);
        let first_pid = engine_pid();
        run("doctor grove").assert_exit_code(0);

        assert_refused(run("upgrade grove --engine-binary standby"), "binary_kind");
        fs::remove_file(dir.join("standby")).unwrap();
        let agent = stripped_agent_binary().display().to_string();
        run(&format!("upgrade grove --agent-binary {agent} --timeout 5m")).assert_exit_code(0);
        assert_eq!(engine_pid(), first_pid, "a new agent should leave NimsForest running");
        run("upgrade grove --forest-binary forest-2 --timeout 5m").assert_exit_code(0);
        assert_ne!(engine_pid(), first_pid);
        assert!(
            fs::read(format!("/proc/{}/exe", engine_pid())).unwrap()
                == fs::read(dir.join("forest-2")).unwrap()
        );
    });
}
