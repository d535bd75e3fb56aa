//! Forests side by side, and prompts at a terminal.

use async_nats::jetstream::stream;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_until;

use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};

#[test]
#[ignore = "slow: make test-slow"]
fn two_local_forests_run_independently() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    for node in cli.run_ok(&["status", "grove"])["nodes"].as_array().unwrap() {
        let meta_group_size = &node["health"]["checks"]["nats:jetstream"][0]["observedValue"];
        assert_eq!(*meta_group_size, 3, "the meta group should have three members after plant: {node:#}");
    }
    assert_eq!(cli.run_ok(&["status"])["forest_id"], "grove", "the only forest should be the default");
    cli.run_ok(&["plant", "local", "medium", "--name", "wood"]);
    assert_eq!(cli.run(&["status"]).0, Some(2), "with two forests, status should require a name");
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    assert_eq!(cli.wait_for_members("wood"), numbered_node_ids("wood", 1..=3));
    let (code, refused) = cli.run(&["plant", "local", "small", "--name", "grove"]);
    assert_eq!(code, Some(1), "{refused:#}");
    let (code, _) = cli.run(&["status", "grave"]);
    assert_eq!(code, Some(3));
    cli.run_ok(&["teardown", "grove"]);
    assert_eq!(
        cli.wait_for_members("wood"),
        numbered_node_ids("wood", 1..=3),
        "teardown should not affect the other forest"
    );
    cli.run_ok(&["teardown", "wood"]);
    assert_eq!(cli.processes(), []);
}

#[test]
#[ignore = "slow: make test-slow"]
fn grow_and_teardown_ask_for_confirmation_on_a_terminal() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let ip = cli.run_ok(&["status", "grove"])["nodes"][0]["ip"].as_str().unwrap().to_owned();
    let addresses = vec![format!("{ip}:4222").parse().unwrap()];
    BlockingJetStreamTestClient::connect(&addresses).run(|js| async move {
        let name = "orders".to_owned();
        let subjects = vec!["orders.>".to_owned()];
        create_stream_with_retry(&js, stream::Config { name, subjects, ..stream::Config::default() }).await;
    });
    let publisher = BackgroundPublisher::start(addresses, "orders.new");
    for (input, nodes) in [("n", 1), ("y", 2)] {
        wait_until("grow reports high CPU load", || {
            let load = cli.run_ok(&["grow", "grove", "--threshold", "0"]);
            (load["cpu_high"] == true).then_some(())
        });
        // Retry, because there is no prompt if the server was idle during the second that it sampled.
        let args = ["grow", "grove", "--threshold", "0", "--timeout", "5m"];
        let mut grow = wait_until("grow prompts for confirmation", || {
            let mut grow = PtySession::start(&mut cli.raw_command(&args));
            grow.wait_for_text_or_exit("apply this plan? [y/N] ").then_some(grow)
        });
        grow.type_line(input);
        let (status, screen) = grow.wait_with_output();
        assert_eq!(status.code(), Some(0), "{screen}");
        cli.wait_until_healthy("grove", nodes);
    }
    let _ = publisher.stop();

    for (input, code) in [("wood", 2), ("grove", 0)] {
        let mut teardown = PtySession::start(&mut cli.raw_command(&["teardown", "grove"]));
        teardown.wait_for_text("type grove to confirm: ");
        teardown.type_line(input);
        let (status, screen) = teardown.wait_with_output();
        assert_eq!(status.code(), Some(code), "{screen}");
        assert_eq!(screen.contains("not confirmed: nothing was changed"), code == 2, "{screen}");
    }
    assert_eq!(cli.processes(), []);
}
