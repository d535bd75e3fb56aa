//! Failover and switchover of NimsForest among three nodes, including the loss of its process, host or network.

use std::time::{Duration, Instant};

use forest_agent::testing::nimsforest::claim::ledger::STREAM;
use forest_tests::client::put;
use forest_tests::nimsforest::{Feed, Forest};
use forest_tests::process;
use forest_tests::wait::{until, until_value};
use rustix::process::Signal;
use serde_json::Value;

use super::failover::{HOSTS, active, power_off, three, until_whole};
use crate::common::schema;

/// Time after which a leader lease that was not renewed passes to another node.
const UNRENEWED: Duration = Duration::from_secs(15);

#[track_caller]
fn until_stands_by(forest: &Forest, n: usize) {
    until_value("the node is a standby", || forest.nodes[n - 1].health(), |health| health["role"] == "standby");
}

#[test]
#[ignore = "slow: make test-full"]
fn standby_replaces_a_dead_active_node_which_returns_as_standby() {
    let (mut forest, first) = three();
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let feed = Feed::start(&forest.lab, others[0]);
    until("messages are acknowledged", || (feed.count() > 50).then_some(()));

    // If only the process is killed, NimsForest restarts on the same node unless the lease expires first.
    let pid = forest.nodes[first - 1].engine_pid();
    let begun = Instant::now();
    process::signal(pid, Signal::KILL);
    until("the node runs a new engine process", || (forest.nodes[first - 1].engine_pid() != pid).then_some(()));
    let (now, took) = (active(&forest, &HOSTS), begun.elapsed());
    eprintln!("recovered on host {now} after {took:?}");
    assert!(now == first || took >= UNRENEWED, "failed over from host {first} to {now} after only {took:?}");
    let first = now;
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    until_whole(&forest, first);

    let begun = Instant::now();
    power_off(&mut forest, first);
    let second = active(&forest, &others);
    eprintln!("failed over after {:?}", begun.elapsed());

    forest.lab.connect(first).unwrap();
    forest.nodes[first - 1].start();
    until_whole(&forest, second);
    until_stands_by(&forest, first);
    // A restarted agent on the founder must not take NimsForest back from the active node.
    let begins = || forest.nodes[first - 1].log().matches("took over from the agent before").count();
    let before = begins();
    forest.nodes[first - 1].signal(Signal::HUP);
    until("the agent has reloaded", || (begins() > before).then_some(()));
    until_stands_by(&forest, first);
    assert_eq!(active(&forest, &HOSTS), second);
    forest.nothing_is_lost(second, &feed.stop());
}

/// The network is restored after the failover in one round, and before it in the other.
#[test]
#[ignore = "slow: make test-full"]
fn partitioned_node_stops_nimsforest_before_another_node_starts_it() {
    let (forest, mut first) = three();
    for heals_late in [true, false] {
        let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
        let feed = Feed::start(&forest.lab, others[0]);
        until("messages are acknowledged", || (feed.count() > 50).then_some(()));
        let (pid, begun) = (forest.nodes[first - 1].engine_pid(), Instant::now());
        forest.lab.cut(first).unwrap();
        if heals_late {
            active(&forest, &others);
            eprintln!("failed over after {:?}", begun.elapsed());
        }
        until("the partitioned node has stopped NimsForest", || (!process::runs(pid)).then_some(()));
        forest.lab.connect(first).unwrap();
        let now = active(&forest, &HOSTS);
        eprintln!("partition (heals late: {heals_late}): recovered after {:?}", begun.elapsed());
        until_whole(&forest, now);
        HOSTS.into_iter().filter(|n| *n != now).for_each(|n| until_stands_by(&forest, n));
        assert_eq!(active(&forest, &HOSTS), now);
        forest.nothing_is_lost(now, &feed.stop());
        first = now;
    }
}

#[test]
#[ignore = "slow: make test-full"]
fn promote_and_restart_move_nimsforest_without_data_loss() {
    let (forest, first) = three();
    let others: Vec<_> = (1..=3).filter(|n| *n != first).collect();
    let feed = Feed::start(&forest.lab, others[1]);
    until("messages are acknowledged", || (feed.count() > 50).then_some(()));
    let run = |n: usize, args: &[&str]| {
        let output = forest.nodes[n - 1].run(args);
        let told: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.success(), told, String::from_utf8_lossy(&output.stderr).into_owned())
    };
    for to in [others[0], first] {
        let lives = forest.operational();
        let (done, told, said) = run(to, &["promote", "--json"]);
        assert!(done, "{told} {said}");
        schema::check("promote", &told);
        assert!(forest.operational() > lives, "the command should wait until NimsForest is operational");
        assert_eq!(active(&forest, &HOSTS), to);
        eprintln!("switched over in {} s", told["seconds"]);
        until_whole(&forest, to);
    }
    let (done, told, _) = run(first, &["promote", "--json"]);
    assert!(done && told["seconds"].is_null(), "promoting the active node should do nothing: {told}");

    // Retry, because NimsForest restarts on the same node if no other node takes over in time.
    let moved = (0..3).find_map(|_| {
        until_whole(&forest, first);
        let pid = forest.nodes[first - 1].engine_pid();
        let (done, _, said) = run(first, &["restart"]);
        assert!(done && forest.nodes[first - 1].engine_pid() != pid, "{said}");
        Some(active(&forest, &HOSTS)).filter(|now| *now != first)
    });
    let now = moved.expect("restart should switch over to another node");
    // Simulate a promote request whose sender was killed. It must be withdrawn so that it cannot take effect later.
    let wished = forest.client(now);
    wished.run(async |jetstream| put(&jetstream, &format!("{STREAM}.wish"), "grove-node-9").await);
    until("the promote request is cleared", || {
        wished.run(async |jetstream| {
            let stream = jetstream.get_stream_no_info(STREAM).await.ok()?;
            let last = stream.get_last_raw_message_by_subject(&format!("{STREAM}.wish")).await.ok()?;
            last.payload.is_empty().then_some(())
        })
    });
    forest.nothing_is_lost(now, &feed.stop());
}
