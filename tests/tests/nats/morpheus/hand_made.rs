//! A forest is either planted or hand-made, and the two kinds do not mix.

use std::fs;

use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::signed::{self, OPERATOR_KEY};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "needs nats-server: make test"]
fn hand_made_forest_is_listed_and_observed_but_every_change_is_refused() {
    let cli = LocalForestCliFixture::new();
    let node = node_builder("edge-1", &nats::server()).start();
    node.wait_until_healthy();
    let config = cli.config_path();
    fs::write(&config, format!("registry: {{ type: local, path: {} }}", node.registry.display())).unwrap();
    let run = |line: &str| cli.run(&line.split(' ').chain(["--config", &config]).collect::<Vec<_>>()).1;
    let spec = cli.state.path().join("grove.yaml");
    fs::write(&spec, "name: grove").unwrap();
    let key = OPERATOR_KEY.public_key().to_string();
    let before = signed::read_document(&node.path("share"), "grove");

    let list = run("list");
    assert_eq!(list["forests"][0]["forest_id"], "grove", "{list:#}");
    assert_eq!(list["forests"][0]["nodes"], 1);
    assert_eq!(run("status grove")["nodes"][0]["health"]["admission"], "open");
    for line in [
        &format!("apply -f {}", spec.display()),
        &format!("auth operator add grove {key}"),
        &format!("auth operator trust grove {}", before.operators[0]),
        "auth operator list grove",
        "auth operator recover grove --from-scratch",
        "auth revoke grove edge-1",
        "auth rotate grove --ca",
        "backup create grove",
        "env grove",
        "export grove",
        "grow grove --nodes 1",
        "node repair grove",
        "node restart grove",
        "shrink grove edge-1",
        "teardown grove",
        "user add grove shop",
    ] {
        let error = &run(line)["error"];
        assert_eq!(error["reason"], "not_supported", "{line}: {error}");
        assert!(error["next"].as_str().unwrap().contains("`machines:`"), "{line}: {error}");
    }
    assert_eq!(signed::read_document(&node.path("share"), "grove"), before);

    let refused = node.run(&["pin", "--key", &key]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("`machines:`"), "{refused:?}");
    let refused = node.run(&["backup", "create"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(message.contains("`machines:`") && !message.contains("sudo"), "{refused:?}");
    let pins = serde_json::from_slice(&node.run(&["pin", "--json"]).stdout).unwrap();
    assert_matches_schema("pin", &pins);
    assert_eq!(pins["keys"], serde_json::json!([]));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn hand_made_node_does_not_join_a_planted_forest_and_says_why() {
    let mut node = node_builder("edge-1", &nats::server()).prepare();
    let mut document = signed::new_document("grove");
    signed::write_document(&node.path("share"), &document, &OPERATOR_KEY);
    let without_key = node.run(&["check"]);
    assert!(!without_key.status.success(), "{without_key:?}");
    assert!(String::from_utf8_lossy(&without_key.stdout).contains("`machines:`"), "{without_key:?}");
    // Not even a listed key makes up for the missing pin.
    signed::admit(&mut document, &node.id, &node.path("state"));
    signed::write_document(&node.path("share"), &document, &OPERATOR_KEY);

    for args in [&["register", "--dry-run"][..], &["register"], &["check"]] {
        let output = node.run(args);
        assert!(!output.status.success() && format!("{output:?}").contains("`machines:`"), "{output:?}");
    }
    node.start();

    let check = node.wait_for_reason("engine:process", "operator_unpinned");
    assert!(check["output"].as_str().unwrap().contains("a hand-made node cannot join"), "{check}");
    assert!(node.health()["engine"]["pid"].is_null());
    assert!(!fs::read_to_string(&node.registry).unwrap_or_default().contains("edge-1"));
    assert_eq!(signed::read_document(&node.path("share"), "grove").version(), document.version());
}
