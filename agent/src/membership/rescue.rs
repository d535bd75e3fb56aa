//! Restores a quorum that is permanently lost.
//!
//! This runs only at the request of an operator who knows that the other nodes are dead. Two halves of a meta group
//! that are rescued separately can never merge again. The exception is a rescue that provably loses nothing.

use std::time::Duration;

use forest_basics::error::format_chain;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::nats::meta_voters::MetaVoters;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::{NatsApiError, NatsApiErrorKind, NatsServerRequestError};
use forest_jetstream::monitor::MonitoringClient;
use forest_jetstream::system::{self, MetaGroup};
use serde_json::json;
use tokio::time::Instant;

use crate::config::AgentSettings;
use crate::servers::engine::EngineProperties;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Timeout for the meta leader election after a request to restore a lost quorum, which normally takes seconds.
const RESCUE_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for a normal meta leader election. A server starts one 4 to 9 s after its last contact with the leader,
/// and later on a busy machine.
const NORMAL_ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Connects to the local server as the user of the system account.
pub async fn system_client(settings: &AgentSettings) -> Result<NatsClient, Fault> {
    let engine = EngineProperties::of(settings);
    if !engine.has_system_user {
        let message =
            format!("cannot restore the quorum: {}'s server has no system account user", engine.display_name);
        return Err(Fault::new(Reason::NotSupported, message));
    }
    let addr = settings.listen.client;
    NatsClient::connect_as(addr, Some(&crate::host::node_key::load(settings)?), OPERATION_REQUEST_TIMEOUT)
        .await
        .map_err(|err| unreachable_fault(&err))
}

/// Returns the meta group as its leader reports it, or `None` if it has no leader.
pub(super) async fn fetch_meta_group(nats: &NatsClient) -> Result<Option<MetaGroup>, Fault> {
    system::fetch_meta_group(nats, OPERATION_REQUEST_TIMEOUT).await.map_err(|err| unreachable_fault(&err))
}

/// Returns the meta leader according to the local server, or `None` if none is elected within the timeout. None of
/// `dead_nodes` is returned, even if it is still reported as the leader.
///
/// # Errors
/// Fails if the local server does not respond.
pub async fn wait_for_meta_leader(
    settings: &AgentSettings,
    dead_nodes: &[String],
) -> Result<Option<String>, Fault> {
    poll_for_leader(async || {
        let leader = if EngineProperties::of(settings).has_system_user {
            let nats = system_client(settings).await?;
            fetch_meta_group(&nats).await?.map(|group| group.leader)
        } else {
            leader_from_jsz(settings).await?
        };
        Ok(leader.filter(|leader| !dead_nodes.contains(leader)))
    })
    .await
}

/// Like [`wait_for_meta_leader`], but does not return a leader that is about to step down. A leader stays in office for up
/// to 20 s after it has lost its quorum, so one without a visible majority counts only if it outlasts the timeout.
///
/// # Errors
/// Fails if the local server does not respond.
pub async fn wait_for_lasting_meta_leader(
    settings: &AgentSettings,
    dead_nodes: &[String],
) -> Result<Option<String>, Fault> {
    if !EngineProperties::of(settings).has_system_user {
        return wait_for_meta_leader(settings, dead_nodes).await;
    }
    let query = async |needs_majority: bool| {
        let nats = system_client(settings).await?;
        let group = fetch_meta_group(&nats).await?;
        let group = group.filter(|group| !needs_majority || has_majority_without(group, dead_nodes));
        Ok(group.map(|group| group.leader).filter(|leader| !dead_nodes.contains(leader)))
    };
    match poll_for_leader(async || query(true).await).await? {
        None => query(false).await,
        leader => Ok(leader),
    }
}

/// Returns whether most voters are current, not counting the servers of `dead_nodes`, which may still appear to be.
fn has_majority_without(group: &MetaGroup, dead_nodes: &[String]) -> bool {
    let is_dead =
        |name: &str| dead_nodes.iter().any(|node| name == node || name.starts_with(&format!("w-{node}-")));
    MetaVoters::count(&group.members, |member| member.current && !is_dead(&member.name)).has_quorum()
}

/// Polls until there is a meta leader or the timeout expires. The local server may be restarting, as it does when
/// NimsForest fails over after a node has died. That downtime does not count as time without a leader.
async fn poll_for_leader(
    query: impl AsyncFn() -> Result<Option<String>, Fault>,
) -> Result<Option<String>, Fault> {
    let poller = Poller::without_timeout(POLL_INTERVAL);
    let mut leaderless_since = Instant::now();
    loop {
        match query().await {
            Err(_) if poller.elapsed() < NORMAL_ELECTION_TIMEOUT => leaderless_since = Instant::now(),
            Ok(None) if leaderless_since.elapsed() < NORMAL_ELECTION_TIMEOUT => {}
            result => return result,
        }
        poller.pause().await;
    }
}

/// Returns the meta leader reported by the local server's monitoring port.
async fn leader_from_jsz(settings: &AgentSettings) -> Result<Option<String>, Fault> {
    let to_fault = |err: reqwest::Error| Fault::new(Reason::NatsUnreachable, format_chain(&err));
    let monitor = MonitoringClient::new(OPERATION_REQUEST_TIMEOUT).map_err(to_fault)?;
    let jsz = monitor.jsz(settings.listen.monitor).await.map_err(|err| unreachable_fault(&err))?;
    Ok(jsz.meta_cluster.map(|meta| meta.leader).filter(|leader| !leader.is_empty()))
}

/// Returns whether a rescue by this many `survivors` loses nothing, given the present size of the local server's meta group.
pub async fn is_lossless(settings: &AgentSettings, survivors: usize) -> bool {
    let Ok(monitor) = MonitoringClient::new(OPERATION_REQUEST_TIMEOUT) else { return false };
    let meta = monitor.jsz(settings.listen.monitor).await.ok().and_then(|jsz| jsz.meta_cluster);
    meta.is_some_and(|meta| MetaVoters::of_reported_size(survivors, meta.cluster_size).is_rescue_lossless())
}

/// Sends a rescue request that lowers the meta group's quorum to `quorum_needed` on every connected server, and waits for
/// a meta leader.
///
/// # Errors
/// Fails if the server is older than 2.15, if it refuses, or if no leader is elected in time.
pub async fn restore_quorum(settings: &AgentSettings, quorum_needed: usize) -> Result<(), Fault> {
    let nats = system_client(settings).await?;
    let subject = "$JS.API.META.RESCUE";
    let to_fault = |cause: String| Fault::new(Reason::QuorumLost, format!("{subject} failed: {cause}"));
    let response = nats
        .try_request(
            subject,
            json!({"quorum_needed": quorum_needed}).to_string().into(),
            OPERATION_REQUEST_TIMEOUT,
        )
        .await;

    let unsupported = || {
        let message =
            "this nats-server cannot restore a lost quorum, because that needs version 2.15 or newer";
        Fault::new(Reason::QuorumLost, message).with_remedy("bring one of the other nodes back")
    };
    let Some(reply) = response.map_err(|err| to_fault(err.cause.to_string()))? else {
        return Err(unsupported());
    };
    match NatsApiError::from_response(&reply) {
        Some(error) if error.kind() == NatsApiErrorKind::NotEnabledForAccount => return Err(unsupported()),
        Some(error) => return Err(to_fault(error.to_string())),
        None => {}
    }

    // See `findings/nats-server-accepts-a-rescue-that-it-cannot-finish.sh`.
    let remedy = "bring one of the other nodes back; a server that has had no route since it started \
                  does not hold an election";
    let poller = Poller::new(RESCUE_ELECTION_TIMEOUT, POLL_INTERVAL);
    while fetch_meta_group(&nats).await?.is_none() {
        let cause = format!("no meta leader elected within {} s", RESCUE_ELECTION_TIMEOUT.as_secs());
        poller.pause_or(to_fault(cause).with_remedy(remedy)).await?;
    }
    Ok(())
}

pub(super) fn unreachable_fault(err: &NatsServerRequestError) -> Fault {
    Fault::new(Reason::NatsUnreachable, err.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits for a leader on a fake server that is down for `down_secs` seconds and reports a leader after
    /// `leader_after_secs` seconds.
    async fn wait_on_fake_server(down_secs: u64, leader_after_secs: u64) -> Result<bool, Reason> {
        let started_at = Instant::now();
        let query = async || match started_at.elapsed().as_secs() {
            now if now < down_secs => Err(Fault::new(Reason::NatsUnreachable, "refused")),
            now => Ok((now >= leader_after_secs).then(|| "n1".to_owned())),
        };
        poll_for_leader(query).await.map(|leader| leader.is_some()).map_err(|fault| fault.reason)
    }

    #[tokio::test(start_paused = true)]
    async fn quorum_rescue_does_not_count_server_downtime_towards_the_election_timeout() {
        assert_eq!(wait_on_fake_server(15, 30).await, Ok(true));
        assert_eq!(wait_on_fake_server(0, 30).await, Ok(false));
        assert_eq!(wait_on_fake_server(30, 30).await, Err(Reason::NatsUnreachable));
    }

    #[test]
    fn dead_node_and_its_witness_do_not_count_towards_the_leaders_majority() {
        let has_majority = |names: &[&str]| {
            let members =
                names.iter().map(|name| system::MetaGroupMember { name: (*name).to_owned(), current: true });
            has_majority_without(
                &MetaGroup { leader: "n1".to_owned(), members: members.collect() },
                &["n3".to_owned()],
            )
        };
        assert!(has_majority(&["n1", "n2", "n3"]));
        assert!(!has_majority(&["n1", "n2", "n3", "w-n3-7"]));
    }
}
