//! Imports of a large store, and imports that are killed.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use async_nats::jetstream::{Context, consumer, object_store, stream};
use forest_agent::testing::child::Command;
use forest_tests::client::{Client, existing, make};
use forest_tests::nats;
use forest_tests::node::{Node, node};
use forest_tests::running::Running;
use forest_tests::wait::{moment, until, until_value};
use futures::StreamExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::common::chaos::rounds;
use crate::common::cluster::Forest;
use crate::common::schema::check as check_schema;
use crate::common::store_import::{
    SMALL, Standalone, WHOLE, config, contents, done, durable, fill, kept, names, node_with_store_of,
    old_node, refused, take_over, usable, whole,
};
use crate::common::streams::{MESSAGES, compressed};

#[test]
#[ignore = "slow: make test-full"]
fn a_store_of_a_hundred_megabytes_is_carried_into_a_forest_that_others_join() {
    let server = nats::server();
    let mut forest = Forest::new(&server);
    let (mut old, before) = old_node(&forest, WHOLE);
    let files = names(&old.path("jetstream/jetstream/$G/streams"));
    old.start();
    old.until_reason("engine:process", "standalone_store");
    let told = done(&old, &[]);
    assert_eq!((&told["status"], told["left_behind"].as_array().unwrap().len()), (&"taken_over".into(), 0));
    assert!(told["outage_seconds"].as_f64().unwrap() > 0.0, "{told:#}");
    let sizes: HashMap<&str, u64> = told["streams"]
        .as_array()
        .unwrap()
        .iter()
        .map(|stream| (stream["name"].as_str().unwrap(), stream["bytes"].as_u64().unwrap()))
        .collect();
    assert!(sizes.values().sum::<u64>() > 100_000_000, "{sizes:?}");
    whole(&old, &before, WHOLE);
    old.until_pass();
    assert_eq!(told["kept_at"], kept(&old).to_str().unwrap());
    assert_eq!(names(&kept(&old).join("$G/streams")), files, "the old store is there");
    assert!(!old.path("jetstream/take-over").exists(), "the snapshots are gone");
    assert_eq!(done(&old, &[]), told, "asked again, it tells the same");
    forest.nodes.push(old);
    forest.plant();
    forest.until_well();
    assert_eq!(done(&forest.nodes[1], &[])["status"], "nothing_to_do");
    forest.stop();
}

#[test]
#[ignore = "slow: make test-full"]
fn a_take_over_that_is_killed_at_any_moment_goes_on_when_asked_again() {
    rounds("a take-over", (3, 30), |seed, server| {
        let mut random = StdRng::seed_from_u64(seed);
        let forest = Forest::new(server);
        let (mut old, before) = old_node(&forest, SMALL);
        old.start();
        old.until_reason("engine:process", "standalone_store");
        let mut told = Vec::new();
        for _ in 0..random.random_range(1..5) {
            // Reading takes tenths of a second, founding seconds.
            let within = if random.random() { 700 } else { 12_000 };
            let wait = Duration::from_millis(random.random_range(0..within));
            let mut command = old.command(&["take-over"]);
            let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
            moment(wait);
            child.kill().unwrap();
            let output = child.wait_with_output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert_ne!(output.status.code(), Some(1), "only a kill ends it: {said}");
            let ended = output.status;
            let journal = fs::read(old.path("state/take-over.json")).unwrap_or_default();
            let journal: Value = serde_json::from_slice(&journal).unwrap_or_default();
            told.push(format!("killed after {} ms, {} ({ended})", wait.as_millis(), journal["stage"]));
        }
        done(&old, &[]);
        whole(&old, &before, SMALL);
        assert!(kept(&old).join("$G/streams/orders").is_dir());
        old.until_pass();
        assert_eq!(old.stop(), Some(0));
        told.join(", ")
    });
}
