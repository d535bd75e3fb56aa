//! Chooses leaders among the existing replicas, so that the nodes lead as equally many groups as possible.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::streams::{ReplicationState, StreamInventory};

/// A change of the leader of a stream or a consumer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LeaderTransfer {
    /// The stream name.
    pub stream: String,
    /// The consumer name, or `null` for the stream itself.
    pub consumer: Option<String>,
    /// The node that becomes the leader.
    pub to: String,
}

/// The Raft group of a stream or a consumer.
struct LedGroup<'a> {
    stream: &'a str,
    consumer: Option<&'a str>,
    observed_leader: &'a str,
    leader: &'a str,
    /// The nodes to which the leadership may go.
    candidates: Vec<&'a str>,
}

/// Returns the transfers for all streams and their consumers, except for the streams in `fixed`.
pub(super) fn plan<'a>(
    inventory: &'a StreamInventory,
    slow_nodes: &[String],
    fixed: &BTreeSet<String>,
) -> Vec<LeaderTransfer> {
    let mut streams = Vec::new();
    let mut consumers = Vec::new();
    for stream in &inventory.streams {
        let is_eligible =
            |node: &str| !fixed.contains(&stream.name) && slow_nodes.iter().all(|slow| slow != node);
        let to_group = |consumer, group: &'a ReplicationState| {
            let observed_leader = group.leader.as_deref()?;
            let may_lead = |node: &&str| is_eligible(node) && group.accepts_leader(node);
            let candidates: Vec<_> = group.nodes().filter(may_lead).collect();
            let leader = match candidates.first() {
                Some(&successor) if !may_lead(&observed_leader) => successor,
                _ => observed_leader,
            };
            Some(LedGroup { stream: &stream.name, consumer, observed_leader, leader, candidates })
        };

        streams.extend(to_group(None, &stream.replication));
        // Transient consumers come and go, so counting them would change every plan.
        let lasting = stream.consumers.iter().filter(|consumer| consumer.has_position_to_keep());
        consumers.extend(
            lasting.filter_map(|consumer| to_group(Some(consumer.name.as_str()), &consumer.replication)),
        );
    }

    even_out(&mut streams);
    even_out(&mut consumers);

    let changed = streams.iter().chain(&consumers).filter(|group| group.leader != group.observed_leader);
    changed
        .map(|group| LeaderTransfer {
            stream: group.stream.to_owned(),
            consumer: group.consumer.map(str::to_owned),
            to: group.leader.to_owned(),
        })
        .collect()
}

/// Relieves the busiest nodes first. This ends, because each chain lowers the sum of the squares of the loads.
fn even_out(groups: &mut [LedGroup<'_>]) {
    loop {
        let mut led: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, group) in groups.iter().enumerate() {
            led.entry(group.leader).or_default().push(index);
        }
        let mut nodes: Vec<_> = led.keys().copied().collect();
        nodes.sort_by_key(|node| Reverse(led[node].len()));
        let Some(chain) = nodes.into_iter().find_map(|node| find_chain(groups, &led, node)) else { return };
        for (index, node) in chain {
            groups[index].leader = node;
        }
    }
}

/// Finds transfers, as (group index, new leader), that pass one leadership from `source` to a node that leads at least
/// two groups fewer. If the two share no group, each node in between takes one leadership and gives up another.
fn find_chain<'a>(
    groups: &[LedGroup<'a>],
    led: &BTreeMap<&str, Vec<usize>>,
    source: &'a str,
) -> Option<Vec<(usize, &'a str)>> {
    let led_by = |node: &str| led.get(node).map_or(&[][..], Vec::as_slice);
    let mut chains = BTreeMap::from([(source, Vec::new())]);
    let mut queue = VecDeque::from([source]);
    while let Some(node) = queue.pop_front() {
        for &index in led_by(node) {
            for &candidate in &groups[index].candidates {
                if !chains.contains_key(candidate) {
                    let mut chain = chains[node].clone();
                    chain.push((index, candidate));
                    chains.insert(candidate, chain);
                    queue.push_back(candidate);
                }
            }
        }
    }

    let (idlest, chain) = chains.into_iter().min_by_key(|(node, chain)| (led_by(node).len(), chain.len()))?;
    if led_by(idlest).len() + 2 > led_by(source).len() {
        return None;
    }
    Some(chain)
}
