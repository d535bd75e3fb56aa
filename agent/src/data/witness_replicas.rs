//! Finds stream replicas on the witness and moves them off, because the witness is small and temporary.
//!
//! Servers configured by the agent never place a replica there (`unique_tag`). NimsForest has no such setting.

use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::monitor::Jsz;
use forest_core::streams::format_name_list;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::mover::{ReplicaCountGoal, ReplicaGoal, ReplicaMoverOptions};
use serde_json::json;

use crate::data::stream_inventory::StreamInventoryGatherer;

/// Lists the streams on the server `name` through the system account. One of another account is `ACCOUNT/STREAM`.
pub async fn list_replicas_on(
    nats: &NatsClient,
    name: &str,
    request_timeout: Duration,
) -> NatsResult<Vec<String>> {
    let options = json!({"server_name": name, "accounts": true, "streams": true});
    let jsz: Jsz = nats.request_monitoring("$SYS.REQ.SERVER.PING.JSZ", &options, request_timeout).await?;
    let mut streams: Vec<_> = jsz.into_streams().map(|stream| stream.name).collect();
    streams.sort();
    Ok(streams)
}

/// Moves `streams` off the server `witness` to a forest of `nodes` running nodes, and describes what was done.
///
/// # Errors
/// Fails with `stream_on_witness` if a stream belongs to another account, or its move is refused or stalls.
pub async fn move_off_witness(
    gatherer: &StreamInventoryGatherer,
    streams: &[String],
    witness: &str,
    nodes: usize,
) -> Result<String, Fault> {
    let to_fault = |cause: String| {
        Fault::new(
            Reason::StreamOnWitness,
            format!("failed to move streams off the witness {witness}: {cause}"),
        )
    };
    let goal = ReplicaGoal::with_count(ReplicaCountGoal::AtMost(nodes)).avoiding([witness]);
    let goals = streams.iter().map(|stream| (stream.clone(), goal.clone())).collect();
    // The witness is too small to keep a replica.
    let options = ReplicaMoverOptions { force: true, ..ReplicaMoverOptions::default() };
    let mut mover = None;
    let mover = gatherer.ensure_mover(&mut mover, options).await.map_err(|err| to_fault(err.to_string()))?;
    mover.reach(&goals, |_, _| {}).await.map_err(|err| to_fault(err.to_string()))?;
    Ok(format!("moved {} off the witness", format_name_list(streams)))
}
