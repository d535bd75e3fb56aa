//! `morpheus apply` follows the spec's list of existing machines.

use std::fs;

use forest_tests::cloud::cli_host::stripped_agent_binary;
use forest_tests::error::next_step;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_for_value;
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
            format!("apply -f {} --agent-binary {} --json {flags}", file.display(), agent.display())
                .trim_end(),
        )
    };
    let stored_machines = || signed::read_document(&machines.path("share"), "grove").spec.machines;
    apply("root@m1", "--yes").assert_exit_code(0);

    let refusal = apply("root@m2, root@m3", "").assert_exit_code(2).json();
    assert_eq!(planned_subjects(&refusal, "add"), ["grove-node-2", "grove-node-3"]);
    assert_eq!(planned_subjects(&refusal, "replace"), ["grove-node-1"]);
    assert_eq!(stored_machines(), ["root@m1"]);

    let (_, flags) = next_step(&refusal["error"]).split_once("again with ").unwrap();
    apply("root@m2, root@m3", flags).assert_exit_code(0);
    assert_eq!(stored_machines(), ["root@m2", "root@m3"]);
    assert_eq!(apply("root@m3, root@m2", "--prune").assert_exit_code(0).json()["result"], "unchanged");

    let shrunk = run_morpheus(&machines, "shrink grove grove-node-2 --yes").assert_exit_code(0);
    assert!(shrunk.stderr.contains(r#"apply spec.yaml, set machines to ["root@m3"]."#), "{shrunk:?}");
    assert_eq!(apply(r#""root@m3""#, "").assert_exit_code(0).json()["result"], "unchanged");
    assert_eq!(stored_machines(), ["root@m3"]);

    assert_local_users_need_a_managed_firewall(&machines, 3);
}

/// Limits the local users of the forest whose only machine is `n`, and then turns its firewall off.
fn assert_local_users_need_a_managed_firewall(machines: &SimulatedSshMachines, n: usize) {
    let apply = |clients: &str| {
        let file = machines.path("spec.yaml");
        fs::write(&file, format!("name: grove\nclients: {{ {clients} }}")).unwrap();
        run_morpheus(machines, &format!("apply -f {} --json --yes --prune", file.display())).json()
    };
    let enforced =
        || run_morpheus(machines, "status grove --json").json()["nodes"][0]["health"]["local_users"].take();
    let limit = "local_users: [daemon]";
    assert_eq!(apply(limit)["result"], "applied");
    assert_eq!(enforced()["listed"][0], "daemon");

    let settings = super::read_agent_yaml(machines, n) + "firewall: { manage: false }\n";
    fs::write(machines.disk_path(n, "etc/morpheus/agent.yaml"), settings).unwrap();
    // The service manager starts the agent again, which then reads the file.
    machines.run(n, "systemctl kill forest-agent").assert_exit_code(0);
    let status = || run_morpheus(machines, "status grove --json").stdout;
    wait_for_value("the node reports the gap", status, |status| status.contains("local_users_unenforced"));
    for clients in [limit, "local_users: []", ""] {
        let refused = apply(clients);
        assert_eq!(refused["error"]["reason"], "local_users_unenforced", "{refused:#}");
    }
    assert_eq!(apply("local_users: [any]")["result"], "applied");
}
