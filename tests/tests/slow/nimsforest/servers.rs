//! Tests the JetStream and leader lease operations used for NimsForest against three real nats-servers of the minor
//! version that it embeds.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use forest_agent::testing::nimsforest::{
    self, LEASE_STREAM, LeaderLease, LeaderLeaseState, LeaderLeaseStreamClient, LeaderLeaseTracker,
    LeaseWrite, NIMSFOREST_STREAMS, NimsforestStreamAndConsumerState, RIVER, StreamStatus,
};
use forest_basics::wait::Poller;
use forest_core::streams::sequence_gap::filler_subject;
use forest_host::supervisor::ChildCommand;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiErrorKind, NatsRequestErrorCause};
use forest_jetstream::leadership::{GroupName, LeaderMover, TransferOutcome};
use forest_jetstream::meta_leader::{MetaLeaderClient, mark_offline};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::sequence_gap::close_gap;
use forest_shared_file::{Clock, SystemClock};
use forest_tests::child_guard::ChildGuard;
use forest_tests::nats;
use forest_tests::wait::WAIT_TIMEOUT;
use futures::StreamExt as _;
use rustix::process::Signal;
use serde_json::{Value, json};

/// A cluster of three servers named n1, n2 and n3.
struct TestCluster {
    servers: Vec<ChildGuard>,
    ips: Vec<IpAddr>,
    dir: tempfile::TempDir,
}

impl TestCluster {
    async fn start() -> Self {
        Self::start_with(&nats::oldest_supported()).await
    }

    async fn start_with(binary: &Path) -> Self {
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
            start_server(binary, dir.path(), n)
        });
        let cluster = Self { servers: servers.collect(), ips, dir };
        let api = cluster.client(1).await;
        until("the streams are created", async || nimsforest::create_streams(&api, 3).await.ok()).await;
        cluster
    }

    fn client_address(&self, n: usize) -> SocketAddr {
        SocketAddr::new(self.ips[n - 1], 4222)
    }

    async fn client(&self, n: usize) -> NatsClient {
        until("the server accepts connections", async || {
            NatsClient::connect(self.client_address(n), Duration::from_secs(2)).await.ok()
        })
        .await
    }

    async fn system_client(&self) -> NatsClient {
        let password = "sys".into();
        until("the system account accepts connections", async || {
            NatsClient::connect_with_password(
                self.client_address(1),
                "agent",
                &password,
                Duration::from_secs(2),
            )
            .await
            .ok()
        })
        .await
    }

    async fn lease_stream(&self, n: usize) -> LeaderLeaseStreamClient {
        LeaderLeaseStreamClient::new(self.client(n).await)
    }
}

/// Starts server `n` with its config file in `dir`.
fn start_server(binary: &Path, dir: &Path, n: usize) -> ChildGuard {
    let config = dir.join(format!("{n}.conf"));
    let command = ChildCommand::new(binary).args(["-c".as_ref(), config.as_os_str()]);
    ChildGuard::start(&command, &dir.join(format!("{n}.log"))).unwrap()
}

async fn until<T>(description: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let poller = Poller::new(WAIT_TIMEOUT, Duration::from_millis(50));
    loop {
        if let Some(observed) = poll().await {
            return observed;
        }
        assert!(poller.pause().await, "timed out waiting until {description}");
    }
}

async fn wait_for_streams(
    api: &NatsClient,
    description: &str,
    condition: impl Fn(&NimsforestStreamAndConsumerState) -> bool,
) -> NimsforestStreamAndConsumerState {
    until(description, async || {
        let observed = nimsforest::fetch_state(api, &NIMSFOREST_STREAMS).await.ok()?;
        (condition(&observed) && observed.streams.len() == NIMSFOREST_STREAMS.len()).then_some(observed)
    })
    .await
}

fn is_fully_replicated(stream: &StreamStatus) -> bool {
    stream.leader.is_some()
        && stream.followers.len() == 2
        && stream.followers.iter().all(|(_, current)| *current)
}

/// Returns the status code and the kind of the error with which the cluster rejects a request. A request is repeated
/// while there is no leader to answer it.
async fn rejection(client: &NatsClient, subject: &str, body: Value) -> (u16, NatsApiErrorKind) {
    until("the request is rejected", async || {
        match client.jetstream_request(subject, &body).await.expect_err(subject).cause {
            NatsRequestErrorCause::Api(error) if error.code != 503 => Some((error.code, error.kind())),
            _ => None,
        }
    })
    .await
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn api_errors_of_the_oldest_and_the_newest_server_are_classified() {
    for binary in [nats::oldest_supported(), nats::server()] {
        let cluster = TestCluster::start_with(&binary).await;
        let api = cluster.client(1).await;
        let sys = cluster.system_client().await;
        let leader = until("the stream has a leader", async || {
            nimsforest::fetch_stream(&api, RIVER).await.ok()??.leader
        })
        .await;
        let step_down = "STREAM.LEADER.STEPDOWN.RIVER";
        let prefer = |server: &str| json!({"placement": {"preferred": server}});
        for (client, subject, body, expected) in [
            (&api, step_down, prefer(&leader), (400, NatsApiErrorKind::AlreadyLeader)),
            (&api, step_down, prefer("n4"), (400, NatsApiErrorKind::Other)),
            (&api, "STREAM.INFO.MISSING", Value::Null, (404, NatsApiErrorKind::StreamNotFound)),
            (&api, "CONSUMER.INFO.RIVER.missing", Value::Null, (404, NatsApiErrorKind::ConsumerNotFound)),
            (&sys, "SERVER.REMOVE", json!({"peer": "n4"}), (400, NatsApiErrorKind::ServerNotMember)),
        ] {
            assert_eq!(rejection(client, subject, body).await, expected, "{subject} on {binary:?}");
        }

        let lease_stream = cluster.lease_stream(1).await;
        until("the lease stream exists", async || lease_stream.ensure_exists(3).await.ok()).await;
        let lease = LeaderLease::default();
        let write = until("the write is answered", async || lease_stream.write_lease(&lease, 7).await.ok());
        assert_eq!(write.await, None, "{binary:?}");
    }
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn leader_lease_has_one_holder() {
    let mut cluster = TestCluster::start().await;
    lease_write_that_conflicts_with_a_write_in_flight_is_a_mismatch_and_not_an_error(&cluster).await;
    leader_election_lease_in_jetstream_has_one_winner_and_survives_stream_leader_death(&mut cluster).await;
}

/// A write that conflicts with one in flight has its own error code. A real server returns it only after a race, so a
/// client answers in its place.
async fn lease_write_that_conflicts_with_a_write_in_flight_is_a_mismatch_and_not_an_error(
    cluster: &TestCluster,
) {
    let api = cluster.client(1).await;
    let mut writes = api.client().subscribe(format!("{LEASE_STREAM}.>")).await.unwrap();
    let reject = async {
        let reply = writes.next().await.unwrap().reply.unwrap();
        let error = json!({"error": {"code": 400, "err_code": 10164, "description": "reworded"}});
        api.client().publish(reply, error.to_string().into()).await.unwrap();
    };
    let lease_stream = LeaderLeaseStreamClient::new(api.clone());
    let lease = LeaderLease::default();
    let (result, ()) = tokio::join!(lease_stream.write_lease(&lease, 0), reject);
    assert_eq!(result, Ok(None));
}

async fn leader_election_lease_in_jetstream_has_one_winner_and_survives_stream_leader_death(
    cluster: &mut TestCluster,
) {
    let lease_streams =
        [cluster.lease_stream(1).await, cluster.lease_stream(2).await, cluster.lease_stream(3).await];
    let now = || SystemClock.boottime();
    let observed =
        until("the JetStream API responds", async || lease_streams[0].read_lease().await.ok()).await;
    assert_eq!(observed, None, "the lease stream should not exist yet");
    until("the lease stream is created", async || lease_streams[0].ensure_exists(3).await.ok()).await;
    let mut holder = None;
    for term in 1..=10 {
        let observed =
            until("the JetStream API responds", async || lease_streams[0].read_lease().await.ok()).await;
        let trackers = ["n1", "n2", "n3"].map(|node| {
            let mut tracker = LeaderLeaseTracker::new(node, None);
            tracker.record_read(observed.clone(), now());
            tracker
        });
        // All three retry until one holds the lease, because a server may not know the stream yet and a write without a
        // response may still have succeeded.
        let mut winners: Vec<(LeaderLease, u64)> = Vec::new();
        let held = until("one node holds the lease", async || {
            let writes = trackers.iter().zip(&lease_streams).map(|(tracker, lease_stream)| async move {
                let LeaseWrite { lease, expected_sequence } = tracker.prepare_acquire(false);
                let sequence = lease_stream.write_lease(&lease, expected_sequence).await.ok()??;
                Some((lease, sequence))
            });
            winners.extend(futures::future::join_all(writes).await.into_iter().flatten());
            lease_streams[0].read_lease().await.ok()?.filter(|observed| observed.lease.term == term)
        })
        .await;
        let is_held =
            |(lease, sequence): &(LeaderLease, u64)| (lease, *sequence) == (&held.lease, held.sequence);
        assert!(winners.iter().all(is_held), "{winners:?} should all equal {held:?}");
        let mut tracker = LeaderLeaseTracker::new(&held.lease.holder, None);
        tracker.record_write(&held.lease, Some(held.sequence), now());
        assert_eq!(tracker.state(now(), true), LeaderLeaseState::Held);
        holder = Some(tracker);
    }

    let mut holder = holder.unwrap();
    let api = cluster.client(1).await;
    let leader = until("the lease stream has a leader", async || {
        nimsforest::fetch_stream(&api, LEASE_STREAM).await.ok()??.leader
    })
    .await;
    let n: usize = leader[1..].parse().unwrap();
    cluster.servers[n - 1].signal(Signal::KILL);
    cluster.servers[n - 1].wait_for_exit().await;
    let lease_stream = &lease_streams[n % 3];
    until("the lease is renewed through a new stream leader", async || {
        if let Ok(observed) = lease_stream.read_lease().await {
            holder.record_read(observed, now());
        }
        let sent = now();
        let LeaseWrite { lease, expected_sequence } = holder.prepare_renewal(false, now())?;
        let sequence = lease_stream.write_lease(&lease, expected_sequence).await.ok()?;
        holder.record_write(&lease, sequence, sent);
        sequence
    })
    .await;
    assert_eq!(holder.state(now(), true), LeaderLeaseState::Held);

    for (requested, expected) in [("n2", Some("n2")), ("", None)] {
        until("the promote request is written", async || {
            lease_stream.publish_promote_request(requested).await.ok()
        })
        .await;
        let observed =
            until("the JetStream API responds", async || lease_stream.read_promote_request().await.ok())
                .await;
        assert_eq!(observed.map(|request| request.node).as_deref(), expected);
    }
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn meta_leader_takes_requests_on_a_route_and_gains_no_member() {
    let mut cluster = TestCluster::start().await;
    let routes = Vec::from_iter(cluster.ips.iter().map(|ip| SocketAddr::new(*ip, 6222)));
    let fetch_group =
        async |n: usize| MetaLeaderClient::Route(routes[n]).fetch_group(Duration::from_secs(1)).await;

    let group = until("n1 leads", async || {
        for route in &routes[1..] {
            let _ = MetaLeaderClient::Route(*route).transfer_to("n1", Duration::from_secs(1)).await;
        }
        fetch_group(0).await.unwrap()
    })
    .await;
    assert_eq!((group.leader.as_str(), group.members.len()), ("n1", 3));
    assert_eq!(fetch_group(1).await.unwrap(), None);

    cluster.servers[2].signal(Signal::KILL);
    cluster.servers[2].wait_for_exit().await;
    mark_offline(routes[0], "n3", WAIT_TIMEOUT).await.unwrap();

    let monitor = MonitoringClient::new(WAIT_TIMEOUT).unwrap();
    until("n3 counts as offline", async || {
        let meta = monitor.jsz(SocketAddr::new(cluster.ips[0], 8222)).await.ok()?.meta_cluster?;
        meta.replicas.into_iter().find(|peer| peer.name == "n3" && peer.offline)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn gap_is_closed_under_a_leader_that_removes_messages_without_responding() {
    let mut cluster = TestCluster::start().await;
    let api = cluster.client(1).await;
    let filler = filler_subject("ORDERS");
    let config = json!({"name": "ORDERS", "subjects": ["orders", filler], "num_replicas": 3});
    until("ORDERS exists", async || api.jetstream_request("STREAM.CREATE.ORDERS", &config).await.ok()).await;
    wait_for_streams(&api, "all streams are replicated", |state| {
        state.streams.iter().all(is_fully_replicated)
    })
    .await;
    for subject in ["orders", &filler] {
        let publish = async || api.request(subject, "".into(), WAIT_TIMEOUT).await.ok();
        until("the message is stored", publish).await;
    }

    leave_first_server_in_recovery_mode(&mut cluster, &["ORDERS"]).await;
    let api = cluster.client(1).await;
    lead_from_first_server(&api, "ORDERS").await;
    // Right after the transfer, the request can fail for another reason.
    until("the leader does not respond to a purge", async || {
        let error = api.jetstream_request("STREAM.PURGE.ORDERS", &json!({"filter": "none"})).await.err()?;
        matches!(error.cause, NatsRequestErrorCause::TimedOut(_)).then_some(())
    })
    .await;

    close_gap(&api, "ORDERS", &[]).await.unwrap();

    api.request("orders", "".into(), WAIT_TIMEOUT).await.unwrap();
    let orders = api.stream_info("ORDERS").await.unwrap();
    assert_eq!((orders.state.messages, orders.config.subjects), (2, vec!["orders".to_owned()]));
}

/// Restarts all servers. n1 and n2 have lost the messages of `streams`, and n3 returns only when n1 has given up its first
/// attempt to copy them.
async fn leave_first_server_in_recovery_mode(cluster: &mut TestCluster, streams: &[&str]) {
    let binary = nats::oldest_supported();
    let dir = cluster.dir.path();
    let blocks = |n: usize, stream: &str| dir.join(format!("store{n}/jetstream/$G/streams/{stream}/msgs"));
    for stream in streams {
        let has_messages =
            |n| std::fs::metadata(blocks(n, stream).join("1.blk")).is_ok_and(|block| block.len() > 0);
        until("every replica has a message", async || (1..=3).all(has_messages).then_some(())).await;
    }

    for server in &mut cluster.servers {
        server.signal(Signal::TERM);
        server.wait_for_exit().await;
    }
    for n in [1, 2] {
        for stream in streams {
            std::fs::remove_dir_all(blocks(n, stream)).unwrap();
        }
        cluster.servers[n - 1] = start_server(&binary, dir, n);
    }

    let has_logged = |text: &str| std::fs::read_to_string(dir.join("1.log")).unwrap().contains(text);
    for stream in streams {
        let failure = format!("catchup aborted, no leader for stream '$G > {stream}'");
        until("n1 gives up its copy", async || has_logged(&failure).then_some(())).await;
    }

    cluster.servers[2] = start_server(&binary, dir, 3);
    for stream in streams {
        let completion = format!("Catchup for stream '$G > {stream}' complete");
        until("n1 has its copy", async || has_logged(&completion).then_some(())).await;
    }
}

async fn lead_from_first_server(api: &NatsClient, stream: &str) {
    let leaders = LeaderMover::default();
    until(&format!("n1 leads {stream}"), async || {
        let outcome = leaders.transfer(api, GroupName::stream(stream), "n1").await.ok()?;
        (outcome == TransferOutcome::Confirmed).then_some(())
    })
    .await;
}
