//! The agent distrusts the engine's files and log lines, and leaves no credentials in output or on removed machines.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;

use async_nats::jetstream::stream::Config;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nats;
use forest_tests::node::{Node, built_binary, node_builder};
use forest_tests::secret_scan::files_containing;
use forest_tests::signed::{read_document, read_node_key};
use forest_tests::wait::wait_until;
use futures::StreamExt as _;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::common::ssh::{machines_with_share, plant_command, run_morpheus};

/// Starts a healthy node with a one-replica stream `orders` that holds one message.
fn node_with_stream() -> (Node, BlockingJetStreamTestClient) {
    let node = node_builder("grove-node-1", &nats::server()).start();
    node.wait_until_healthy();
    let client = BlockingJetStreamTestClient::connect(&[node.client_address()]);
    client.run(async |jetstream| {
        create_stream_with_retry(&jetstream, Config { name: "orders".to_owned(), ..Config::default() }).await;
        publish_with_retry(&jetstream, "orders", "1").await;
    });
    (node, client)
}

/// Makes the node's server log `canary`, as the name of a client that it refuses for announcing too large a message.
fn log_as_client_name(node: &Node, canary: &str) {
    let mut connection = TcpStream::connect(node.client_address()).unwrap();
    let options = serde_json::json!({"name": canary});
    connection.write_all(format!("CONNECT {options}\r\nPUB canary 99999999\r\n").as_bytes()).unwrap();
    wait_until("the agent has read the client's name in the log", || {
        node.health()["engine"]["log_tail"].to_string().contains(canary).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn disk_error_in_the_log_of_a_healthy_engine_causes_a_warning_and_no_restart() {
    let (mut node, client) = node_with_stream();
    let engine = node.engine_pid();
    let mut log = fs::File::options().append(true).open(node.path("state/log/engine.log")).unwrap();
    let cause = "write /canary/jetstream/default/streams/orders/msgs/1.blk: no space left on device";

    log_as_client_name(&node, cause);

    // A restart would have come before the last of these probes of the stream.
    let wait_for_probes = |count| {
        client.run(async |jetstream| {
            let probes = jetstream.client().subscribe("$JS.API.STREAM.MSG.DELETE.orders").await.unwrap();
            assert_eq!(probes.take(count).count().await, count);
        });
    };
    wait_for_probes(1);
    assert_eq!(node.health()["checks"]["engine:process"][0]["status"], "pass");
    // Only a message of the server's own is reported.
    writeln!(log, "[{engine}] [ERR] Filestore [orders] Critical write error: {cause}").unwrap();
    node.wait_for_reason("engine:process", "store_error_logged");
    wait_for_probes(4);
    assert_eq!(node.engine_pid(), engine);
    let state = client
        .run(async |jetstream| jetstream.get_stream("orders").await.unwrap().cached_info().state.clone());
    assert_eq!(state.messages, 1);
    assert_eq!(node.stop(), Some(0));
}

/// A file size limit makes the server's writes fail, although the agent sees a healthy disk.
#[test]
#[ignore = "slow: make test-slow"]
fn engine_is_restarted_if_only_its_stream_confirms_a_write_error() {
    let (mut node, client) = node_with_stream();
    let engine = node.engine_pid();
    log_as_client_name(&node, "canary: read 1.blk: no space left on device");
    let limit = Rlimit { current: Some(256 << 10), maximum: None };
    prlimit(Pid::from_raw(engine.cast_signed()), Resource::Fsize, limit).unwrap();

    client.run(async |jetstream| {
        let acknowledgement = jetstream.publish("orders", vec![0; 512 << 10].into()).await.unwrap();
        assert!(acknowledgement.await.is_err());
    });

    wait_until("a new engine is running", || (node.engine_pid() != engine).then_some(()));
    node.wait_until_healthy();
    client.run(async |jetstream| {
        publish_with_retry(&jetstream, "orders", "2").await;
    });
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn support_bundle_of_an_unmanaged_forest_is_redacted() {
    let (mut node, client) = node_with_stream();
    let key = read_document(&node.path("share"), "grove").open_key.unwrap();
    let seed = key.seed().expose();
    let description = Some(format!("canary {seed}"));
    client.run(async |jetstream| {
        let config = Config { name: "leaky".to_owned(), description, ..Config::default() };
        create_stream_with_retry(&jetstream, config).await;
    });
    let config = node.path("morpheus.yaml");
    fs::write(&config, format!("registry:\n  type: local\n  path: {}\n", node.registry.display())).unwrap();

    let mut morpheus = Command::new(built_binary("morpheus"));
    morpheus.args(["doctor", "grove", "--bundle"]).arg(node.path("bundle.json")).arg("--config").arg(config);
    morpheus.env("XDG_STATE_HOME", node.path("cli")).env("XDG_CONFIG_HOME", node.path("cli"));
    let output = morpheus.output().unwrap();

    let bundle =
        fs::read_to_string(node.path("bundle.json")).unwrap_or_else(|err| panic!("{err}: {output:?}"));
    assert!(bundle.contains("canary ***") && !bundle.contains(seed), "{bundle}");
    assert_eq!(node.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn machines_keep_their_data_but_no_credentials_after_shrink_and_teardown() {
    let machines = machines_with_share(2);
    let mut plant = plant_command(&machines, "plant ssh root@m1 root@m2 --name grove --env API_KEY --yes");
    let _ = run_command(plant.env("API_KEY", "variable-canary")).assert_exit_code(0);
    let key = read_node_key(&machines.disk_path(1, "var-lib/forest-agent")).to_secret();
    let secrets = ["PRIVATE KEY", "variable-canary", "share-canary"];
    let files_with = |n, texts: &[&str]| {
        ["var-lib", "run", "etc/morpheus"]
            .map(|dir| files_containing(&machines.disk_path(n, dir), texts))
            .concat()
    };
    for n in [1, 2] {
        // The share of these machines is a directory, so `plant` has written no password for it.
        fs::write(machines.disk_path(n, "etc/morpheus/storagebox.password"), "share-canary").unwrap();
        // A member has the variable only in the sealed document.
        assert_eq!(secrets.map(|secret| files_with(n, &[secret]).is_empty()), [false, true, false]);
    }

    let _ = run_morpheus(&machines, "shrink grove grove-node-2 --yes").assert_exit_code(0);
    assert_eq!(files_with(2, &secrets), [""; 0]);

    // A mount point cannot be deleted, so the first uninstall fails.
    let obstacle = "/var/lib/forest-agent/log/obstacle";
    let _ =
        machines.run(1, &format!("mkdir {obstacle} && mount -t tmpfs none {obstacle}")).assert_exit_code(0);
    let _ = run_morpheus(&machines, "teardown grove --yes").assert_exit_code(1);
    assert_eq!(files_with(1, &secrets), [""; 0]);
    let _ = machines.run(1, &format!("umount {obstacle}")).assert_exit_code(0);
    let _ = run_morpheus(&machines, "teardown grove --yes").assert_exit_code(0);
    assert_eq!(files_with(1, &secrets), [""; 0]);
    assert_eq!(files_with(1, &[key.expose()]), [""; 0]);
    assert!(machines.disk_path(1, "var-lib/nimsforest/jetstream/jetstream").exists());
}
