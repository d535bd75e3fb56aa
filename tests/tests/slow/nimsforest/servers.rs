//! Tests the JetStream and leader lease operations used for NimsForest against three real nats-servers of the version
//! that the standby server uses.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use forest_agent::testing::child::Command;
use forest_agent::testing::jetstream::client::Api;
use forest_agent::testing::jetstream::monitor::all_have_caught_up;
use forest_agent::testing::jetstream::streams::Stream;
use forest_agent::testing::nimsforest::claim::ledger::{Ledger, STREAM};
use forest_agent::testing::nimsforest::claim::{Claim, Standing, Tenure};
use forest_agent::testing::nimsforest::streams::{self, ALL, Change, Contents, DECOMPOSER, HUMUS, RIVER};
use forest_core::registry::{Clock, SystemClock};
use forest_core::secrets::Credentials;
use forest_tests::client::put;
use forest_tests::nats;
use forest_tests::running::Running;
use forest_tests::wait::PATIENCE;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

/// A cluster of three servers named n1, n2 and n3.
struct Group {
    servers: Vec<Running>,
    ips: Vec<IpAddr>,
    dir: tempfile::TempDir,
}

impl Group {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [a, b, c] = rand::random::<[u8; 3]>();
        let ips: Vec<IpAddr> =
            (1..=3).map(|n| Ipv4Addr::new(127, a.max(1), b, c / 4 * 4 + n).into()).collect();
        let routes: Vec<_> = ips.iter().map(|ip| format!("nats://{ip}:6222")).collect();
        let servers = ips.iter().enumerate().map(|(index, ip)| {
            let n = index + 1;
            let mut text = format!("server_name: n{n}\nlisten: \"{ip}:4222\"\n");
            let store = dir.path().join(format!("store{n}"));
            writeln!(text, "jetstream {{ store_dir: {store:?}, max_file_store: 1G }}").unwrap();
            text += "accounts { $SYS: { users: [ { user: agent, password: sys } ] } }\n";
            writeln!(text, "cluster {{ name: grove, listen: \"{ip}:6222\", routes: {routes:?} }}").unwrap();
            writeln!(text, "http: \"{ip}:8222\"").unwrap();
            std::fs::write(dir.path().join(format!("{n}.conf")), text).unwrap();
            run(dir.path(), n)
        });
        let group = Self { servers: servers.collect(), ips, dir };
        let api = group.api(1).await;
        until("the streams are created", async || streams::make(&api, 3).await.ok()).await;
        group
    }

    fn at(&self, n: usize) -> SocketAddr {
        SocketAddr::new(self.ips[n - 1], 4222)
    }

    async fn api(&self, n: usize) -> Api {
        until("the server accepts connections", async || Api::connect(self.at(n), Duration::from_secs(2)).await.ok()).await
    }

    async fn ledger(&self, n: usize) -> Ledger {
        Ledger::of(self.api(n).await)
    }
}

/// Starts server `n` with its config file in `dir`.
fn run(dir: &Path, n: usize) -> Running {
    let config = dir.join(format!("{n}.conf"));
    let command = Command::new(nats::oldest_supported()).args(["-c".as_ref(), config.as_os_str()]);
    Running::start(&command, &dir.join(format!("{n}.log"))).unwrap()
}

async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(begun.elapsed() < PATIENCE, "timed out waiting until {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

async fn until_contents(api: &Api, what: &str, wanted: impl Fn(&Contents) -> bool) -> Contents {
    until(what, async || {
        let found = streams::look(api, &ALL).await.ok()?;
        (wanted(&found) && found.streams.len() == 3).then_some(found)
    })
    .await
}

/// Creates a consumer with the settings that NimsForest uses.
async fn consumer(api: &Api, stream: &str, name: &str, filter: &str) -> Value {
    let config = json!({
        "durable_name": name, "deliver_subject": format!("_INBOX.{name}"), "filter_subject": filter,
        "ack_policy": "explicit", "deliver_policy": "all",
    });
    let body = json!({"stream_name": stream, "config": config});
    until("the consumer is created", async || {
        api.ask(&format!("CONSUMER.DURABLE.CREATE.{stream}.{name}"), &body).await.ok()
    })
    .await
}

fn is_whole(stream: &Stream) -> bool {
    stream.leader.is_some() && stream.others.len() == 2 && stream.others.iter().all(|(_, current)| *current)
}

#[tokio::test]
#[ignore = "slow: make test-full"]
async fn observers_are_deleted_leaders_moved_and_replicas_scaled_on_request() {
    let group = Group::start().await;
    let api = group.api(1).await;
    for n in 1..=3 {
        consumer(&api, RIVER, &format!("observer-{n}"), &format!("river.{n}")).await;
    }
    consumer(&api, RIVER, "mine", "river.mine").await;
    consumer(&api, HUMUS, DECOMPOSER, "humus.>").await;
    let jetstream = async_nats::jetstream::new(api.client().clone());
    for n in 0..10 {
        put(&jetstream, &format!("river.{}", n % 3 + 1), "leaf").await;
    }
    let bound = |contents: &Contents| contents.decomposer.as_ref().map(|decomposer| decomposer.bound);
    until_contents(&api, "three observers exist and the decomposer is unbound", |found| {
        found.observers.len() == 3 && bound(found) == Some(false)
    })
    .await;

    // Subscribing to the deliver subject binds the consumer.
    let listener = api.client().subscribe(format!("_INBOX.{DECOMPOSER}")).await.unwrap();
    until_contents(&api, "the decomposer is bound", |found| bound(found) == Some(true)).await;
    drop(listener);
    until_contents(&api, "the decomposer is unbound", |found| bound(found) == Some(false)).await;

    let mut swept = streams::sweep(&api).await.unwrap();
    swept.sort();
    assert_eq!(swept, ["observer-1", "observer-2", "observer-3"]);
    assert_eq!(streams::sweep(&api).await.unwrap(), [""; 0]);
    // A new consumer with the same filter is now accepted.
    consumer(&api, RIVER, "observer-4", "river.1").await;

    let user = Credentials { user: "agent".to_owned(), password: "sys".to_owned().into() };
    let connect = async || Api::connect_as(group.at(1), Some(&user), Duration::from_secs(2)).await.ok();
    let sys = until("the server accepts the system user", connect).await;
    for to in ["n3", "n2", "n2"] {
        until("the target server leads all streams and the decomposer", async || {
            for name in ALL {
                streams::change(&api, name, Change::Lead(to)).await.ok()?;
            }
            streams::lead_decomposer(&api, to).await.ok()?;
            streams::lead_meta(&sys, to).await.ok()?;
            let led = until_contents(&api, "the target server leads all streams and the decomposer", |found| {
                let leads = |stream: &Stream| stream.leader.as_deref() == Some(to);
                let decomposer =
                    found.decomposer.as_ref().and_then(|decomposer| decomposer.leader.as_deref());
                found.streams.iter().all(leads) && decomposer == Some(to)
            });
            // Retry, because a leader that has not heard from the target for 3 s transfers leadership to another
            // server.
            timeout(Duration::from_secs(10), led).await.ok()
        })
        .await;
    }

    until("the scaling request is accepted", async || streams::change(&api, RIVER, Change::Lower(1)).await.ok()).await;
    let river = |found: &Contents| found.stream(RIVER).cloned().unwrap();
    let lone = until_contents(&api, "RIVER has one replica", |found| river(found).others.is_empty()).await;
    assert_eq!((river(&lone).leader.as_deref(), river(&lone).replicas), (Some("n2"), 1));
    until("the scaling request is accepted", async || streams::change(&api, RIVER, Change::Raise(3)).await.ok()).await;
    let whole = until_contents(&api, "RIVER has three replicas again", |found| is_whole(&river(found))).await;
    let question = format!("STREAM.INFO.{RIVER}");
    let info = until("the JetStream API responds", async || api.ask(&question, &Value::Null).await.ok()).await;
    assert_eq!(info["state"]["messages"], 10, "{whole:?}");
    assert_eq!(whole.decomposer.map(|decomposer| decomposer.bound), Some(false), "the decomposer should be unchanged");
}

#[tokio::test]
#[ignore = "slow: make test-full"]
async fn lease_has_one_winner_and_survives_the_death_of_the_stream_leader() {
    let mut group = Group::start().await;
    let ledgers = [group.ledger(1).await, group.ledger(2).await, group.ledger(3).await];
    let now = || SystemClock.boottime();
    let found = until("the JetStream API responds", async || ledgers[0].read().await.ok()).await;
    assert_eq!(found, None, "the lease stream should not exist yet");
    until("the lease stream is created", async || ledgers[0].make(3).await.ok()).await;
    let mut holder = None;
    for term in 1..=10 {
        let found = until("the JetStream API responds", async || ledgers[0].read().await.ok()).await;
        let claims = ["n1", "n2", "n3"].map(|me| {
            let mut tenure = Tenure::new(me, None);
            tenure.saw(found.clone(), now());
            tenure
        });
        // All three retry until one holds the lease, because a server may not know the stream yet and a write without a
        // response may still have succeeded.
        let mut winners: Vec<(Claim, u64)> = Vec::new();
        let held = until("one node holds the lease", async || {
            let writes = claims.iter().zip(&ledgers).map(|(tenure, ledger)| async move {
                let (claim, follows) = tenure.take(false);
                let sequence = ledger.write(&claim, follows).await.ok()??;
                Some((claim, sequence))
            });
            winners.extend(futures::future::join_all(writes).await.into_iter().flatten());
            ledgers[0].read().await.ok()?.filter(|found| found.claim.term == term)
        })
        .await;
        let is_held = |(claim, sequence): &(Claim, u64)| (claim, *sequence) == (&held.claim, held.sequence);
        assert!(winners.iter().all(is_held), "{winners:?} should all equal {held:?}");
        let mut tenure = Tenure::new(&held.claim.holder, None);
        tenure.wrote(&held.claim, Some(held.sequence), now());
        assert_eq!(tenure.standing(now(), true), Standing::Mine);
        holder = Some(tenure);
    }

    let mut holder = holder.unwrap();
    let api = group.api(1).await;
    let leader = until("the lease stream has a leader", async || streams::stream(&api, STREAM).await.ok()??.leader).await;
    let n: usize = leader[1..].parse().unwrap();
    group.servers[n - 1].signal(Signal::KILL);
    group.servers[n - 1].ended().await;
    let ledger = &ledgers[n % 3];
    until("the lease is renewed through a new stream leader", async || {
        if let Ok(found) = ledger.read().await {
            holder.saw(found, now());
        }
        let (sent, (claim, follows)) = (now(), holder.renew(false, now())?);
        let sequence = ledger.write(&claim, follows).await.ok()?;
        holder.wrote(&claim, sequence, sent);
        sequence
    })
    .await;
    assert_eq!(holder.standing(now(), true), Standing::Mine);

    for (wish, told) in [("n2", Some("n2")), ("", None)] {
        until("the promote request is written", async || ledger.wish_for(wish).await.ok()).await;
        let found = until("the JetStream API responds", async || ledger.wish().await.ok()).await;
        assert_eq!(found.map(|(node, _)| node).as_deref(), told);
    }
}

#[tokio::test]
#[ignore = "slow: make test-full"]
async fn caught_up_server_has_deleted_replicas_that_were_removed_while_it_was_down() {
    let mut group = Group::start().await;
    let api = group.api(1).await;
    for round in 0..3 {
        let whole = until_contents(&api, "all streams are fully replicated", |found| found.streams.iter().all(is_whole)).await;
        assert!(whole.stream(RIVER).is_some());
        let told = api.ask(&format!("STREAM.INFO.{RIVER}"), &Value::Null).await.unwrap();
        let copy = told["cluster"]["raft_group"].as_str().expect("the stream info should name a Raft group").to_owned();
        let copy = group.dir.path().join("store3/jetstream/$SYS/_js_").join(copy);
        assert!(copy.is_dir(), "{}", copy.display());

        group.servers[2].signal(Signal::KILL);
        group.servers[2].ended().await;
        // Wait until n3 is reported as behind. An earlier scale-down could keep the dead server's replica as the only
        // one.
        let is_away = |stream: &Stream| !streams::is_current_on(stream, "n3");
        until_contents(&api, "n3 is no longer a current replica", |found| found.streams.iter().all(is_away)).await;
        until("n1 leads RIVER", async || {
            let _ = streams::change(&api, RIVER, Change::Lead("n1")).await;
            let found = streams::stream(&api, RIVER).await.ok()??;
            (found.leader.as_deref() == Some("n1")).then_some(())
        })
        .await;
        until("RIVER is scaled down to one replica", async || streams::change(&api, RIVER, Change::Lower(1)).await.ok()).await;
        group.servers[2] = run(group.dir.path(), 3);
        let at = vec![SocketAddr::new(group.ips[2], 8222)];
        until("n3 has caught up", async || all_have_caught_up(at.clone()).await.ok()).await;
        assert!(
            !copy.exists(),
            "round {round}: the stale Raft log still exists and would be reused by the new replica"
        );
        until("the scaling request is accepted", async || streams::change(&api, RIVER, Change::Raise(3)).await.ok()).await;
    }
}
