//! Finds stream replicas on the witness and moves them off, because the witness is small and temporary.
//!
//! Servers configured by the agent never place a replica there (`unique_tag`). NimsForest has no such setting.

use std::time::Duration;

use forest_core::nats_monitor::{AccountDetail, GLOBAL_ACCOUNT, Jsz};
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use serde::Deserialize;
use serde_json::json;

use crate::fault::Fault;
use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiErrorKind, NatsServerRequestError};
use crate::nats::evacuation::mover::StreamMover;
use crate::nats::evacuation::plan::{
    NextStreamEvacuationAction, OriginalReplicaCounts, ReplicaReplacementMethod, StreamEvacuationContext,
};

/// Metadata key of a stream that an agent has scaled up in order to move it before a restart.
pub const MOVING_METADATA_KEY: &str = "forest.moving";
/// Timeout for moving one stream off the witness.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
/// times out. Temporary changes to the stream and its consumers are then undone.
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
    let context = StreamEvacuationContext {
        leaving_node: witness,
        remaining_count: nodes.len().max(1),
        running_nodes: nodes,
        method: ReplicaReplacementMethod::PeerRemove,
    };
    // A move before a restart removes its extra replicas itself. The wait is limited, because its agent may have died.
    let other_move = Poller::new(MOVE_TIMEOUT, POLL_INTERVAL);
    loop {
        let may_be_moving = match nats.fetch_config(stream, None).await {
            Ok(config) => config["metadata"][MOVING_METADATA_KEY].is_string(),
            Err(err) => !err.is(NatsApiErrorKind::StreamNotFound),
        };
        if !may_be_moving || !other_move.pause().await {
            break;
        }
    }
    // The witness is too small to keep the replica, so the move goes ahead even if this fails.
    if let Err(err) = nats.pin_source_positions(stream).await {
        tracing::info!(stream, %err, "failed to store the position of the stream's sources");
    }
    let poller = Poller::new(MOVE_TIMEOUT, POLL_INTERVAL);
    let mut mover = StreamMover::default();
    let mut original = OriginalReplicaCounts::default();
    let mut summary = format!("moved stream {stream} off the witness");
    let mut cause = "timed out moving the replica".to_owned();
    loop {
        let result = match mover.plan(nats, stream, &mut original, Some(context)).await {
            Ok(step) if step.action == NextStreamEvacuationAction::Done => return Ok(summary),
            Ok(step) => mover.send(nats, None, &step, witness).await.map(|()| step.action),
            Err(err) => Err(err),
        };
        match result {
            Ok(NextStreamEvacuationAction::ScaleDown(count)) => {
                summary = format!("moved stream {stream} off the witness: changed num_replicas to {count}");
            }
            Ok(_) => {}
            Err(err) => cause = err.to_string(),
        }
        if !poller.pause().await {
            if !mover.roll_back(nats, stream, original).await {
                cause.push_str(
                    "; check num_replicas of the stream and its consumers, which may still be raised",
                );
            }
            return Err(to_fault(cause));
        }
    }
}
