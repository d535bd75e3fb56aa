//! A backlog that does not move is reported, and the remedy ends the report. `stuck_after` shortens the ten minutes, which
//! the unit tests cover on a simulated clock.

use async_nats::jetstream::AckKind;
use forest_core::diagnosis::suggested_command::find_commands;
use forest_tests::application_probe::{ExternalLogin, MqttSession, MqttSubscriber};
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::process::signal;
use forest_tests::wait::{wait_for_value, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;

const ONE_NODE: &str = "name: grove\nprovider: local\nnodes: 1";

/// Runs `doctor` until its only finding has `reason`, and returns that finding.
#[track_caller]
fn wait_for_finding(cli: &LocalForestCliFixture, reason: &str) -> Value {
    let (code, mut output) = wait_for_value(
        &format!("doctor reports only {reason}"),
        || cli.run(&["doctor", "grove"]),
        |(_, output)| output["findings"][0]["reason"] == reason && output["findings"][1].is_null(),
    );
    assert_eq!(code, Some(4));
    output["findings"][0].take()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn stopped_worker_fails_only_doctor_until_it_returns_or_gets_more_time() {
    let cli = LocalForestCliFixture::new();
    let spec = |stuck_after: &str| {
        let worker = format!("{{ ack_wait: 1s, metadata: {{ team: a }}, {stuck_after} }}");
        format!(
            "{ONE_NODE}\nstreams: {{ JOBS: {{ retention: workqueue, consumers: {{ worker: {worker} }} }} }}"
        )
    };
    cli.apply_expecting("applied", &spec("stuck_after: 2s"), &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.publish_numbered("JOBS", 30);
    let job = client.fetch_one("JOBS", "worker");

    wait_for_finding(&cli, "consumer_stuck");
    assert_eq!(cli.run_ok(&["status", "grove"])["status"], "pass");
    let list = || {
        let output = cli.raw_command(&["stream", "list", "grove"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    wait_for_value("the stream's row has the problem", list, |table| {
        table.lines().any(|row| row.starts_with("JOBS") && row.contains("consumer_stuck"))
    });

    wait_until("a job in progress ends the report", || {
        client.run(async |_| job.double_ack_with(AckKind::Progress).await.unwrap());
        (cli.run(&["doctor", "grove"]).0 == Some(0)).then_some(())
    });
    wait_for_finding(&cli, "consumer_stuck");

    cli.apply_expecting("applied", &spec(""), &[]);
    cli.run_ok(&["doctor", "grove"]);
    client.run(async |_| job.double_ack().await.unwrap());
    assert_eq!(client.fetch_one("JOBS", "worker").payload, "1");
}

#[test]
#[ignore = "slow: make test-slow"]
fn only_the_consumer_of_a_clean_mqtt_session_is_to_be_deleted_after_a_crash() {
    let cli = LocalForestCliFixture::new();
    let keys = "clients: { mqtt: true, leafnodes: true }\naccounts: { plant: { users: { app: { unrestricted: true } } } }";
    cli.apply_expecting("applied", &format!("{ONE_NODE}\n{keys}"), &[]);
    let login: ExternalLogin = serde_json::from_value(cli.run_ok(&["user", "show", "grove", "app"])).unwrap();
    let sessions = [MqttSession::Clean, MqttSession::Persistent("recorder")];
    let subscribers = sessions.map(|session| {
        let mut subscriber = MqttSubscriber::connect(&login, 0, session).unwrap();
        subscriber.subscribe("alarms").unwrap();
        subscriber
    });

    let (ingress, _) = cli.processes().into_iter().find(|(_, line)| line.contains("ingress.conf")).unwrap();
    signal(ingress, Signal::KILL);
    wait_until("a new ingress server accepts a message", || login.publish_over_mqtt("alarms", "first").ok());
    drop(subscribers);

    let client = cli.connect_as("app");
    let mut listed = client.request("CONSUMER.LIST.$MQTT_msgs", &json!({}));
    assert_eq!(listed["total"], 2);
    for consumer in listed["consumers"].as_array_mut().unwrap() {
        let mut config = consumer["config"].take();
        config["metadata"]["forest.stuck_after"] = "2s".into();
        config["ack_wait"] = 1_000_000_000.into();
        let subject = format!("CONSUMER.CREATE.$MQTT_msgs.{}", consumer["name"].as_str().unwrap());
        client.request(&subject, &json!({"stream_name": "$MQTT_msgs", "config": config}));
    }

    let finding = wait_for_finding(&cli, "mqtt_consumer_orphaned");
    let command = find_commands(finding["next"].as_str().unwrap())[0].line;
    let orphan = command.strip_prefix("nats --context grove.USER consumer rm '$MQTT_msgs' ").expect(command);
    client.request(&format!("CONSUMER.DELETE.$MQTT_msgs.{orphan}"), &Value::Null);
    cli.run_ok(&["doctor", "grove"]);

    let mut persistent = MqttSubscriber::connect(&login, 0, MqttSession::Persistent("recorder")).unwrap();
    assert_eq!(persistent.receive("alarms").unwrap(), "first");
    let state = || client.request("STREAM.INFO.$MQTT_msgs", &json!({}))["state"].take();
    wait_for_value("nothing holds the message any more", state, |state| state["messages"] == 0);

    let mut clean = MqttSubscriber::connect(&login, 0, MqttSession::Clean).unwrap();
    clean.subscribe("alarms").unwrap();
    login.publish_over_mqtt("alarms", "second").unwrap();
    assert_eq!(clean.receive("alarms").unwrap(), "second");
}
