//! Runs nats-py and nats.js clients, and computes what they notice.
//!
//! There is one process for each library and its settings: `load.py SETTINGS PREFIX URL...`, or `load.mjs`. It has one
//! client for each URL, which starts on that node and uses the stream `PREFIX-NODE`. Each client publishes and reads at a
//! fixed rate without waiting for replies, so a slow publish does not look like a stalled worker. It prints lines of the
//! form `NODE EVENT NUMBER START END`, with times in milliseconds since the Unix epoch.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, bail, ensure};
use forest_tests::client::{BlockingJetStreamTestClient, publish_with_retry};
use forest_tests::command::RunningCommand;
use serde_json::{Value, json};
use tempfile::TempDir;

/// The nodes of a forest, and the servers of the reference.
pub(super) const NODES: usize = 3;
/// The reads that must succeed in a row before a client counts as recovered. They take eight seconds.
const STEADY_READS: usize = 40;
/// The routes of a frozen bare server close after about 80 s, and a worker with defaults may then need another minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(5);
/// The clients record their own times, so this interval does not limit the precision.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The settings of the clients that use the program of `user show --code`.
pub(super) const PRINTED: &str = "printed";
/// The settings of the clients that keep their library's defaults.
pub(super) const DEFAULTS: &str = "default";

/// Each library with its interpreter and script. Debian's Python has PyNaCl, which NKeys need.
const LIBRARIES: [(&str, &str, &str); 2] =
    [("nats-py", "/usr/bin/python3", "load.py"), ("nats-js", "node", "load.mjs")];
const SOURCES: [(&str, &str); 4] = [
    ("load.py", include_str!("load.py")),
    ("load.mjs", include_str!("load.mjs")),
    ("app.py", include_str!("../../../../../cli/examples/application/app.py")),
    ("app.mjs", include_str!("../../../../../cli/examples/application/app.mjs")),
];

/// What one client noticed between the start of an operation and its own recovery.
pub(super) struct Disruption {
    pub(super) library: &'static str,
    pub(super) settings: &'static str,
    /// The longest time in which its worker got no message.
    pub(super) worker_stall: Duration,
    /// The longest time that a publish took, including its retries.
    pub(super) slowest_publish: Duration,
    /// The time from the start of the first read that failed to the start of the last.
    pub(super) failing_reads: Duration,
}

/// The result of one operation under load.
pub(super) struct Measurement {
    pub(super) duration: Duration,
    pub(super) clients: Vec<Disruption>,
}

struct ClientProcess {
    library: &'static str,
    settings: &'static str,
    command: RunningCommand,
}

/// Runs `operation` under load, and reports on the clients that start on `nodes`. `login` is as `user show` prints it.
///
/// # Errors
/// Fails if a client exits or does not recover, which includes that an acknowledged message never reaches its worker.
pub(super) fn measure<T>(
    login: &Value,
    nodes: &[usize],
    operation: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<Measurement> {
    let dir = TempDir::new()?;
    let mut processes = start_clients(login, dir.path())?;
    wait_for_recovery(&mut processes, nodes).context("the clients did not start")?;

    let started_at = UNIX_EPOCH.elapsed()?;
    let timer = Instant::now();
    operation()?;
    let duration = timer.elapsed();
    wait_for_recovery(&mut processes, nodes)?;

    let mut clients = Vec::new();
    for process in &processes {
        for node in nodes {
            let log = ClientLog::read(process, *node)?;
            clients.push(Disruption {
                library: process.library,
                settings: process.settings,
                worker_stall: log.worker_stall(started_at),
                slowest_publish: log.slowest_publish(started_at),
                failing_reads: log.failing_reads(started_at),
            });
        }
    }
    Ok(Measurement { duration, clients })
}

fn start_clients(login: &Value, dir: &Path) -> anyhow::Result<Vec<ClientProcess>> {
    let text = |key: &str| login[key].as_str().with_context(|| format!("the login has no {key}"));
    let tools = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.tools");
    symlink(tools.join("nats-js/node_modules"), dir.join("node_modules"))?;
    symlink(text("key_file")?, dir.join("shop.nk"))?;
    symlink(text("ca_file")?, dir.join("ca.pem"))?;
    for (name, source) in SOURCES {
        fs::write(dir.join(name), source)?;
    }

    let admin = BlockingJetStreamTestClient::connect_as(&serde_json::from_value(login.clone())?);
    let bucket = json!({
        "name": "KV_config",
        "subjects": ["$KV.config.>"],
        "num_replicas": NODES,
        "max_msgs_per_subject": 1,
        "allow_direct": true,
    });
    admin.request("STREAM.CREATE.KV_config", &bucket);
    admin.run(async |jetstream| publish_with_retry(&jetstream, "$KV.config.key", "value").await);

    let mut processes = Vec::new();
    for (library, interpreter, script) in LIBRARIES {
        for settings in [DEFAULTS, PRINTED] {
            let prefix = format!("{library}-{settings}");
            for node in 0..NODES {
                create_stream(&admin, &format!("{prefix}-{node}"));
            }

            let mut command = Command::new(interpreter);
            command.args([script, settings, &prefix]).args(text("servers")?.split(','));
            command.current_dir(dir).env("PYTHONPATH", tools.join("nats-py"));
            processes.push(ClientProcess { library, settings, command: RunningCommand::new(&mut command) });
        }
    }
    Ok(processes)
}

fn create_stream(admin: &BlockingJetStreamTestClient, name: &str) {
    admin.request(&format!("STREAM.CREATE.{name}"), &json!({"name": name, "num_replicas": NODES}));
    let consumer =
        json!({"stream_name": name, "config": {"durable_name": "worker", "ack_policy": "explicit"}});
    admin.request(&format!("CONSUMER.CREATE.{name}.worker"), &consumer);
}

/// Waits until the clients of `nodes` have all [recovered](ClientLog::has_recovered) since this call.
#[expect(clippy::disallowed_methods, reason = "the loop polls for longer than the test kit's waits allow")]
fn wait_for_recovery(processes: &mut Vec<ClientProcess>, nodes: &[usize]) -> anyhow::Result<()> {
    let since = UNIX_EPOCH.elapsed()?;
    let timer = Instant::now();
    loop {
        if let Some(index) = processes.iter_mut().position(|process| process.command.try_wait().is_some()) {
            let ClientProcess { library, command, .. } = processes.remove(index);
            bail!("{library} has exited:\n{}", String::from_utf8_lossy(&command.wait_with_output().stderr));
        }

        let mut waiting = Vec::new();
        for process in processes.as_slice() {
            for node in nodes {
                if !ClientLog::read(process, *node)?.has_recovered(since) {
                    waiting.push(format!("{}-{}-{node}", process.library, process.settings));
                }
            }
        }
        if waiting.is_empty() {
            return Ok(());
        }

        ensure!(
            timer.elapsed() < RECOVERY_TIMEOUT,
            "these clients lack messages or cannot read: {}",
            waiting.join(", ")
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A finished publish or read, or a message that a worker got. The times count from the Unix epoch.
struct Event {
    number: u64,
    start: Duration,
    end: Duration,
}

/// The events of one client, in the order in which they ended.
#[derive(Default)]
struct ClientLog {
    publishes: Vec<Event>,
    failed_publishes: Vec<Event>,
    handled: Vec<Event>,
    reads: Vec<Event>,
    failed_reads: Vec<Event>,
}

impl ClientLog {
    fn read(process: &ClientProcess, node: usize) -> anyhow::Result<Self> {
        let output = String::from_utf8(process.command.stdout_so_far())?;
        let (complete_lines, _) = output.rsplit_once('\n').unwrap_or_default();
        let prefix = format!("{node} ");

        let mut log = Self::default();
        for line in complete_lines.lines().filter_map(|line| line.strip_prefix(&prefix)) {
            let fields: Vec<_> = line.split(' ').collect();
            let [kind, number, start, end] = fields[..] else {
                bail!("a client printed the invalid line {line:?}")
            };
            let events = match kind {
                "publish" => &mut log.publishes,
                "publish_failed" => &mut log.failed_publishes,
                "handle" => &mut log.handled,
                "read" => &mut log.reads,
                "read_failed" => &mut log.failed_reads,
                _ => bail!("a client printed the unknown event {kind:?}"),
            };
            events.push(Event {
                number: number.parse()?,
                start: Duration::from_millis(start.parse()?),
                end: Duration::from_millis(end.parse()?),
            });
        }
        Ok(log)
    }

    /// Returns whether the latest reads have all started after `since` and succeeded, and whether the worker has every
    /// message that was acknowledged before the first of them, as well as one that was published after it.
    fn has_recovered(&self, since: Duration) -> bool {
        let Some(latest) = self.reads.last_chunk::<STEADY_READS>() else { return false };
        let steady_since = latest[0].start;
        // A read that is still waiting for its timeout shows only as a missing number.
        let numbers: BTreeSet<_> = self.reads.iter().map(|read| read.number).collect();
        let is_unbroken = (latest[0].number..).take(STEADY_READS).all(|number| numbers.contains(&number));
        if steady_since < since || !is_unbroken {
            return false;
        }

        let handled: BTreeSet<_> = self.handled.iter().map(|message| message.number).collect();
        let is_handled = |publish: &Event| handled.contains(&publish.number);
        self.publishes.iter().filter(|publish| publish.end < steady_since).all(is_handled)
            && self.publishes.iter().filter(|publish| publish.start > steady_since).any(is_handled)
    }

    fn worker_stall(&self, since: Duration) -> Duration {
        let pairs = self.handled.windows(2).filter(|pair| pair[1].end >= since);
        pairs.map(|pair| pair[1].end.saturating_sub(pair[0].end)).max().unwrap_or_default()
    }

    fn slowest_publish(&self, since: Duration) -> Duration {
        let publishes =
            self.publishes.iter().chain(&self.failed_publishes).filter(|publish| publish.end >= since);
        publishes.map(|publish| publish.end.saturating_sub(publish.start)).max().unwrap_or_default()
    }

    fn failing_reads(&self, since: Duration) -> Duration {
        let starts = self.failed_reads.iter().filter(|read| read.end >= since).map(|read| read.start);
        starts.clone().max().unwrap_or_default() - starts.min().unwrap_or_default()
    }
}
