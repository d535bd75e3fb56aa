//! Backups write only what has changed, and each one still restores to exactly what its streams held.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use async_nats::jetstream::AckKind;
use forest_basics::binary::Sha256;
use forest_core::backup::{BackupIdentity, SnapshotFileKind, decrypt_reader};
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
/// A stream with one message for each subject, like a KV bucket. A key is named after its first sequence.
const KEYS: &str = "keys";
const STREAMS: [&str; 3] = [EVENTS, JOBS, KEYS];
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
    kept: BTreeMap<String, [StreamImage; 3]>,
}

impl BackedUpForest {
    fn plant() -> Self {
        let cli = LocalForestCliFixture::new();
        cli.apply_expecting("applied", SPEC, &[]);
        let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
        let forest = Self { client, cli, kept: BTreeMap::new() };
        forest.create(EVENTS, 135);
        forest.create(JOBS, 81);
        forest.create(KEYS, 108);
        forest
    }

    fn create(&self, stream: &str, messages: u64) {
        let config = match stream {
            JOBS => json!({"name": JOBS, "retention": "workqueue"}),
            KEYS => json!({"name": KEYS, "subjects": ["keys.*"], "max_msgs_per_subject": 1}),
            _ => json!({"name": stream}),
        };
        create_stream(&self.client, &config);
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
        let last_seq = self.state(stream, "last_seq");
        for seq in last_seq + 1..=last_seq + count {
            match stream {
                KEYS => self.put(seq),
                _ => self.publish_to(stream),
            }
        }
    }

    fn put(&self, key: u64) {
        self.publish_to(&format!("{KEYS}.{key}"));
    }

    fn publish_to(&self, subject: &str) {
        let payload = format!("{:016x}", rand::random::<u64>()).repeat(MESSAGE_BYTES / 16);
        self.client.run(async |js| publish_with_retry(&js, subject, &payload).await);
    }

    /// Runs `work`, and then undoes what it did to the files of [`KEYS`], as a power cut before their next sync would.
    fn lose_in_power_cut(&mut self, work: impl FnOnce(&mut Self)) {
        let store = self.cli.share_dir().join("forests/grove/grove-node-1/data/jetstream");
        let mut dirs =
            fs::read_dir(store).unwrap().map(|account| account.unwrap().path().join("streams").join(KEYS));
        let dir = dirs.find(|dir| dir.is_dir()).unwrap();
        let synced = self.cli.state.path().join("synced");
        self.while_stopped(|| {
            assert!(Command::new("cp").arg("-a").arg(&dir).arg(&synced).status().unwrap().success());
        });

        work(self);

        self.while_stopped(|| {
            fs::remove_dir_all(&dir).unwrap();
            fs::rename(&synced, &dir).unwrap();
        });
    }

    fn while_stopped(&mut self, work: impl FnOnce()) {
        self.cli.run_ok(&["node", "stop", "grove"]);
        work();
        self.cli.run_ok(&["node", "start", "grove"]);
        self.client = BlockingJetStreamTestClient::connect(&self.cli.addresses("grove", 4222));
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

    /// Receives `count` jobs, and acknowledges all but the first, which is returned to the queue.
    fn acknowledge_out_of_order(&self, count: u64) {
        let count = count.min(self.unprocessed(JOBS));
        let remaining = self.state(JOBS, "messages") - count.saturating_sub(1);
        self.client.run(async |js| {
            let jobs = receive(&js, JOBS, CONSUMER, count.try_into().unwrap()).await;
            let Some((first, others)) = jobs.split_first() else { return };
            first.ack_with(AckKind::Nak(None)).await.unwrap();
            for job in others.iter().rev() {
                job.double_ack().await.unwrap();
            }
        });
        wait_until("the finished jobs are removed", || {
            (self.state(JOBS, "messages") == remaining).then_some(())
        });
    }

    fn images(&self) -> [StreamImage; 3] {
        STREAMS.map(|stream| StreamImage {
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
        self.cli.apply_expecting("applied", SPEC, &["--prune"]);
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
            6 => reuse_sequences(&mut forest, &mut rng),
            _ => forest.assert_restores(&old),
        }
        forest.record_backups();
    }
    for id in forest.kept.keys() {
        forest.assert_restores(id);
    }
}

/// Takes a backup before a power cut, and another once the lost sequences have been given to other messages.
fn reuse_sequences(forest: &mut BackedUpForest, rng: &mut StdRng) {
    let count = rng.random_range(1..=60);
    let mut change_and_back_up = |forest: &mut BackedUpForest| {
        overwrite_a_key(forest, rng);
        forest.publish(KEYS, count);
        println!("wrote {:?}", forest.back_up());
        forest.record_backups();
    };
    forest.lose_in_power_cut(&mut change_and_back_up);
    change_and_back_up(forest);

    // A later round may delete this backup.
    forest.assert_restores(forest.kept.keys().next_back().unwrap());
}

fn overwrite_a_key(forest: &BackedUpForest, rng: &mut StdRng) {
    let last_seq = forest.state(KEYS, "last_seq");
    let first_seq = forest.state(KEYS, "first_seq").min(last_seq);
    forest.put(rng.random_range(first_seq..=last_seq));
}

fn change_a_stream(forest: &BackedUpForest, rng: &mut StdRng) {
    let stream = STREAMS.into_iter().choose(rng).unwrap();
    let max_count = if rng.random_ratio(1, 4) { 130 } else { 15 };
    let count = rng.random_range(1..=max_count);
    match rng.random_range(0..23) {
        0..6 => forest.publish(stream, count),
        6..10 => forest.purge(stream, count),
        10..13 => forest.acknowledge(stream, count),
        13..15 => {
            if let Some((seq, _)) = read_messages(&forest.client, stream).iter().choose(rng) {
                forest.delete(stream, *seq);
            }
        }
        15..19 => overwrite_a_key(forest, rng),
        19..22 => forest.acknowledge_out_of_order(count),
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

#[test]
#[ignore = "slow: make test-slow"]
fn removed_message_costs_only_its_range() {
    let mut forest = BackedUpForest::plant();
    forest.back_up();

    forest.put(40);
    assert_eq!(forest.back_up(), [(28, 54), (109, 109)]);
    forest.put(40);
    assert_eq!(forest.back_up(), [(110, 110)]);
    forest.acknowledge_out_of_order(30);
    assert_eq!(forest.back_up(), [(1, 54)]);

    filtered_mirror_keeps_its_ranges(&forest);
    ranges_with_equal_counts_after_a_power_cut_are_copied_again(&mut forest);
    bucket_with_too_many_gaps_for_a_list_keeps_its_ranges(&forest);

    let before = forest.images();
    forest.restore("latest");
    assert_eq!(forest.images(), before);

    overwrites_during_a_backup_lose_no_key(&forest);
}

fn filtered_mirror_keeps_its_ranges(forest: &BackedUpForest) {
    create_stream(&forest.client, &json!({"name": "origin", "subjects": ["odd", "even"]}));
    create_stream(
        &forest.client,
        &json!({"name": "mirror", "mirror": {"name": "origin", "filter_subject": "even"}}),
    );

    for (first_seq, last_seq) in [(2, 54), (56, 108)] {
        for _ in 0..27 {
            forest.publish_to("odd");
            forest.publish_to("even");
        }
        wait_until("the mirror has caught up", || {
            (forest.state("mirror", "last_seq") == last_seq).then_some(())
        });
        let created = forest.cli.run_ok(&["backup", "create", "grove", "--stream", "mirror"]);
        assert_eq!(written_ranges(&created), [(first_seq, last_seq)]);
    }

    forest.client.request("STREAM.DELETE.mirror", &Value::Null);
    forest.client.request("STREAM.DELETE.origin", &Value::Null);
}

/// Key 60 gets its old value back, and the sequences from 111 are used twice.
fn ranges_with_equal_counts_after_a_power_cut_are_copied_again(forest: &mut BackedUpForest) {
    let overwrite_and_back_up = |forest: &BackedUpForest, key| {
        forest.put(key);
        forest.publish(KEYS, 25);
        assert_eq!(forest.back_up(), [(55, 81), (110, 136)], "after key {key} was overwritten");
    };
    forest.lose_in_power_cut(|forest| overwrite_and_back_up(forest, 60));
    overwrite_and_back_up(forest, 70);
}

fn bucket_with_too_many_gaps_for_a_list_keeps_its_ranges(forest: &BackedUpForest) {
    let mut client = TcpStream::connect(forest.cli.addresses("grove", 4222)[0]).unwrap();
    client.write_all(b"CONNECT {\"verbose\": false}\r\n").unwrap();
    // The server drops messages if too many wait to be stored.
    for _ in 0..20 {
        let last_seq = forest.state(KEYS, "last_seq") + 5_000;
        client.write_all(&b"PUB keys.10 0\r\n\r\n".repeat(5_000)).unwrap();
        wait_until("the values are stored", || (forest.state(KEYS, "last_seq") == last_seq).then_some(()));
    }

    assert_eq!(forest.back_up(), [(1, 27), (100_136, 100_136)]);
}

fn overwrites_during_a_backup_lose_no_key(forest: &BackedUpForest) {
    let keys = forest.state(KEYS, "num_subjects");
    forest.back_up();

    let created = std::thread::scope(|scope| {
        let backup = scope.spawn(|| forest.cli.run_ok(&CREATE));
        for key in (1..=5).cycle().take_while(|_| !backup.is_finished()) {
            forest.put(key);
        }
        backup.join().unwrap()
    });
    let (_, manifest) = read_manifest(&created);
    let bucket = manifest.streams.iter().find(|stream| stream.name == KEYS).unwrap();
    assert!(bucket.ranges().iter().any(|range| range.copied_by != manifest.backup.id), "{bucket:#?}");

    forest.restore("latest");
    forest.publish(KEYS, 1);
    assert_eq!(forest.state(KEYS, "num_subjects"), keys + 1);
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
    assert_eq!(forest.back_up().len(), 12);
    forest.acknowledge(EVENTS, 1);
    assert_eq!(forest.back_up(), []);
    forest.acknowledge(JOBS, 30);
    assert_eq!(forest.back_up(), [(31, 54)]);

    forest.delete(EVENTS, 20);
    assert_eq!(forest.back_up(), [(1, 27)]);
    forest.purge(EVENTS, 5);
    forest.publish(EVENTS, 2);
    assert_eq!(forest.back_up(), [(6, 27), (136, 137)]);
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
    assert_eq!(forest.back_up(), [(28, 54)]);
    assert!(!is_reported());

    flip_bit(&replaced);
    assert_refused("latest");
    assert_eq!(written_ranges(&back_up_until_recopied(EVENTS, || cli.run_ok(&CREATE))), [(82, 108)]);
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
