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
use forest_tests::client::{Client, Publisher, existing, make};
use forest_tests::node::{Node, node};
use forest_tests::wait::{moment, until};
use forest_tests::{http, nats, process};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::{plant, row};

/// The number of rounds. Each has its own forest, so that all of them can warm up during the same minute.
const ROUNDS: u8 = 5;
const SERVED: Duration = Duration::from_secs(65);
const STREAM: &str = "orders";

/// A nats-server with a supervisor that restarts it.
trait Server {
    fn ip(&self) -> IpAddr;
    fn pid(&self) -> Option<u32>;
    fn is_well(&self) -> bool;
}

impl Server for Node {
    fn ip(&self) -> IpAddr {
        self.ip.into()
    }

    fn pid(&self) -> Option<u32> {
        self.get("/health")?.json()["engine"]["pid"].as_u64()?.try_into().ok()
    }

    fn is_well(&self) -> bool {
        self.get("/health").is_some_and(|answer| answer.json()["status"] == "pass")
    }
}

struct Looped {
    shell: Child,
    ip: Ipv4Addr,
    dir: tempfile::TempDir,
}

impl Server for Looped {
    fn ip(&self) -> IpAddr {
        self.ip.into()
    }

    fn pid(&self) -> Option<u32> {
        std::fs::read_to_string(self.dir.path().join("pid")).ok()?.trim().parse().ok()
    }

    fn is_well(&self) -> bool {
        http::get((self.ip, 8222).into(), "/healthz").is_ok_and(|answer| answer.code == 200)
    }
}

impl Drop for Looped {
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
        let ours = supervised(&shares.path().join(format!("{round}/registry.json")));
        let bare: Vec<_> = (1..=3).map(|n| looped(round, n)).collect::<Result<_, _>>()?;
        forests.push((with_stream(ours), with_stream(bare)));
    }
    moment(SERVED);
    let mut all: BTreeMap<String, Vec<Duration>> = BTreeMap::new();
    let mut note = |what: String, took| all.entry(what).or_default().push(took);
    for (ours, bare) in &mut forests {
        for (role, leads) in [("follower", false), ("stream leader", true)] {
            for (who, (taken, well)) in [("now", kill(ours, leads)?), ("bare", kill(bare, leads)?)] {
                note(format!("{role}, until a publish is acknowledged: {who}"), taken);
                note(format!("{role}, until healthy: {who}"), well);
            }
        }
        ours[0].stop();
        until("a new meta leader is elected", || has_another_leader(&ours[1], &ours[0].id).then_some(()));
        let begun = Instant::now();
        ours[0].start();
        ours[0].until_pass();
        note("node restart, until healthy: now".to_owned(), begun.elapsed());
    }
    all.iter_mut().for_each(|(what, times)| row(what, times));
    Ok(())
}

fn has_another_leader(node: &Node, than: &str) -> bool {
    node.health()["leader"].as_str().is_some_and(|leader| leader != than)
}

/// Starts three nodes with the production poll interval.
fn supervised(registry: &Path) -> Vec<Node> {
    let one =
        |n| node(&format!("grove-node-{n}"), &nats::server()).registry(registry).poll_interval("5s").start();
    (1..=3).map(one).collect()
}

fn looped(round: u8, n: u8) -> anyhow::Result<Looped> {
    let (dir, address) = (tempfile::tempdir()?, |n| Ipv4Addr::new(127, 200, 201 + round, n));
    std::fs::write(dir.path().join("conf"), plant::config(dir.path(), n, 3, address))?;
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"while [ -e conf ]; do "$0" -c conf -P pid; done"#]).arg(nats::server());
    let shell = shell.current_dir(dir.path()).stderr(Stdio::null()).process_group(0).spawn()?;
    Ok(Looped { shell, ip: address(n), dir })
}

fn clients(server: &impl Server) -> SocketAddr {
    SocketAddr::new(server.ip(), 4222)
}

fn with_stream<S: Server>(servers: Vec<S>) -> Vec<S> {
    until("all servers are healthy", || servers.iter().all(S::is_well).then_some(()));
    let config = stream::Config { name: STREAM.to_owned(), num_replicas: 3, ..Default::default() };
    Client::connect(&[clients(&servers[0])]).run(|jetstream| async move { make(&jetstream, config).await });
    servers
}

/// Kills the stream's leader if `kill_leader` is set, and otherwise a server that leads neither the stream nor the meta
/// group. Returns the times until it accepts a message and until it is healthy.
fn kill<S: Server>(servers: &[S], leads: bool) -> anyhow::Result<(Duration, Duration)> {
    let client = Client::connect(&[clients(&servers[0])]);
    let stream = client.run(|jetstream| async move { existing(&jetstream, STREAM).await });
    let leader = stream.cached_info().cluster.clone().and_then(|group| group.leader).context("the stream has no leader")?;
    let group = http::get(SocketAddr::new(servers[0].ip(), 8222), "/jsz")?.json();
    let of_group = group["meta_cluster"]["leader"].as_str().unwrap_or_default();
    let is_meant =
        |n| if leads { leader.ends_with(n) } else { !leader.ends_with(n) && !of_group.ends_with(n) };
    let (_, victim) = ('1'..).zip(servers).find(|(n, _)| is_meant(*n)).context("no server has the requested role")?;
    let pid = victim.pid().context("nats-server is not running")?;
    let begun = Instant::now();
    process::signal(pid, Signal::KILL);
    until("the killed server has exited", || (!process::runs(pid)).then_some(()));
    let publisher = Publisher::start(vec![clients(victim)], STREAM);
    let (mut taken, mut well) = (None, None);
    let times = until("the killed server has recovered", || {
        let is_well = || victim.pid().is_some_and(|now| now != pid) && victim.is_well();
        taken = taken.or_else(|| (publisher.count() > 0).then(|| begun.elapsed()));
        well = well.or_else(|| is_well().then(|| begun.elapsed()));
        taken.zip(well)
    });
    drop(publisher.stop());
    Ok(times)
}
