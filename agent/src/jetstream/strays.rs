//! Finds stream replicas on the witness and moves them off, because the witness is small and temporary.
//!
//! Servers configured by the agent never place a replica there (`unique_tag`). NimsForest has no such setting.

use std::time::Duration;

use forest_core::reason::Reason;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::fault::Fault;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::streams::{self, Order, Stay, Stream};
use crate::jetstream::untagged;

/// The global account, used by clients without credentials, including NimsForest's. The agent can change only its
/// streams.
const ANONYMOUS: &str = "$G";
/// Timeout for moving one stream off the witness.
const SETTLE: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(200);

/// A stream with a replica on the witness.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stray {
    pub account: String,
    pub stream: String,
}

/// Lists the streams on the server `name` through the system account.
pub async fn on(api: &Api, name: &str, deadline: Duration) -> Result<Vec<Stray>, Unanswered> {
    #[derive(Deserialize)]
    struct Reply {
        data: Data,
    }
    #[derive(Deserialize)]
    struct Data {
        #[serde(default)]
        account_details: Vec<Account>,
    }
    #[derive(Deserialize)]
    struct Account {
        name: String,
        #[serde(default)]
        stream_detail: Vec<Named>,
    }
    #[derive(Deserialize)]
    struct Named {
        name: String,
    }
    let subject = "$SYS.REQ.SERVER.PING.JSZ";
    let question = json!({"server_name": name, "accounts": true, "streams": true}).to_string();
    let reply = api.answer(subject, question.into(), deadline).await?;
    let reply: Reply =
        serde_json::from_value(reply).map_err(|err| api.unanswered(subject, err.to_string()))?;
    let strays = |Account { name: account, stream_detail }| {
        let stray = move |Named { name: stream }| Stray { account: account.clone(), stream };
        stream_detail.into_iter().map(stray)
    };
    let mut found: Vec<_> = reply.data.account_details.into_iter().flat_map(strays).collect();
    found.sort();
    Ok(found)
}

/// Moves `replica` off the server `witness` using an anonymous client, and returns a description of what was done.
/// `nodes` are the members of the meta group other than the witness.
///
/// # Errors
/// Fails with `stream_on_witness` if the stream belongs to another account, the server keeps refusing, or the move
/// times out.
pub async fn clear(api: &Api, stray: &Stray, witness: &str, nodes: &[String]) -> Result<String, Fault> {
    let Stray { account, stream } = stray;
    let fault = |why: String| {
        Fault::new(
            Reason::StreamOnWitness,
            format!("stream {stream} has a replica on the witness {witness}: {why}"),
        )
    };
    if account != ANONYMOUS {
        return Err(fault(format!("only a user of its account {account} can move it")));
    }
    let until = Instant::now() + SETTLE;
    let (mut before, mut refused, mut said) = (None, false, Vec::new());
    loop {
        let found = api.ask(&format!("STREAM.INFO.{stream}"), &Value::Null).await;
        let asked = match found.map(|told| Stream::of(&told)) {
            Ok(Some(found)) => {
                let due = due(&found, witness, nodes, before.is_some(), refused);
                if due == Order::Settled {
                    let how = if said.is_empty() { "no change was needed".to_owned() } else { said.join(", ") };
                    return Ok(format!("moved stream {stream} off the witness: {how}"));
                }
                if matches!(due, Order::Join(_)) {
                    before.get_or_insert(found.config.clone());
                }
                let asked = api.order(&found, &due, witness, before.as_ref().unwrap_or(&Value::Null)).await;
                refused = asked.is_err();
                if due == Order::Unpin && !refused {
                    before = None;
                }
                said.extend(words(&found, &due).filter(|_| !refused));
                asked
            }
            Ok(None) => Ok(()),
            Err(err) => Err(err),
        };
        if Instant::now() >= until {
            let why = asked.err().map_or("timed out moving the replica".to_owned(), |err| err.to_string());
            return Err(fault(why));
        }
        sleep(LOOK).await;
    }
}

/// Returns the next step to move `stream` off the witness. `scaled_up` means that its only replica was on the witness
/// and it has been scaled up for the move.
fn due(stream: &Stream, witness: &str, nodes: &[String], joined: bool, refused: bool) -> Order {
    let count = nodes.len().max(1);
    let stay = Stay { goes: witness, count, current: nodes, pinned: joined, refused, turn: 0 };
    if joined || stream.replicas <= 1 { untagged::order(stream, stay) } else { streams::order(stream, stay) }
}

fn words(stream: &Stream, order: &Order) -> Option<String> {
    match order {
        Order::StepDown | Order::Lead(_) => Some("transferred leadership to a node".to_owned()),
        Order::GiveUp => Some("peer-removed the witness from the stream".to_owned()),
        Order::Lower(count) | Order::Join(count) => {
            Some(format!("changed num_replicas from {} to {count}", stream.replicas))
        }
        Order::Unpin => Some("restored the original replica count".to_owned()),
        Order::Settled | Order::Wait | Order::Pin(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_step_off_the_witness_depends_on_replicas_and_leader() {
        let stream = |replicas, leader: &str, others: &[(&str, bool)]| Stream {
            replicas,
            leader: Some(leader.to_owned()).filter(|leader| !leader.is_empty()),
            others: others.iter().map(|(name, current)| ((*name).to_owned(), *current)).collect(),
            ..Stream::default()
        };
        for (replicas, leader, others, nodes, joined, next) in [
            (2, "n1", &[("n2", true)][..], 2, false, Order::Settled),
            (2, "", &[("w", true)], 2, false, Order::Wait),
            (2, "n1", &[("w", true)], 2, false, Order::GiveUp),
            (2, "n1", &[("w", true)], 1, false, Order::Lower(1)),
            (2, "w", &[("n1", true)], 1, false, Order::StepDown),
            (2, "w", &[("n1", false)], 1, false, Order::Wait),
            (1, "n1", &[], 1, false, Order::Settled),
            // A stream whose only replica is on the witness is first scaled up to two replicas.
            (1, "w", &[], 1, false, Order::Join(2)),
            (2, "w", &[("n1", false)], 1, true, Order::Wait),
            (2, "w", &[("n1", true)], 1, true, Order::Lead("n1".to_owned())),
            (2, "n1", &[("w", true)], 1, true, Order::Unpin),
        ] {
            let nodes: Vec<String> = (1..=nodes).map(|n| format!("n{n}")).collect();
            let found = stream(replicas, leader, others);
            assert_eq!(due(&found, "w", &nodes, joined, false), next, "{found:?}");
        }
    }
}
