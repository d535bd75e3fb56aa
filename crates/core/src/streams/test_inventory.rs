//! Builds stream inventories for tests from one character per node. The nodes are `n1`, `n2` and so on.

use super::*;

/// Returns a forest whose nodes are running (`+`), dead (`x`) or unread but possibly running (`?`).
pub(crate) fn forest(nodes: &str, streams: Vec<InventoryStream>) -> StreamInventory {
    let store = StoreUsage { used_bytes: 0, limit_bytes: 1 << 20 };
    let mut inventory = StreamInventory { streams, ..StreamInventory::default() };
    for (node_id, state) in numbered(nodes) {
        match state {
            '+' => inventory.stores.push(NodeStoreUsage {
                tags: vec![format!("node:{node_id}")],
                node_id,
                file: store,
                memory: store,
            }),
            _ => inventory.unread_nodes.push(UnreadNode {
                node_id,
                error: "no route".to_owned(),
                may_be_running: state == '?',
            }),
        }
    }

    inventory.completeness = match inventory.unread_nodes.is_empty() {
        true => InventoryCompleteness::Complete,
        false => InventoryCompleteness::Partial,
    };
    inventory
}

fn numbered(states: &str) -> impl Iterator<Item = (String, char)> {
    states.chars().zip(1..).map(|(state, number): (char, u32)| (format!("n{number}"), state))
}

/// Returns a group whose replicas are running (`+`), diverged (`!`), stopped (`-`), on a dead node (`x`) or absent
/// (`.`). The first running replica leads if a majority is running.
fn replication(states: &str) -> ReplicationState {
    let replica = |(node_id, state)| InventoryReplica {
        node_id,
        state: match state {
            '-' => ReplicaState::Stopped,
            'x' => ReplicaState::Unreachable,
            _ => ReplicaState::Current,
        },
        lag: 0,
        contents: None,
        deliveries: None,
        suspicion: (state == '!').then_some(ReplicaSuspicion::MessageCount),
    };
    let replicas: Vec<_> = numbered(states).filter(|(_, state)| *state != '.').map(replica).collect();

    let running: Vec<_> = replicas.iter().filter(|replica| replica.is_running()).collect();
    let Some(first) = running.first() else { return ReplicationState::default() };
    let leader = (running.len() * 2 > replicas.len()).then(|| first.node_id.clone());
    let availability = match leader {
        None => DataAvailability::Leaderless,
        Some(_) if running.len() < replicas.len() => DataAvailability::UnderReplicated,
        Some(_) => DataAvailability::Available,
    };

    ReplicationState {
        availability,
        desired_replicas: Some(replicas.len()),
        leader,
        replicas,
        ..ReplicationState::default()
    }
}

/// Returns a stream with `config` that holds the messages 1 to 100, stored in the seconds 1 to 100.
pub(crate) fn configured_stream(name: &str, replicas: &str, config: serde_json::Value) -> InventoryStream {
    let replication = replication(replicas);
    let is_online = !replication.replicas.is_empty();
    let detail = crate::nats::monitor::StreamDetail {
        config: serde_json::from_value(config).unwrap(),
        ..Default::default()
    };
    let mut stream = InventoryStream {
        name: name.to_owned(),
        replication,
        settings: is_online.then(|| build::stream_settings(&detail.name, &detail)),
        contents: None,
        message_times: StreamMessageTimes::default(),
        exceeds_max_age: false,
        silent_origins: Vec::new(),
        failed_jobs: None,
        oldest_failed_job: None,
        may_hold_failed_jobs: false,
        consumers: Vec::new(),
    };

    if is_online {
        set_messages(&mut stream, 1, 100, 0);
    }
    stream
}

/// Returns a file stream without limits.
pub(crate) fn stream(name: &str, replicas: &str) -> InventoryStream {
    configured_stream(name, replicas, serde_json::json!({"storage": "file"}))
}

/// Fills a stream with the messages `first_seq` to `last_seq`. Each has the Unix time `epoch` plus its sequence.
pub(crate) fn set_messages(stream: &mut InventoryStream, first_seq: u64, last_seq: u64, epoch: u64) {
    let messages = last_seq + 1 - first_seq;
    let time = |seq: u64| Timestamp::from_second(i64::try_from(epoch + seq).unwrap()).ok();
    stream.contents = Some(StreamContents { messages, bytes: messages * 10, first_seq, last_seq });
    stream.message_times =
        StreamMessageTimes { first: time(first_seq).filter(|_| messages > 0), last: time(last_seq) };
}

/// Returns a durable consumer that has acknowledged the first `acknowledged` messages.
pub(crate) fn consumer(name: &str, replicas: &str, acknowledged: u64) -> InventoryConsumer {
    let replication = replication(replicas);
    let is_online = !replication.replicas.is_empty();
    let settings = ConsumerSettings {
        durable: true,
        memory_storage: false,
        expects_acks: true,
        inactive_threshold_ms: None,
        paused: false,
        max_ack_pending: None,
        max_batch: None,
        required_api_level: 0,
        nimsforest_observer: false,
        mqtt_retained_feed: false,
    };

    let progress = ConsumerProgress {
        delivered_seq: acknowledged,
        ack_floor_seq: acknowledged,
        deliveries: acknowledged,
        ack_pending: 0,
        redelivered: 0,
        undelivered: 0,
        push_bound: false,
    };

    InventoryConsumer {
        name: name.to_owned(),
        replication,
        settings: is_online.then_some(settings),
        filters: Vec::new(),
        progress: is_online.then_some(progress),
    }
}
