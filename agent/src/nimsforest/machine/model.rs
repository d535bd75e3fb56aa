//! Model of a whole forest. Each agent follows the decision logic and the lease with its own clock, while the model
//! kills, partitions and freezes nodes and drops acknowledgements.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::jetstream::sys::Member;
use crate::nimsforest::claim::{Found, RENEWAL, Tenure};
use crate::nimsforest::streams::{Decomposer, HUMUS, SOIL};

/// Simulated time per step.
const STEP: Duration = Duration::from_millis(500);
/// Number of steps for which half-open connections to a dead host persist.
const HALF_OPEN: u32 = 140;
/// Number of fault-free steps within which the forest must recover.
const CALM: u32 = 400;

#[derive(Debug, Clone)]
struct Node {
    up: bool,
    linked: bool,
    /// Step until which the whole host is frozen.
    frozen: u32,
    /// Step until which only the agent is stalled.
    slow: u32,
    program: Program,
    /// The process that starts next, and the step at which it does.
    comes: Option<(Program, u32)>,
    tenure: Tenure,
    renewed: Duration,
    tries: u32,
    /// Clock drift, in thousandths.
    fast: i32,
    cut: u64,
}

#[derive(Debug, Clone)]
struct Forest {
    now: u32,
    nodes: BTreeMap<String, Node>,
    /// The node that is leaving.
    leaver: Option<String>,
    /// Number of nodes created so far.
    planted: usize,
    claim: Option<Found>,
    streams: Vec<Stream>,
    leader: String,
    observers: usize,
    /// The node that is bound to `decomposer`, and the step at which the binding expires if that node is dead.
    bound: Option<(String, u32)>,
}

#[derive(Debug, Clone)]
enum Fault {
    Host(usize),
    Boot(usize),
    Agent(usize),
    Kill(usize),
    Cut(usize),
    Link(usize),
    Freeze(usize, u32),
    Slow(usize, u32),
    Leave(usize),
    Join,
}

fn node(name: &str, fast: i32) -> Node {
    let (up, linked, program) = (true, true, Program::Server);
    let (tenure, renewed) = (Tenure::new(name, None), Duration::ZERO);
    let (frozen, slow, comes, tries, cut) = (0, 0, None, 0, 0);
    Node { up, linked, frozen, slow, program, comes, tenure, renewed, tries, fast, cut }
}

impl Forest {
    fn new(count: usize, fast: &[i32]) -> Self {
        let names: Vec<_> = (1..=count).map(|n| format!("n{n}")).collect();
        let others = names[1..3].iter().map(|name| (name.clone(), true)).collect::<Vec<_>>();
        let stream = |name: &str| Stream {
            name: name.to_owned(),
            replicas: 3,
            leader: Some(names[0].clone()),
            others: others.clone(),
            ..Stream::default()
        };
        Self {
            now: 0,
            nodes: names.iter().zip(fast).map(|(name, fast)| (name.clone(), node(name, *fast))).collect(),
            leaver: None,
            planted: count,
            claim: None,
            streams: [STREAM, RIVER, HUMUS, SOIL].map(stream).to_vec(),
            leader: names[0].clone(),
            observers: 0,
            bound: None,
        }
    }

    fn stay(&self) -> BTreeSet<String> {
        self.nodes.keys().filter(|name| Some(*name) != self.leaver.as_ref()).cloned().collect()
    }

    /// Returns the nodes whose servers are part of a quorum. With fewer than three nodes, the first one also runs a
    /// witness.
    fn reached(&self) -> BTreeSet<String> {
        let there = |node: &&Node| node.up && node.linked && node.frozen <= self.now;
        let found = self.nodes.iter().filter(|(_, node)| there(node) && node.program != Program::Nothing);
        let found: BTreeSet<String> = found.map(|(name, _)| name.clone()).collect();
        let stay = self.stay();
        let witness = stay.first().filter(|_| stay.len() < ENOUGH);
        let votes = found.len() + usize::from(witness.is_some_and(|node| found.contains(node)));
        if votes * 2 > self.nodes.len() + usize::from(witness.is_some()) { found } else { BTreeSet::new() }
    }

    fn settle(&mut self) {
        let reached = self.reached();
        if !reached.contains(&self.leader) {
            self.leader = reached.first().cloned().unwrap_or_default();
        }
        for stream in &mut self.streams {
            let mut copies: Vec<String> = stream.others.iter().map(|(name, _)| name.clone()).collect();
            copies.extend(stream.leader.take());
            let there: Vec<_> = copies.iter().filter(|name| reached.contains(*name)).cloned().collect();
            let quorum = there.len() * 2 > stream.replicas;
            stream.leader = there.last().cloned().filter(|_| quorum);
            let others = copies.into_iter().filter(|name| Some(name) != stream.leader.as_ref());
            stream.others = others.map(|name| (name.clone(), reached.contains(&name))).collect();
        }
        if let Some((node, until)) = &mut self.bound {
            let runs = self.nodes.get(node).is_some_and(|node| node.program == Program::Nimsforest);
            match runs && reached.contains(node) {
                true => *until = self.now + HALF_OPEN,
                // If a process dies on a reachable host, its connections close immediately.
                false if !runs && reached.contains(node) => *until = 0,
                false => {}
            }
        }
        self.bound = self.bound.take().filter(|(_, until)| *until > self.now);
    }

    fn active(&self) -> Vec<&String> {
        let runs = |node: &&Node| node.program == Program::Nimsforest && node.up && node.frozen <= self.now;
        self.nodes.iter().filter(|(_, node)| runs(node)).map(|(name, _)| name).collect()
    }

    /// Runs one controller iteration on the node `name`. With `ack_lost`, the acknowledgement of its lease write is
    /// dropped.
    fn turn(&mut self, name: &str, lost: bool) {
        let mut node = self.nodes[name].clone();
        if !node.up || node.frozen > self.now || node.slow > self.now {
            return;
        }
        if let Some((program, at)) = node.comes
            && at <= self.now
        {
            (node.program, node.comes) = (program, None);
            self.nodes.insert(name.to_owned(), node.clone());
            self.settle();
            if program == Program::Nimsforest && !self.begins(name) {
                (node.tries, node.program) = (node.tries + 1, Program::Server);
            }
        }
        let now = STEP.mul_f64(f64::from(self.now) * f64::from(1000 + node.fast) / 1000.0) + TERMS;
        let reaches = self.reached().contains(name);
        let ledger = self.streams[0].leader.is_some() && reaches;
        if ledger {
            node.tenure.saw(self.claim.clone(), now);
        }
        let runs = node.program == Program::Nimsforest;
        let alone = self.stay().len() < ENOUGH && self.stay().contains(name);
        let standing = node.tenure.standing(now, runs);
        let next = self.next(name, &node, &standing, reaches);
        let written = match &next {
            Next::Take => Some(node.tenure.take(alone)),
            Next::GiveUp(heir) => node.tenure.give_up(heir),
            _ if standing == Standing::Mine && now >= node.renewed + RENEWAL => node.tenure.renew(alone, now),
            _ => None,
        };
        if let Some((claim, follows)) = written {
            node.renewed = now;
            if ledger {
                let sequence = self.claim.as_ref().map_or(0, |found| found.sequence);
                let fits = follows == sequence;
                if fits {
                    self.claim = Some(Found { claim: claim.clone(), sequence: sequence + 1 });
                }
                if !lost {
                    node.tenure.wrote(&claim, fits.then_some(sequence + 1), now);
                }
            }
        }
        self.act(name, &mut node, next);
        self.nodes.insert(name.to_owned(), node);
        self.settle();
    }

    fn next(&self, name: &str, node: &Node, standing: &Standing, reaches: bool) -> Next {
        let reached = self.reached();
        let member = |name: &String| Member { name: name.clone(), current: reached.contains(name) };
        let group = Group { leader: self.leader.clone(), members: self.nodes.keys().map(member).collect() };
        let contents = Contents {
            streams: self.streams.clone(),
            observers: (0..self.observers).map(|n| format!("observer-{n}")).collect(),
            decomposer: Some(Decomposer {
                leader: self.streams[2].leader.clone(),
                bound: self.bound.is_some(),
            }),
        };
        let term = self.claim.as_ref().map_or(0, |found| found.claim.term);
        decide(&Inputs {
            me: name,
            nodes: &self.stay(),
            leaver: self.leaver.as_deref(),
            program: node.program,
            standing,
            claim: node.tenure.last().map(|found| &found.claim),
            wish: None,
            group: reaches.then_some(&group),
            contents: reaches.then_some(&contents),
            tries: node.tries,
            cut: node.cut == term,
            lingers: true,
        })
    }

    fn act(&mut self, name: &str, node: &mut Node, next: Next) {
        // A frozen node does not count as a reader, because its agent stops NimsForest first when it resumes.
        let reads =
            |node: &Node| node.program == Program::Nimsforest && node.linked && node.frozen < self.now;
        let river_is_read = self.nodes.values().any(reads);
        match next {
            Next::End(_) => {
                (node.program, node.comes) = (Program::Nothing, Some((Program::Server, self.now + 2)));
            }
            Next::Start => {
                assert!(self.observers == 0 && self.bound.is_none());
                // A leaving node is not a candidate for leadership.
                let could = self.reached().intersection(&self.stay()).count();
                assert!(self.leader != name || could < 2, "started on the meta leader although another node could lead");
                let led = |stream: &Stream| stream.leader.as_deref() == Some(name) && stream.replicas > 1;
                assert!(!self.streams.iter().any(led));
                (node.program, node.comes) = (Program::Nothing, Some((Program::Nimsforest, self.now + 2)));
            }
            Next::Sweep => self.observers = 0,
            Next::Cut(_) => {
                node.cut = self.claim.as_ref().map_or(0, |found| found.claim.term);
                self.bound = None;
            }
            Next::Lead(Led::Meta, to) => self.leader = to,
            Next::Lead(Led::Stream(stream), to) => self.stream(&stream, |stream| {
                stream.others.retain(|(name, _)| *name != to);
                stream.others.extend(stream.leader.replace(to).map(|name| (name, true)));
            }),
            Next::Raise(stream, count) => {
                let nodes: Vec<_> = self.nodes.keys().cloned().collect();
                self.stream(&stream, |stream| {
                    stream.replicas = count;
                    let free = nodes.iter().filter(|name| !stream.is_on(name)).cloned().collect::<Vec<_>>();
                    let more = count.saturating_sub(stream.others.len() + 1);
                    stream.others.extend(free.into_iter().take(more).map(|name| (name, true)));
                });
            }
            Next::Lower(stream) => {
                assert!(stream == STREAM || !river_is_read, "{stream} lost a replica while being read");
                assert!(stream == RIVER || self.stay().len() < ENOUGH, "{stream} must keep three replicas");
                self.stream(&stream, |stream| (stream.replicas, stream.others) = (1, Vec::new()));
            }
            Next::Release(stream, gone) => {
                assert!(stream == STREAM || !river_is_read, "{stream} lost a replica while being read");
                let nodes: Vec<_> = self.nodes.keys().cloned().collect();
                self.stream(&stream, |stream| {
                    assert!(stream.leader.as_ref() != Some(&gone) && !stream.others.is_empty());
                    let free = nodes.iter().find(|name| !stream.is_on(name)).cloned();
                    stream.others.retain(|(name, _)| *name != gone);
                    stream.others.extend(free.map(|name| (name, true)));
                });
            }
            Next::Make(_) => panic!("the streams already exist"),
            Next::Lead(Led::Decomposer, _) | Next::Rest | Next::Wait(_) | Next::Take | Next::GiveUp(_) => {}
        }
    }

    fn stream(&mut self, name: &str, change: impl FnOnce(&mut Stream)) {
        change(self.streams.iter_mut().find(|stream| stream.name == name).unwrap());
    }

    /// Starts NimsForest on `name`. Returns `false` if the state of the streams would crash it.
    fn begins(&mut self, name: &str) -> bool {
        let well = self.observers == 0 && self.bound.is_none() && self.streams[1].leader.is_some();
        if well {
            (self.observers, self.bound) = (2, Some((name.to_owned(), self.now + HALF_OPEN)));
        }
        well
    }

    fn strike(&mut self, fault: &Fault) {
        if matches!(fault, Fault::Join) && self.nodes.len() < 5 && !self.reached().is_empty() {
            self.planted += 1;
            let name = format!("n{}", self.planted);
            self.nodes.insert(name.clone(), node(&name, 0));
        }
        let (Fault::Host(n)
        | Fault::Boot(n)
        | Fault::Agent(n)
        | Fault::Kill(n)
        | Fault::Cut(n)
        | Fault::Link(n)
        | Fault::Freeze(n, _)
        | Fault::Slow(n, _)
        | Fault::Leave(n)) = fault
        else {
            return;
        };
        let name = self.nodes.keys().nth(n % self.nodes.len()).cloned().unwrap_or_default();
        let now = self.now;
        if matches!(fault, Fault::Leave(_)) && self.leaver.is_none() && self.nodes.len() > 1 {
            self.leaver = Some(name.clone());
        }
        let Some(node) = self.nodes.get_mut(&name) else { return };
        let fresh = Tenure::new(&name, None);
        match fault {
            Fault::Host(_) => {
                (node.up, node.program, node.comes, node.tenure) = (false, Program::Nothing, None, fresh);
            }
            Fault::Boot(_) if !node.up => (node.up, node.comes) = (true, Some((Program::Server, now + 4))),
            Fault::Boot(_) => {}
            // A restarted agent reloads its persisted lease.
            Fault::Agent(_) => node.tenure = Tenure::new(&name, node.tenure.hold().cloned()),
            Fault::Kill(_) if node.program != Program::Nothing => {
                (node.program, node.comes) = (Program::Nothing, Some((Program::Server, now + 2)));
            }
            Fault::Kill(_) => {}
            Fault::Cut(_) => node.linked = false,
            Fault::Link(_) => node.linked = true,
            Fault::Freeze(_, steps) => node.frozen = now + steps,
            Fault::Slow(_, steps) => node.slow = now + steps,
            Fault::Leave(_) | Fault::Join => {}
        }
        self.settle();
    }

    /// Removes the leaving node once it holds no replica and no lease, as its own agent would.
    fn let_go(&mut self) {
        let reached = self.reached();
        let Some(name) = self.leaver.clone().filter(|name| reached.contains(name)) else { return };
        let node = &self.nodes[&name];
        let is_empty = !self.streams.iter().any(|stream| stream.is_on(&name) || stream.leader.is_none());
        let holds = self.claim.as_ref().is_some_and(|found| found.claim.holder == name);
        let stands_by = node.program == Program::Server && node.comes.is_none() && !holds;
        if node.slow <= self.now && stands_by && is_empty {
            self.nodes.remove(&name);
            self.leaver = None;
        }
    }

    /// Runs one iteration on every node, and asserts that at most one node runs NimsForest.
    fn step(&mut self, order: u64, lost: bool) {
        self.now += 1;
        self.settle();
        let mut names: Vec<_> = self.nodes.keys().cloned().collect();
        let count = names.len();
        names.rotate_left(usize::try_from(order).unwrap_or_default() % count);
        for name in names {
            self.turn(&name, lost);
        }
        self.let_go();
        assert!(self.active().len() <= 1, "NimsForest runs on more than one node: {:?}", self.active());
    }
}

/// Initial value of the boot-time clocks.
const TERMS: Duration = Duration::from_secs(1000);

fn fault() -> impl Strategy<Value = Fault> {
    let node = 0usize..5;
    prop_oneof![
        2 => node.clone().prop_map(Fault::Host),
        3 => node.clone().prop_map(Fault::Boot),
        1 => node.clone().prop_map(Fault::Agent),
        2 => node.clone().prop_map(Fault::Kill),
        2 => node.clone().prop_map(Fault::Cut),
        2 => node.clone().prop_map(Fault::Link),
        1 => (node.clone(), 1u32..120).prop_map(|(node, steps)| Fault::Freeze(node, steps)),
        // Stall for less than four seconds, because NimsForest must stop within the five-second margin.
        1 => (node.clone(), 1u32..8).prop_map(|(node, steps)| Fault::Slow(node, steps)),
        2 => node.prop_map(Fault::Leave),
        1 => Just(Fault::Join),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]
    #[test]
    fn at_most_one_node_runs_nimsforest_under_faults_and_the_forest_recovers(
        count in 3usize..6,
        fast in proptest::collection::vec(-10i32..10, 5),
        faults in proptest::collection::vec((fault(), 0u32..60, any::<u64>(), proptest::bool::weighted(0.1)), 0..25),
    ) {
        let mut forest = Forest::new(count, &fast);
        for (fault, steps, order, lost) in &faults {
            for step in 0..*steps {
                forest.step(order.wrapping_add(step.into()), *lost && step % 3 == 0);
            }
            forest.strike(fault);
        }
        for n in 0..forest.nodes.len() {
            forest.strike(&Fault::Boot(n));
            forest.strike(&Fault::Link(n));
        }
        for step in 0..CALM {
            forest.step(step.into(), false);
        }
        prop_assert_eq!(forest.active().len(), 1, "{:#?}", forest);
        prop_assert!(forest.leaver.is_none(), "{:#?}", forest);
        let (few, active) = (forest.nodes.len() < ENOUGH, forest.active()[0].clone());
        for stream in &forest.streams {
            prop_assert_eq!(stream.replicas, if few { 1 } else { 3 });
            prop_assert!(!few || stream.leader.as_ref() == Some(&active), "{:#?}", forest);
        }
    }
}
