//! The live data of the dashboard: a probe of all nodes every second, and each node's events as they occur.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_core::health::CheckName;
use forest_core::id::NodeId;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::forest::probe::{Event, Health, Http, Look, Target};
use crate::forest::report::Absent;

const LOOK: Duration = Duration::from_secs(1);
/// Delay before reconnecting to the event stream of a node.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) enum News {
    /// The results of one probe of all nodes.
    Looks(Vec<Look>),
    /// The event history of a node, fetched on connecting. It may repeat known events.
    Before(NodeId, Vec<Event>),
    /// A live event of a node. It may repeat an event from the history.
    Change(NodeId, Event),
}

/// A stream of probe results and events. Dropping it stops all requests.
pub(super) struct Feed {
    news: mpsc::Receiver<News>,
    _asking: JoinSet<()>,
}

impl Feed {
    pub(super) fn of(http: &Http, targets: &[Target]) -> Self {
        let (tell, news) = mpsc::channel(16);
        let mut asking = JoinSet::new();
        for target in targets {
            asking.spawn(listen(http.clone(), target.clone(), tell.clone()));
        }
        asking.spawn(look(http.clone(), targets.to_vec(), tell));
        Self { news, _asking: asking }
    }

    pub(super) async fn next(&mut self) -> Option<News> {
        self.news.recv().await
    }
}

async fn look(http: Http, targets: Vec<Target>, tell: mpsc::Sender<News>) {
    let mut moments = interval(LOOK);
    // A hung node delays a probe. Do not catch up on the missed ticks afterwards.
    moments.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        moments.tick().await;
        if tell.send(News::Looks(http.look(&targets).await)).await.is_err() {
            return;
        }
    }
}

async fn listen(http: Http, target: Target, tell: mpsc::Sender<News>) {
    loop {
        // Subscribe before fetching the history, so that an event in between is duplicated instead of lost.
        let changes = http.changes(&target).await;
        if let Ok(before) = http.events(&target).await
            && tell.send(News::Before(target.node.clone(), before)).await.is_err()
        {
            return;
        }
        if let Ok(mut changes) = changes {
            while let Some(change) = changes.next().await {
                if tell.send(News::Change(target.node.clone(), change)).await.is_err() {
                    return;
                }
            }
        }
        sleep(PAUSE).await;
    }
}

/// Returns whether the set of nodes in the health reports differs from the watched and `absent` nodes.
pub(super) fn has_others<'a>(looks: impl IntoIterator<Item = &'a Look>, absent: &[Absent]) -> bool {
    let mut watched: BTreeSet<_> = absent.iter().map(|absent| absent.node_id.as_str()).collect();
    let mut named = BTreeSet::new();
    for look in looks {
        watched.insert(look.target.node.as_str());
        if let Ok(Health { report, .. }) = &look.health {
            let peers = report.checks[CheckName::PeersReachable].peers.iter().flatten();
            named.extend(peers.map(|peer| peer.node_id.as_str()).chain([report.node_id.as_str()]));
        }
    }
    !named.is_empty() && named != watched
}

/// The events received from each node, without duplicates.
#[derive(Debug, Default)]
pub(super) struct Heard(BTreeMap<NodeId, Vec<Event>>);

impl Heard {
    /// Number of events kept per node, which matches the agent's own limit.
    const KEPT: usize = 500;

    pub(super) fn knows(&self, node: &NodeId) -> bool {
        self.0.contains_key(node)
    }

    /// Records the events and returns those that are new.
    pub(super) fn new_ones(&mut self, node: &NodeId, events: Vec<Event>) -> Vec<Event> {
        let known = self.0.entry(node.clone()).or_default();
        let new: Vec<_> = events.into_iter().filter(|event| !known.contains(event)).collect();
        known.extend(new.iter().cloned());
        known.drain(..known.len().saturating_sub(Self::KEPT));
        new
    }

    /// Returns the latest `limit` events of each node.
    pub(super) fn last(&self, most: usize) -> impl Iterator<Item = (&str, &Event)> {
        let last = move |events: &'_ [Event]| events.len().saturating_sub(most);
        self.0
            .iter()
            .flat_map(move |(node, events)| events[last(events)..].iter().map(|event| (node.as_str(), event)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_events_are_dropped_and_history_is_bounded() {
        let event = |n: usize| Event { time: n.to_string(), ..Event::default() };
        let (mut heard, node) = (Heard::default(), "a".parse().unwrap());
        assert_eq!(heard.new_ones(&node, vec![event(1), event(2)]).len(), 2);
        assert_eq!(heard.new_ones(&node, vec![event(2), event(3)]), [event(3)]);
        heard.new_ones(&node, (0..600).map(event).collect());
        assert_eq!(heard.last(1000).count(), Heard::KEPT);
        assert!(heard.knows(&node) && !heard.knows(&"b".parse().unwrap()));
    }
}
