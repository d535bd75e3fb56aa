//! `morpheus apply` follows the spec's list of existing machines.

use std::fs;

use forest_tests::cloud::cli_host::stripped_agent_binary;
use forest_tests::{nats, signed};

use crate::common::cli_host::planned_subjects;
use crate::common::ssh::{machines_with_share, run_morpheus};

#[test]
#[ignore = "slow: make test-slow"]
fn changed_machine_list_adds_and_replaces_nodes_and_the_stored_spec_follows() {
    let machines = machines_with_share(3);
    let apply = |list: &str, flags: &str| {
        let file = machines.path("spec.yaml");
        let spec =
            format!("name: grove\nmachines: [{list}]\nengine: {{ binary: {} }}", nats::server().display());
        fs::write(&file, spec).unwrap();
        let agent = stripped_agent_binary();
        run_morpheus(
            &machines,
            &format!("apply -f {} --agent-binary {} --json {flags}", file.display(), agent.display()),
        )
    };
    let stored_machines = || signed::read_document(&machines.path("share"), "grove").spec.machines;
    apply("root@m1", "--yes").assert_exit_code(0);

    let refusal = apply("root@m2, root@m3", "--yes").assert_exit_code(2).json();
    assert_eq!(planned_subjects(&refusal, "add"), ["grove-node-2", "grove-node-3"]);
    assert_eq!(planned_subjects(&refusal, "replace"), ["grove-node-1"]);
    assert_eq!(stored_machines(), ["root@m1"]);

    apply("root@m2, root@m3", "--yes --prune").assert_exit_code(0);
    assert_eq!(stored_machines(), ["root@m2", "root@m3"]);
    assert_eq!(apply("root@m3, root@m2", "--prune").assert_exit_code(0).json()["result"], "unchanged");

    run_morpheus(&machines, "shrink grove grove-node-2 --yes").assert_exit_code(0);
    assert_eq!(stored_machines(), ["root@m3"]);
}
