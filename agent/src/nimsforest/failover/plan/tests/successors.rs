//! Asks every part of the agent that chooses a stream's leader about the same replicas.

use forest_core::nats::monitor::StreamInfo;
use forest_core::streams::suspicion::set_failed_replicas;
use forest_core::streams::{AssignedStreams, ReplicaSuspicion, StreamInventory, StreamServerResponses};
use serde_json::json;

use super::*;
use crate::membership::gate;
use crate::nimsforest::streams::leader_evacuation::{self, ServerStop};
use crate::placement::rules::{output_leaders, stalled_origins, webhook_leader};

const LAST_SEQ: u64 = 9;

/// The condition of the replica on `n2`, which is the only follower of `n1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Follower {
    Intact,
    Behind,
    /// The leader calls it current, but also offline.
    Offline,
    /// Its server could not be read.
    Unread,
    /// The leader calls it current, but it has no message yet.
    Empty,
    /// The leader calls it current, but it has only the oldest messages.
    PartlyCopied,
    FewerMessages,
    FailedVerification,
}

impl Follower {
    /// Returns the report on the stream by a server whose replica has reached `last_seq`.
    fn report(self, last_seq: u64) -> serde_json::Value {
        let mut metadata = forest_core::nats::monitor::JetStreamMetadata::default();
        if self == Self::FailedVerification {
            set_failed_replicas(&mut metadata, &["n2"].into());
        }

        let peer = json!({"name": "n2", "current": self != Self::Behind, "offline": self == Self::Offline});
        json!({
            "name": HUMUS,
            "config": {"name": HUMUS, "num_replicas": 2, "metadata": metadata},
            "cluster": {"leader": "n1", "replicas": [peer]},
            "state": {"last_seq": last_seq, "messages": last_seq},
        })
    }

    fn stream_info(self) -> StreamInfo {
        serde_json::from_value(self.report(LAST_SEQ)).unwrap()
    }

    fn inventory(self) -> StreamInventory {
        let follower_seq = match self {
            Self::Offline | Self::Unread => None,
            Self::Empty => Some(0),
            Self::PartlyCopied => Some(LAST_SEQ / 2),
            _ => Some(LAST_SEQ),
        };

        let mut responses = StreamServerResponses::default();
        for (node, last_seq) in [("n1", Some(LAST_SEQ)), ("n2", follower_seq)] {
            let Some(last_seq) = last_seq else { continue };
            let jsz = json!({"account_details": [{"name": "$G", "stream_detail": [self.report(last_seq)]}]});
            responses.servers.insert(node.to_owned(), serde_json::from_value(jsz).unwrap());
        }

        let mut inventory = StreamInventory::build(&responses, &AssignedStreams::Listed([].into()));
        if self == Self::FewerMessages {
            inventory.streams[0].replication.replicas[1].suspicion = Some(ReplicaSuspicion::MessageCount);
        }
        inventory
    }

    fn replaces_suspect_leader(self) -> bool {
        let mut stream = self.inventory().streams.remove(0);
        stream.replication.replicas[0].suspicion = Some(ReplicaSuspicion::MessageCount);
        stream.intact_successor(&stream).is_some()
    }

    fn replaces_leader_with_failed_gate(self) -> bool {
        let inventory = self.inventory();
        gate::choose_successor(&inventory.streams[0].replication, &[], LAST_SEQ).is_some()
    }

    fn replaces_stalled_leader(self) -> bool {
        stalled_origins::safe_successor(&self.stream_info()).is_some()
    }

    fn replaces_stopping_leader(self) -> bool {
        let report = serde_json::from_value(self.report(LAST_SEQ)).unwrap();
        leader_evacuation::choose_successor(&report, ServerStop { node: "n1", successor: None }).is_some()
    }

    fn leads_output(self) -> bool {
        let wish = output_leaders::wish(&self.stream_info().into(), "n2", None, Some(&self.inventory()));
        wish.is_ok_and(|wish| wish.is_some())
    }

    fn leads_stored_webhooks(self) -> bool {
        webhook_leader::wish(&self.stream_info().into(), "n1", &self.inventory()).is_some()
    }
}

#[test]
fn replica_takes_over_only_if_nothing_that_is_known_speaks_against_it() {
    // A stalled leader and a stopping one are replaced on the leader's report alone.
    #[rustfmt::skip]
    let table = [
        //                              suspect gate   stalled stopping output webhooks
        (Follower::Intact,             [true,   true,  true,   true,    true,  true]),
        (Follower::Behind,             [false,  false, false,  false,   false, false]),
        (Follower::Offline,            [false,  false, false,  false,   false, false]),
        (Follower::Unread,             [false,  false, true,   true,    true,  true]),
        (Follower::Empty,              [false,  false, true,   true,    false, false]),
        (Follower::PartlyCopied,       [false,  false, true,   true,    false, false]),
        (Follower::FewerMessages,      [false,  false, true,   true,    false, false]),
        (Follower::FailedVerification, [false,  false, false,  false,   false, false]),
    ];

    for (follower, expected) in table {
        let answers = [
            follower.replaces_suspect_leader(),
            follower.replaces_leader_with_failed_gate(),
            follower.replaces_stalled_leader(),
            follower.replaces_stopping_leader(),
            follower.leads_output(),
            follower.leads_stored_webhooks(),
        ];

        assert_eq!(answers, expected, "{follower:?}");
    }
}
