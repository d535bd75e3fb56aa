//! `morpheus plant ssh` turns existing machines into nodes through a real sshd, and teardown releases them.

use forest_tests::cloud::cli_host::run_command;
use forest_tests::executables::development_binary;
use forest_tests::nats;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_for_value;
use serde_json::json;

use crate::common::ssh::{
    assert_uninstalled, machines_with_share, morpheus_command, read_registry, retry_until_success,
    run_morpheus, run_plant,
};

#[test]
#[ignore = "slow: make test-slow"]
fn cluster_on_existing_machines_is_created_grown_shrunk_and_torn_down_over_ssh() {
    let mut machines = machines_with_share(4);
    let mut dry_run = morpheus_command(&machines, "plant ssh root@m1 --name grove --dry-run");
    dry_run.arg("--agent-binary").arg(development_binary("forest-agent"));
    dry_run.arg("--engine-binary").arg(nats::oldest_supported());
    let plan = run_command(&mut dry_run).assert_exit_code(0);
    assert!(plan.stderr.contains("is an unoptimized build"), "{plan:?}");
    assert_unsafe_data_directories_are_refused(&machines);

    let planted = run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --json --yes")
        .assert_exit_code(0)
        .json();
    let nodes = planted["nodes"].as_array().unwrap();
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["status"] == "pass"), "{planted:#}");

    machines.kill(3);
    // The advice to replace the node waits for its peers to confirm that it is down.
    wait_for_value(
        "the node is known to be down",
        || run_morpheus(&machines, "doctor grove").assert_exit_code(4),
        |doctor| doctor.stdout.contains("morpheus node replace grove grove-node-3 --machine USER@HOST"),
    );
    let repair = run_plant(&machines, "node repair grove --yes --timeout 5s").assert_exit_code(4);
    assert!(repair.stderr.ends_with("next: run `morpheus doctor grove`\n"), "{repair:?}");
    let replaced = run_plant(&machines, "node replace grove grove-node-3 --machine root@m4 --json --yes")
        .assert_exit_code(0)
        .json();
    assert_eq!(replaced["nodes"][0]["node_id"], json!("grove-node-4"), "{replaced:#}");
    let _ = retry_until_success(&machines, "shrink grove grove-node-2 --yes --json");
    assert_uninstalled(&machines, 2);

    let _ = run_morpheus(&machines, "teardown grove --yes --json").assert_exit_code(0);
    for n in [1, 4] {
        assert_uninstalled(&machines, n);
        assert!(
            machines.disk_path(n, "var-lib/nimsforest/jetstream/jetstream").exists(),
            "teardown should keep the store"
        );
    }
    let registry = read_registry(&machines);
    let remains = |part: &str| registry[part].get("grove").is_some();
    assert!(!remains("forests") && !remains("nodes"), "{registry:#}");
    let _ = run_morpheus(&machines, "teardown grove --yes --json").assert_exit_code(3);
}

fn assert_unsafe_data_directories_are_refused(machines: &SimulatedSshMachines) {
    const SHARED: &str = "/opt/data";
    // Unlike a real one, the simulated /var/lib starts empty.
    machines.run(1, &format!("mkdir {SHARED} && touch {SHARED}/app.db /var/lib/other")).assert_exit_code(0);
    let plan = |dir: &str| {
        run_plant(machines, &format!("plant ssh root@m1,data_dir={dir} --name grove --dry-run --json"))
    };

    for dir in [SHARED, "/", "/var/lib", "/tmp/nats", "/dev/shm/nats"] {
        let output = plan(dir);
        assert_eq!(output.json()["error"]["reason"], "data_dir", "{dir}: {output:?}");
    }

    assert!(plan(SHARED).stdout.contains(&format!("data_dir={SHARED}/nats")));
    plan(&format!("{SHARED}/nats")).assert_exit_code(0);
    machines.run(1, &format!("rm -r {SHARED} /var/lib/other")).assert_exit_code(0);
}
