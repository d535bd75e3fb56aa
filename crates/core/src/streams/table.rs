//! The rows of the stream and consumer tables that the commands print. The cells are not sanitized.

use forest_basics::size;

use super::{InventoryConsumer, InventoryReplica, InventoryStream, ReplicationState};

impl InventoryStream {
    /// The headers of [`Self::table_row`].
    pub const TABLE_HEADERS: [&str; 10] = [
        "stream",
        "state",
        "replicas",
        "leader",
        "other replicas",
        "storage",
        "messages",
        "failed",
        "size",
        "consumers",
    ];

    /// Returns the stream's row in a table. An unknown value is a dash.
    #[must_use]
    pub fn table_row(&self) -> [String; 10] {
        let [state, replicas, leader, followers] = self.replication.table_cells();
        [
            self.name.clone(),
            state,
            replicas,
            leader,
            followers,
            or_dash(self.settings.as_ref().map(|settings| &settings.storage)),
            or_dash(self.contents.map(|contents| contents.messages)),
            or_dash(self.failed_jobs),
            or_dash(self.contents.map(|contents| size::format_bytes(contents.bytes))),
            self.consumers.len().to_string(),
        ]
    }
}

impl InventoryConsumer {
    /// The headers of [`Self::table_row`].
    pub const TABLE_HEADERS: [&str; 10] = [
        "consumer",
        "state",
        "replicas",
        "leader",
        "other replicas",
        "delivered",
        "ack floor",
        "ack pending",
        "redelivered",
        "undelivered",
    ];

    /// Returns the row of this consumer of `stream` in a table. An unknown value is a dash.
    #[must_use]
    pub fn table_row(&self, stream: &str) -> [String; 10] {
        let [state, replicas, leader, followers] = self.replication.table_cells();
        let limit = self.settings.and_then(|settings| settings.max_ack_pending);
        let limit = limit.map(|limit| format!("/{limit}")).unwrap_or_default();
        [
            format!("{stream} > {}", self.name),
            state,
            replicas,
            leader,
            followers,
            or_dash(self.progress.map(|progress| progress.delivered_seq)),
            or_dash(self.progress.map(|progress| progress.ack_floor_seq)),
            or_dash(self.progress.map(|progress| format!("{}{limit}", progress.ack_pending))),
            or_dash(self.progress.map(|progress| progress.redelivered)),
            or_dash(self.progress.map(|progress| progress.undelivered)),
        ]
    }
}

impl ReplicationState {
    fn table_cells(&self) -> [String; 4] {
        let describe = |replica: &InventoryReplica| match replica.remark() {
            Some(remark) => format!("{} ({remark})", replica.node_id),
            None => replica.node_id.clone(),
        };
        let followers: Vec<_> = self.followers().map(describe).collect();
        let leader = self.replicas.iter().find(|replica| self.leader.as_ref() == Some(&replica.node_id));
        [
            self.state_label().to_owned(),
            self.format_replica_count(),
            or_dash(leader.filter(|leader| leader.suspicion.is_some()).map(describe).or(self.leader.clone())),
            or_dash(if followers.is_empty() { None } else { Some(followers.join(", ")) }),
        ]
    }
}

/// Formats a cell of a table, with a dash for a missing value.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
