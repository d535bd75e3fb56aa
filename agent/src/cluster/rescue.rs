//! Bringing a quorum back that is lost for good. Only ever for a person who knows that the others are dead: two halves
//! of a group that are rescued apart never come together again.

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
/// A rescued group elects within seconds.
const ELECTION: Duration = Duration::from_secs(30);
/// A server stands for election four to nine seconds after it last heard the leader, and a busy machine is slower.
const VACANCY: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(300);

/// How it was brought back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rescued {
    /// The server was told to go on with fewer.
    ByOrder,
    /// An empty server has the name of a dead one.
    ByStandIn,
}

impl Rescued {
    /// As `--json` has it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ByOrder => "order",
            Self::ByStandIn => "stand_in",
        }
    }
}

async fn api(settings: &Settings, record: &Record) -> Result<Api, Fault> {
    if settings.engine.kind == EngineKind::Nimsforest {
        let message = "NimsForest's server has no system account that could be asked";
        return Err(Fault::new(Reason::NotSupported, message));
    }
    let at = settings.listen.client;
    Api::connect_as(at, Some(record.in_force().sys), ASK).await.map_err(|err| fault(&err))
}

/// Who leads the group, by the server here; `None`: nobody, and nobody was elected while it was waited for. `dead` leads
/// nothing, whoever still says so.
///
/// # Errors
/// The server here does not answer.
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

/// Asks until somebody leads. The server here may just be making way for the next, as it does when NimsForest moves after a
/// node's death: that is waited out, and is no time in which nobody led.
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

/// Who leads, as the server here tells everybody.
async fn reported(settings: &Settings) -> Result<Option<String>, Fault> {
    let failed = |err: reqwest::Error| Fault::new(Reason::NatsUnreachable, chain(&err));
    let monitor = Monitor::new(ASK).map_err(failed)?;
    let jsz = monitor.jsz(settings.listen.monitor).await.map_err(|err| fault(&err))?;
    Ok(jsz.meta_cluster.map(|meta| meta.leader).filter(|leader| !leader.is_empty()))
}

/// Tells the server here to go on by itself; `None`: it is too old to know how.
///
/// # Errors
/// It refuses, or elects nobody.
pub async fn by_order(settings: &Settings, record: &Record) -> Result<Option<Rescued>, Fault> {
    let api = api(settings, record).await?;
    let subject = "$JS.API.META.RESCUE";
    let failed = |why: String| Fault::new(Reason::QuorumLost, format!("{subject}: {why}"));
    let asked = api.heard(subject, json!({"quorum_needed": 1}).to_string().into(), ASK).await;
    // An old server has nobody who listens there, or nobody who answers.
    let Some(reply) = asked.map_err(|err| failed(err.why))? else { return Ok(None) };
    if let Some(error) = reply.get("error").filter(|error| !error.is_null()) {
        return Err(failed(error.get("description").and_then(Value::as_str).unwrap_or("refused").to_owned()));
    }
    let until = Instant::now() + ELECTION;
    while Instant::now() < until {
        if sys::group(&api, ASK).await.map_err(|err| fault(&err))?.is_some() {
            return Ok(Some(Rescued::ByOrder));
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(failed(format!("no leader within {} s", ELECTION.as_secs())))
}

fn fault(err: &Unanswered) -> Fault {
    Fault::new(Reason::NatsUnreachable, err.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What comes of a server that is away for so many seconds, and knows a leader after so many.
    async fn told(away: u64, led: u64) -> Result<bool, Reason> {
        let begun = Instant::now();
        let ask = async || match begun.elapsed().as_secs() {
            now if now < away => Err(Fault::new(Reason::NatsUnreachable, "refused")),
            now => Ok((now >= led).then(|| "n1".to_owned())),
        };
        awaited(ask).await.map(|leader| leader.is_some()).map_err(|fault| fault.reason)
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_is_being_replaced_is_waited_for_and_has_its_time_to_find_a_leader() {
        assert_eq!(told(15, 30).await, Ok(true));
        assert_eq!(told(0, 30).await, Ok(false));
        assert_eq!(told(30, 30).await, Err(Reason::NatsUnreachable));
    }
}
