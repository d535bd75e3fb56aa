//! Finds a position in a stream by time. It only reads.
//!
//! The `start_time` of `STREAM.MSG.GET` returns the wrong message of a stream with gaps in 2.12.3, which NimsForest embeds
//! (see `findings/nats-server-skips-messages-when-it-searches-by-time.sh`). This binary search asks by sequence instead.

use forest_core::streams::StreamContents;
use jiff::Timestamp;
use serde_json::json;

use crate::client::NatsClient;
use crate::error::{NatsResult, NatsServerRequestError};

/// Returns the lowest sequence from which `stream` has only messages after `time`. It is beyond the last sequence of
/// `contents` if that message is not newer.
pub(crate) async fn find_start_after(
    nats: &NatsClient,
    stream: &str,
    contents: StreamContents,
    time: Timestamp,
) -> NatsResult<u64> {
    let mut low = contents.first_seq;
    let mut high = contents.last_seq.saturating_add(1);
    while low < high {
        let middle = low.midpoint(high);
        if read_next_time(nats, stream, middle).await?.is_none_or(|stored_at| stored_at > time) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    Ok(low)
}

/// Returns when the first message from `seq` on was stored, or `None` if there is none.
async fn read_next_time(nats: &NatsClient, stream: &str, seq: u64) -> NatsResult<Option<Timestamp>> {
    let request = json!({"seq": seq, "next_by_subj": ">"});
    let Some(message) = nats.find_message(stream, &request).await? else { return Ok(None) };

    match message["time"].as_str().unwrap_or_default().parse::<Timestamp>() {
        Ok(time) => Ok(Some(time)),
        Err(err) => Err(NatsServerRequestError::new(
            format!("$JS.API.STREAM.MSG.GET.{stream}"),
            format!("the message has no valid time: {err}"),
        )),
    }
}
