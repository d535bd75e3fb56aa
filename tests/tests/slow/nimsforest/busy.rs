//! Stops of a NimsForest whose nim hangs. A command gives up, and every other stop reports the work that it discards.
//!
//! The report lasts for ten minutes, so each cause of it needs a forest of its own.

use std::net::Ipv4Addr;

use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{
    self, NimsforestFixture, NimsforestLoadPublisher, WebhookTransport, engine_log,
};
use forest_tests::wait::{wait_for_value, wait_until};

use super::failover::kill_and_wait_for_restart;
use super::health::wait_for_warning;

/// Starts a single node, and makes its nim `chat` hang.
fn forest_with_a_hung_nim() -> NimsforestFixture {
    let mut forest = NimsforestFixture::new(1);
    shop::write_files(&forest.path("shop"));
    let config = forest.path("shop/forest.yaml");
    let environment = format!("env: {{ FOREST_CONFIG: {}, ANTHROPIC_API_KEY: unused }}", config.display());
    forest.nodes.push(forest.next_node().engine_config(&environment).start());
    forest.wait_until_healthy(2);

    forest.network.in_namespace(1, send_chat_that_hangs);
    wait_until("the nim has taken the chat", || {
        engine_log(&forest.nodes[0]).contains("[Nim:chat] Processing leaf").then_some(())
    });
    forest
}

/// Sends a chat on which the fake's nim hangs to the default webhook port in the caller's network namespace.
pub(super) fn send_chat_that_hangs() {
    let post = || WebhookTransport::Http.post(Ipv4Addr::LOCALHOST.into(), Webhook::chat(1, "HANG"));
    wait_for_value("the chat is accepted", post, Result::is_ok).unwrap();
}

#[test]
#[ignore = "slow: make test-slow"]
fn hung_nim_makes_a_restart_give_up_and_a_shutdown_report_lost_work() {
    if nimsforest::skip_unless_fake() {
        return;
    }
    let mut forest = forest_with_a_hung_nim();
    restart_gives_up_and_leaves_nimsforest_working(&forest);

    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();

    wait_for_warning(&forest.nodes[0], "nimsforest_work_lost", "chat");
}

fn restart_gives_up_and_leaves_nimsforest_working(forest: &NimsforestFixture) {
    let node = &forest.nodes[0];
    let pid = node.engine_pid();

    let output = node.run(&["restart", "--wait", "5s", "--json"]);

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success(), "{output:?}");
    assert!(stdout.contains("nimsforest_busy") && stdout.contains("chat"), "{output:?}");
    let payment = NimsforestLoadPublisher::publish_backlog(&forest.network, 1, 1, true);
    forest.wait_for_tasks(1, &payment.acknowledged);
    assert_eq!(node.engine_pid(), pid);
}

#[test]
#[ignore = "slow: make test-slow"]
fn work_lost_in_a_crash_stays_reported_after_a_restart_of_the_agent() {
    if nimsforest::skip_unless_fake() {
        return;
    }
    let mut forest = forest_with_a_hung_nim();

    kill_and_wait_for_restart(&forest, 1);
    wait_for_warning(&forest.nodes[0], "nimsforest_work_lost", "chat");

    assert_eq!(forest.nodes[0].stop(), Some(0));
    forest.nodes[0].start();
    wait_for_warning(&forest.nodes[0], "nimsforest_work_lost", "chat");
}
