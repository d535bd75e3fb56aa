//! The agent's behaviour when the meta leader rejects a peer-remove request or does not respond. A real leader does so
//! only after a race that cannot be triggered on demand, so a client of a real server acts as the leader, using the
//! errors of nats-server 2.12.8.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_host::supervisor::ChildCommand;
use forest_jetstream::client::{CachedNatsClient, NatsClient};
use forest_jetstream::meta_leader::MetaLeaderClient;
use forest_jetstream::peer_remove::PeerRemover;
use forest_tests::child_guard::ChildGuard;
use forest_tests::wait::WAIT_TIMEOUT;
use forest_tests::{nats, ports};
use futures::StreamExt as _;
use serde_json::json;

const PEER_REMOVE_SUBJECT: &str = "$JS.API.SERVER.REMOVE";
const STEP_DOWN_SUBJECT: &str = "$JS.API.META.LEADER.STEPDOWN";

pub(crate) struct TestNatsServer {
    pub(crate) address: SocketAddr,
    _resources: (ChildGuard, ports::ReservedPort, tempfile::TempDir),
}

impl TestNatsServer {
    /// Starts a server that accepts at most `max_connections` connections.
    pub(crate) fn start(max_connections: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = ports::reserve_port();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number));
        let config = dir.path().join("conf");
        std::fs::write(&config, format!("listen: \"{address}\"\nmax_connections: {max_connections}\n"))
            .unwrap();
        let command = ChildCommand::new(nats::oldest_supported()).args(["-c".as_ref(), config.as_os_str()]);
        Self {
            address,
            _resources: (ChildGuard::start(&command, &dir.path().join("log")).unwrap(), port, dir),
        }
    }
}

pub(crate) async fn connect(address: SocketAddr) -> NatsClient {
    let poller = Poller::new(WAIT_TIMEOUT, Duration::from_millis(50));
    poller
        .until(|| NatsClient::connect(address, WAIT_TIMEOUT))
        .await
        .expect("the server should accept connections")
}

/// Attempts a peer-remove twice, with no grace period, against a leader that responds with the given error.
/// Returns the second error and the subjects of all requests.
async fn peer_remove_failing_with(err_code: u64, description: &str) -> (String, Vec<String>) {
    let server = TestNatsServer::start(10);
    let api = connect(server.address).await;
    let mut requests = api.client().subscribe("$JS.API.>").await.unwrap();
    let mut subjects = Vec::new();
    let fake_leader = async {
        while let Some(request) = requests.next().await {
            let is_peer_remove = request.subject.as_str() == PEER_REMOVE_SUBJECT;
            let response = if is_peer_remove {
                json!({"error": {"err_code": err_code, "description": description}})
            } else {
                json!({"success": true})
            };
            subjects.push(request.subject.to_string());
            api.client().publish(request.reply.unwrap(), response.to_string().into()).await.unwrap();
        }
    };
    let remover = PeerRemover::new(Duration::ZERO);
    let leader = MetaLeaderClient::Login(api.clone());
    let attempts = async {
        remover.remove(&leader, "w-n1-1", "n2", WAIT_TIMEOUT).await.unwrap_err();
        remover.remove(&leader, "w-n1-1", "n2", WAIT_TIMEOUT).await.unwrap_err()
    };
    let error = tokio::select! {
        error = attempts => error,
        () = fake_leader => panic!("the server closed the connection"),
    };
    (error.to_string(), subjects)
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn meta_leader_is_asked_to_step_down_if_a_stuck_membership_change_blocks_peer_remove() {
    let (error, subjects) = peer_remove_failing_with(10202, "cluster member change is in progress").await;
    assert_eq!(subjects, [PEER_REMOVE_SUBJECT, PEER_REMOVE_SUBJECT, STEP_DOWN_SUBJECT]);
    assert!(error.contains("made the stuck meta leader n2 step down"), "{error}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn peer_remove_error_other_than_a_stuck_membership_change_causes_no_leader_step_down() {
    let (error, subjects) = peer_remove_failing_with(10008, "JetStream system temporarily unavailable").await;
    assert_eq!(subjects, [PEER_REMOVE_SUBJECT, PEER_REMOVE_SUBJECT]);
    assert!(error.contains("temporarily unavailable"), "{error}");
}

/// Returns whether the agent's cached NATS client reconnects after a request times out, on a server limited to
/// `max_connections` connections.
async fn reconnects_after_timeout(max_connections: usize) -> bool {
    let server = TestNatsServer::start(max_connections);
    let mut cached_client = CachedNatsClient::default();
    let _first = connect(server.address).await;
    let id = |api: &NatsClient| api.client().server_info().client_id;
    let api = cached_client.get_or_connect(server.address, None, WAIT_TIMEOUT).await.unwrap();
    // "No responders" counts as a response, so the connection is kept.
    assert_eq!(api.try_request(PEER_REMOVE_SUBJECT, "".into(), WAIT_TIMEOUT).await.unwrap(), None);
    assert_eq!(
        id(&cached_client.get_or_connect(server.address, None, WAIT_TIMEOUT).await.unwrap()),
        id(&api)
    );

    let _silent = api.client().subscribe(PEER_REMOVE_SUBJECT).await.unwrap();
    assert_eq!(
        api.try_request(PEER_REMOVE_SUBJECT, "".into(), Duration::from_millis(50)).await.unwrap(),
        None
    );
    let next = cached_client.get_or_connect(server.address, None, WAIT_TIMEOUT).await.unwrap();
    next.round_trip(WAIT_TIMEOUT).await.unwrap();
    id(&next) != id(&api)
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn nats_client_reconnects_after_a_request_timeout_if_the_server_accepts_a_new_connection() {
    assert!(reconnects_after_timeout(3).await);
    assert!(!reconnects_after_timeout(2).await);
}
