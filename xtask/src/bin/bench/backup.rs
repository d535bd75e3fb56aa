//! Compares `morpheus backup create` and `restore` of a 2 GB R1 stream with the bare snapshot API.

use std::fs::File;
use std::io::Seek as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use async_nats::jetstream::{Context, stream};
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry, publish_with_retry};
use forest_tests::nats;
use forest_tests::plain_snapshot::{restore_plain_snapshot, take_plain_snapshot};
use futures::StreamExt as _;
use rand::distr::{Alphanumeric, SampleString as _};

use crate::build::{BenchmarkCliSandbox, builds_to_compare};
use crate::print_latency_row;

const PAIRS: usize = 3;
const STREAM: &str = "large";
/// The environment variable that overrides the size of the stream, in megabytes.
const SIZE_VARIABLE: &str = "FOREST_BENCH_BACKUP_MB";
const DEFAULT_MEGABYTES: usize = 2000;
const MESSAGE_BYTES: usize = 4000;
/// Number of messages whose acknowledgements are awaited at once.
const PUBLISH_CONCURRENCY: usize = 500;
/// Part of the command line of the process that moves the data.
const WORKER_COMMAND: &str = "forest-agent rpc";

#[derive(Default)]
struct BackupMeasurements {
    backup: Vec<Duration>,
    unchanged_backup: Vec<Duration>,
    restore: Vec<Duration>,
    bare_snapshot: Vec<Duration>,
    bare_restore: Vec<Duration>,
    peak_memory_bytes: u64,
}

pub(crate) fn run() -> anyhow::Result<()> {
    let megabytes = std::env::var(SIZE_VARIABLE).map_or(Ok(DEFAULT_MEGABYTES), |text| text.parse());
    let messages =
        megabytes.with_context(|| format!("{SIZE_VARIABLE} is not a number"))? * 1_000_000 / MESSAGE_BYTES;
    println!(
        "== backup of an R1 stream, {messages} messages of {MESSAGE_BYTES} bytes ({PAIRS} alternating pairs)"
    );
    let cli = builds_to_compare().first().context("there is no build")?.new_cli_env()?;
    let server = nats::server().display().to_string();
    cli.run_morpheus(&["plant", "local", "--nodes", "1", "--name", "bench", "--engine-binary", &server])?;
    let node = *cli.node_addresses("bench")?.first().context("the forest has no node")?;
    let client = BlockingJetStreamTestClient::connect(&[SocketAddr::new(node, 4222)]);
    client.run(|jetstream| fill_stream(jetstream, messages));
    let mut measured = BackupMeasurements::default();
    for _ in 0..PAIRS {
        measured.time_morpheus(&cli, &client, messages)?;
        client.run(|jetstream| measured.time_bare_api(jetstream, messages))?;
    }
    measured.print();
    cli.run_morpheus(&["teardown", "bench"]).map(drop)
}

impl BackupMeasurements {
    /// Pending writes are flushed before each step, so that it does not pay for the previous one.
    fn time_morpheus(
        &mut self,
        cli: &BenchmarkCliSandbox,
        client: &BlockingJetStreamTestClient,
        messages: usize,
    ) -> anyhow::Result<()> {
        rustix::fs::sync();
        let backup = cli.measure_morpheus(&["backup", "create", "bench", "--full"], WORKER_COMMAND)?;
        self.backup.push(backup.elapsed);
        let started_at = Instant::now();
        cli.run_morpheus(&["backup", "create", "bench"])?;
        self.unchanged_backup.push(started_at.elapsed());
        client.run(async |jetstream| jetstream.delete_stream(STREAM).await)?;
        rustix::fs::sync();
        let restore =
            cli.measure_morpheus(&["backup", "restore", "bench", "--from", "latest"], WORKER_COMMAND)?;
        ensure!(
            restore.output["streams"][0]["messages"] == messages,
            "unexpected result: {}",
            restore.output
        );
        self.restore.push(restore.elapsed);
        self.peak_memory_bytes =
            self.peak_memory_bytes.max(backup.peak_memory_bytes).max(restore.peak_memory_bytes);
        Ok(())
    }

    /// The snapshot is synced to disk like a backup, but it is neither encrypted nor hashed.
    async fn time_bare_api(&mut self, jetstream: Context, messages: usize) -> anyhow::Result<()> {
        let mut file: File = tempfile::tempfile()?;
        rustix::fs::sync();
        let started_at = Instant::now();
        let request = take_plain_snapshot(&jetstream, STREAM, &file).await?;
        file.sync_all()?;
        self.bare_snapshot.push(started_at.elapsed());
        jetstream.delete_stream(STREAM).await?;
        file.rewind()?;
        rustix::fs::sync();
        let started_at = Instant::now();
        let restored = restore_plain_snapshot(&jetstream, &request, &file).await?;
        self.bare_restore.push(started_at.elapsed());
        ensure!(restored == messages as u64, "the bare API restored {restored} messages");
        Ok(())
    }

    fn print(mut self) {
        print_latency_row("morpheus backup create", &mut self.backup);
        print_latency_row("bare snapshot", &mut self.bare_snapshot);
        print_latency_row("morpheus backup restore", &mut self.restore);
        print_latency_row("bare restore", &mut self.bare_restore);
        print_latency_row("backup without changes", &mut self.unchanged_backup);
        let ratio = |one: &[Duration], other: &[Duration]| one[PAIRS / 2].div_duration_f64(other[PAIRS / 2]);
        println!(
            "  throughput relative to the bare API: backup {:.2}, restore {:.2} (target: at least 0.8)",
            ratio(&self.bare_snapshot, &self.backup),
            ratio(&self.bare_restore, &self.restore)
        );
        println!(
            "  time of a backup without changes {:.3} (it reads the snapshot back), peak RSS {} MB (target: under 64)",
            ratio(&self.unchanged_backup, &self.backup),
            self.peak_memory_bytes / 1_000_000
        );
    }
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
