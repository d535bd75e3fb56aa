//! Compares `morpheus backup create` and `restore` with an earlier build: for one R1 stream of 2 GB, which is also compared
//! with the bare snapshot API, and for 1,000 small streams.

use std::fs::File;
use std::io::Seek as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::{Context, consumer, stream};
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry, retry,
};
use forest_tests::plain_snapshot::{restore_plain_snapshot, take_plain_snapshot};
use futures::StreamExt as _;
use rand::distr::{Alphanumeric, SampleString as _};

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

fn number_from(variable: &str, default: usize) -> anyhow::Result<usize> {
    std::env::var(variable)
        .map_or(Ok(default), |text| text.parse())
        .with_context(|| format!("{variable} is not a number"))
}

fn plant(cli: &BenchmarkCliSandbox, nodes: u8) -> anyhow::Result<BlockingJetStreamTestClient> {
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

/// Each build runs once, because that takes minutes. The restore goes into a new forest.
pub(crate) fn run_many() -> anyhow::Result<()> {
    let replicas = number_from(REPLICAS_VARIABLE, 1)?;
    println!(
        "== backup of {SMALL_STREAMS} small R{replicas} streams with {CONSUMERS_PER_STREAM} consumers each, on three nodes"
    );
    for build in builds_to_compare() {
        let cli = build.new_cli_env()?;
        let client = plant(&cli, 3)?;
        client.run(|jetstream| create_small_streams(jetstream, replicas));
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

async fn create_small_streams(jetstream: Context, num_replicas: usize) {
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
    futures::stream::iter(0..SMALL_STREAMS).for_each_concurrent(32, create).await;
}

/// Half of each message is random, so that the stream compresses to about half its size.
async fn fill_stream(jetstream: Context, messages: usize) {
    create_stream_with_retry(&jetstream, stream::Config { name: STREAM.to_owned(), ..Default::default() })
        .await;
    let publish = async |_| {
        let noise = Alphanumeric.sample_string(&mut rand::rng(), MESSAGE_BYTES / 2);
        publish_with_retry(&jetstream, STREAM, &format!("{noise:MESSAGE_BYTES$}")).await;
    };
    futures::stream::iter(0..messages).for_each_concurrent(PUBLISH_CONCURRENCY, publish).await;
}
