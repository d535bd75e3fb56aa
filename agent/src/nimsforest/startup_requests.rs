//! Sends NimsForest's first requests again if they got lost.
//!
//! NimsForest looks its streams up within milliseconds after its server listens. If the route to a stream's leader is
//! not up yet, the server drops the request. NimsForest then waits five seconds, tries to create the stream with one
//! replica, and exits with `stream name already in use`. On three busy nodes, that ended 9 of 27 starts.
//!
//! The monitoring port shows the reply subject on which NimsForest waits. The agent repeats the request, which only
//! reads, and passes the leader's response on to that subject.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_jetstream::client::CachedNatsClient;
use forest_jetstream::hedge::hedge_request;
use forest_jetstream::monitor::MonitoringClient;

use super::internals::CLIENT_NAME;

/// The subject and the payload of each of the first requests on NimsForest's connection, in the tested commit.
const FIRST_REQUESTS: [(&str, &str); 4] = [
    ("$JS.API.STREAM.INFO.RIVER", ""),
    ("$JS.API.STREAM.INFO.HUMUS", ""),
    ("$JS.API.STREAM.INFO.KV_SOIL", ""),
    ("$JS.API.STREAM.NAMES", r#"{"subject":"humus.>"}"#),
];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of one request. Several attempts must fit into the five seconds for which NimsForest waits.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Watches the starting NimsForest whose server has these addresses, until the future is dropped.
pub(super) async fn resend_unanswered(client_address: SocketAddr, monitor_address: SocketAddr) -> ! {
    let Ok(monitor) = MonitoringClient::new(REQUEST_TIMEOUT) else { std::future::pending::<!>().await };
    let mut client = CachedNatsClient::default();
    // The server keeps listing a lost request after the agent has answered it.
    let mut answered = BTreeSet::new();
    let poller = Poller::without_timeout(POLL_INTERVAL);

    loop {
        let find = || find_awaited_request(&monitor, monitor_address, &answered);
        if let Some(request) = find().await
            && let Ok(nats) = client.get_or_connect(client_address, None, REQUEST_TIMEOUT).await
            && let Ok(response) =
                hedge_request(|| nats.request(request.subject, request.payload.into(), REQUEST_TIMEOUT)).await
            // A request that was only slow has had its response by now.
            && find().await.as_ref() == Some(&request)
            && nats.client().publish(request.reply.clone(), response.to_string().into()).await.is_ok()
        {
            tracing::info!(subject = request.subject, "repeated a request of NimsForest that was lost");
            answered.insert(request.reply);
        }
        poller.pause().await;
    }
}

/// One of [`FIRST_REQUESTS`], with the subject on which NimsForest waits for its response.
#[derive(Debug, PartialEq, Eq)]
struct AwaitedRequest {
    subject: &'static str,
    payload: &'static str,
    reply: String,
}

/// Returns the request for which NimsForest waits. It sends one at a time, so the number of responses identifies it.
async fn find_awaited_request(
    monitor: &MonitoringClient,
    address: SocketAddr,
    answered: &BTreeSet<String>,
) -> Option<AwaitedRequest> {
    let (connection, mut replies) = monitor.unanswered_requests(address, CLIENT_NAME).await.ok()??;
    replies.retain(|reply| !answered.contains(reply));
    let [reply] = <[String; 1]>::try_from(replies).ok()?;
    let (subject, payload) = FIRST_REQUESTS.get(connection.out_msgs)?;
    Some(AwaitedRequest { subject, payload, reply })
}
