//! Model of a forest whose disks were all full and become free at the same moment.

use proptest::prelude::*;

use super::*;
use crate::jetstream::sys::Member;

/// Downtime of a restarting engine, in model steps.
const AWAY: u64 = 3;
/// Length of a model step in seconds.
const STEP: u64 = 5;

fn alone(node: &str) -> Turn {
    Turn { node: node.to_owned(), expects: None }
}

struct Forest {
    nodes: BTreeSet<String>,
    /// Nodes that still have to restart. `down` holds those that are down, each with the step at which it returns.
    due: BTreeSet<String>,
    away: Vec<(String, u64)>,
    turn: Option<String>,
    /// Whether JetStream still works apart from the failed streams.
    serves: bool,
    fresh: bool,
    /// Whether the nodes' JetStream API requests fail to reach the leader.
    deaf: bool,
}

impl Forest {
    fn new(count: usize, serves: bool, fresh: bool, deaf: bool) -> Self {
        let nodes: BTreeSet<String> = (1..=count).map(|n| format!("n{n}")).collect();
        Self { due: nodes.clone(), nodes, away: Vec::new(), turn: None, serves, fresh, deaf }
    }

    fn group(&self) -> Group {
        let here = |name: &String| self.away.iter().all(|(node, _)| node != name);
        let member = |name: &String| Member { name: name.clone(), current: here(name) };
        Group { leader: "n1".to_owned(), members: self.nodes.iter().map(member).collect() }
    }

    /// Runs one check and apply on one node.
    fn look(&mut self, me: &str, step: u64) {
        if !self.due.contains(me) {
            return;
        }
        let turns: Vec<_> = self.turn.iter().map(|node| alone(node)).collect();
        let group = self.group();
        let next = next(&Inputs {
            me,
            nodes: &self.nodes,
            turns: &turns,
            stale: &BTreeSet::new(),
            fresh: self.fresh,
            follows: self.serves || self.deaf,
            group: Some(&group).filter(|_| self.serves && !self.deaf),
            deaf: self.deaf,
            routed: self.away.is_empty(),
            waited: Duration::from_secs(step * STEP),
            clock: 1_700_000_000 + step * STEP,
        });
        match next {
            Next::Wait(_) => return,
            // Another node acquired the slot first.
            Next::Take(before) if before != self.turn.iter().cloned().collect::<Vec<_>>() => return,
            Next::Take(_) => self.turn = Some(me.to_owned()),
            Next::Go => {}
        }
        self.due.remove(me);
        self.away.push((me.to_owned(), step + AWAY));
    }

    fn pass(&mut self, step: u64) {
        let back: Vec<String> =
            self.away.extract_if(.., |(_, until)| *until <= step).map(|(node, _)| node).collect();
        if self.turn.as_ref().is_some_and(|turn| back.contains(turn)) {
            self.turn = None;
        }
    }
}

proptest! {
    /// In any order of checks, with or without the share or a leader, at most one node is down at a time and all nodes
    /// eventually restart.
    #[test]
    fn all_nodes_restart_and_never_two_at_once(
        count in 1usize..6,
        serves in any::<bool>(),
        fresh in any::<bool>(),
        deaf in any::<bool>(),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 16),
    ) {
        let mut forest = Forest::new(count, serves, fresh, deaf);
        let names: Vec<String> = forest.nodes.iter().cloned().collect();
        for step in 0..600 {
            forest.pass(step);
            for index in &order {
                let name: &String = index.get(&names);
                forest.look(name, step);
            }
            for name in &names {
                forest.look(name, step);
            }
            prop_assert!(forest.away.len() <= 1, "{:?}", forest.away);
        }
        prop_assert!(forest.due.is_empty(), "{:?}", forest.due);
    }
}

#[test]
fn restart_waits_for_missing_members_until_the_timeout() {
    let nodes: BTreeSet<String> = ["n1", "n2", "n3"].map(str::to_owned).into();
    let member = |name: &str| Member { name: name.to_owned(), current: name != "n3" };
    let group = Group { leader: "n2".to_owned(), members: ["n1", "n2", "n3"].map(member).to_vec() };
    let inputs = Inputs {
        me: "n1",
        nodes: &nodes,
        turns: &[],
        stale: &BTreeSet::new(),
        fresh: true,
        follows: true,
        group: Some(&group),
        deaf: false,
        routed: true,
        waited: Duration::ZERO,
        clock: 0,
    };
    assert!(matches!(next(&inputs), Next::Wait(_)));
    assert_eq!(next(&Inputs { waited: LONGEST, ..inputs }), Next::Take(Vec::new()));
    // A node that is not current cannot break the quorum.
    assert_eq!(next(&Inputs { me: "n3", ..inputs }), Next::Take(Vec::new()));
    assert_eq!(next(&Inputs { follows: false, group: None, ..inputs }), Next::Take(Vec::new()));
    // If membership is unknown, a node waits, unless its JetStream API is unreachable and all its routes are up.
    assert!(matches!(next(&Inputs { group: None, ..inputs }), Next::Wait(_)));
    let unheard = Inputs { group: None, deaf: true, ..inputs };
    assert_eq!(next(&unheard), Next::Take(Vec::new()));
    assert!(matches!(next(&Inputs { routed: false, ..unheard }), Next::Wait(_)));
    // Without the registry the node uses its time slot, unless another node is known to hold a join slot.
    let due = |clock, turns| next(&Inputs { fresh: false, clock, turns, ..unheard });
    assert_eq!([0, 9, 90].map(|clock| due(clock, &[])), [Next::Go, Next::Go, Next::Go]);
    assert!([10, 30, 60].map(|clock| due(clock, &[])).iter().all(|next| matches!(next, Next::Wait(_))));
    assert!(matches!(due(0, &[alone("n2")]), Next::Wait(_)));
    // A join slot is revoked if its holder was removed or has held it for too long.
    let held = Inputs { me: "n3", turns: &[alone("n2")], ..inputs };
    assert!(matches!(next(&held), Next::Wait(_)));
    let stale = ["n2".to_owned()].into();
    assert_eq!(next(&Inputs { stale: &stale, ..held }), Next::Take(vec!["n2".to_owned()]));
    assert_eq!(next(&Inputs { turns: &[alone("n9")], ..held }), Next::Take(vec!["n9".to_owned()]));
    assert_eq!(next(&Inputs { turns: &[alone("n3")], ..held }), Next::Go);
}
