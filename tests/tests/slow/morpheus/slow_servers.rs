//! Servers that are slow but at work: copies, starts and reloads that outlast the timeout of a command or of the agent.

use std::fs;
use std::time::{Duration, Instant};

use async_nats::jetstream::stream;
use forest_basics::platform::proc;
use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry, retry,
};
use forest_tests::command::{RunningCommand, run_with_timeout};
use forest_tests::process::signal;
use forest_tests::wait::{sleep_before_fault, wait_until};
use rustix::process::Signal;
use tokio::runtime::Runtime;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::streams::{orders_message_count, replicated_stream_config};

const SLOW_NODE: &str = "grove-node-3";
const MESSAGE_BYTES: usize = 100_000;
const MESSAGE_COUNT: u64 = 3000;
/// At this rate, the messages take twice as long as `TIMEOUT`.
const BYTES_PER_MILLISECOND: u64 = 6000;
const TIMEOUT: &str = "25s";
/// The longest time for which a slow server is stopped at once. It must still answer probes.
const MAX_PAUSE: Duration = Duration::from_millis(700);

#[test]
#[ignore = "slow: make test-slow"]
fn repair_restart_and_replacement_outlast_their_timeout_while_a_replica_is_copied() {
    let cli = LocalForestCliFixture::new();
    // A stream in memory is copied again after each start.
    let client = plant_with_orders(&cli, stream::StorageType::Memory);

    repair_and_restart_slowly(&cli, "% copied");
    assert_orders_flow(&client, MESSAGE_COUNT);

    cli.wait_until_healthy("grove", 3);
    run_slowly(&cli, &["node", "replace", "grove", SLOW_NODE], "grove-node-4", "% copied");
    assert_orders_flow(&client, MESSAGE_COUNT + 1);
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_and_restart_outlast_their_timeout_while_a_store_is_loaded() {
    let cli = LocalForestCliFixture::new();
    let client = plant_with_orders(&cli, stream::StorageType::File);

    repair_and_restart_slowly(&cli, "loading its store");

    assert_orders_flow(&client, MESSAGE_COUNT);
}

#[test]
#[ignore = "slow: make test-slow"]
fn repair_after_a_blackout_waits_for_a_starting_server_and_does_not_call_its_stream_lost() {
    let cli = LocalForestCliFixture::new();
    let stream =
        format!("{{ subjects: ['orders.>'], num_replicas: 1, placement: {{ tags: ['node:{SLOW_NODE}'] }} }}");
    cli.apply_expecting("applied", &format!("name: grove\nnodes: 5\nstreams: {{ orders: {stream} }}"), &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[1..2]);
    client.publish_numbered("orders.new", 3);

    // After the blackout, one server is slow to start, and the first node has lost its store.
    kill_matching(&cli, "grove-node-");
    let mut boot = cli.start(&["node", "start", "grove"]);
    let slow_engine = wait_until("the slow server runs", || find_engine(&cli, SLOW_NODE));
    signal(slow_engine, Signal::STOP);
    wait_until("the other servers have a meta leader", || {
        let status = cli.run(&["status", "grove"]).1;
        [1_usize, 3, 4]
            .iter()
            .all(|index| status["nodes"][index]["health"]["leader"].is_string())
            .then_some(())
    });
    boot.kill();
    kill_matching(&cli, "grove-node-1");
    fs::remove_dir_all(cli.share_dir().join("forests/grove/grove-node-1/data")).unwrap();

    let mut repair =
        RunningCommand::new(cli.raw_command(&["node", "repair", "grove", "--yes"]).args(["--timeout", "5m"]));
    wait_until("the repair waits or ends", || {
        let is_waiting = String::from_utf8_lossy(&repair.stderr_so_far()).contains("its server to start");
        (is_waiting || repair.try_wait().is_some()).then_some(())
    });
    signal(slow_engine, Signal::CONT);

    let output = repair.wait_with_output();
    assert!(output.status.success(), "{output:?}");
    client.publish_numbered("orders.new", 1);
    assert_eq!(orders_message_count(&client), 4);
}

fn plant_with_orders(
    cli: &LocalForestCliFixture,
    storage: stream::StorageType,
) -> BlockingJetStreamTestClient {
    cli.apply_expecting(
        "applied",
        "name: grove\nnodes: 3\njetstream: { sync: 2m, max_memory_store: 1GiB }",
        &[],
    );
    cli.wait_for_members("grove");

    // A server that starts reads all messages within the duplicate window.
    let duplicate_window = Duration::from_hours(1);
    let config = stream::Config { storage, duplicate_window, ..replicated_stream_config("orders", 3) };
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)[..1]);
    client.run(async |jetstream| {
        create_stream_with_retry(&jetstream, config).await;
        // The servers compress what they copy.
        let payload: String = (0..MESSAGE_BYTES).map(|_| rand::random_range('!'..='~')).collect();
        for _ in 0..MESSAGE_COUNT {
            publish_with_retry(&jetstream, "orders.new", &payload).await;
        }
    });
    client
}

fn assert_orders_flow(client: &BlockingJetStreamTestClient, stored: u64) {
    client.run(async |jetstream| publish_with_retry(&jetstream, "orders.new", "next").await);
    assert!(orders_message_count(client) > stored);
}

/// Asserts that a repair and a restart of a slow node succeed, and that both show `progress`.
fn repair_and_restart_slowly(cli: &LocalForestCliFixture, progress: &str) {
    kill_matching(cli, SLOW_NODE);

    run_slowly(cli, &["node", "repair", "grove"], SLOW_NODE, progress);
    run_slowly(cli, &["node", "restart", "grove", SLOW_NODE], SLOW_NODE, progress);
}

/// Asserts that a command succeeds and shows `progress`, although each engine that it starts on `slow_node` is slow.
fn run_slowly(cli: &LocalForestCliFixture, args: &[&str], slow_node: &str, progress: &str) {
    let previous_engine = find_engine(cli, slow_node);
    let mut command = RunningCommand::new(cli.raw_command(args).args(["--yes", "--timeout", TIMEOUT]));
    while command.try_wait().is_none() {
        match find_engine(cli, slow_node) {
            Some(pid) if Some(pid) != previous_engine => throttle_reads(pid, &mut command),
            _ => sleep_before_fault(Duration::from_millis(5)),
        }
    }

    let output = command.wait_with_output();
    let printed = String::from_utf8_lossy(&output.stderr);
    println!("{printed}");
    assert!(output.status.success() && printed.contains(progress), "{args:?}: {output:?}");
}

fn find_engine(cli: &LocalForestCliFixture, node: &str) -> Option<u32> {
    let is_engine =
        |line: &str| line.contains(node) && line.split(' ').any(|arg| arg.ends_with("nats-server.conf"));
    cli.processes().into_iter().find(|(_, line)| is_engine(line)).map(|(pid, _)| pid)
}

/// Gives the process `pid` a slow disk and a slow network, until it or `command` has ended.
fn throttle_reads(pid: u32, command: &mut RunningCommand) {
    let mut counted_bytes = 0;
    let mut resume_at = Instant::now();

    while command.try_wait().is_none()
        && let Ok(bytes) = proc::bytes_read(pid)
    {
        let cost = Duration::from_millis((bytes - counted_bytes) / BYTES_PER_MILLISECOND);
        counted_bytes = bytes;
        resume_at = resume_at.max(Instant::now()) + cost;

        let pause = resume_at.saturating_duration_since(Instant::now());
        if !pause.is_zero() {
            signal(pid, Signal::STOP);
            sleep_before_fault(pause.min(MAX_PAUSE));
            signal(pid, Signal::CONT);
        }
        sleep_before_fault(Duration::from_millis(2));
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn user_is_added_with_one_reload_although_that_checks_many_costly_passwords() {
    const PASSWORD: &str = "slow-password";
    const HASH_WITH_COST_11: &str = "$2a$11$abcdefghijklmnopqrstuumuMZP0/2KFOBUWck8Dj0NtSFisABKHC";

    let cli = LocalForestCliFixture::new();
    let spec = "name: grove\nusers: { shop: { password: '${SHOP_PASSWORD}' } }";
    let planted = run_with_timeout(cli.apply_command(spec, &[]).env("SHOP_PASSWORD", HASH_WITH_COST_11));
    assert!(planted.status.success(), "{planted:?}");

    let login_of = |user: &str| -> ExternalLogin {
        serde_json::from_value(cli.run_ok(&["user", "show", "grove", user])).unwrap()
    };
    let runtime = Runtime::new().unwrap();
    let shop = login_of("shop").with_password(PASSWORD);
    let _clients: Vec<_> = (0..150).map(|_| runtime.block_on(retry("log in", || shop.connect()))).collect();

    let (ingress, _) = cli.processes().into_iter().find(|(_, line)| line.contains("ingress.conf")).unwrap();
    let count_reloads = || {
        let log = fs::read_to_string(format!("/proc/{ingress}/fd/1")).unwrap();
        log.matches("Reloaded server configuration").count()
    };
    let earlier_reloads = count_reloads();

    cli.run_ok(&["user", "add", "grove", "billing"]);

    assert_eq!(count_reloads(), earlier_reloads + 1);
    let billing = login_of("billing");
    for _ in 0..20 {
        runtime.block_on(billing.connect()).unwrap();
    }
}
