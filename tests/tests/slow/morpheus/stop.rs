//! A local forest keeps its data across `node stop` and `node start`, and `status` tells a stop from a crash.

use async_nats::jetstream::stream;
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::process::signal;
use forest_tests::wait::wait_for_value;
use rustix::process::Signal;

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::streams::replicated_stream_config;

fn status_text(cli: &LocalForestCliFixture) -> String {
    String::from_utf8(cli.raw_command(&["status", "grove"]).output().unwrap().stdout).unwrap()
}

fn connect(cli: &LocalForestCliFixture) -> BlockingJetStreamTestClient {
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
}

fn create_with_one_message(cli: &LocalForestCliFixture, config: stream::Config) {
    let subject = format!("{}.new", config.name);
    connect(cli).run(async |js| {
        create_stream_with_retry(&js, config).await;
        publish_with_retry(&js, &subject, "order").await;
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn stop_keeps_the_data_and_is_not_reported_as_a_crash() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    stop_keeps_file_streams_and_refuses_to_lose_a_memory_stream(&cli);
    status_shows_a_crash_after_recovery_but_no_planned_stop_or_restart(&cli);
}

fn stop_keeps_file_streams_and_refuses_to_lose_a_memory_stream(cli: &LocalForestCliFixture) {
    create_with_one_message(cli, replicated_stream_config("THREE", 3));
    create_with_one_message(cli, replicated_stream_config("ONE", 1));
    let spec = cli.run_ok(&["export", "grove"]);
    assert!(spec["engine"]["version"].is_string(), "{spec:#}");

    let cache =
        stream::Config { storage: stream::StorageType::Memory, ..replicated_stream_config("CACHE", 3) };
    create_with_one_message(cli, cache);
    let engines = cli.engine_pids();
    let (_, refused) = cli.run(&["node", "stop", "grove"]);
    assert_eq!(refused["error"]["reason"], "data_at_risk", "{refused:#}");
    assert!(refused["error"]["message"].as_str().unwrap().contains("CACHE"), "{refused:#}");
    cli.assert_engines_not_restarted(&engines);
    cli.run_ok(&["node", "stop", "grove", "--accept-data-loss"]);
    assert_eq!(cli.run_ok(&["export", "grove"]), spec);
    assert_eq!(cli.processes(), []);
    assert_eq!(cli.run(&["status", "grove"]).1["stopped"], true);
    cli.run_ok(&["node", "start", "grove", "--timeout", "5m"]);

    connect(cli).run(async |js| {
        for (name, messages) in [("THREE", 1), ("ONE", 1), ("CACHE", 0)] {
            assert_eq!(
                get_stream_with_retry(&js, name).await.cached_info().state.messages,
                messages,
                "{name}"
            );
        }
        publish_with_retry(&js, "CACHE.new", "order").await;
    });
}

fn status_shows_a_crash_after_recovery_but_no_planned_stop_or_restart(cli: &LocalForestCliFixture) {
    cli.run_ok(&["node", "restart", "grove", "grove-node-1"]);
    let engine = cli.run(&["status", "grove"]).1["nodes"][0]["health"]["engine"].take();
    assert!(engine["last_crash"].is_null(), "{engine:#}");

    signal(engine["pid"].as_u64().unwrap().try_into().unwrap(), Signal::KILL);
    wait_for_value(
        "the recovered forest shows the crash",
        || status_text(cli),
        |text| text.starts_with("grove: pass\n") && text.contains("signal 9"),
    );
}
