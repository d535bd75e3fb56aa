//! Backups write only what has changed, and each one still restores to exactly what its streams held.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use forest_core::backup::{BackupIdentity, SnapshotFileKind, decrypt_reader};
use forest_core::binary::Sha256;
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::plain_snapshot::restore_plain_snapshot;
use forest_tests::signed;
use forest_tests::wait::{round_count, sleep_before_fault, wait_until};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::{create_consumer, create_stream, read_messages, receive, request, stream_info};
use crate::common::backup::{assert_failure, back_up_until_recopied, flip_bit, read_manifest};
use crate::common::cli_host::{LocalForestCliFixture, kill_matching};
use crate::common::ssh::dir_entry_names;

const SPEC: &str = "name: grove\njetstream: { sync: 2m }";
const EVENTS: &str = "events";
/// A work queue, from which each acknowledgement removes a message.
const JOBS: &str = "jobs";
const CONSUMER: &str = "reader";
/// With this size, a full range has 27 messages.
const MESSAGE_BYTES: usize = 40_000;
const CREATE: [&str; 3] = ["backup", "create", "grove"];

/// What a restore must bring back of a stream.
#[derive(Debug, Clone, PartialEq)]
struct StreamImage {
    messages: Vec<(u64, Sha256)>,
    last_seq: Value,
    /// Number of messages that the consumer has yet to acknowledge.
    unprocessed: u64,
}

struct BackedUpForest {
    client: BlockingJetStreamTestClient,
    cli: LocalForestCliFixture,
    /// The streams at the time of each backup that exists, by its id.
    kept: BTreeMap<String, [StreamImage; 2]>,
}

impl BackedUpForest {
    fn plant() -> Self {
        let cli = LocalForestCliFixture::new();
        cli.apply_expecting("applied", SPEC, &[]);
        let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
        let forest = Self { client, cli, kept: BTreeMap::new() };
        forest.create(EVENTS, 135);
        forest.create(JOBS, 81);
        forest
    }

    fn create(&self, stream: &str, messages: u64) {
        let retention = if stream == JOBS { "workqueue" } else { "limits" };
        create_stream(&self.client, &json!({"name": stream, "retention": retention}));
        create_consumer(
            &self.client,
            stream,
            CONSUMER,
            json!({"ack_wait": Duration::from_hours(1).as_nanos()}),
        );
        self.publish(stream, messages);
    }

    /// Gives the stream other messages with the same sequences.
    fn recreate(&self, stream: &str) {
        let first_seq = self.state(stream, "first_seq");
        let last_seq = self.state(stream, "last_seq");
        self.client.request(&format!("STREAM.DELETE.{stream}"), &Value::Null);
        self.create(stream, last_seq);
        self.purge(stream, first_seq - 1);
    }

    fn state(&self, stream: &str, key: &str) -> u64 {
        stream_info(&self.client, stream)["state"][key].as_u64().unwrap()
    }

    fn publish(&self, stream: &str, count: u64) {
        self.client.run(async |js| {
            for _ in 0..count {
                let payload = format!("{:016x}", rand::random::<u64>()).repeat(MESSAGE_BYTES / 16);
                publish_with_retry(&js, stream, &payload).await;
            }
        });
    }

    /// Removes the messages with the `count` oldest sequences.
    fn purge(&self, stream: &str, count: u64) {
        let seq = (self.state(stream, "first_seq") + count).min(self.state(stream, "last_seq") + 1);
        request(&self.client, &format!("STREAM.PURGE.{stream}"), &json!({"seq": seq}));
    }

    fn delete(&self, stream: &str, seq: u64) {
        request(&self.client, &format!("STREAM.MSG.DELETE.{stream}"), &json!({"seq": seq, "no_erase": true}));
    }

    fn unprocessed(&self, stream: &str) -> u64 {
        let info = self.client.request(&format!("CONSUMER.INFO.{stream}.{CONSUMER}"), &Value::Null);
        info["num_pending"].as_u64().unwrap() + info["num_ack_pending"].as_u64().unwrap()
    }

    fn acknowledge(&self, stream: &str, count: u64) {
        let count = count.min(self.unprocessed(stream));
        let remaining = self.state(stream, "messages") - if stream == JOBS { count } else { 0 };
        self.client.run(async |js| {
            for message in receive(&js, stream, CONSUMER, count.try_into().unwrap()).await {
                message.double_ack().await.unwrap();
            }
        });
        wait_until("the finished jobs are removed", || {
            (self.state(stream, "messages") == remaining).then_some(())
        });
    }

    fn images(&self) -> [StreamImage; 2] {
        [EVENTS, JOBS].map(|stream| StreamImage {
            messages: read_messages(&self.client, stream)
                .iter()
                .map(|(seq, payload)| (*seq, Sha256::digest(payload)))
                .collect(),
            last_seq: stream_info(&self.client, stream)["state"]["last_seq"].take(),
            unprocessed: self.unprocessed(stream),
        })
    }

    /// Updates [`Self::kept`], and returns whether there is a new backup. The streams must not have changed since.
    fn record_backups(&mut self) -> bool {
        let list = self.cli.run_ok(&["backup", "list", "grove"]);
        assert!(list["missing_files"] == json!({}) && list["unreadable"] == json!([]), "{list:#}");
        let backups = list["backups"].as_array().unwrap().iter();
        let mut ids: Vec<_> = backups.map(|backup| backup["id"].as_str().unwrap().to_owned()).collect();
        self.kept.retain(|id, _| ids.contains(id));
        ids.retain(|id| !self.kept.contains_key(id));
        if ids.is_empty() {
            return false;
        }
        let images = self.images();
        self.kept.extend(ids.into_iter().map(|id| (id, images.clone())));
        true
    }

    /// Takes a backup, and returns the first and last sequence of each range that it wrote.
    fn back_up(&self) -> Vec<(u64, u64)> {
        written_ranges(&self.cli.run_ok(&CREATE))
    }

    fn kill_command_after(&self, args: &[&str], delay: Duration) {
        let mut command = self.cli.start(args);
        sleep_before_fault(delay);
        kill_matching(&self.cli, "forest-agent rpc");
        command.kill();
        // morpheus may just have started another.
        kill_matching(&self.cli, "forest-agent rpc");
    }

    /// Lets the node take backups and apply retention, and kills it in whatever it does in the end.
    fn run_schedule(&mut self) {
        self.cli.apply_expecting("applied", &format!("{SPEC}\nbackup: {{ every: 1s, keep: 1 }}"), &[]);
        for _ in 0..2 {
            wait_until("there is a scheduled backup", || self.record_backups().then_some(()));
        }
        self.cli.apply_expecting("applied", SPEC, &[]);
        kill_matching(&self.cli, "--scheduled");
    }

    fn restore(&self, id: &str) {
        self.cli.run_ok(&["backup", "restore", "grove", "--from", id, "--overwrite", "--no-safety-backup"]);
    }

    fn assert_restores(&self, id: &str) {
        self.restore(id);
        assert_eq!(self.images(), self.kept[id], "backup {id}");
    }
}

fn written_ranges(created: &Value) -> Vec<(u64, u64)> {
    let (_, manifest) = read_manifest(created);
    let mut written = Vec::new();
    for stream in &manifest.streams {
        let own = stream.ranges().iter().filter(|range| range.copied_by == manifest.backup.id);
        written.extend(own.map(|range| (range.contents.first_seq, range.contents.last_seq)));
    }
    written
}

/// `FOREST_FIRST_SEED` selects other histories, and `FOREST_ROUNDS` their length.
#[test]
#[ignore = "slow: make test-slow"]
fn every_kept_backup_restores_exactly_after_a_random_history() {
    let seed = std::env::var("FOREST_FIRST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let mut forest = BackedUpForest::plant();
    let started_at = Instant::now();
    forest.back_up();
    let backup_time = started_at.elapsed();
    forest.record_backups();
    for round in 0..round_count(24, 200) {
        for _ in 0..rng.random_range(1..=4) {
            change_a_stream(&forest, &mut rng);
        }
        let old = forest.kept.keys().choose(&mut rng).unwrap().clone();
        let delete_old = ["backup", "delete", "grove", &old];
        let delay = backup_time.mul_f64(rng.random());
        println!("seed {seed}, round {round}");
        match round % 8 {
            0 | 4 => forest.kill_command_after(&CREATE, delay),
            1 | 5 => {
                let backup = forest.cli.start(&CREATE);
                sleep_before_fault(delay);
                forest.cli.run_ok(&delete_old);
                let output = backup.wait_with_output();
                assert!(output.status.success(), "{output:?}");
            }
            2 => {
                forest.back_up();
                forest.kill_command_after(&delete_old, delay / 4);
            }
            3 => forest.run_schedule(),
            6 => println!("wrote {:?}", forest.back_up()),
            _ => forest.assert_restores(&old),
        }
        forest.record_backups();
    }
    for id in forest.kept.keys() {
        forest.assert_restores(id);
    }
}

fn change_a_stream(forest: &BackedUpForest, rng: &mut StdRng) {
    let stream = if rng.random() { EVENTS } else { JOBS };
    let max_count = if rng.random_ratio(1, 4) { 130 } else { 15 };
    let count = rng.random_range(1..=max_count);
    match rng.random_range(0..16) {
        0..6 => forest.publish(stream, count),
        6..10 => forest.purge(stream, count),
        10..13 => forest.acknowledge(stream, count),
        13..15 => {
            if let Some((seq, _)) = read_messages(&forest.client, stream).iter().choose(rng) {
                forest.delete(stream, *seq);
            }
        }
        _ => forest.recreate(stream),
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn backup_writes_only_changed_or_damaged_ranges() {
    let mut forest = BackedUpForest::plant();
    changes_at_the_ends_keep_the_other_ranges(&forest);
    missing_and_replaced_ranges_are_never_restored_and_are_copied_again(&forest);
    joined_files_are_a_snapshot_that_the_server_restores(&forest);

    forest.recreate(EVENTS);
    let created = forest.cli.run_ok(&CREATE);
    assert_eq!(written_ranges(&created).len(), 10);

    let (repository, manifest) = read_manifest(&created);
    let newest = manifest.backup.id.to_string();
    let names = dir_entry_names(repository);
    let older = names.iter().filter_map(|name| name.strip_suffix(".json")).filter(|id| *id != newest);
    forest.cli.run_ok(&["backup", "delete", "grove"].into_iter().chain(older).collect::<Vec<_>>());
    let dirs = fs::read_dir(repository.join("data")).unwrap();
    let files = dirs.flat_map(|dir| fs::read_dir(dir.unwrap().path()).unwrap());
    let remaining: BTreeSet<_> = files.map(|file| file.unwrap().path()).collect();
    assert_eq!(remaining, manifest.files().map(|(path, _)| repository.join(path)).collect());
    forest.record_backups();
    forest.assert_restores(&newest);
    latin_1_subjects_stay_distinct_in_a_short_tail(&forest);
}

fn latin_1_subjects_stay_distinct_in_a_short_tail(forest: &BackedUpForest) {
    create_stream(&forest.client, &json!({"name": "menu", "subjects": ["menu", "menu.*"]}));
    forest.publish("menu", 30);
    forest.cli.run_ok(&CREATE);
    let mut client = TcpStream::connect(forest.cli.addresses("grove", 4222)[0]).unwrap();
    client.write_all(b"CONNECT {}\r\nPUB menu.caf\xe9 0\r\n\r\nPUB menu.caf\xe8 0\r\n\r\n").unwrap();
    wait_until("both messages are stored", || (forest.state("menu", "messages") == 32).then_some(()));
    forest.cli.run_ok(&CREATE);

    forest.cli.run_ok(&["backup", "restore", "grove", "--from", "latest", "--stream", "menu", "--overwrite"]);

    assert_eq!(forest.state("menu", "num_subjects"), 3);
}

fn changes_at_the_ends_keep_the_other_ranges(forest: &BackedUpForest) {
    assert_eq!(forest.back_up().len(), 8);
    forest.acknowledge(EVENTS, 1);
    assert_eq!(forest.back_up(), []);
    forest.acknowledge(JOBS, 30);
    assert_eq!(forest.back_up(), [(31, 54)]);

    // A gap costs one full copy, and no second one when its range is trimmed.
    forest.delete(EVENTS, 20);
    assert_eq!(forest.back_up().len(), 5);
    forest.purge(EVENTS, 5);
    forest.publish(EVENTS, 2);
    assert_eq!(forest.back_up(), [(6, 28), (136, 137)]);
    forest.publish(EVENTS, 2);
    assert_eq!(forest.back_up(), [(136, 139)]);

    // This tail is too long for requests, and comes from a snapshot.
    forest.publish(EVENTS, 120);
    assert_eq!(forest.back_up(), [(136, 162), (163, 189), (190, 216), (217, 243), (244, 259)]);
    forest.client.run(async |js| drop(receive(&js, EVENTS, CONSUMER, 3).await));
    assert_eq!(forest.back_up(), []);
}

fn missing_and_replaced_ranges_are_never_restored_and_are_copied_again(forest: &BackedUpForest) {
    let cli = &forest.cli;
    let before = forest.images();
    let created = cli.run_ok(&CREATE);
    let (repository, manifest) = read_manifest(&created);
    let events = manifest.streams.iter().find(|stream| stream.name == EVENTS).unwrap();
    let [missing, replaced] = [1, 3].map(|index| repository.join(events.ranges()[index].path(EVENTS)));
    let assert_refused = |id: &str| {
        assert_failure(cli.run(&["backup", "verify", "grove", "--from", id]), "backup_corrupt");
        assert_failure(
            cli.run(&["backup", "restore", "grove", "--from", id, "--overwrite"]),
            "backup_corrupt",
        );
    };

    fs::remove_file(&missing).unwrap();
    let id = manifest.backup.id.to_string();
    assert_eq!(cli.run_ok(&["backup", "list", "grove"])["missing_files"][&id], json!([missing]));
    assert_refused(&id);
    assert_failure(
        cli.run(&["backup", "restore", "grove", "--from", &id, "--overwrite", "--dry-run"]),
        "backup_corrupt",
    );
    let is_reported = || cli.run(&["doctor", "grove"]).1["findings"].to_string().contains("backup_corrupt");
    assert!(is_reported());
    assert_eq!(forest.back_up(), [(29, 55)]);
    assert!(!is_reported());

    flip_bit(&replaced);
    assert_refused("latest");
    assert_eq!(written_ranges(&back_up_until_recopied(EVENTS, || cli.run_ok(&CREATE))), [(83, 109)]);
    cli.run_ok(&["backup", "verify", "grove"]);
    assert_eq!(forest.images(), before);
}

/// This follows the guide's recipe for using a backup without morpheus.
fn joined_files_are_a_snapshot_that_the_server_restores(forest: &BackedUpForest) {
    let before = forest.images();
    let created = forest.cli.run_ok(&CREATE);
    let (repository, manifest) = read_manifest(&created);
    let events = manifest.streams.iter().find(|stream| stream.name == EVENTS).unwrap();
    let operator = signed::local_operator_key(&forest.cli.share_dir()).unwrap();
    let keys = [BackupIdentity::of_operator(&operator).unwrap()];
    let decrypt =
        |path: &str| decrypt_reader(&keys, File::open(repository.join(path)).unwrap(), path).unwrap();
    let mut archive = Vec::new();
    for (path, _) in events.archive_files() {
        std::io::copy(&mut decrypt(&path), &mut archive).unwrap();
    }
    let metadata: Value = serde_json::from_reader(decrypt(&events.path(SnapshotFileKind::Metadata))).unwrap();

    forest.client.request(&format!("STREAM.DELETE.{EVENTS}"), &Value::Null);
    forest.client.run(async |js| restore_plain_snapshot(&js, &metadata, archive.as_slice()).await).unwrap();
    wait_until("the stream and its consumer are restored", || (forest.images() == before).then_some(()));
}
