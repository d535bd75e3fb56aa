//! Deletes the Raft logs of stream replicas that were removed while their server was down.
//!
//! Every failover of NimsForest scales `RIVER` down. When the dead node returns, nats-server 2.12.8 deletes its replica,
//! but it often keeps the replica's Raft log. The group keeps its name when it is scaled up again, so the new replica
//! continues that log and does not become current (see
//! `findings/nats-server-is-current-before-it-deletes-a-stale-replica.sh`).
//!
//! The log of a stream that has data in the store is never deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::nats::monitor::Jsz;
use forest_jetstream::monitor::MonitoringClient;

use crate::servers::engine::store;

/// The Raft logs of streams that were in a store when its server started. A later log is never stale, although it
/// briefly has no stream.
pub(super) struct RaftLogsAtStart {
    data_dir: PathBuf,
    groups: Vec<String>,
}

impl RaftLogsAtStart {
    /// Lists the logs in `data_dir`. An unreadable store counts as having none, because the engine step reports it.
    pub(super) fn list(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            groups: store::stream_raft_groups(data_dir).unwrap_or_default(),
        }
    }

    /// Deletes the logs that belong to no stream. The server at `addr` must have caught up with the meta group, and must
    /// not admit clients yet, because the active node then scales `RIVER` up.
    pub(super) async fn delete_stale(
        &self,
        monitor: &MonitoringClient,
        addr: SocketAddr,
    ) -> Result<(), Fault> {
        let jsz = monitor.jsz_with_raft_groups(addr).await;
        let jsz = jsz.map_err(|err| Fault::new(Reason::NatsUnreachable, err.to_string()))?;
        let Some(in_use) = groups_in_use(&store::streams_by_account(&self.data_dir)?, &jsz) else {
            return Ok(());
        };
        for group in self.groups.iter().filter(|group| !in_use.contains(group.as_str())) {
            if store::delete_raft_log(&self.data_dir, group)? {
                tracing::info!(
                    group,
                    "deleted the Raft log of a replica that was removed while this node was down"
                );
            }
        }
        Ok(())
    }
}

/// Returns the Raft groups of the `stored` streams, or `None` if the server does not name the group of each.
fn groups_in_use<'a>(stored: &BTreeMap<String, BTreeSet<String>>, jsz: &'a Jsz) -> Option<BTreeSet<&'a str>> {
    let mut groups = BTreeSet::new();
    for (account, names) in stored {
        let account = jsz.account_details.iter().find(|detail| detail.name == *account)?;
        for name in names {
            let stream = account.stream_detail.iter().find(|stream| stream.name == *name)?;
            groups.insert(stream.stream_raft_group.as_deref()?);
        }
    }
    Some(groups)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use axum::routing::get;
    use serde_json::{Value, json};

    use super::*;

    /// Returns the Raft logs that remain in a store with the stream `HUMUS` if its server reports `streams`.
    async fn logs_after_cleanup(streams: Value) -> BTreeSet<String> {
        let dir = tempfile::tempdir().unwrap();
        let logs_dir = dir.path().join("jetstream/$SYS/_js_");
        fs::create_dir_all(dir.path().join("jetstream/$G/streams/HUMUS")).unwrap();
        for group in ["_meta_", "C-R3F-consumer", "S-R3M-memory", "S-R3F-humus", "S-R1F-stale"] {
            fs::create_dir_all(logs_dir.join(group).join("msgs")).unwrap();
        }
        let logs = RaftLogsAtStart::list(dir.path());
        fs::create_dir(logs_dir.join("S-R3F-new")).unwrap();
        let jsz = json!({"account_details": [{"name": "$G", "stream_detail": streams}]}).to_string();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(axum::serve(listener, axum::Router::new().route("/jsz", get(jsz))).into_future());

        logs.delete_stale(&MonitoringClient::new(Duration::from_secs(60)).unwrap(), addr).await.unwrap();

        fs::read_dir(logs_dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect()
    }

    #[tokio::test]
    async fn only_an_old_raft_log_without_a_stream_is_deleted() {
        let logs = logs_after_cleanup(json!([{"name": "HUMUS", "stream_raft_group": "S-R3F-humus"}])).await;
        assert_eq!(
            Vec::from_iter(logs),
            ["C-R3F-consumer", "S-R3F-humus", "S-R3F-new", "S-R3M-memory", "_meta_"]
        );
    }

    #[tokio::test]
    async fn no_raft_log_is_deleted_while_the_group_of_a_stored_stream_is_unknown() {
        for streams in [json!([]), json!([{"name": "HUMUS"}])] {
            assert_eq!(logs_after_cleanup(streams).await.len(), 6);
        }
    }
}
