//! The copy of the registry that the agent writes for NimsForest.

use std::fs;

use forest_agent::testing::nimsforest::{NimsforestPaths, command, own_ipv6, render_registry_view};
use forest_tests::child_guard::ChildGuard;
use forest_tests::wait::wait_for_value;
use forest_tests::{fake_nimsforest, nats};

use super::on_ipv6_host;

#[test]
#[ignore = "slow: make test-slow"]
fn nimsforest_recognizes_its_own_registry_entry_when_the_node_has_an_ipv4_address() {
    on_ipv6_host(|| {
        let dir = tempfile::tempdir().unwrap();
        let node_info = dir.path().join("node-info.json");
        fs::write(&node_info, r#"{"forest_id":"grove","node_id":"grove-node-1"}"#).unwrap();
        let registry = dir.path().join("registry.json");
        let content = render_registry_view(
            &"grove".parse().unwrap(),
            &"grove-node-1".parse().unwrap(),
            "10.0.0.7".parse().unwrap(),
            own_ipv6().unwrap(),
            &[],
            0,
        );
        fs::write(&registry, content).unwrap();
        let paths = NimsforestPaths {
            binary: &fake_nimsforest::binary(),
            node_info: &node_info,
            registry_view: &registry,
            data_dir: dir.path(),
        };
        let mut command = command(paths);
        command.env.push(("FAKE_NIMSFOREST_NATS_SERVER".into(), nats::nimsforest_embedded().into()));

        let running = ChildGuard::start(&command, &dir.path().join("log")).unwrap();

        let has_only_loopback =
            |lines: &Vec<String>| lines.iter().any(|line| line.contains(r#"peers: ["::1"]"#));
        wait_for_value(
            "NimsForest reports only the loopback peer",
            || running.log_lines(),
            has_only_loopback,
        );
    });
}
