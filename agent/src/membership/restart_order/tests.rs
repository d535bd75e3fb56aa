//! Model of a forest whose disks were all full and become free at the same moment.

use forest_jetstream::system::MetaGroupMember;
use proptest::prelude::*;

use super::*;

/// Downtime of a restarting engine, in model steps.
const RESTART_DOWNTIME_STEPS: u64 = 3;
/// Length of a model step in seconds.
const STEP_SECS: u64 = 5;

fn exclusive_slot(node: &str) -> ClusterJoinSlot {
    ClusterJoinSlot { node: node.to_owned(), expected_voters: None, is_granted: false }
}

struct ForestPropertyTestModel {
    nodes: BTreeSet<String>,
    /// Nodes that still have to restart. `down` holds those that are down, each with the step at which it returns.
    pending: BTreeSet<String>,
    down: Vec<(String, u64)>,
    slot_holder: Option<String>,
    /// Whether JetStream still works apart from the failed streams.
    jetstream_available: bool,
    is_fresh: bool,
    /// Whether the nodes' JetStream API requests fail to reach the leader.
    api_unreachable: bool,
}

impl ForestPropertyTestModel {
    fn new(count: usize, jetstream_available: bool, is_fresh: bool, api_unreachable: bool) -> Self {
        let nodes: BTreeSet<String> = (1..=count).map(|n| format!("n{n}")).collect();
        Self {
            pending: nodes.clone(),
            nodes,
            down: Vec::new(),
            slot_holder: None,
            jetstream_available,
            is_fresh,
            api_unreachable,
        }
    }

    fn group(&self) -> MetaGroup {
        let is_up = |name: &String| self.down.iter().all(|(node, _)| node != name);
        let member = |name: &String| MetaGroupMember { name: name.clone(), current: is_up(name) };
        MetaGroup { leader: "n1".to_owned(), members: self.nodes.iter().map(member).collect() }
    }

    /// Runs one simulated node's restart decision and applies it.
    fn reconcile(&mut self, local_node: &str, step: u64) {
        if !self.pending.contains(local_node) {
            return;
        }
        let join_slots: Vec<_> = self.slot_holder.iter().map(|node| exclusive_slot(node)).collect();
        let group = self.group();
        let action = next_restart_action(&RollingRestartInputs {
            local_node,
            nodes: &self.nodes,
            join_slots: &join_slots,
            stale_slot_holders: &BTreeSet::new(),
            is_fresh: self.is_fresh,
            follows_leader: self.jetstream_available || self.api_unreachable,
            group: (self.jetstream_available && !self.api_unreachable).then_some(&group),
            api_unreachable: self.api_unreachable,
            fully_routed: self.down.is_empty(),
            waited: Duration::from_secs(step * STEP_SECS),
            unix_time: 1_700_000_000 + step * STEP_SECS,
        });
        match action {
            RollingRestartAction::Wait(_) => return,
            // Another node acquired the slot first.
            RollingRestartAction::AcquireSlot(revoked)
                if revoked != self.slot_holder.iter().cloned().collect::<Vec<_>>() =>
            {
                return;
            }
            RollingRestartAction::AcquireSlot(_) => self.slot_holder = Some(local_node.to_owned()),
            RollingRestartAction::Restart => {}
        }
        self.pending.remove(local_node);
        self.down.push((local_node.to_owned(), step + RESTART_DOWNTIME_STEPS));
    }

    fn finish_restarts(&mut self, step: u64) {
        let restarted: Vec<String> =
            self.down.extract_if(.., |(_, return_step)| *return_step <= step).map(|(node, _)| node).collect();
        if self.slot_holder.as_ref().is_some_and(|holder| restarted.contains(holder)) {
            self.slot_holder = None;
        }
    }
}

proptest! {
    /// In any order of checks, with or without the share or a leader, at most one node is down at a time and all nodes
    /// eventually restart.
    #[test]
    fn rolling_restart_restarts_every_node_and_never_two_at_once(
        count in 1usize..6,
        jetstream_available in any::<bool>(),
        is_fresh in any::<bool>(),
        api_unreachable in any::<bool>(),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 16),
    ) {
        let mut forest = ForestPropertyTestModel::new(count, jetstream_available, is_fresh, api_unreachable);
        let names: Vec<String> = forest.nodes.iter().cloned().collect();
        for step in 0..600 {
            forest.finish_restarts(step);
            for index in &order {
                let name: &String = index.get(&names);
                forest.reconcile(name, step);
            }
            for name in &names {
                forest.reconcile(name, step);
            }
            prop_assert!(forest.down.len() <= 1, "{:?}", forest.down);
        }
        prop_assert!(forest.pending.is_empty(), "{:?}", forest.pending);
    }
}

#[test]
fn rolling_restart_waits_for_missing_meta_group_members_until_the_timeout() {
    let nodes: BTreeSet<String> = ["n1", "n2", "n3"].map(str::to_owned).into();
    let member = |name: &str| MetaGroupMember { name: name.to_owned(), current: name != "n3" };
    let group = MetaGroup { leader: "n2".to_owned(), members: ["n1", "n2", "n3"].map(member).to_vec() };
    let inputs = RollingRestartInputs {
        local_node: "n1",
        nodes: &nodes,
        join_slots: &[],
        stale_slot_holders: &BTreeSet::new(),
        is_fresh: true,
        follows_leader: true,
        group: Some(&group),
        api_unreachable: false,
        fully_routed: true,
        waited: Duration::ZERO,
        unix_time: 0,
    };
    assert!(matches!(next_restart_action(&inputs), RollingRestartAction::Wait(_)));
    assert_eq!(
        next_restart_action(&RollingRestartInputs { waited: RESTART_WAIT_TIMEOUT, ..inputs }),
        RollingRestartAction::AcquireSlot(Vec::new())
    );
    // A node that is not current cannot break the quorum.
    assert_eq!(
        next_restart_action(&RollingRestartInputs { local_node: "n3", ..inputs }),
        RollingRestartAction::AcquireSlot(Vec::new())
    );
    assert_eq!(
        next_restart_action(&RollingRestartInputs { follows_leader: false, group: None, ..inputs }),
        RollingRestartAction::AcquireSlot(Vec::new())
    );
    // If membership is unknown, a node waits, unless its JetStream API is unreachable and all its routes are up.
    assert!(matches!(
        next_restart_action(&RollingRestartInputs { group: None, ..inputs }),
        RollingRestartAction::Wait(_)
    ));
    let unreachable = RollingRestartInputs { group: None, api_unreachable: true, ..inputs };
    assert_eq!(next_restart_action(&unreachable), RollingRestartAction::AcquireSlot(Vec::new()));
    assert!(matches!(
        next_restart_action(&RollingRestartInputs { fully_routed: false, ..unreachable }),
        RollingRestartAction::Wait(_)
    ));
    // Without the registry the node uses its time slot, unless another node is known to hold a join slot.
    let action_at = |unix_time, join_slots| {
        next_restart_action(&RollingRestartInputs { is_fresh: false, unix_time, join_slots, ..unreachable })
    };
    assert_eq!(
        [0, 9, 90].map(|unix_time| action_at(unix_time, &[])),
        [RollingRestartAction::Restart, RollingRestartAction::Restart, RollingRestartAction::Restart]
    );
    assert!(
        [10, 30, 60]
            .map(|unix_time| action_at(unix_time, &[]))
            .iter()
            .all(|action| matches!(action, RollingRestartAction::Wait(_)))
    );
    assert!(matches!(action_at(0, &[exclusive_slot("n2")]), RollingRestartAction::Wait(_)));
    // A join slot is revoked if its holder was removed or has held it for too long.
    let held = RollingRestartInputs { local_node: "n3", join_slots: &[exclusive_slot("n2")], ..inputs };
    assert!(matches!(next_restart_action(&held), RollingRestartAction::Wait(_)));
    let stale = ["n2".to_owned()].into();
    assert_eq!(
        next_restart_action(&RollingRestartInputs { stale_slot_holders: &stale, ..held }),
        RollingRestartAction::AcquireSlot(vec!["n2".to_owned()])
    );
    assert_eq!(
        next_restart_action(&RollingRestartInputs { join_slots: &[exclusive_slot("n9")], ..held }),
        RollingRestartAction::AcquireSlot(vec!["n9".to_owned()])
    );
    assert_eq!(
        next_restart_action(&RollingRestartInputs { join_slots: &[exclusive_slot("n3")], ..held }),
        RollingRestartAction::Restart
    );
}
