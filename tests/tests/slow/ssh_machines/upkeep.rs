//! Notifications and reboots on three machines, the first of which keeps the share.

use std::fs;
use std::time::Instant;

use forest_tests::cloud::cli_host::{run_command, wait_for_output};
use forest_tests::command::RunningCommand;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::webhook::WebhookReceiver;

use crate::common::backup::{add_message, stored_message_count};
use crate::common::built_in_share::connect_to_node;
use crate::common::ssh::{morpheus_command, run_morpheus, run_plant};

const SPEC: &str = "name: grove
notify: { url: '${CHAT}', heartbeat_url: '${HEARTBEAT}' }
streams: { cache: { storage: memory, num_replicas: 1 } }
";

/// Plants a forest with one message in each of the streams `kept` and `cache`. The webhook is on the operator's host.
fn plant() -> (SimulatedSshMachines, WebhookReceiver) {
    let machines = SimulatedSshMachines::without_config(3);
    let webhook = WebhookReceiver::start(machines.network.listen(1, (machines.network.address(1), 0)));
    run_plant(&machines, "plant ssh m1 m2 m3 --name grove --yes").assert_exit_code(0);
    fs::write(machines.path("grove.yaml"), SPEC).unwrap();
    let mut apply = morpheus_command(&machines, "apply -f grove.yaml --yes");
    run_command(apply.env("CHAT", &webhook.url).env("HEARTBEAT", &webhook.heartbeat_url)).assert_exit_code(0);
    let client = connect_to_node(&machines, 1);
    add_message(&client, "kept", 3, "before");
    client.publish_numbered("cache", 1);
    wait_for_heartbeat(&webhook);
    (machines, webhook)
}

fn wait_for_heartbeat(webhook: &WebhookReceiver) {
    let earlier = webhook.state().heartbeats;
    wait_until("a heartbeat arrives", || (webhook.state().heartbeats > earlier).then_some(()));
}

/// Silences `nodes` until `problem` is reported, and asserts that there is only one further message, at the recovery.
fn assert_reported_once(
    machines: &SimulatedSshMachines,
    webhook: &WebhookReceiver,
    nodes: &[usize],
    problem: &str,
) {
    let expected = ["firing", "resolved"].map(|status| format!("{status} {problem}"));

    nodes.iter().for_each(|n| machines.network.silence(n + 1).unwrap());
    let silenced_at = Instant::now();
    wait_for_value("the problem is reported", || webhook.summary(), |messages| !messages.is_empty());
    println!("after {:.0?}: {:#}", silenced_at.elapsed(), webhook.state().messages[0]);
    let heartbeats = webhook.state().heartbeats;
    // The outage outlasts the heartbeat's interval, and the grace periods of all its consequences.
    run_morpheus(machines, "status grove --wait 60s").assert_exit_code(4);
    match problem {
        "quorum_lost" => assert_eq!(webhook.state().heartbeats, heartbeats),
        _ => wait_for_heartbeat(webhook),
    }

    nodes.iter().for_each(|n| machines.network.reconnect(n + 1).unwrap());
    run_morpheus(machines, "status grove --wait").assert_exit_code(0);
    wait_for_value(
        "the recovery is reported",
        || webhook.summary(),
        |messages| messages.contains(&expected[1]),
    );
    wait_for_heartbeat(webhook);
    assert_eq!(webhook.summary(), expected, "{:#?}", webhook.state().messages);
    connect_to_node(machines, nodes[0]).publish_numbered("kept.new", 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn silent_sender_is_reported_once_without_the_share_although_the_webhook_fails_at_first() {
    let (machines, webhook) = plant();
    webhook.state().refusals = 1;
    assert_reported_once(&machines, &webhook, &[1], "node_down/grove-node-1");
}

#[test]
#[ignore = "slow: make test-slow"]
fn two_silent_nodes_are_reported_once_without_a_meta_leader_and_a_broken_link_does_not_flap() {
    let (machines, webhook) = plant();
    assert_reported_once(&machines, &webhook, &[1, 2], "quorum_lost");

    webhook.state().messages.clear();
    broken_link_between_two_senders_is_no_dead_node_and_does_not_flap(&machines, &webhook);
}

fn broken_link_between_two_senders_is_no_dead_node_and_does_not_flap(
    machines: &SimulatedSshMachines,
    webhook: &WebhookReceiver,
) {
    let rules = format!(
        "add table inet cut; add chain inet cut in {{ type filter hook input priority 0; }}; \
         add rule inet cut in ip6 saddr {} drop",
        machines.network.address(3)
    );
    machines.network.run(2, &["nft", &rules]).unwrap();
    wait_for_value("the problem is reported", || webhook.summary(), |messages| !messages.is_empty());
    run_morpheus(machines, "status grove --wait 45s").assert_exit_code(4);
    let sent = webhook.summary();
    assert!(sent.iter().all(|text| text.starts_with("firing") && !text.contains("node_down")), "{sent:?}");

    machines.network.run(2, &["nft", "delete table inet cut"]).unwrap();
    let is_resolved = |messages: &Vec<String>| {
        sent.iter().all(|text| messages.contains(&text.replace("firing", "resolved")))
    };
    wait_for_value("the recovery is reported", || webhook.summary(), is_resolved);
    connect_to_node(machines, 1).publish_numbered("kept.new", 1);
}

/// Waits until a machine has shut down for a reboot, and returns its number.
fn await_shutdown(machines: &mut SimulatedSshMachines, command: &mut RunningCommand) -> usize {
    let down = wait_until("a machine has shut down", || {
        assert!(command.try_wait().is_none(), "{}", String::from_utf8_lossy(&command.stdout_so_far()));
        Some(machines.awaiting_reboot()).filter(|down| !down.is_empty())
    });
    assert_eq!(down.len(), 1);
    machines.kill(down[0]);
    down[0]
}

#[test]
#[ignore = "slow: make test-slow"]
fn reboots_keep_memory_streams_and_reach_each_selected_machine_once_despite_a_kill() {
    let (mut machines, webhook) = plant();
    let if_required = "node restart grove --reboot --if-required --yes --json";
    assert_eq!(run_morpheus(&machines, if_required).json()["result"], "unchanged");

    let mut all =
        RunningCommand::new(&mut morpheus_command(&machines, "node restart grove --reboot --yes --json"));
    let mut rebooted = [0; 3].map(|_| {
        let n = await_shutdown(&mut machines, &mut all);
        machines.power_on(n);
        n
    });
    wait_for_output(all).assert_exit_code(0);
    rebooted.sort_unstable();
    assert_eq!(rebooted, [1, 2, 3]);
    assert_eq!(webhook.summary(), [""; 0]);

    (2..=3).for_each(|n| fs::write(machines.disk_path(n, "run/reboot-required"), "").unwrap());
    let notes = || run_morpheus(&machines, "doctor grove --json").json()["notes"].to_string();
    wait_for_value("doctor notes the reboots", notes, |text| {
        ["--reboot", "grove-node-2", "grove-node-3"].iter().all(|part| text.contains(part))
    });
    let mut killed = RunningCommand::new(&mut morpheus_command(&machines, if_required));
    let first = await_shutdown(&mut machines, &mut killed);
    killed.kill();
    machines.power_on(first);
    connect_to_node(&machines, first).publish_numbered("kept.new", 1);
    let mut resumed = RunningCommand::new(&mut morpheus_command(&machines, if_required));
    let second = await_shutdown(&mut machines, &mut resumed);
    machines.power_on(second);
    wait_for_output(resumed).assert_exit_code(0);

    assert_eq!([first.min(second), first.max(second)], [2, 3]);
    run_morpheus(&machines, "status grove --wait").assert_exit_code(0);
    let client = connect_to_node(&machines, 1);
    client.publish_numbered("cache", 1);
    assert_eq!(["kept", "cache"].map(|stream| stored_message_count(&client, stream)), [2, 2]);
}
