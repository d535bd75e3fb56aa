//! Measures recovery after one of three servers, which has run for a minute, is killed with SIGKILL.
//!
//! It reports the time until a stream with three replicas accepts a message through that server again, and the time
//! until the server is healthy. The baseline is bare servers that a shell loop restarts.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use async_nats::jetstream::stream;
use forest_tests::client::{
    BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry,
};
use forest_tests::node::{Node, node_builder};
use forest_tests::wait::{sleep_before_fault, wait_until};
use forest_tests::{http, nats, process};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::{bare, print_latency_row};

/// The number of rounds in the crash recovery benchmark. Each has its own forest, so that all of them can warm up
/// during the same minute.
const ROUNDS: u8 = 5;
const WARM_UP_DELAY: Duration = Duration::from_secs(65);
const STREAM: &str = "orders";

/// A nats-server with a supervisor that restarts it.
trait SupervisedServer {
    fn ip(&self) -> IpAddr;
    fn pid(&self) -> Option<u32>;
    fn is_healthy(&self) -> bool;
}

impl SupervisedServer for Node {
    fn ip(&self) -> IpAddr {
        self.ip.into()
    }

    fn pid(&self) -> Option<u32> {
        self.get("/health")?.json()["engine"]["pid"].as_u64()?.try_into().ok()
    }

    fn is_healthy(&self) -> bool {
        self.get("/health").is_some_and(|response| response.json()["status"] == "pass")
    }
}

struct ShellSupervisedServer {
    shell: Child,
    ip: Ipv4Addr,
    dir: tempfile::TempDir,
}

impl SupervisedServer for ShellSupervisedServer {
    fn ip(&self) -> IpAddr {
        self.ip.into()
    }

    fn pid(&self) -> Option<u32> {
        std::fs::read_to_string(self.dir.path().join("pid")).ok()?.trim().parse().ok()
    }

    fn is_healthy(&self) -> bool {
        http::get((self.ip, 8222).into(), "/healthz").is_ok_and(|response| response.code == 200)
    }
}

impl Drop for ShellSupervisedServer {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.shell), Signal::KILL);
        let _ = self.shell.wait();
    }
}

pub(crate) fn run() -> anyhow::Result<()> {
    println!("== one of three servers killed with SIGKILL ({ROUNDS} alternating rounds)");
    let shares = tempfile::tempdir()?;
    let mut forests = Vec::new();
    for round in 0..ROUNDS {
        let agent_nodes = start_agent_nodes(&shares.path().join(format!("{round}/registry.json")));
        let bare_servers: Vec<_> =
            (1..=3).map(|n| start_shell_loop_server(round, n)).collect::<Result<_, _>>()?;
        forests.push((create_stream_on(agent_nodes), create_stream_on(bare_servers)));
    }
    sleep_before_fault(WARM_UP_DELAY);
    let mut results: BTreeMap<String, Vec<Duration>> = BTreeMap::new();
    let mut record = |label: String, elapsed| results.entry(label).or_default().push(elapsed);
    for (agent_nodes, bare_servers) in &mut forests {
        for (role, kill_leader) in [("follower", false), ("stream leader", true)] {
            for (variant, (time_to_ack, time_to_healthy)) in [
                ("now", kill_and_time_recovery(agent_nodes, kill_leader)?),
                ("bare", kill_and_time_recovery(bare_servers, kill_leader)?),
            ] {
                record(format!("{role}, until a publish is acknowledged: {variant}"), time_to_ack);
                record(format!("{role}, until healthy: {variant}"), time_to_healthy);
            }
        }
        agent_nodes[0].stop();
        wait_until("a new meta leader is elected", || {
            has_another_leader(&agent_nodes[1], &agent_nodes[0].id).then_some(())
        });
        let started_at = Instant::now();
        agent_nodes[0].start();
        agent_nodes[0].wait_until_healthy();
        record("node restart, until healthy: now".to_owned(), started_at.elapsed());
    }
    results.iter_mut().for_each(|(label, times)| print_latency_row(label, times));
    Ok(())
}

fn has_another_leader(node: &Node, old_leader: &str) -> bool {
    node.health()["leader"].as_str().is_some_and(|leader| leader != old_leader)
}

/// Starts three nodes with the production poll interval.
fn start_agent_nodes(registry: &Path) -> Vec<Node> {
    let start_node = |n| {
        node_builder(&format!("grove-node-{n}"), &nats::server())
            .registry(registry)
            .poll_interval("5s")
            .config(crate::build::BASELINE_SYNC_CONFIG)
            .start()
    };
    (1..=3).map(start_node).collect()
}

fn start_shell_loop_server(round: u8, n: u8) -> anyhow::Result<ShellSupervisedServer> {
    let dir = tempfile::tempdir()?;
    let address = |n| Ipv4Addr::new(127, 200, 201 + round, n);
    std::fs::write(dir.path().join("conf"), bare::bare_server_config(dir.path(), n, 3, address))?;
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"while [ -e conf ]; do "$0" -c conf -P pid; done"#]).arg(nats::server());
    let shell = shell.current_dir(dir.path()).stderr(Stdio::null()).process_group(0).spawn()?;
    Ok(ShellSupervisedServer { shell, ip: address(n), dir })
}

fn client_address(server: &impl SupervisedServer) -> SocketAddr {
    SocketAddr::new(server.ip(), 4222)
}

fn create_stream_on<S: SupervisedServer>(servers: Vec<S>) -> Vec<S> {
    wait_until("all servers are healthy", || servers.iter().all(S::is_healthy).then_some(()));
    let config = stream::Config { name: STREAM.to_owned(), num_replicas: 3, ..Default::default() };
    BlockingJetStreamTestClient::connect(&[client_address(&servers[0])])
        .run(|jetstream| async move { create_stream_with_retry(&jetstream, config).await });
    servers
}

/// Kills the stream's leader if `kill_leader` is set, and otherwise a server that leads neither the stream nor the meta
/// group. Returns the times until it accepts a message and until it is healthy.
fn kill_and_time_recovery<S: SupervisedServer>(
    servers: &[S],
    kill_leader: bool,
) -> anyhow::Result<(Duration, Duration)> {
    let client = BlockingJetStreamTestClient::connect(&[client_address(&servers[0])]);
    let stream = client.run(|jetstream| async move { get_stream_with_retry(&jetstream, STREAM).await });
    let leader = stream
        .cached_info()
        .cluster
        .clone()
        .and_then(|cluster_info| cluster_info.leader)
        .context("the stream has no leader")?;
    let jsz = http::get(SocketAddr::new(servers[0].ip(), 8222), "/jsz")?.json();
    let meta_leader = jsz["meta_cluster"]["leader"].as_str().unwrap_or_default();
    let is_target =
        |n| if kill_leader { leader.ends_with(n) } else { !leader.ends_with(n) && !meta_leader.ends_with(n) };
    let (_, victim) =
        ('1'..).zip(servers).find(|(n, _)| is_target(*n)).context("no server has the requested role")?;
    let pid = victim.pid().context("nats-server is not running")?;
    let started_at = Instant::now();
    process::signal(pid, Signal::KILL);
    wait_until("the killed server has exited", || (!process::is_running(pid)).then_some(()));
    let publisher = BackgroundPublisher::start(vec![client_address(victim)], STREAM);
    let mut time_to_ack = None;
    let mut time_to_healthy = None;
    let times = wait_until("the killed server has recovered", || {
        let is_healthy = || victim.pid().is_some_and(|current_pid| current_pid != pid) && victim.is_healthy();
        time_to_ack =
            time_to_ack.or_else(|| (publisher.acknowledged_count() > 0).then(|| started_at.elapsed()));
        time_to_healthy = time_to_healthy.or_else(|| is_healthy().then(|| started_at.elapsed()));
        time_to_ack.zip(time_to_healthy)
    });
    drop(publisher.stop());
    Ok(times)
}
