//! What the agent does where the meta leader refuses to take a server out. A real leader comes to that by a race that
//! cannot be had on demand, so a client of a real server answers in its place, in the words that nats-server 2.12.8 used.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use forest_agent::testing::child::Command;
use forest_agent::testing::jetstream::client::Api;
use forest_agent::testing::jetstream::removal::Remover;
use forest_tests::running::Running;
use forest_tests::wait::PATIENCE;
use forest_tests::{nats, ports};
use futures::StreamExt as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

const REMOVE: &str = "$JS.API.SERVER.REMOVE";
const STEP_DOWN: &str = "$JS.API.META.LEADER.STEPDOWN";

async fn connect(at: SocketAddr) -> Api {
    let tries = async {
        loop {
            match Api::connect(at, PATIENCE).await {
                Ok(api) => return api,
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    timeout(PATIENCE, tries).await.expect("the server takes clients")
}

/// Tries twice, with no patience, to have a server taken out by a leader that refuses in these words: the second error, and what the leader was asked.
async fn remove(words: &str) -> (String, Vec<String>) {
    let (dir, port) = (tempfile::tempdir().unwrap(), ports::claim());
    let at = SocketAddr::from((Ipv4Addr::LOCALHOST, port.number));
    let command = Command::new(nats::between()).args(["-a", "127.0.0.1", "-p", &at.port().to_string()]);
    let _server = Running::start(&command, &dir.path().join("log")).unwrap();
    let api = connect(at).await;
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
        () = leads => panic!("the server has ended"),
    };
    (error.to_string(), asked)
}

#[tokio::test]
async fn a_leader_whose_change_of_members_never_ends_makes_way_for_another() {
    let (error, asked) = remove("cluster member change is in progress").await;
    assert_eq!(asked, [REMOVE, REMOVE, STEP_DOWN]);
    assert!(error.contains("n2 goes on saying so, and lets another lead"), "{error}");
}

#[tokio::test]
async fn any_other_refusal_is_told_and_the_leader_stays() {
    let (error, asked) = remove("JetStream system temporarily unavailable").await;
    assert_eq!(asked, [REMOVE, REMOVE]);
    assert!(error.contains("temporarily unavailable"), "{error}");
}
