//! A share on a network file system that the operator mounts, and that is sometimes not mounted on the nodes.

use std::fs;

use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::volume::SimulatedVolume;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::Value;

use crate::common::ssh::{machines_with_share, retry_until_success, run_morpheus, run_plant};

const MACHINES: [usize; 2] = [1, 2];

/// Waits until `doctor` reports the missing file system on exactly `nodes`, and returns the advice for the first.
fn wait_for_advice(machines: &SimulatedSshMachines, nodes: &[&str]) -> String {
    let findings = || {
        let mut findings = run_morpheus(machines, "doctor grove --json").json()["findings"].take();
        let mut findings = findings.as_array_mut().map(std::mem::take).unwrap_or_default();
        findings.retain(|finding| finding["reason"] == "share_volume_missing");
        findings
    };
    let names_nodes = |findings: &Vec<Value>| {
        findings.iter().flat_map(|finding| finding["nodes"].as_array().unwrap()).eq(nodes)
    };
    let finding = wait_for_value("doctor names the nodes", findings, names_nodes).remove(0);

    let share = machines.path("share").display().to_string();
    assert!(finding["message"].as_str().unwrap().contains(&share), "{finding:#}");
    finding["next"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "slow: make test-slow"]
fn nodes_write_nothing_to_the_empty_mount_point_of_their_share() {
    let mut machines = machines_with_share(MACHINES.len());
    let _volume = SimulatedVolume::new(&machines.path("share")).unwrap();
    // A machine gets its own copy of the mounts when it boots.
    for n in MACHINES {
        machines.kill(n);
        machines.power_on(n);
        machines.wait_for_sshd(n);
    }
    let share = machines.path("share").display().to_string();
    let run = |n, script: &str| machines.run(n, script).assert_exit_code(0);
    run_plant(&machines, "plant ssh --machine m1 --machine m2 --name grove --yes").assert_exit_code(0);

    for n in MACHINES {
        run(n, &format!("umount -l {share}"));
    }
    let advice = wait_for_advice(&machines, &["grove-node-1", "grove-node-2"]);
    assert!(advice.starts_with(&format!("mount {share}")), "{advice}");
    assert_ne!(run_morpheus(&machines, "backup create grove --yes").code, Some(0));
    assert_eq!(run(1, &format!("ls -A {share}")).stdout, "");

    for n in MACHINES {
        run(n, &format!("mount --bind {share}.disk {share}"));
    }
    retry_until_success(&machines, "doctor grove");
    run_morpheus(&machines, "backup create grove --yes").assert_exit_code(0);
    assert!(machines.path("share/backups").exists());

    // A share that is mounted but has lost the registry is still restored.
    fs::remove_file(machines.path("share/registry.json")).unwrap();
    wait_until("the registry is back", || machines.path("share/registry.json").exists().then_some(()));

    // The advice also says how to accept a deliberate move.
    run(1, &format!("umount -l {share}"));
    let advice = wait_for_advice(&machines, &["grove-node-1"]);
    let record = advice.split_once("delete ").unwrap().1.split(' ').next().unwrap();
    run(1, &format!("rm {record}"));
    wait_until("the node uses the directory", || {
        (machines.run(1, &format!("test -e {share}/registry.json")).code == Some(0)).then_some(())
    });
}
