//! Finds stream replicas on the witness and moves them off, because the witness is small and temporary.
//!
//! Servers configured by the agent never place a replica there (`unique_tag`). NimsForest has no such setting.

use std::time::Duration;

use forest_core::nats_monitor::{AccountDetail, GLOBAL_ACCOUNT, Jsz};
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::NatsServerRequestError;
use crate::nats::evacuation::untagged;
use crate::nats::evacuation::{self, NextStreamEvacuationAction, StreamEvacuationContext, StreamStatus};

/// Timeout for moving one stream off the witness.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A stream with a replica on the witness.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamReplicaOnQuorumWitness {
    pub account: String,
    pub stream: String,
}

/// Lists the streams on the server `name` through the system account.
pub async fn list_replicas_on(
    nats: &NatsClient,
    name: &str,
    request_timeout: Duration,
) -> Result<Vec<StreamReplicaOnQuorumWitness>, NatsServerRequestError> {
    #[derive(Deserialize)]
    struct JszReply {
        data: Jsz,
    }
    let subject = "$SYS.REQ.SERVER.PING.JSZ";
    let request = json!({"server_name": name, "accounts": true, "streams": true}).to_string();
    let reply = nats.request_allowing_api_error(subject, request.into(), request_timeout).await?;
    let reply: JszReply = nats.parse_response(subject, reply)?;
    let to_replicas = |AccountDetail { name: account, stream_detail }| {
        stream_detail
            .into_iter()
            .map(move |stream| StreamReplicaOnQuorumWitness { account: account.clone(), stream: stream.name })
    };
    let mut replicas: Vec<_> = reply.data.account_details.into_iter().flat_map(to_replicas).collect();
    replicas.sort();
    Ok(replicas)
}

/// Moves `replica` off the server `witness` using an anonymous client, and returns a description of what was done.
/// `nodes` are the members of the meta group other than the witness.
///
/// # Errors
/// Fails with `stream_on_witness` if the stream belongs to another account, the server keeps refusing, or the move
/// times out.
pub async fn move_off_witness(
    nats: &NatsClient,
    replica: &StreamReplicaOnQuorumWitness,
    witness: &str,
    nodes: &[String],
) -> Result<String, Fault> {
    let StreamReplicaOnQuorumWitness { account, stream } = replica;
    let to_fault = |cause: String| {
        Fault::new(
            Reason::StreamOnWitness,
            format!("stream {stream} has a replica on the witness {witness}: {cause}"),
        )
    };
    // The agent has no credentials for other accounts.
    if account != GLOBAL_ACCOUNT {
        return Err(to_fault(format!("only a user of account {account} can move the stream")));
    }
    let poller = Poller::new(MOVE_TIMEOUT, POLL_INTERVAL);
    let mut original_config = None;
    let mut refused = false;
    let mut completed_steps = Vec::new();
    loop {
        let info = nats.jetstream_request(&format!("STREAM.INFO.{stream}"), &Value::Null).await;
        let result = match info.map(|response| StreamStatus::from_json(&response)) {
            Ok(Some(info)) => {
                let step = next_step_off_witness(&info, witness, nodes, original_config.is_some(), refused);
                if step == NextStreamEvacuationAction::Done {
                    let summary = if completed_steps.is_empty() {
                        "the stream needed no change".to_owned()
                    } else {
                        completed_steps.join(", ")
                    };
                    return Ok(format!("moved stream {stream} off the witness: {summary}"));
                }
                if matches!(step, NextStreamEvacuationAction::ScaleUp(_)) {
                    original_config.get_or_insert(info.config.clone());
                }
                let result = nats
                    .apply_evacuation_step(
                        &info,
                        &step,
                        witness,
                        original_config.as_ref().unwrap_or(&Value::Null),
                    )
                    .await;
                refused = result.is_err();
                if step == NextStreamEvacuationAction::RestoreConfig && !refused {
                    original_config = None;
                }
                completed_steps.extend(describe_step(&info, &step).filter(|_| !refused));
                result
            }
            Ok(None) => Ok(()),
            Err(err) => Err(err),
        };
        let cause = result.err().map_or("timed out moving the replica".to_owned(), |err| err.to_string());
        poller.pause_or(to_fault(cause)).await?;
    }
}

/// Returns the next step to move `stream` off the witness. `scaled_up` means that its only replica was on the witness
/// and it has been scaled up for the move.
fn next_step_off_witness(
    stream: &StreamStatus,
    witness: &str,
    nodes: &[String],
    scaled_up: bool,
    last_refused: bool,
) -> NextStreamEvacuationAction {
    let remaining_count = nodes.len().max(1);
    let context = StreamEvacuationContext {
        leaving_node: witness,
        remaining_count,
        current_nodes: nodes,
        pinned: scaled_up,
        last_refused,
        spread_index: 0,
    };
    if scaled_up || stream.replicas <= 1 {
        untagged::next_untagged_step(stream, context)
    } else {
        evacuation::next_evacuation_step(stream, context)
    }
}

fn describe_step(stream: &StreamStatus, step: &NextStreamEvacuationAction) -> Option<String> {
    match step {
        NextStreamEvacuationAction::StepDown | NextStreamEvacuationAction::TransferLeader(_) => {
            Some("transferred stream leadership from the witness to a node".to_owned())
        }
        NextStreamEvacuationAction::PeerRemove => Some("peer-removed the witness from the stream".to_owned()),
        NextStreamEvacuationAction::ScaleDown(count) | NextStreamEvacuationAction::ScaleUp(count) => {
            Some(format!("changed num_replicas from {} to {count}", stream.replicas))
        }
        NextStreamEvacuationAction::RestoreConfig => Some("restored the original replica count".to_owned()),
        NextStreamEvacuationAction::Done
        | NextStreamEvacuationAction::Wait
        | NextStreamEvacuationAction::PinToNode(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_leaves_the_quorum_witness_by_step_down_peer_removal_or_scaling_as_needed() {
        let stream = |replicas, leader: &str, others: &[(&str, bool)]| StreamStatus {
            replicas,
            leader: Some(leader.to_owned()).filter(|leader| !leader.is_empty()),
            followers: others.iter().map(|(name, current)| ((*name).to_owned(), *current)).collect(),
            ..StreamStatus::default()
        };
        for (replicas, leader, others, nodes, scaled_up, next) in [
            (2, "n1", &[("n2", true)][..], 2, false, NextStreamEvacuationAction::Done),
            (2, "", &[("w", true)], 2, false, NextStreamEvacuationAction::Wait),
            (2, "n1", &[("w", true)], 2, false, NextStreamEvacuationAction::PeerRemove),
            (2, "n1", &[("w", true)], 1, false, NextStreamEvacuationAction::ScaleDown(1)),
            (2, "w", &[("n1", true)], 1, false, NextStreamEvacuationAction::StepDown),
            (2, "w", &[("n1", false)], 1, false, NextStreamEvacuationAction::Wait),
            (1, "n1", &[], 1, false, NextStreamEvacuationAction::Done),
            // A stream whose only replica is on the witness is first scaled up to two replicas.
            (1, "w", &[], 1, false, NextStreamEvacuationAction::ScaleUp(2)),
            (2, "w", &[("n1", false)], 1, true, NextStreamEvacuationAction::Wait),
            (2, "w", &[("n1", true)], 1, true, NextStreamEvacuationAction::TransferLeader("n1".to_owned())),
            (2, "n1", &[("w", true)], 1, true, NextStreamEvacuationAction::RestoreConfig),
        ] {
            let nodes: Vec<String> = (1..=nodes).map(|n| format!("n{n}")).collect();
            let info = stream(replicas, leader, others);
            assert_eq!(next_step_off_witness(&info, "w", &nodes, scaled_up, false), next, "{info:?}");
        }
    }
}
