//! Upgrades and shrinks a local forest while it serves clients.

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient};
use forest_tests::error::error_text;
use forest_tests::{http, nats, signed};

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, numbered_node_ids};
use crate::common::incompatible::assert_explains_unsupported;
use crate::common::schema;
use crate::common::streams::{MESSAGE_COUNT, create_compressed_orders, orders_message_count};
use crate::common::streams::{assert_none_lost, create_orders_stream};

#[test]
#[ignore = "slow: make test-slow"]
fn upgrades_and_a_killed_shrink_lose_nothing_and_refused_upgrades_change_nothing() {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = nats::oldest_supported();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    create_orders_stream(&client);

    upgrade_changes_nothing_if_the_new_agent_cannot_read_the_state(&cli);
    upgrade_that_skips_a_release_names_that_release(&cli);
    let installed = upgrade_reports_a_server_that_crashes_once(&cli, &nats::previous());

    // The broken engine reports the version of this one, and must not count as a downgrade.
    cli.engine = nats::previous();
    rolling_upgrade_under_load_has_at_most_one_server_down(&cli, &client, &installed);

    client.request("STREAM.DELETE.orders", &serde_json::Value::Null);
    downgrade_is_refused_without_changes(&cli, &client);

    client.request("STREAM.DELETE.orders", &serde_json::Value::Null);
    shrink_loses_no_messages_even_if_it_is_killed_and_rerun(&cli, &client);
}

fn shrink_loses_no_messages_even_if_it_is_killed_and_rerun(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let clients = cli.addresses("grove", 4222);
    create_orders_stream(client);
    let (code, result) = cli.run(&["shrink", "grove", "grove-node-9"]);
    assert_eq!((code, &result["error"]["reason"]), (Some(3), &"node_unknown".into()), "{result:#}");
    let (code, result) = cli.run(&["shrink", "grove", "grove-node-1", "grove-node-2", "grove-node-3"]);
    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"leave_last_node".into()), "{result:#}");
    let publisher = BackgroundPublisher::start(clients, "orders.new");
    let result = cli.kill_and_rerun(&["shrink", "grove", "grove-node-1"], Duration::from_secs(3));
    assert_eq!(result["nodes"][0]["status"], "removed", "{result:#}");
    cli.wait_until_healthy("grove", 2);
    let published = publisher.stop();
    assert_none_lost(client, &published.acknowledged);
    // Removing a dead node requires force.
    kill_matching(cli, "/grove-node-2/");
    let (code, result) = cli.run(&["shrink", "grove", "grove-node-2"]);
    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"agent_unreachable".into()), "{result:#}");
}

fn rolling_upgrade_under_load_has_at_most_one_server_down(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
    old: &Path,
) {
    let new = nats::server();
    cli.wait_for_members("grove");
    let before = cli.engine_versions("grove");
    let clients = cli.addresses("grove", 4222);
    let publisher = BackgroundPublisher::start(clients, "orders.new");
    let watcher = MaxServersDownRecorder::start(cli.addresses("grove", 8222));
    // With a binary that cannot start, the first node is rolled back and the others are not touched.
    let (_, result) = cli.run(&["upgrade", "grove", "--engine-binary", &cli.write_broken_engine()]);
    assert!(result["error"]["message"].to_string().contains("was rolled back on all nodes"), "{result:#}");
    assert_eq!(result["nodes"].as_array().unwrap().len(), 1, "{result:#}");
    assert_eq!(
        cli.run_ok(&["upgrade", "grove", "--engine-binary", old.to_str().unwrap()])["result"],
        "unchanged"
    );
    assert_eq!(cli.engine_versions("grove"), before);

    let result =
        cli.run_ok(&["upgrade", "grove", "--engine-binary", new.to_str().unwrap(), "--timeout", "120"]);
    assert_eq!(result["nodes"].as_array().unwrap().len(), 3, "{result:#}");
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    schema::assert_matches_schema("change", &result);
    let versions = format!("{} → {}", nats::PREVIOUS_VERSION, nats::NEWEST_VERSION);
    assert_eq!(result["changes"][0]["detail"], versions, "{result:#}");
    assert_eq!(result["data_safety"]["regressions"], serde_json::json!([]), "{result:#}");
    let after = cli.engine_versions("grove");
    assert_eq!(after, [nats::NEWEST_VERSION; 3]);
    assert_ne!(after[0], before[0]);

    let pids = cli.engine_pids();
    let agent = cli.state.path().join("another-agent");
    // Append a byte to change the digest.
    let bytes = [std::fs::read(forest_tests::node::agent_binary()).unwrap(), vec![0]].concat();
    let content = agent.with_extension("content");
    std::fs::write(&content, &bytes).unwrap();
    forest_tests::executables::copy_executable(&content, &agent);
    cli.run_ok(&["upgrade", "grove", "--agent-binary", agent.to_str().unwrap()]);
    assert_eq!(cli.engine_pids(), pids, "upgrading the agent restarted an engine");
    let runs_new_agent = |(pid, _): &(u32, String)| {
        std::fs::metadata(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe.len() == bytes.len() as u64)
    };
    assert_eq!(cli.processes().iter().filter(|process| runs_new_agent(process)).count(), 3);

    let published = publisher.stop();
    let max_down = watcher.stop();
    assert_none_lost(client, &published.acknowledged);
    println!(
        "{before:?} to {after:?}: {} acknowledged, longest gap {:.1?}, at most {max_down} servers down",
        published.acknowledged.len(),
        published.longest_gap
    );
    assert!(max_down <= 1, "{max_down} servers were down at once");
}

fn upgrade_that_skips_a_release_names_that_release(cli: &LocalForestCliFixture) {
    let new = nats::server();
    let (_, skipping) = cli.run(&["upgrade", "grove", "--engine-binary", new.to_str().unwrap()]);
    let advice = "`morpheus upgrade grove --engine-version 2.14.11`";
    assert!(error_text(&skipping["error"]).contains(advice), "{skipping:#}");
}

fn downgrade_is_refused_without_changes(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    let old = nats::oldest_supported();
    create_compressed_orders(client, 3);
    let before = cli.processes();
    let (code, result) = cli.run(&["upgrade", "grove", "--engine-binary", old.to_str().unwrap()]);
    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"engine_downgrade".into()), "{result:#}");
    let message = result["error"]["message"].as_str().unwrap();
    assert!(
        message.contains(nats::NEWEST_VERSION) && message.contains(nats::OLDEST_SUPPORTED_VERSION),
        "{message}"
    );
    let unsupported = cli.state.path().join("unsupported-server");
    nats::write_unsupported(&unsupported);
    let (code, result) =
        cli.run(&["upgrade", "grove", "--engine-binary", unsupported.to_str().unwrap(), "--downgrade"]);
    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"engine_unsupported".into()), "{result:#}");
    assert_explains_unsupported(&error_text(&result["error"]).into());
    assert_eq!(cli.processes(), before, "a refused upgrade restarted processes");
    assert_eq!(orders_message_count(client), MESSAGE_COUNT);
}

/// Upgrades to a script that runs `server`, except that its first start in the forest exits as after a panic.
/// Returns the script.
fn upgrade_reports_a_server_that_crashes_once(cli: &LocalForestCliFixture, server: &Path) -> PathBuf {
    let script = cli.state.path().join("crashing-server");
    let marker = cli.state.path().join("has-crashed");
    let text = format!(
        "#!/bin/sh\ncase \" $* \" in *' -t '* | *' -v '* | *--version*) ;; *) mkdir {} && exit 2 ;; esac\nexec {} \"$@\"\n",
        marker.display(),
        server.display()
    );
    forest_tests::executables::write_script(&script, &text);

    let result =
        cli.run_ok(&["upgrade", "grove", "--engine-binary", script.to_str().unwrap(), "--timeout", "120"]);

    let [crash] = result["crashes"].as_array().unwrap().as_slice() else { panic!("{result:#}") };
    assert_eq!((&crash["server"], &crash["exit"]["code"]), (&"engine".into(), &2.into()), "{result:#}");
    script
}

fn upgrade_changes_nothing_if_the_new_agent_cannot_read_the_state(cli: &LocalForestCliFixture) {
    let local = cli.state.path().join("morpheus/local");
    let installed_agent = || local.join("forests/grove/grove-node-1/forest-agent").metadata().unwrap().ino();
    let document = signed::read_document(&local, "grove");
    let before = installed_agent();
    let incompatible = cli.state.path().join("incompatible-agent");
    crate::common::incompatible::write_incompatible_agent(&incompatible);

    let (code, result) = cli.run(&["upgrade", "grove", "--agent-binary", incompatible.to_str().unwrap()]);

    assert_eq!((code, &result["error"]["reason"]), (Some(1), &"state_format".into()), "{result:#}");
    assert_eq!(installed_agent(), before);
    assert_eq!(signed::read_document(&local, "grove"), document);
    cli.wait_until_healthy("grove", 3);
}

/// Records the maximum number of servers that are down at the same time.
struct MaxServersDownRecorder {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<usize>,
}

impl MaxServersDownRecorder {
    fn start(monitor: Vec<SocketAddr>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut max_down = 0;
            while !stopped.load(Ordering::Relaxed) {
                let down = monitor.iter().filter(|monitor| http::get(**monitor, "/varz").is_err()).count();
                max_down = max_down.max(down);
                forest_tests::wait::sleep_poll_interval();
            }
            max_down
        });
        Self { stop, thread }
    }

    fn stop(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}
