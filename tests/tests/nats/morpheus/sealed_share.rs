//! What the share of a closed forest reveals to a reader without a key.

use std::fs;
use std::path::Path;

use forest_basics::secret::Secret;
use forest_tests::certificate::ExternalCa;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::command::run_with_timeout;
use forest_tests::secret_scan::files_containing;
use forest_tests::signed;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::streams::replicated_stream_config;

const SPEC: &str = "name: grove
provider: local
nodes: 1
users: { sensor: {} }
clients: { mqtt: true, hostnames: [localhost], certificate: { cert_file: own.pem, key_file: own.key, ca_file: company.pem } }
server: { jetstream: { key: '${STORE_KEY}' }, server_metadata: { rack: canary-option } }
";

#[test]
#[ignore = "needs nats-server: make test"]
fn share_of_a_closed_forest_holds_no_private_key_password_or_variable() {
    let cli = LocalForestCliFixture::new();
    let share = cli.share_dir();
    ExternalCa::create(cli.state.path()).issue("localhost", 89);
    for mut command in [cli.apply_command(SPEC, &[]), cli.command(&["env", "grove", "TOKEN"])] {
        let output =
            run_with_timeout(command.envs([("STORE_KEY", "canary-store-key"), ("TOKEN", "canary-variable")]));
        assert!(output.status.success(), "{output:?}");
    }
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)).run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config("ORDERS", 1)).await;
        publish_with_retry(&js, "ORDERS.new", "canary-message").await;
    });
    cli.run_ok(&["backup", "create", "grove"]);

    let document = signed::read_document(&share, "grove");
    assert!(document.root.has_key() && document.supplied_certificate.is_some());
    assert_eq!(document.variables().len(), 2);
    let mut secrets = document.secret_values();
    secrets.push(signed::local_operator_key(&share).unwrap().seed().clone());
    let user = cli.run_ok(&["user", "add", "grove", "sensor", "--no-test"]);
    for file in ["mqtt_password_file", "key_file"] {
        secrets.push(fs::read_to_string(user["details"][file].as_str().expect(file)).unwrap().trim().into());
    }
    // The disks of local nodes are inside the share's directory, but are no part of the share.
    let disks = share.join("forests");
    let node_key = signed::read_node_key(&disks.join("grove/grove-node-1/state")).to_secret();
    let mut texts = vec!["canary-", "PRIVATE KEY", "AGE-SECRET-KEY", "$2a$", "$2b$"];
    texts.extend(secrets.iter().map(Secret::expose).chain(node_key.expose().split('.')));

    let (on_disks, on_share): (Vec<_>, Vec<_>) =
        files_containing(&share, &texts).into_iter().partition(|file| Path::new(file).starts_with(&disks));
    assert_eq!(on_share, [""; 0]);
    assert!(!on_disks.is_empty() && share.join("backups").exists());
}
