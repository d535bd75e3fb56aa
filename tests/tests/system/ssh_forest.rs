//! `morpheus plant ssh` turns existing machines into nodes through a real sshd, and teardown releases them.

use serde_json::json;

use crate::common::ssh::{comes_to, is_given_back, plant, registry, run, with_a_share};

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn existing_machines_are_planted_grown_shrunk_and_released() {
    let mut machines = with_a_share(4);
    let planted =
        plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --json --yes").exits(0).json();
    let nodes = planted["nodes"].as_array().unwrap();
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["status"] == "pass"), "{planted:#}");

    machines.power_off(3);
    let status = run(&machines, "status grove").exits(4);
    assert!(status.err.contains("morpheus shrink grove grove-node-3 --force"), "{status:?}");
    let _ = comes_to(&machines, "shrink grove grove-node-3 --force --yes --json");
    let grown = plant(&machines, "grow grove --nodes 1 --machine root@m4 --json --yes").exits(0).json();
    assert_eq!(grown["added"], json!(["grove-node-4"]), "{grown:#}");
    let _ = comes_to(&machines, "shrink grove grove-node-2 --yes --json");
    is_given_back(&machines, 2);

    let _ = run(&machines, "teardown grove --yes --json").exits(0);
    for n in [1, 4] {
        is_given_back(&machines, n);
        assert!(machines.disk(n, "var-lib/nimsforest/jetstream/jetstream").exists(), "teardown should keep the store");
    }
    let registry = registry(&machines);
    let left = |part: &str| registry[part].get("grove").is_some();
    assert!(!left("forests") && !left("nodes"), "{registry:#}");
    let _ = run(&machines, "teardown grove --yes --json").exits(3);
}
