//! Compares `morpheus backup create` and `restore` with an earlier build: for one R1 stream of 2 GB, which is also compared
//! with the bare snapshot API, for successive backups of a changing stream, KV bucket and object store, and for
//! 1,000 small streams.

use std::fs::File;
use std::io::Seek as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::{Context, consumer, kv, object_store, stream};
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry, retry,
};
use forest_tests::plain_snapshot::{restore_plain_snapshot, take_plain_snapshot};
use futures::StreamExt as _;
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::json;

use crate::build::{BenchmarkCliSandbox, MeasuredCommand, builds_to_compare};
use crate::print_latency_row;

const PAIRS: usize = 3;
const STREAM: &str = "large";
/// The environment variable that overrides the size of the stream, in megabytes.
const SIZE_VARIABLE: &str = "FOREST_BENCH_BACKUP_MB";
const DEFAULT_MEGABYTES: usize = 2000;
const MESSAGE_BYTES: usize = 4000;
/// Number of messages whose acknowledgements are awaited at once.
const PUBLISH_CONCURRENCY: usize = 500;
const INCREMENTAL_MEGABYTES: usize = 1000;
/// Number of successive backups, before each of which 1 % is appended and the oldest 1 % is purged.
const INCREMENTAL_ROUNDS: usize = 20;
/// The earlier build copies everything each time, so it takes part only in one of this many rounds.
const ROUNDS_PER_PAIR: usize = 4;
/// Time after a restore in which the server still proposes its consumers. They would spoil the first attempt of the next
/// restore (`findings/nats-server-puts-restored-consumers-on-the-next-stream-of-that-name.sh`).
const CONSUMER_PROPOSAL_PERIOD: Duration = Duration::from_secs(6);
const BUCKET: &str = "bucket";
const BUCKET_MEGABYTES: usize = 500;
/// Number of backups of a bucket after its first.
const BUCKET_ROUNDS: usize = 10;
const OVERWRITTEN_KEYS: usize = 20;
const OBJECTS: usize = 100;
const SMALL_STREAMS: usize = 1000;
const CONSUMERS_PER_STREAM: usize = 5;
const MESSAGES_PER_SMALL_STREAM: usize = 3;
/// The environment variable that sets the replica count of the small streams, which is 1 by default.
const REPLICAS_VARIABLE: &str = "FOREST_BENCH_REPLICAS";
/// Parts of the command line of the process that moves the data, in this build and in earlier ones.
const WORKER_COMMANDS: [&str; 2] = ["forest-agent rpc", "backup job"];

#[derive(Default)]
struct BackupMeasurements {
    backup: Vec<Duration>,
    unchanged_backup: Vec<Duration>,
    restore: Vec<Duration>,
    peak_memory_bytes: u64,
}

#[derive(Default)]
struct BareMeasurements {
    snapshot: Vec<Duration>,
    restore: Vec<Duration>,
}

pub(crate) fn number_from(variable: &str, default: usize) -> anyhow::Result<usize> {
    std::env::var(variable)
        .map_or(Ok(default), |text| text.parse())
        .with_context(|| format!("{variable} is not a number"))
}

pub(crate) fn plant(cli: &BenchmarkCliSandbox, nodes: u8) -> anyhow::Result<BlockingJetStreamTestClient> {
    cli.time_plant("bench", nodes)?;
    let node = *cli.node_addresses("bench")?.first().context("the forest has no node")?;
    Ok(BlockingJetStreamTestClient::connect(&[SocketAddr::new(node, 4222)]))
}

pub(crate) fn run_large() -> anyhow::Result<()> {
    let messages = number_from(SIZE_VARIABLE, DEFAULT_MEGABYTES)? * 1_000_000 / MESSAGE_BYTES;
    println!(
        "== backup of an R1 stream, {messages} messages of {MESSAGE_BYTES} bytes ({PAIRS} alternating pairs)"
    );
    let mut forests = Vec::new();
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        let client = plant(&cli, 1)?;
        client.run(|jetstream| fill_stream(jetstream, messages));
        forests.push((build.name, client, cli, BackupMeasurements::default()));
    }
    let mut bare = BareMeasurements::default();
    for _ in 0..PAIRS {
        for (_, client, cli, measured) in &mut forests {
            measured.time_backups(cli)?;
            client.run(async |jetstream| jetstream.delete_stream(STREAM).await)?;
            measured.time_restore(cli, messages)?;
        }
        forests[0].1.run(|jetstream| bare.time(jetstream, messages))?;
    }
    for (name, _, _, measured) in &mut forests {
        measured.print(name);
    }
    print_latency_row("bare snapshot", &mut bare.snapshot);
    print_latency_row("bare restore", &mut bare.restore);
    Ok(())
}

/// Measures what a backup costs after small changes. The purges end wherever 1 % does, whatever the size of a range.
pub(crate) fn run_incremental() -> anyhow::Result<()> {
    let messages = number_from(SIZE_VARIABLE, INCREMENTAL_MEGABYTES)? * 1_000_000 / MESSAGE_BYTES;
    println!("== successive backups of an R1 stream, {messages} messages of {MESSAGE_BYTES} bytes");
    let mut forests = Vec::new();
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        let client = plant(&cli, 1)?;
        let mut forest =
            ChangingForest { build: build.name, client, cli, last_backup: None, costs: Vec::new() };
        // The memory for a part of the stream shows whether it grows with the stream.
        forest.client.run(|jetstream| fill_stream(jetstream, messages / 4));
        forest.back_up("first backup of a quarter", &["--full"])?;
        forest.restore("restore of a quarter", messages / 4)?;
        forest.client.run(|jetstream| publish_messages(jetstream, messages - messages / 4));
        let consumer =
            json!({"stream_name": STREAM, "config": {"durable_name": "reader", "ack_policy": "explicit"}});
        forest.client.request(&format!("CONSUMER.CREATE.{STREAM}.reader"), &consumer);
        forests.push(forest);
    }
    for _ in 0..PAIRS {
        forests.iter_mut().try_for_each(|forest| forest.back_up("first backup", &["--full"]))?;
    }
    for round in 1..=INCREMENTAL_ROUNDS {
        for (index, forest) in forests.iter_mut().enumerate() {
            forest.client.run(|jetstream| publish_messages(jetstream, messages / 100));
            forest
                .client
                .request(&format!("STREAM.PURGE.{STREAM}"), &json!({"seq": 1 + round * (messages / 100)}));
            if index == 0 || round.is_multiple_of(ROUNDS_PER_PAIR) {
                forest.back_up("backup after 1 % appended and purged", &[])?;
            }
        }
    }
    for forest in &mut forests {
        let message = forest.client.fetch_one(STREAM, "reader");
        forest.client.run(async |_| message.double_ack().await).map_err(|err| anyhow::anyhow!("{err}"))?;
        forest.back_up("backup after one acknowledgement", &[])?;
    }
    for _ in 0..PAIRS {
        forests.iter_mut().try_for_each(|forest| forest.restore("restore of the last backup", messages))?;
    }
    print_mean_costs(&forests);
    Ok(())
}

/// Measures what a backup costs after messages were removed from the middle of a KV bucket and of an object store.
pub(crate) fn run_buckets() -> anyhow::Result<()> {
    let megabytes = number_from(SIZE_VARIABLE, BUCKET_MEGABYTES)?;
    let values = megabytes * 1_000_000 / MESSAGE_BYTES;

    println!("== successive backups of a KV bucket of {megabytes} MB");
    measure_bucket("backup after the same 20 keys were overwritten", async |jetstream, round| {
        write_keys(jetstream, values, round).await
    })?;

    println!("== successive backups of an object store of {megabytes} MB");
    measure_bucket("backup after one of 100 objects was replaced", async |jetstream, round| {
        write_objects(jetstream, values / OBJECTS, round).await
    })
}

/// Calls `write` with the number of each round, and takes a backup afterwards. Round 0 must fill the bucket.
fn measure_bucket(
    case: &'static str,
    write: impl AsyncFn(Context, usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut forests = Vec::new();
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        let client = plant(&cli, 1)?;
        forests.push(ChangingForest { build: build.name, client, cli, last_backup: None, costs: Vec::new() });
    }

    for round in 0..=BUCKET_ROUNDS {
        for forest in &mut forests {
            forest.client.run(|jetstream| write(jetstream, round))?;
            forest.back_up(if round == 0 { "first backup" } else { case }, &[])?;
        }
    }

    // A small backup is of no use unless it can be restored.
    let server = forest_tests::nats::server().display().to_string();
    forests[0].cli.run_morpheus(&["backup", "verify", "bench", "--engine-binary", &server])?;
    print_mean_costs(&forests);
    Ok(())
}

/// The overwritten keys are evenly spaced, so that each starts in a range of its own.
async fn write_keys(jetstream: Context, keys: usize, round: usize) -> anyhow::Result<()> {
    let numbers: Vec<usize> = if round == 0 {
        let config = kv::Config { bucket: BUCKET.to_owned(), history: 1, ..Default::default() };
        jetstream.create_key_value(config).await?;
        (0..keys).collect()
    } else {
        (1..=OVERWRITTEN_KEYS).map(|index| index * keys / (OVERWRITTEN_KEYS + 1)).collect()
    };

    let put = async |number| {
        publish_with_retry(&jetstream, &format!("$KV.{BUCKET}.key-{number}"), &random_payload()).await;
    };
    futures::stream::iter(numbers).for_each_concurrent(PUBLISH_CONCURRENCY, put).await;
    Ok(())
}

/// Each round replaces another object, and never the oldest, whose removal would only trim the stream.
async fn write_objects(jetstream: Context, payloads_per_object: usize, round: usize) -> anyhow::Result<()> {
    let numbers: Vec<usize> = if round == 0 {
        let config = object_store::Config { bucket: BUCKET.to_owned(), ..Default::default() };
        jetstream.create_object_store(config).await?;
        (0..OBJECTS).collect()
    } else {
        vec![round * OBJECTS / (BUCKET_ROUNDS + 1)]
    };

    let store = jetstream.get_object_store(BUCKET).await?;
    for number in numbers {
        let content: String = std::iter::repeat_with(random_payload).take(payloads_per_object).collect();
        store.put(format!("object-{number}").as_str(), &mut content.as_bytes()).await?;
    }
    Ok(())
}

/// The forest of one build in [`run_incremental`] and [`run_buckets`].
struct ChangingForest {
    build: &'static str,
    client: BlockingJetStreamTestClient,
    cli: BenchmarkCliSandbox,
    last_backup: Option<String>,
    costs: Vec<CommandCost>,
}

struct CommandCost {
    case: &'static str,
    elapsed: Duration,
    written_bytes: u64,
    peak_memory_bytes: u64,
}

impl ChangingForest {
    /// Takes a backup, and then deletes the previous one as retention would.
    fn back_up(&mut self, case: &'static str, flags: &[&str]) -> anyhow::Result<()> {
        let args = [&["backup", "create", "bench"], flags].concat();
        let MeasuredCommand { output, elapsed, peak_memory_bytes } =
            BackupMeasurements::default().measure(&self.cli, &args)?;
        let id = output["backup"]["id"].as_str().context("the backup has no id")?;
        let manifest = PathBuf::from(output["path"].as_str().context("the backup has no path")?);
        let written_bytes = total_bytes(&manifest)? + total_bytes(&manifest.with_file_name("data").join(id))?;
        self.costs.push(CommandCost { case, elapsed, written_bytes, peak_memory_bytes });
        if let Some(previous) = self.last_backup.replace(id.to_owned()) {
            self.cli.run_morpheus(&["backup", "delete", "bench", &previous])?;
        }
        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "nothing shows when the server has stopped proposing consumers"
    )]
    fn restore(&mut self, case: &'static str, messages: usize) -> anyhow::Result<()> {
        std::thread::sleep(CONSUMER_PROPOSAL_PERIOD);
        self.client.run(async |jetstream| jetstream.delete_stream(STREAM).await)?;
        let mut measured = BackupMeasurements::default();
        measured.time_restore(&self.cli, messages)?;
        let BackupMeasurements { restore, peak_memory_bytes, .. } = measured;
        self.costs.push(CommandCost { case, elapsed: restore[0], written_bytes: 0, peak_memory_bytes });
        Ok(())
    }
}

/// Returns the size of a file, or of all files below a directory.
fn total_bytes(path: &Path) -> std::io::Result<u64> {
    if path.is_dir() {
        path.read_dir()?.map(|entry| total_bytes(&entry?.path())).sum()
    } else {
        Ok(path.metadata()?.len())
    }
}

/// Prints means, because a median would hide the backups that merge ranges.
fn print_mean_costs(forests: &[ChangingForest]) {
    let mut cases: Vec<_> = forests[0].costs.iter().map(|cost| cost.case).collect();
    cases.dedup();
    for case in cases {
        println!("  {case}");
        let mut means = Vec::new();
        for forest in forests {
            let costs = || forest.costs.iter().filter(|cost| cost.case == case);
            let runs = costs().count();
            let seconds = costs().map(|cost| cost.elapsed.as_secs_f64()).sum::<f64>() / runs as f64;
            let megabytes = costs().map(|cost| cost.written_bytes as f64).sum::<f64>() / 1e6 / runs as f64;
            let memory = costs().map(|cost| cost.peak_memory_bytes).max().unwrap_or_default() / 1_000_000;
            let build = forest.build;
            println!(
                "    {build:<6} mean of {runs:2}: {seconds:6.2} s, {megabytes:8.3} MB written; peak RSS {memory} MB"
            );
            means.push((seconds, megabytes));
        }
        if let [(seconds, megabytes), (seconds_before, megabytes_before)] = means[..] {
            println!("    ratio of the times {:.2}", seconds / seconds_before);
            if megabytes_before > 0.0 {
                println!("    ratio of the bytes {:.4}", megabytes / megabytes_before);
            }
        }
    }
}

/// Each build runs once, because that takes minutes. The restore goes into a new forest.
pub(crate) fn run_many() -> anyhow::Result<()> {
    let replicas = number_from(REPLICAS_VARIABLE, 1)?;
    println!(
        "== backup of {SMALL_STREAMS} small R{replicas} streams with {CONSUMERS_PER_STREAM} consumers each, on three nodes"
    );
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        let client = plant(&cli, 3)?;
        client.run(|jetstream| create_small_streams(jetstream, SMALL_STREAMS, replicas));
        let mut measured = BackupMeasurements::default();
        measured.time_backups(&cli)?;
        cli.run_morpheus(&["teardown", "bench"])?;
        plant(&cli, 3)?;
        measured.time_restore(&cli, SMALL_STREAMS * MESSAGES_PER_SMALL_STREAM)?;
        measured.print(build.name);
    }
    Ok(())
}

impl BackupMeasurements {
    /// Pending writes are flushed first, so that the command does not pay for the previous one.
    fn measure(&mut self, cli: &BenchmarkCliSandbox, args: &[&str]) -> anyhow::Result<MeasuredCommand> {
        rustix::fs::sync();
        let command = cli.measure_morpheus(args, &WORKER_COMMANDS)?;
        self.peak_memory_bytes = self.peak_memory_bytes.max(command.peak_memory_bytes);
        Ok(command)
    }

    fn time_backups(&mut self, cli: &BenchmarkCliSandbox) -> anyhow::Result<()> {
        let full = self.measure(cli, &["backup", "create", "bench", "--full"])?;
        self.backup.push(full.elapsed);
        let unchanged = self.measure(cli, &["backup", "create", "bench"])?;
        self.unchanged_backup.push(unchanged.elapsed);
        Ok(())
    }

    fn time_restore(&mut self, cli: &BenchmarkCliSandbox, messages: usize) -> anyhow::Result<()> {
        let MeasuredCommand { output, elapsed, .. } =
            self.measure(cli, &["backup", "restore", "bench", "--from", "latest"])?;
        let streams = output.get("details").unwrap_or(&output)["streams"].as_array().into_iter().flatten();
        let restored: u64 = streams.filter_map(|stream| stream["messages"].as_u64()).sum();
        ensure!(restored == messages as u64, "{restored} of {messages} messages were restored");
        self.restore.push(elapsed);
        Ok(())
    }

    fn print(&mut self, build: &str) {
        print_latency_row(&format!("{build}: backup create"), &mut self.backup);
        print_latency_row(&format!("{build}: backup without changes"), &mut self.unchanged_backup);
        print_latency_row(&format!("{build}: backup restore"), &mut self.restore);
        println!("  {build}: peak RSS {} MB", self.peak_memory_bytes / 1_000_000);
    }
}

impl BareMeasurements {
    /// The snapshot is synced to disk like a backup, but it is neither encrypted nor hashed.
    async fn time(&mut self, jetstream: Context, messages: usize) -> anyhow::Result<()> {
        let mut file: File = tempfile::tempfile()?;
        rustix::fs::sync();
        let started_at = Instant::now();
        let request = take_plain_snapshot(&jetstream, STREAM, &file).await?;
        file.sync_all()?;
        self.snapshot.push(started_at.elapsed());
        jetstream.delete_stream(STREAM).await?;
        file.rewind()?;
        rustix::fs::sync();
        let started_at = Instant::now();
        let restored = restore_plain_snapshot(&jetstream, &request, &file).await?;
        self.restore.push(started_at.elapsed());
        ensure!(restored == messages as u64, "the bare API restored {restored} messages");
        Ok(())
    }
}

pub(crate) async fn create_small_streams(jetstream: Context, count: usize, num_replicas: usize) {
    let create = async |number| {
        let name = format!("S{number}");
        let config = stream::Config { name: name.clone(), num_replicas, ..Default::default() };
        let stream = create_stream_with_retry(&jetstream, config).await;
        for _ in 0..MESSAGES_PER_SMALL_STREAM {
            publish_with_retry(&jetstream, &name, "message").await;
        }
        for consumer in 0..CONSUMERS_PER_STREAM {
            let config =
                consumer::Config { durable_name: Some(format!("c{consumer}")), ..Default::default() };
            retry("create a consumer", || stream.create_consumer(config.clone())).await;
        }
    };
    futures::stream::iter(0..count).for_each_concurrent(32, create).await;
}

async fn fill_stream(jetstream: Context, messages: usize) {
    create_stream_with_retry(&jetstream, stream::Config { name: STREAM.to_owned(), ..Default::default() })
        .await;
    publish_messages(jetstream, messages).await;
}

/// Half of the payload is random, so that a stream compresses to about half its size.
fn random_payload() -> String {
    let noise = Alphanumeric.sample_string(&mut rand::rng(), MESSAGE_BYTES / 2);
    format!("{noise:MESSAGE_BYTES$}")
}

async fn publish_messages(jetstream: Context, messages: usize) {
    let publish = async |_| publish_with_retry(&jetstream, STREAM, &random_payload()).await;
    futures::stream::iter(0..messages).for_each_concurrent(PUBLISH_CONCURRENCY, publish).await;
}
