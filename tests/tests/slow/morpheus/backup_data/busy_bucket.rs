//! A bucket whose keys are constantly overwritten loses none of them in a backup, as it does in a plain snapshot.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use forest_tests::client::{BlockingJetStreamTestClient, retry};
use forest_tests::nats;
use forest_tests::plain_snapshot::{restore_plain_snapshot, take_plain_snapshot};
use forest_tests::wait::{round_count, wait_until};
use futures::future::join_all;
use serde_json::json;

use super::{cli_with_engine, create_stream, plant, read_messages, request, stream_info};
use crate::common::cli_host::LocalForestCliFixture;

const STREAM: &str = "KV_busy";
const KEYS: u64 = 3_000;
const VALUE_BYTES: usize = 10_000;
const CONCURRENT_WRITES: u64 = 20;

/// Returns the key of the write with this number. Every key is written once at first. After that, the keys are
/// scattered, so that a write is as likely to hit a key ahead of a snapshot as one behind it.
fn key_of(write: u64) -> u64 {
    let round = write / KEYS;
    if round == 0 { write } else { (write * 1_009 + (write / CONCURRENT_WRITES).pow(2) % 2_999) % KEYS }
}

/// Overwrites keys until the counter of acknowledged writes is dropped. Each value starts with its write's number.
fn overwrite_keys(addresses: &[SocketAddr], acknowledged: &Weak<AtomicU64>) {
    let client = BlockingJetStreamTestClient::connect(addresses);
    let mut noise = vec![0; 1000 * VALUE_BYTES];
    rand::fill(noise.as_mut_slice());
    let mut values = noise.chunks(VALUE_BYTES).cycle();
    while let Some(acknowledged) = acknowledged.upgrade() {
        let first = acknowledged.load(Ordering::SeqCst);
        client.run(async |js| {
            let writes = (first..first + CONCURRENT_WRITES).zip(&mut values).map(async |(write, noise)| {
                let value = [&write.to_le_bytes()[..], &noise[8..]].concat();
                let subject = format!("$KV.busy.{}", key_of(write));
                retry("put a key", || async {
                    js.publish(subject.clone(), value.clone().into()).await?.await
                })
                .await;
            });
            join_all(writes).await;
        });
        acknowledged.fetch_add(CONCURRENT_WRITES, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn busy_bucket_keeps_every_key_although_a_plain_snapshot_of_the_newest_server_does_not() {
    let cli = cli_with_engine(nats::server());
    let client = plant(&cli, "grove", &["--nodes", "1", "--sync", "2m"]);
    back_up_busy_bucket(&cli, &client, 1, true);

    // With a history, no key may be left with only an outdated revision.
    request(&client, &format!("STREAM.DELETE.{STREAM}"), &json!({}));
    back_up_busy_bucket(&cli, &client, 2, false);
}

#[test]
#[ignore = "slow: make test-slow"]
fn busy_bucket_keeps_every_key_on_the_oldest_supported_server() {
    let cli = cli_with_engine(nats::oldest_supported());
    let client = plant(&cli, "grove", &["--nodes", "1", "--sync", "2m"]);
    back_up_busy_bucket(&cli, &client, 1, false);
    copy_by_requests_fails_instead_of_changing_a_subject(&cli, &client);
}

/// Before 2.15, a bucket whose keys are overwritten during its snapshot is copied by requests.
fn copy_by_requests_fails_instead_of_changing_a_subject(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
) {
    let addresses = cli.addresses("grove", 4222);
    let address = addresses[0];
    let add_key = |key: &[u8], total: u64| {
        let mut connection = TcpStream::connect(address).unwrap();
        let parts: [&[u8]; 3] = [b"CONNECT {}\r\nPUB $KV.busy.", key, b" 0\r\n\r\n"];
        connection.write_all(&parts.concat()).unwrap();
        wait_until("the key is stored", || {
            (stream_info(client, STREAM)["state"]["num_subjects"] == total).then_some(())
        });
    };
    let acknowledged = Arc::new(AtomicU64::new(0));
    let counter = Arc::downgrade(&acknowledged);
    let writer = std::thread::spawn(move || overwrite_keys(&addresses, &counter));
    wait_until("keys are overwritten", || (acknowledged.load(Ordering::SeqCst) > 0).then_some(()));

    add_key("caf\u{fffd}".as_bytes(), KEYS + 1);
    cli.run_ok(&["backup", "create", "grove"]);

    add_key(b"caf\xe9", KEYS + 2);
    let failure = wait_until("a backup fails", || {
        let (code, output) = cli.run(&["backup", "create", "grove"]);
        (code != Some(0)).then_some(output)
    });
    assert!(failure["error"].to_string().contains("not valid UTF-8"), "{failure:#}");
    drop(acknowledged);
    writer.join().unwrap();
}

fn back_up_busy_bucket(
    cli: &LocalForestCliFixture,
    client: &BlockingJetStreamTestClient,
    history: u64,
    plain_snapshot_loses_keys: bool,
) {
    // The size limit leaves no room for the overwritten values that a backup also holds.
    create_stream(
        client,
        &json!({
            "name": STREAM, "subjects": ["$KV.busy.>"], "max_msgs_per_subject": history, "max_bytes": history * 30_200_000,
            "discard": "new", "allow_rollup_hdrs": true, "deny_delete": true, "allow_direct": true,
        }),
    );
    let acknowledged = Arc::new(AtomicU64::new(0));
    let addresses = cli.addresses("grove", 4222);
    let counter = Arc::downgrade(&acknowledged);
    let writer = std::thread::spawn(move || overwrite_keys(&addresses, &counter));
    wait_until("every key exists", || (acknowledged.load(Ordering::SeqCst) > KEYS).then_some(()));

    if plain_snapshot_loses_keys {
        wait_until("a plain snapshot lacks keys", || {
            (count_keys_in_plain_snapshot(client) < KEYS).then_some(())
        });
    }
    let mut backups = Vec::new();
    for _ in 0..round_count(1, 10) {
        let writes_before = acknowledged.load(Ordering::SeqCst);
        let backup = cli.run_ok(&["backup", "create", "grove"]);
        backups.push((backup["backup"]["id"].as_str().unwrap().to_owned(), writes_before));
    }
    drop(acknowledged);
    writer.join().unwrap();

    cli.run_ok(&["backup", "verify", "grove"]);
    for (id, writes_before) in backups {
        cli.run_ok(&["backup", "restore", "grove", "--from", &id, "--overwrite", "--no-safety-backup"]);
        assert_every_key_is_current(client, writes_before);
    }
}

fn count_keys_in_plain_snapshot(client: &BlockingJetStreamTestClient) -> u64 {
    let count = client.run(async |js| {
        let mut snapshot = Vec::new();
        let mut restore = take_plain_snapshot(&js, STREAM, &mut snapshot).await.unwrap();
        restore["config"]["name"] = json!("PLAIN");
        restore["config"]["subjects"] = json!(["plain"]);
        restore_plain_snapshot(&js, &restore, snapshot.as_slice()).await.unwrap()
    });
    println!("a plain snapshot has {count} of {KEYS} keys");
    request(client, "STREAM.DELETE.PLAIN", &json!({}));
    count
}

/// Checks that every key has a value that none of the first `writes_before` writes has replaced.
fn assert_every_key_is_current(client: &BlockingJetStreamTestClient, writes_before: u64) {
    let last_writes: BTreeMap<_, _> = (0..writes_before).map(|write| (key_of(write), write)).collect();
    let mut keys = BTreeMap::new();
    for (_, value) in read_messages(client, STREAM) {
        let write = u64::from_le_bytes(*value.first_chunk().unwrap());
        assert_eq!(value.len(), VALUE_BYTES);
        keys.insert(key_of(write), write);
    }
    for (key, write) in &keys {
        assert!(*write >= last_writes[key], "key {key} has a value from before the backup");
    }
    assert_eq!(keys.len() as u64, KEYS);
}
