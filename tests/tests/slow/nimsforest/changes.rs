//! A NimsForest cluster shrinks, grows and is upgraded under load without losing an acknowledged message.

use std::fs;
use std::path::Path;

use async_nats::jetstream::stream::Config;
use forest_tests::client::{Client, make, put};
use forest_tests::nimsforest::{Feed, Forest};
use forest_tests::process;
use forest_tests::wait::{until, until_value};
use rustix::process::Signal;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::failover::{HOSTS, active, power_off, until_whole, until_written_down};
use crate::common::schema;

/// Runs `forest-agent` on host `n`. Returns whether it succeeded, and its JSON output.
fn run(forest: &Forest, n: usize, args: &[&str]) -> (bool, Value) {
    let output = forest.nodes[n - 1].run(args);
    let told = serde_json::from_slice(&output.stdout).unwrap_or_default();
    eprintln!("{args:?} on host {n}: {told} {}", String::from_utf8_lossy(&output.stderr));
    (output.status.success(), told)
}

/// `(name, replicas)` of streams that belong to other applications. The servers choose their placement.
const OTHERS: [(&str, usize); 4] = [("A", 1), ("B", 1), ("C", 1), ("D", 3)];

fn make_others(client: &Client) {
    client.run(async |jetstream| {
        for (name, num_replicas) in OTHERS {
            let subjects = vec![format!("{name}.>")];
            let config = Config { name: name.to_owned(), subjects, num_replicas, ..Config::default() };
            make(&jetstream, config).await;
            put(&jetstream, &format!("{name}.1"), "kept").await;
        }
    });
}

/// Returns the total message count of the other applications' streams, or `None` if one is unavailable.
fn kept(client: &Client) -> Option<u64> {
    client.run(async |jetstream| {
        let mut count = 0;
        for (name, _) in OTHERS {
            count += jetstream.get_stream(name).await.ok()?.cached_info().state.messages;
        }
        Some(count)
    })
}

fn until_more(feed: &Feed) {
    let count = feed.count();
    until("more messages are acknowledged", || (feed.count() > count + 20).then_some(()));
}

#[test]
#[ignore = "slow: make test-full"]
fn forest_grows_shrinks_to_one_node_and_grows_again_without_data_loss() {
    let mut forest = Forest::new(5);
    forest.plant();
    let first = active(&forest, &[1]);
    HOSTS[1..].iter().for_each(|_| forest.plant());
    until_whole(&forest, first);
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let (leaves, last) = (others[0], others[1]);
    make_others(&forest.client(last));
    let feed = Feed::start(&forest.lab, last);
    until_more(&feed);

    // A standby node leaves, and its agent re-executes itself during the leave.
    std::thread::scope(|scope| {
        let left = scope.spawn(|| run(&forest, leaves, &["leave", "--json"]));
        let record = forest.path("share/secrets/grove.json");
        until("the leaving node starts to evacuate", || fs::read_to_string(&record).unwrap().contains("\"moving\"").then_some(()));
        forest.nodes[leaves - 1].signal(Signal::HUP);
        let (done, told) = left.join().unwrap();
        assert!(done && told["status"] == "left", "{told:#}");
        schema::check("leave", &told);
    });
    assert_eq!(active(&forest, &[first, last]), first);
    until_more(&feed);

    // The active node leaves. It runs NimsForest and holds all of the data.
    let (done, told) = run(&forest, first, &["leave", "--json"]);
    assert!(done && told["status"] == "left", "{told:#}");
    assert_eq!(active(&forest, &[last]), last);
    until_more(&feed);
    until_value("the other streams have all their messages", || kept(&forest.client(last)), |kept| *kept == Some(4));

    HOSTS[..2].iter().for_each(|_| forest.plant());
    until_whole(&forest, last);
    assert_eq!(active(&forest, &[last, 4, 5]), last);
    forest.nothing_is_lost(last, &feed.stop());
}

/// A server restarts from the assignments in its last snapshot. If it held the only replicas and restarts soon after a
/// scale-up, it would briefly lead those streams again and store new messages at the wrong position.
#[test]
#[ignore = "slow: make test-full"]
fn engine_killed_soon_after_a_scale_up_loses_no_messages() {
    let mut forest = Forest::new(HOSTS.len());
    // Use the default poll interval.
    let plant = |forest: &mut Forest| {
        let node = forest.next().poll_interval("5s").start();
        forest.nodes.push(node);
    };
    plant(&mut forest);
    let first = active(&forest, &[1]);
    HOSTS[1..].iter().for_each(|_| plant(&mut forest));
    until_whole(&forest, first);
    let feed = Feed::start(&forest.lab, HOSTS.into_iter().find(|n| *n != first).unwrap());
    until_written_down(&forest, first);
    until_more(&feed);
    let lives = forest.operational();
    process::signal(forest.nodes[first - 1].engine_pid(), Signal::KILL);
    until("NimsForest is operational again", || (forest.operational() > lives).then_some(()));
    until_more(&feed);
    forest.nothing_is_lost(first, &feed.stop());
}

#[test]
#[ignore = "slow: make test-full"]
fn dead_active_node_is_forgotten_and_replaced_without_data_loss() {
    let mut forest = Forest::new(4);
    HOSTS.iter().for_each(|_| forest.plant());
    let first = active(&forest, &HOSTS);
    until_whole(&forest, first);
    let others: Vec<_> = HOSTS.into_iter().filter(|n| *n != first).collect();
    let feed = Feed::start(&forest.lab, others[0]);
    until_more(&feed);
    power_off(&mut forest, first);
    let now = active(&forest, &others);
    let dead = forest.nodes[first - 1].id.clone();
    let (done, told) = run(&forest, now, &["forget", &dead, "--json"]);
    assert!(done, "{told:#}");
    schema::check("forget", &told);
    let registry = fs::read_to_string(forest.path("share/registry.json")).unwrap();
    let registry: Value = serde_json::from_str(&registry).unwrap();
    let nodes = registry["nodes"]["grove"].as_array().unwrap();
    assert!(nodes.iter().all(|node| node["id"] != *dead), "{registry:#}");
    until_more(&feed);

    forest.plant();
    let hosts = [others[0], others[1], 4];
    let now = active(&forest, &hosts);
    until_whole(&forest, now);
    until_more(&feed);
    forest.nothing_is_lost(now, &feed.stop());
}

pub(super) fn url(path: &Path) -> String {
    format!("file://{}", path.display())
}

pub(super) fn sha256(path: &Path) -> String {
    Sha256::digest(fs::read(path).unwrap()).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Starts the next node, which downloads its NimsForest binary from `binary`.
pub(super) fn plant_by_download(forest: &mut Forest, program: &Path) {
    let engine = forest.path(&format!("engine-{}/forest", forest.nodes.len() + 1));
    fs::create_dir(engine.parent().unwrap()).unwrap();
    let download = format!("download: {{ url: \"{}\", sha256: {} }}", url(program), sha256(program));
    let node = forest.next_by(&engine).given(&download).start();
    forest.nodes.push(node);
}

#[test]
#[ignore = "slow: make test-full"]
fn rolling_upgrade_of_nimsforest_loses_no_messages() {
    let mut forest = Forest::new(HOSTS.len());
    let [old, new] = ["old", "new"].map(|name| forest.program(name, &[("GENERATION", name)]));
    HOSTS.iter().for_each(|_| plant_by_download(&mut forest, &old));
    let first = active(&forest, &HOSTS);
    until_whole(&forest, first);
    let feed = Feed::start(&forest.lab, HOSTS.into_iter().find(|n| *n != first).unwrap());
    until_more(&feed);
    // Upgrade the active node first. NimsForest runs on a node that is not being restarted.
    let order = [first].into_iter().chain(HOSTS.into_iter().filter(|n| *n != first));
    for n in order {
        let (url, sha256) = (url(&new), sha256(&new));
        let (done, told) =
            run(&forest, n, &["upgrade", "--json", "--engine", &url, "--engine-sha256", &sha256]);
        assert!(done, "{told:#}");
        until_whole(&forest, active(&forest, &HOSTS));
        until_more(&feed);
    }
    let now = active(&forest, &HOSTS);
    let environment = format!("/proc/{}/environ", forest.nodes[now - 1].engine_pid());
    let environment = fs::read_to_string(environment).unwrap();
    assert!(environment.contains("GENERATION=new"), "{}", environment.replace('\0', "\n"));
    forest.nothing_is_lost(now, &feed.stop());
}
