//! Verifies the consumer positions of a restored stream, and restores the stream again if a consumer was reset.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::reason::Reason;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{PAUSE, SETTLES, TakeOver, unanswered};
use crate::cluster::take_over::journal::{Carried, Journal, Position, Progress};
use crate::cluster::take_over::machine::Found;
use crate::cluster::take_over::streams;
use crate::commands::Failure;
use crate::commands::output::explain;
use crate::fault::Fault;
use crate::jetstream::client::Api;

/// Maximum number of repeated restores, across all streams.
const TRIES: u32 = 5;

impl TakeOver<'_> {
    /// Marks a stream as restored if its consumers are at their recorded positions. Otherwise marks it to be deleted
    /// and restored again.
    pub(super) async fn verify(&self, api: &Api, journal: &mut Journal, name: &str) -> Result<(), Failure> {
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(()) };
        let behind = behind(api, stream).await;
        if behind.is_empty() {
            return self.progress(journal, name, Progress::Restored);
        }
        let behind = behind.join(", ");
        if self.undone.get() >= TRIES {
            let message = format!(
                "stream {name} was restored, but these consumers lost their positions: {behind}"
            );
            return Err(Fault::new(Reason::TakeOverFailed, message).into());
        }
        explain(&format!("consumers of stream {name} lost their positions ({behind}); restoring it again"));
        self.undone.set(self.undone.get() + 1);
        self.progress(journal, name, Progress::Undoing)
    }

    /// Deletes a restored stream if it holds exactly the messages of its snapshot. Its subjects are replaced first to
    /// block writes, because a message acknowledged in the meantime would be lost. A stream that has been written to is
    /// kept.
    pub(super) async fn undo(&self, api: &Api, journal: &mut Journal, name: &str) -> Result<(), Failure> {
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(()) };
        let hears = stream.config.get("subjects").and_then(serde_json::Value::as_array);
        // A mirror, or a stream with only sources, fetches its messages again and needs no write block.
        let hears = hears.is_some_and(|subjects| !subjects.is_empty());
        let update = format!("STREAM.UPDATE.{name}");
        if hears {
            let mut deaf = stream.config.clone();
            deaf["subjects"] = json!([format!("store-import.{name}")]);
            api.ask(&update, &deaf).await.map_err(|err| unanswered(&err))?;
        }
        let found = streams::found(api, &BTreeSet::from([name.to_owned()])).await;
        let found = found.map_err(|err| unanswered(&err))?;
        if !is_as_noted(stream, &found) {
            explain(&format!("stream {name} received new messages after the restore; keeping it"));
            if hears {
                api.ask(&update, &stream.config).await.map_err(|err| unanswered(&err))?;
            }
            return self.progress(journal, name, Progress::Begun);
        }
        streams::delete(api, name).await.map_err(|err| unanswered(&err))
    }
}

fn is_as_noted(stream: &Carried, found: &BTreeMap<String, Found>) -> bool {
    let noted = &stream.extent;
    match found.get(&stream.name) {
        Some(Found::There { extent, .. }) => {
            (extent.messages, extent.last_seq, &extent.last_ts)
                == (noted.messages, noted.last_seq, &noted.last_ts)
        }
        _ => false,
    }
}

/// Returns the consumers that have not reached their recorded positions by the timeout. Consumers appear shortly after
/// their stream.
async fn behind(api: &Api, stream: &Carried) -> Vec<String> {
    let until = Instant::now() + SETTLES;
    loop {
        let found = streams::positions(api, &stream.name).await;
        let missing: Vec<String> = match &found {
            Ok(found) => {
                let stands = |noted: &&Position| {
                    found.iter().any(|now| now.name == noted.name && now.ack_floor >= noted.ack_floor)
                };
                let missing = stream.consumers.iter().filter(|noted| !stands(noted));
                missing.map(|noted| noted.name.clone()).collect()
            }
            Err(_) => vec!["possibly all, because listing the consumers failed".to_owned()],
        };
        if missing.is_empty() || Instant::now() >= until {
            return missing;
        }
        sleep(PAUSE).await;
    }
}
