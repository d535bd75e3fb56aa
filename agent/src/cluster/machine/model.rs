//! Model of a whole forest: agents follow the membership plan, servers form a meta group when they can, and injected
//! faults kill them or disconnect the share.
//!
//! The servers behave like the oldest supported version. Empty servers that meet immediately form their own meta group,
//! even if a leader exists, provided that they are more than half of the voters that one of them expects.

use std::collections::{BTreeMap, BTreeSet};

use forest_core::registry::Document;
use forest_core::secrets::Secrets;
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::jetstream::sys::Member;

/// One server and its store. `group` numbers the meta group that the store belongs to.
#[derive(Debug, Clone, Copy, Default)]
struct Server {
    begun: bool,
    group: Option<u32>,
    runs: bool,
    /// Whether the server was peer-removed while running. It rejoins only after a restart.
    out: bool,
    /// Number of voters that the server expected at its first start.
    expects: usize,
}

#[derive(Debug, Clone, Default)]
struct Node {
    agent: bool,
    registered: bool,
    kept: Option<(Secrets, BTreeSet<String>)>,
    marker: Option<Marker>,
    engine: Server,
    witnesses: BTreeMap<String, Server>,
}

#[derive(Debug, Clone)]
struct Forest {
    nodes: BTreeMap<String, Node>,
    share: Option<(Secrets, BTreeSet<String>)>,
    away: bool,
    voters: BTreeSet<String>,
    leader: Option<String>,
    groups: u32,
    founders: BTreeSet<String>,
    /// Whether the CLI has announced three or more nodes, regardless of how many arrive.
    together: bool,
    overdue: bool,
}

#[derive(Debug, Clone)]
enum Fault {
    Agent(usize),
    Engine(usize),
    Witness(usize),
    Host(usize),
    ShareAway(bool),
    Rebuild(usize),
    /// The founder's wait for a bootstrap peer times out.
    Overdue,
}

impl Forest {
    fn new(count: usize, together: bool) -> Self {
        let nodes = (1..=count).map(|n| (format!("n{n}"), Node::default())).collect();
        Self {
            nodes,
            share: Some((Secrets::empty(), BTreeSet::new())),
            away: false,
            voters: BTreeSet::new(),
            leader: None,
            groups: 0,
            founders: BTreeSet::new(),
            together,
            overdue: false,
        }
    }

    fn servers(&mut self) -> BTreeMap<String, &mut Server> {
        let mut servers = BTreeMap::new();
        for (id, node) in &mut self.nodes {
            servers.insert(id.clone(), &mut node.engine);
            servers.extend(node.witnesses.iter_mut().map(|(name, server)| (name.clone(), server)));
        }
        servers
    }

    /// Simulates the servers: they elect a leader, admit new members, or form a new meta group if enough are empty.
    fn settle(&mut self) {
        let voters = self.voters.clone();
        let leader = self.leader.take();
        let number = self.groups + 1;
        let mut servers = self.servers();
        servers.retain(|_, server| server.runs);
        let up: Vec<String> = servers
            .iter()
            .filter(|(name, server)| voters.contains(*name) && server.group == Some(1))
            .map(|(name, _)| name.clone())
            .collect();
        let mut empty: Vec<_> = servers.iter_mut().filter(|(_, server)| server.group.is_none()).collect();
        let count = empty.len();
        if count >= 2 && empty.iter().any(|(_, server)| count * 2 > server.expects) {
            let names = empty.iter_mut().map(|(name, server)| {
                server.group = Some(number);
                (*name).clone()
            });
            let names: BTreeSet<_> = names.collect();
            self.groups = number;
            if number == 1 {
                self.leader = names.last().cloned();
                self.voters = names;
            }
        } else if !voters.is_empty() && up.len() * 2 > voters.len() {
            empty.into_iter().for_each(|(_, server)| server.group = Some(1));
            // A peer-removed server rejoins when it is restarted.
            let back = servers.iter().filter(|(_, server)| server.group == Some(1) && !server.out);
            let back: Vec<_> = back.map(|(name, _)| name.clone()).collect();
            self.leader = leader.filter(|name| up.contains(name)).or_else(|| up.last().cloned());
            self.voters.extend(back);
        }
    }

    /// Runs one reconcile pass of one agent.
    fn pass(&mut self, id: &str) {
        let mut node = self.nodes[id].clone();
        if !node.agent {
            return;
        }
        let fresh = !self.away;
        if let (true, Some((secrets, entries))) = (fresh, &mut self.share) {
            let others = entries.iter().any(|entry| entry != id);
            let kept = node.kept.as_ref().is_some_and(|(kept, _)| kept.record().is_some());
            match secrets_due(secrets.record().is_some(), kept, others) {
                SecretsDue::Found => {
                    node.marker = Some(Marker { founding: format!("f-{id}"), phase: Phase::Founding });
                    let founding = format!("f-{id}");
                    *secrets = secrets.found(&id.parse().unwrap(), &founding, Timestamp::UNIX_EPOCH).unwrap();
                    if self.together {
                        *secrets = secrets.seeking_partner().unwrap();
                    }
                    self.founders.insert(id.to_owned());
                }
                SecretsDue::PutBack => *secrets = node.kept.clone().unwrap().0,
                SecretsDue::Nothing | SecretsDue::Refuse => {}
            }
            entries.insert(id.to_owned());
            node.registered = true;
            node.kept = Some((secrets.clone(), entries.clone()));
        }
        let empty = BTreeSet::new();
        let record = node.kept.as_ref().and_then(|(secrets, _)| secrets.record().cloned());
        let entries = node.kept.as_ref().map_or(&empty, |(_, entries)| entries).clone();
        let plan = self.plan(id, &node, record.as_ref(), &entries, fresh);
        if let (Some(phase), Some(record)) = (plan.phase, &record) {
            node.marker = Some(Marker { founding: record.founding.clone(), phase });
        }
        if plan.engine == EnginePlan::Run && record.is_some() {
            if !node.engine.begun {
                node.engine.expects = plan.expects.unwrap_or(2);
            }
            node.engine.runs = true;
            node.engine.begun = true;
        }
        if let EnginePlan::Yield(_) = &plan.engine {
            node.engine.runs = false;
        }
        if let EnginePlan::TakeTurn(stale) = &plan.engine {
            let expects = expected(entries.len(), !node.engine.begun);
            self.change(|secrets| secrets.take_turn(&id.parse().unwrap(), expects, stale));
        }
        if plan.engine == EnginePlan::Pair {
            self.change(|secrets| secrets.pair_with(&id.parse().unwrap()));
        }
        if plan.ends_turn {
            self.change(|secrets| secrets.end_turn(&id.parse().unwrap()));
        }
        self.act(&mut node, id, &plan.witness);
        self.nodes.insert(id.to_owned(), node);
    }

    fn plan(
        &self,
        id: &str,
        node: &Node,
        record: Option<&Record>,
        entries: &BTreeSet<String>,
        fresh: bool,
    ) -> Plan {
        let name = record.and_then(|record| record.witness.as_ref()).map(|duty| duty.name.clone());
        let witness = name.and_then(|name| node.witnesses.get(&name)).copied();
        let joined = node.engine.runs && self.voters.contains(id) && node.engine.group == Some(1);
        let elsewhere = self.nodes.iter().any(|(other, node)| {
            other != id && node.engine.runs && node.engine.group == Some(1) && self.voters.contains(other)
        });
        let leads = self.leader.is_some();
        let current = |name: &String| {
            let servers = self.nodes.iter().flat_map(|(id, node)| {
                let engine = std::iter::once((id, &node.engine));
                engine.chain(&node.witnesses)
            });
            let mut servers = servers.filter(|(id, _)| *id == name);
            servers.any(|(_, server)| server.runs && server.group == Some(1))
        };
        let members = self.voters.iter().map(|name| Member { name: name.clone(), current: current(name) });
        let group = self.leader.clone().map(|leader| Group { leader, members: members.collect() });
        let is_stale =
            |node: &&String| self.nodes.get(*node).is_some_and(|node| !node.engine.runs && !node.agent);
        let turns = record.iter().flat_map(|record| &record.joining).map(|turn| &turn.node);
        let stale = turns.filter(is_stale).cloned().collect();
        decide(&Inputs {
            me: id,
            nodes: entries,
            record,
            fresh,
            marker: node.marker.as_ref(),
            store: match node.engine {
                Server { group: Some(_), .. } => Store::Clustered,
                Server { begun: true, .. } => Store::Begun,
                Server { .. } => Store::Empty,
            },
            engine_runs: node.engine.runs,
            witness: WitnessState {
                runs: witness.is_some_and(|server| server.runs),
                stored: witness.is_some_and(|server| server.begun),
            },
            member_reports_leader: leads && elsewhere,
            stale: &stale,
            overdue: self.overdue,
            own_reports_leader: leads && joined,
            group: group.as_ref().filter(|_| joined),
        })
    }

    fn act(&mut self, node: &mut Node, id: &str, plan: &WitnessPlan) {
        match plan {
            WitnessPlan::Leave | WitnessPlan::Wait(_) => {}
            WitnessPlan::Absent => node.witnesses.clear(),
            WitnessPlan::Run(duty) => {
                let server = node.witnesses.entry(duty.name.clone()).or_default();
                server.out &= server.runs;
                (server.runs, server.begun) = (true, true);
            }
            WitnessPlan::FallBack(partner) => {
                self.overdue |= partner.is_some();
                self.change(|secrets| secrets.fall_back(&id.parse().unwrap(), partner.as_deref()));
            }
            WitnessPlan::Take => self.change(|secrets| secrets.take_witness(&id.parse().unwrap())),
            WitnessPlan::RemoveGhost(name) => {
                assert!(self.voters.len() > ENOUGH && name.starts_with('w'));
                self.voters.remove(name);
            }
            WitnessPlan::Retire(duty) => self.change(|secrets| secrets.retire_witness(&duty.name)),
            WitnessPlan::StepDown(duty) => {
                assert_eq!(self.leader.as_deref(), Some(duty.name.as_str()));
                self.leader = self.voters.iter().find(|name| **name != duty.name).cloned();
            }
            WitnessPlan::Remove(duty) => {
                assert_ne!(self.leader.as_deref(), Some(duty.name.as_str()));
                assert!(self.voters.len() > ENOUGH);
                self.voters.remove(&duty.name);
                let server = node.witnesses.entry(duty.name.clone()).or_default();
                server.out = server.runs;
            }
            WitnessPlan::Stop(duty) => node.witnesses.get_mut(&duty.name).unwrap().runs = false,
            WitnessPlan::Discharge(duty) => {
                node.witnesses.remove(&duty.name);
                self.change(|secrets| secrets.discharge_witness(&duty.name));
            }
        }
    }

    fn change(&mut self, change: impl Fn(&Secrets) -> Option<Secrets>) {
        if let Some((secrets, _)) = &mut self.share
            && let Some(next) = change(secrets)
        {
            *secrets = next;
        }
    }

    fn suffer(&mut self, fault: &Fault, count: usize) {
        let id = |n: &usize| format!("n{}", n % count + 1);
        match fault {
            Fault::ShareAway(away) => self.away = *away,
            Fault::Overdue => self.overdue = true,
            Fault::Agent(n) => self.nodes.get_mut(&id(n)).unwrap().agent = false,
            Fault::Engine(n) => self.nodes.get_mut(&id(n)).unwrap().engine.runs = false,
            Fault::Witness(n) => {
                let node = self.nodes.get_mut(&id(n)).unwrap();
                node.witnesses.values_mut().for_each(|server| server.runs = false);
            }
            Fault::Host(n) => {
                let node = self.nodes.get_mut(&id(n)).unwrap();
                node.agent = false;
                node.engine.runs = false;
                node.witnesses.values_mut().for_each(|server| server.runs = false);
            }
            // Wipe a node only if the quorum survives. Permanent data loss needs the operator.
            Fault::Rebuild(n) => {
                let (id, voters) = (id(n), self.voters.clone());
                let servers = self.servers();
                let intact = |name: &&String| {
                    **name != id && servers.get(*name).is_some_and(|server| server.group == Some(1))
                };
                let rest = voters.iter().filter(intact).count();
                let keeps = !self.nodes[&id].witnesses.is_empty();
                if rest * 2 > self.voters.len() && !keeps && self.nodes[&id].engine.group == Some(1) {
                    *self.nodes.get_mut(&id).unwrap() = Node::default();
                }
            }
        }
    }
}

fn faults() -> impl Strategy<Value = Fault> {
    prop_oneof![
        any::<usize>().prop_map(Fault::Agent),
        any::<usize>().prop_map(Fault::Engine),
        any::<usize>().prop_map(Fault::Witness),
        any::<usize>().prop_map(Fault::Host),
        any::<bool>().prop_map(Fault::ShareAway),
        any::<usize>().prop_map(Fault::Rebuild),
        Just(Fault::Overdue),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(800))]

    /// Under any faults there is at most one founder and one meta group. Once the faults stop, every node is a member,
    /// and there is a witness exactly when there are fewer than three nodes.
    #[test]
    fn forest_converges_to_one_meta_group_under_faults(
        count in 1usize..6,
        together in any::<bool>(),
        turns in proptest::collection::vec((any::<u8>(), proptest::option::weighted(0.3, faults())), 0..80),
    ) {
        let mut forest = Forest::new(count, together);
        for (turn, fault) in &turns {
            let id = format!("n{}", usize::from(*turn) % count + 1);
            forest.nodes.get_mut(&id).unwrap().agent = true;
            forest.pass(&id);
            if *turn % 3 == 0 {
                forest.settle();
            }
            if let Some(fault) = fault {
                forest.settle();
                forest.suffer(fault, count);
                forest.settle();
            }
            prop_assert!(forest.groups <= 1 && forest.founders.len() <= 1);
        }
        forest.away = false;
        forest.overdue |= count < ENOUGH;
        for _ in 0..16 {
            for id in forest.nodes.keys().cloned().collect::<Vec<_>>() {
                forest.nodes.get_mut(&id).unwrap().agent = true;
                forest.pass(&id);
            }
            forest.settle();
        }
        prop_assert_eq!(forest.groups, 1);
        prop_assert_eq!(forest.founders.len(), 1);
        let mut due: BTreeSet<String> = forest.nodes.keys().cloned().collect();
        let witness = forest.share.as_ref().unwrap().0.record().unwrap().witness.clone();
        prop_assert_eq!(witness.is_some(), count < ENOUGH, "{:?}", forest);
        due.extend(witness.map(|duty| duty.name));
        prop_assert_eq!(&forest.voters, &due);
        prop_assert!(forest.leader.is_some());
        let stray = forest.nodes.values().flat_map(|node| node.witnesses.keys()).any(|name| !due.contains(name));
        prop_assert!(!stray, "a witness is left over");
        let secrets = &forest.share.as_ref().unwrap().0;
        prop_assert!(!secrets.record().unwrap().is_pairing, "the bootstrap did not finish");
        if together && !forest.overdue {
            prop_assert_eq!(secrets.witnesses(["n1"]).count(), 0, "an unnecessary witness was started");
        }
    }
}
