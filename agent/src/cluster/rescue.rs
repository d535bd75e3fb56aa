//! Restores a quorum that is permanently lost.
//!
//! This runs only at the request of an operator who knows that the other nodes are dead. Two halves of a meta group
//! that are rescued separately can never merge again.

use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secrets::Record;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::fault::{Fault, chain};
use crate::jetstream::client::Api;
use crate::jetstream::monitor::{Monitor, Unanswered};
use crate::jetstream::sys;
use crate::settings::{EngineKind, Settings};

const ASK: Duration = Duration::from_secs(3);
/// Timeout for the election after a rescue, which normally takes seconds.
const ELECTION: Duration = Duration::from_secs(30);
/// Maximum wait for a normal election. A server starts one 4 to 9 s after its last contact with the leader, and later
/// on a busy machine.
const VACANCY: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(300);
/// The error code with which nats-server 2.12 answers a JetStream request that it does not know, if the system account sent
/// it. See `findings/nats-server-blames-the-account-for-an-unknown-request.sh`.
const NOT_ENABLED_FOR_ACCOUNT: u64 = 10039;

async fn api(settings: &Settings, record: &Record) -> Result<Api, Fault> {
    if settings.engine.kind == EngineKind::Nimsforest {
        let message = "cannot restore the quorum: NimsForest's server has no system account user";
        return Err(Fault::new(Reason::NotSupported, message));
    }
    let at = settings.listen.client;
    Api::connect_as(at, Some(record.in_force().sys), ASK).await.map_err(|err| fault(&err))
}

/// Returns the meta leader according to the local server, or `None` if none is elected within the timeout. The node
/// `dead_node` is never returned, even if it is still reported as the leader.
///
/// # Errors
/// Fails if the local server does not respond.
pub async fn leader(settings: &Settings, record: &Record, dead: &str) -> Result<Option<String>, Fault> {
    awaited(async || {
        let leader = match settings.engine.kind {
            EngineKind::NatsServer => {
                let api = api(settings, record).await?;
                sys::group(&api, ASK).await.map_err(|err| fault(&err))?.map(|group| group.leader)
            }
            EngineKind::Nimsforest => reported(settings).await?,
        };
        Ok(leader.filter(|leader| leader != dead))
    })
    .await
}

/// Polls until there is a leader or the timeout expires. The local server may be restarting, as it does when NimsForest
/// fails over after a node has died. That downtime does not count as time without a leader.
async fn awaited(ask: impl AsyncFn() -> Result<Option<String>, Fault>) -> Result<Option<String>, Fault> {
    let begun = Instant::now();
    let mut vacant = begun;
    loop {
        match ask().await {
            Err(_) if begun.elapsed() < VACANCY => vacant = Instant::now(),
            Ok(None) if vacant.elapsed() < VACANCY => {}
            told => return told,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the meta leader reported by the local server's monitoring port.
async fn reported(settings: &Settings) -> Result<Option<String>, Fault> {
    let failed = |err: reqwest::Error| Fault::new(Reason::NatsUnreachable, chain(&err));
    let monitor = Monitor::new(ASK).map_err(failed)?;
    let jsz = monitor.jsz(settings.listen.monitor).await.map_err(|err| fault(&err))?;
    Ok(jsz.meta_cluster.map(|meta| meta.leader).filter(|leader| !leader.is_empty()))
}

/// Sends a rescue request that lets the local server continue alone, and waits for a meta leader.
///
/// # Errors
/// Fails if the server is older than 2.15, if it refuses, or if no leader is elected in time.
pub async fn restore_quorum(settings: &Settings, record: &Record) -> Result<(), Fault> {
    let api = api(settings, record).await?;
    let subject = "$JS.API.META.RESCUE";
    let failed = |why: String| Fault::new(Reason::QuorumLost, format!("{subject} failed: {why}"));
    let asked = api.heard(subject, json!({"quorum_needed": 1}).to_string().into(), ASK).await;
    let unsupported = || {
        let message =
            "this nats-server cannot restore a lost quorum, because that needs version 2.15 or newer";
        Fault::new(Reason::QuorumLost, message).advise("bring one of the other nodes back")
    };
    let Some(reply) = asked.map_err(|err| failed(err.why))? else { return Err(unsupported()) };
    if let Some(error) = reply.get("error").filter(|error| !error.is_null()) {
        if error["err_code"] == NOT_ENABLED_FOR_ACCOUNT {
            return Err(unsupported());
        }
        return Err(failed(error.get("description").and_then(Value::as_str).unwrap_or("request rejected").to_owned()));
    }
    let until = Instant::now() + ELECTION;
    while Instant::now() < until {
        if sys::group(&api, ASK).await.map_err(|err| fault(&err))?.is_some() {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
    // See `findings/nats-server-accepts-a-rescue-that-it-cannot-finish.sh`.
    let advice = "bring one of the other nodes back; a server that has had no route since it started \
                  does not hold an election";
    Err(failed(format!("no meta leader elected within {} s", ELECTION.as_secs())).advise(advice))
}

fn fault(err: &Unanswered) -> Fault {
    Fault::new(Reason::NatsUnreachable, err.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits for a leader on a fake server that is down for `down_secs` seconds and reports a leader after
    /// `leader_after_secs` seconds.
    async fn told(away: u64, led: u64) -> Result<bool, Reason> {
        let begun = Instant::now();
        let ask = async || match begun.elapsed().as_secs() {
            now if now < away => Err(Fault::new(Reason::NatsUnreachable, "refused")),
            now => Ok((now >= led).then(|| "n1".to_owned())),
        };
        awaited(ask).await.map(|leader| leader.is_some()).map_err(|fault| fault.reason)
    }

    #[tokio::test(start_paused = true)]
    async fn server_downtime_does_not_count_towards_the_election_timeout() {
        assert_eq!(told(15, 30).await, Ok(true));
        assert_eq!(told(0, 30).await, Ok(false));
        assert_eq!(told(30, 30).await, Err(Reason::NatsUnreachable));
    }
}
