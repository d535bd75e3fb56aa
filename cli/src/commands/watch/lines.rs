//! Line output for `watch` when it cannot draw a dashboard: one line per change, for pipes and programs.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;

use forest_core::id::NodeId;
use forest_core::time::rfc3339;
use jiff::Timestamp;

use super::feed::{Feed, Heard, News, has_others};
use super::{Ground, Nodes};
use crate::commands::events::{as_json, line};
use crate::commands::status::words;
use crate::failure::Failure;
use crate::forest::probe::{Event, Look};
use crate::ui::Ui;

/// Minimum number of probes between registry reads that look for added or removed nodes.
const LOOKS: usize = 10;

pub(super) async fn tell(
    ground: &impl Ground,
    mut nodes: Nodes,
    ui: &Ui,
    interrupted: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut interrupted = pin!(interrupted);
    let mut feed = Feed::of(ground.http(), &nodes.targets);
    let (mut heard, mut verdicts, mut looked) = (Heard::default(), Verdicts::default(), 0);
    loop {
        let news = tokio::select! {
            () = &mut interrupted => return Ok(()),
            Some(news) = feed.next() => news,
        };
        let changes: Vec<(NodeId, Event)> = match news {
            News::Looks(looks) => {
                looked += 1;
                if looked >= LOOKS && has_others(&looks, &nodes.absent) {
                    looked = 0;
                    if let Some(found) = ground.nodes().await.filter(|found| *found != nodes) {
                        feed = Feed::of(ground.http(), &found.targets);
                        nodes = found;
                    }
                }
                looks.iter().filter_map(|look| verdicts.new_one(look)).collect()
            }
            News::Before(node, events) => {
                // Skip the history from before the watch began. `morpheus events` shows it.
                let is_first = !heard.knows(&node);
                let missed = heard.new_ones(&node, events);
                missed.into_iter().filter(|_| !is_first).map(|event| (node.clone(), event)).collect()
            }
            News::Change(node, event) => {
                heard.new_ones(&node, vec![event]).into_iter().map(|event| (node.clone(), event)).collect()
            }
        };
        for (node, event) in changes {
            let text = line(node.as_str(), &event);
            if !ui.stream(&as_json(node.as_str(), event), &text)? {
                return Ok(());
            }
        }
    }
}

/// The last printed health status and reason of each node.
#[derive(Default)]
struct Verdicts(BTreeMap<NodeId, (&'static str, String)>);

impl Verdicts {
    /// Returns a health event if the probed status or reason of the node has changed.
    fn new_one(&mut self, look: &Look) -> Option<(NodeId, Event)> {
        let (node, now) = (look.target.node.clone(), words(look));
        if self.0.insert(node.clone(), now.clone()) == Some(now.clone()) {
            return None;
        }
        let event = Event {
            time: rfc3339(Timestamp::now()),
            step: "health".to_owned(),
            status: now.0.to_owned(),
            reason: None,
            message: now.1,
        };
        Some((node, event))
    }
}
