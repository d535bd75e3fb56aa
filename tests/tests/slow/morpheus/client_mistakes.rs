//! Applications that fail on a forest that works. `doctor` must report each as one problem, whose remedy cures it.

use std::fs;

use async_nats::jetstream::{self, AckKind};
use forest_core::diagnosis::suggested_command::find_commands;
use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::process::signal;
use forest_tests::wait::wait_for_value;
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::common::cli_host::LocalForestCliFixture;

fn spec(max_connections: usize) -> String {
    format!(
        "name: grove
nodes: 3
server: {{ max_connections: {max_connections} }}
users: {{ shop: {{ publish: ['orders.>'] }} }}
streams:
  ORDERS: {{ subjects: ['orders.>'] }}
  MAIL:
    subjects: ['mail.>']
    retention: workqueue
    consumers:
      smtp: {{ filter_subjects: [mail.smtp], max_deliver: 1, ack_wait: 1h }}
      sms: {{ filter_subjects: [mail.sms], max_deliver: 1, ack_wait: 1h }}
"
    )
}

#[test]
#[ignore = "slow: make test-slow"]
fn connection_limit_default_inbox_and_failed_jobs_are_each_one_problem_with_a_remedy_that_works() {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", &spec(50), &[]);

    raising_the_limit_in_effect_admits_another_client(&cli);
    default_inbox_is_reported_with_the_prefix_to_set(&cli);
    failed_jobs_of_filtered_consumers_are_replayed(&cli);
}

/// Waits until `doctor` has one finding, which has this `reason`, and returns its message and its next step.
#[track_caller]
fn wait_for_only_finding(cli: &LocalForestCliFixture, reason: &str) -> [String; 2] {
    let findings = wait_for_value(
        &format!("doctor finds only {reason}"),
        || cli.run(&["doctor", "grove"]).1["findings"].take(),
        |findings| findings[0]["reason"] == reason && findings[1].is_null(),
    );
    ["message", "next"].map(|key| findings[0][key].as_str().unwrap().to_owned())
}

/// Returns the login of `shop` at the first node only, with `inbox_prefix`.
fn shop_login(cli: &LocalForestCliFixture, inbox_prefix: &str) -> ExternalLogin {
    let mut login = cli.run_ok(&["user", "show", "grove", "shop"]);
    login["servers"] = login["servers"].as_str().unwrap().split(',').next().into();
    login["inbox_prefix"] = inbox_prefix.into();
    serde_json::from_value(login).unwrap()
}

fn raising_the_limit_in_effect_admits_another_client(cli: &LocalForestCliFixture) {
    let login = shop_login(cli, "_INBOX_shop");
    let runtime = Runtime::new().unwrap();
    let mut clients = Vec::new();
    let mut connect_up_to = |count: usize| {
        while clients.len() < count {
            clients.push(runtime.block_on(retry("log in", || login.connect())));
        }
        assert!(runtime.block_on(login.connect()).is_err());
    };

    connect_up_to(50);
    let [_, next] = wait_for_only_finding(cli, "limit_reached");
    assert!(next.starts_with("raise server.max_connections in the spec"), "{next}");
    cli.apply_expecting("applied", &spec(55), &[]);
    connect_up_to(55);

    let agent_yaml = cli.share_dir().join("forests/grove/grove-node-1/agent.yaml");
    let original = fs::read_to_string(&agent_yaml).unwrap();
    let set_own_limit = |limit: usize| {
        fs::write(&agent_yaml, format!("{original}\nserver: {{ max_connections: {limit} }}\n")).unwrap();
        let agent = cli.processes().into_iter().find(|(_, line)| line.contains("grove-node-1/agent.yaml"));
        signal(agent.unwrap().0, Signal::HUP);
    };
    set_own_limit(60);
    connect_up_to(60);
    let [_, next] = wait_for_only_finding(cli, "limit_reached");
    assert!(next.starts_with("raise server.max_connections in agent.yaml on grove-node-1"), "{next}");
    set_own_limit(100);

    BlockingJetStreamTestClient::connect_as(&login).publish_numbered("orders.new", 1);
    cli.wait_until_doctor_is_clean();
}

fn default_inbox_is_reported_with_the_prefix_to_set(cli: &LocalForestCliFixture) {
    let mistaken = BlockingJetStreamTestClient::connect_as(&shop_login(cli, "_INBOX"));
    let publish = async |js: jetstream::Context| js.publish("orders.new", "x".into()).await?.await;
    assert!(mistaken.run(publish).is_err());

    let [message, next] = wait_for_only_finding(cli, "inbox_denied");
    assert!(message.contains("user shop"), "{message}");
    assert_eq!(cli.run_ok(&["status", "grove"])["status"], "pass");

    drop(mistaken);
    let prefix = next.split([' ', ';']).find(|word| word.starts_with("_INBOX")).unwrap();
    BlockingJetStreamTestClient::connect_as(&shop_login(cli, prefix)).publish_numbered("orders.new", 1);
    cli.wait_until_doctor_is_clean();
}

fn failed_jobs_of_filtered_consumers_are_replayed(cli: &LocalForestCliFixture) {
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    let answer_next_job = |consumer: &str, answer: AckKind| {
        let job = client.fetch_one("MAIL", consumer);
        client.run(async |_| job.double_ack_with(answer).await.unwrap());
        job.info().unwrap().stream_sequence
    };

    // No consumer selects the first message. The sequences 2, 3 and 5 fail.
    client.publish_numbered("mail.fax", 1);
    for (consumer, subject, failures) in [("smtp", "mail.smtp", 2), ("sms", "mail.sms", 1)] {
        client.publish_numbered(subject, failures + 1);
        for _ in 0..failures {
            answer_next_job(consumer, AckKind::Nak(None));
        }
        answer_next_job(consumer, AckKind::Ack);
    }

    let [_, next] = wait_for_value(
        "doctor counts the jobs",
        || wait_for_only_finding(cli, "jobs_failed"),
        |[message, _]| message.contains("3 jobs"),
    );
    let commands = find_commands(&next);
    let run = |index: usize| cli.run_ok(&Vec::from_iter(commands[index].line.split(' ').skip(1)));
    assert_eq!(run(0)["messages"][0]["sequence"], 2, "{next}");

    run(1);
    for (consumer, seq) in [("smtp", 2), ("smtp", 3), ("sms", 5)] {
        assert_eq!(answer_next_job(consumer, AckKind::Ack), seq);
    }

    cli.wait_until_doctor_is_clean();
    assert_eq!(client.request("STREAM.INFO.MAIL", &Value::Null)["state"]["messages"], 1);
}
