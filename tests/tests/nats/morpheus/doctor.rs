//! `morpheus doctor` reports the root cause of an unhealthy forest first, with the command that fixes it. Its support
//! bundle contains no credentials.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use forest_tests::command::run_with_timeout;
use forest_tests::process::signal;
use forest_tests::signed;
use forest_tests::wait::{wait_for_value, wait_until};
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema;

/// Reruns `doctor` until it reports exactly `count` findings, and returns them.
#[track_caller]
fn wait_for_findings(cli: &LocalForestCliFixture, count: usize) -> Vec<Value> {
    let result = wait_for_value(
        &format!("doctor reports {count} findings"),
        || cli.run(&["doctor", "grove"]).1,
        |result| result["findings"].as_array().is_some_and(|findings| findings.len() == count),
    );
    schema::assert_matches_schema("doctor", &result);
    result["findings"].as_array().unwrap().clone()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn doctor_command_reports_the_root_cause_and_redacts_secrets_in_the_support_bundle() {
    const VARIABLE: &str = "value-of-a-variable";
    let cli = LocalForestCliFixture::new();
    let mut plant = cli.command(&["plant", "local", "medium", "--name", "grove", "--env", "TOKEN"]);
    let output = run_with_timeout(plant.env("TOKEN", VARIABLE));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(wait_for_findings(&cli, 0), [Value::Null; 0]);

    // An agent writes its events with a delay, and a kill loses those that it has not written.
    let events = cli.share_dir().join("forests/grove/grove-node-2/state/events.json");
    wait_until("the agent has written its events", || events.exists().then_some(()));

    let pids_of = |node: &str| {
        let all = cli.processes().into_iter();
        all.filter(|(_, command)| command.contains(node)).map(|(pid, _)| pid).collect::<Vec<_>>()
    };
    pids_of("grove-node-2").into_iter().for_each(|pid| signal(pid, Signal::KILL));
    let findings = wait_for_findings(&cli, 1);
    assert_eq!(
        (&findings[0]["nodes"][0], &findings[0]["reason"]),
        (&"grove-node-2".into(), &"agent_unreachable".into())
    );
    // Until the peers have noticed that the node is down, the advice starts with the network of this machine.
    wait_for_value(
        "doctor advises a repair",
        || wait_for_findings(&cli, 1),
        |findings| findings[0]["next"].as_str().unwrap().starts_with("run `morpheus node repair grove`"),
    );

    let status =
        || String::from_utf8(cli.raw_command(&["status", "grove"]).output().unwrap().stdout).unwrap();
    wait_for_value("status leads with the cause", status, |text| {
        text.starts_with("grove: 1 problem\n2 of 3 nodes up; all streams available\n")
            && text.matches("node repair").count() == 1
    });

    // Simulate a log into which the variable has leaked.
    let log = cli.share_dir().join("forests/grove/grove-node-1/agent.log");
    let mut log = fs::File::options().append(true).open(log).unwrap();
    writeln!(log, "{}  INFO canary {VARIABLE}", Timestamp::now()).unwrap();
    writeln!(log, "{}  INFO route nats://route:earlier-canary@127.0.0.1:1", Timestamp::now()).unwrap();

    let logs =
        String::from_utf8(cli.command(&["logs", "grove", "grove-node-1"]).output().unwrap().stdout).unwrap();
    assert_eq!(logs.matches("canary ***").count(), 1, "{logs}");
    assert!(logs.contains("nats://route:***@127.0.0.1:1"), "{logs}");

    let path = cli.state.path().join("bundle.json");
    let args = ["doctor", "grove", "--bundle", path.to_str().unwrap()];
    let (code, result) = cli.run(&args);
    assert_eq!(code, Some(4), "doctor should use the same exit code as `status`: {result:#}");
    let text = fs::read_to_string(&path).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let bundle: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(bundle["nodes"].as_array().unwrap().len(), 3);
    assert!(bundle["logs"].as_array().unwrap().len() > 20, "{text}");
    assert_eq!(text.matches("canary ***").count(), 1);
    assert!(!text.contains(VARIABLE));
    // An existing bundle file is not overwritten.
    assert_eq!(cli.run(&args).1["error"]["reason"], "local_state");
    assert_eq!(fs::read_to_string(&path).unwrap(), text);

    // A reload of the server makes the agent write to its log, which is full.
    log.set_len(9 << 20).unwrap();
    pids_of("grove-node-1/run/nats-server.conf").into_iter().for_each(|pid| signal(pid, Signal::HUP));
    let log_bytes = || log.metadata().unwrap().len();
    wait_for_value("the agent continues in a rotated log", log_bytes, |bytes| (1..1 << 20).contains(bytes));
    let rotated = cli.share_dir().join("forests/grove/grove-node-1/agent.log.1");
    assert_eq!(rotated.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert!(fs::read_to_string(rotated).unwrap().contains("canary"));

    cli.run_ok(&["node", "repair", "grove"]);
    wait_for_findings(&cli, 0);
    assert!(status().contains("grove-node-2: an unclean stop of the engine"), "{}", status());
    // Events from before the node was killed are still reported.
    let result = cli.run_ok(&["events", "grove"]);
    let is_agent_start = |event: &&Value| event["node_id"] == "grove-node-2" && event["step"] == "agent";
    assert_eq!(result["events"].as_array().unwrap().iter().filter(is_agent_start).count(), 2, "{result:#}");
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn doctor_names_each_client_url_at_which_no_handshake_completes() {
    let cli = LocalForestCliFixture::new();
    let apply = |hostnames: &str| {
        let spec = format!(
            "name: grove\nprovider: local\nnodes: 1\nusers: {{ app: {{}} }}\nserver: {{ max_connections: 64 }}\n\
             clients: {{ websocket: true, mqtt: true, leafnodes: true, hostnames: [{hostnames}] }}"
        );
        let output = cli.apply_command(&spec, &[]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let wait_for_failures = |parts: &[String]| {
        wait_for_value(
            &format!("doctor reports {parts:?}"),
            || cli.run(&["doctor", "grove"]),
            |(code, result)| {
                *code == Some(4) && parts.iter().all(|part| result["findings"].to_string().contains(part))
            },
        );
    };
    apply("");
    wait_for_findings(&cli, 0);
    assert_eq!(
        forest_tests::nats::without_upgrade_advice(cli.run_ok(&["doctor", "grove"])["notes"].take()),
        Value::Array(Vec::new())
    );

    // A server at its connection limit still accepts TCP connections, and still serves its agent.
    let address = cli.addresses("grove", 4222)[0];
    let connect = |_| {
        let mut connection = TcpStream::connect(address).unwrap();
        // Without a login, the server would free the slot after two seconds. It refuses those above the limit.
        let _ = connection.write_all(b"CONNECT {}\r\n");
        connection
    };
    let connections: Vec<_> = (0..64).map(connect).collect();
    cli.wait_for_finding("limit_reached");
    wait_for_findings(&cli, 1);
    drop(connections);

    // The published address leads to something that accepts connections and is no NATS server.
    let wrong_host = format!("{}.250", address.ip().to_string().rsplit_once('.').unwrap().0);
    let listeners = [("tls", 4224), ("wss", 8443), ("mqtts", 8883), ("tls", 7422)];
    apply(&wrong_host);
    for (_, port) in listeners {
        let listener = std::net::TcpListener::bind((wrong_host.as_str(), port)).unwrap();
        std::thread::spawn(move || listener.incoming().for_each(drop));
    }
    wait_for_failures(&listeners.map(|(scheme, port)| format!("{scheme}://{wrong_host}:{port}")));
}

#[test]
#[ignore = "needs nats-server: make test"]
fn forest_without_nodes_is_not_healthy() {
    let cli = LocalForestCliFixture::new();
    let registry = cli.state.path().join("registry.json");
    fs::write(&registry, r#"{"forests": {"grove": {"status": "active"}}, "nodes": {"grove": []}}"#).unwrap();
    let config = cli.config_path();
    fs::write(&config, format!("registry: {{ type: local, path: {} }}", registry.display())).unwrap();

    let mut document = signed::new_document("grove");
    document.open_key = Some(signed::OPERATOR_KEY.clone());
    signed::write_document(cli.state.path(), &document, &signed::OPERATOR_KEY);

    let (code, doctor) = cli.run(&["doctor", "grove", "--config", &config]);
    assert_eq!(
        (code, doctor["findings"][0]["reason"].as_str()),
        (Some(4), Some("forest_empty")),
        "{doctor:#}"
    );
    let status = cli.raw_command(&["status", "grove", "--config", &config]).output().unwrap();
    assert!(status.stdout.starts_with(b"grove: 1 problem\n0 of 0 nodes up"), "{status:?}");
    let list = cli.raw_command(&["list", "--config", &config]).output().unwrap();
    assert!(String::from_utf8_lossy(&list.stdout).contains("no nodes"), "{list:?}");
}
