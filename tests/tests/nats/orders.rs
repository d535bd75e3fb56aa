//! The agent's behaviour when the meta leader rejects a peer-remove request or does not respond. A real leader does so
//! only after a race that cannot be triggered on demand, so a client of a real server acts as the leader, using the
//! error messages of nats-server 2.12.8.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use forest_agent::testing::child::Command;
use forest_agent::testing::jetstream::client::{Api, Link};
use forest_agent::testing::jetstream::removal::Remover;
use forest_tests::running::Running;
use forest_tests::wait::PATIENCE;
use forest_tests::{nats, ports};
use futures::StreamExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

const REMOVE: &str = "$JS.API.SERVER.REMOVE";
const STEP_DOWN: &str = "$JS.API.META.LEADER.STEPDOWN";

struct Server {
    at: SocketAddr,
    _own: (Running, ports::Port, tempfile::TempDir),
}

impl Server {
    /// Starts a server that accepts at most `max_connections` connections.
    fn start(clients: usize) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), ports::claim());
        let (at, config) = (SocketAddr::from((Ipv4Addr::LOCALHOST, port.number)), dir.path().join("conf"));
        std::fs::write(&config, format!("listen: \"{at}\"\nmax_connections: {clients}\n")).unwrap();
        let command = Command::new(nats::oldest_supported()).args(["-c".as_ref(), config.as_os_str()]);
        Self { at, _own: (Running::start(&command, &dir.path().join("log")).unwrap(), port, dir) }
    }
}

async fn connect(at: SocketAddr) -> Api {
    let tries = async {
        loop {
            match Api::connect(at, PATIENCE).await {
                Ok(api) => return api,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(PATIENCE, tries).await.expect("the server should accept connections")
}

/// Attempts a peer-remove twice, with no grace period, against a leader that responds with the error `description`. Returns
/// the second error and the subjects of all requests.
async fn remove(words: &str) -> (String, Vec<String>) {
    let server = Server::start(10);
    let api = connect(server.at).await;
    let mut orders = api.client().subscribe("$JS.API.>").await.unwrap();
    let mut asked = Vec::new();
    let leads = async {
        while let Some(order) = orders.next().await {
            let refuses = order.subject.as_str() == REMOVE;
            let answer =
                if refuses { json!({"error": {"description": words}}) } else { json!({"success": true}) };
            asked.push(order.subject.to_string());
            api.client().publish(order.reply.unwrap(), answer.to_string().into()).await.unwrap();
        }
    };
    let remover = Remover::new(Duration::ZERO);
    let tries = async {
        remover.remove(&api, "w-n1-1", "n2", PATIENCE).await.unwrap_err();
        remover.remove(&api, "w-n1-1", "n2", PATIENCE).await.unwrap_err()
    };
    let error = tokio::select! {
        error = tries => error,
        () = leads => panic!("the server closed the connection"),
    };
    (error.to_string(), asked)
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn leader_with_a_stuck_membership_change_is_asked_to_step_down() {
    let (error, asked) = remove("cluster member change is in progress").await;
    assert_eq!(asked, [REMOVE, REMOVE, STEP_DOWN]);
    assert!(error.contains("n2 goes on saying so, and lets another lead"), "{error}");
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn other_peer_remove_errors_are_returned_without_a_step_down() {
    let (error, asked) = remove("JetStream system temporarily unavailable").await;
    assert_eq!(asked, [REMOVE, REMOVE]);
    assert!(error.contains("temporarily unavailable"), "{error}");
}

/// Returns whether the cached client reconnects after a request times out, on a server limited to `max_connections`
/// connections.
async fn is_another_after_silence(clients: usize) -> bool {
    let (server, mut link) = (Server::start(clients), Link::default());
    let _first = connect(server.at).await;
    let id = |api: &Api| api.client().server_info().client_id;
    let api = link.to(server.at, None, PATIENCE).await.unwrap();
    // "No responders" counts as a response, so the connection is kept.
    assert_eq!(api.heard(REMOVE, "".into(), PATIENCE).await.unwrap(), None);
    assert_eq!(id(&link.to(server.at, None, PATIENCE).await.unwrap()), id(&api));

    let _silent = api.client().subscribe(REMOVE).await.unwrap();
    assert_eq!(api.heard(REMOVE, "".into(), Duration::from_millis(50)).await.unwrap(), None);
    let next = link.to(server.at, None, PATIENCE).await.unwrap();
    next.round_trip(PATIENCE).await.unwrap();
    id(&next) != id(&api)
}

#[tokio::test]
#[ignore = "needs nats-server: make test"]
async fn connection_is_replaced_after_a_timeout_if_the_server_accepts_another() {
    assert!(is_another_after_silence(3).await);
    assert!(!is_another_after_silence(2).await);
}
