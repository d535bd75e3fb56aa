//! `morpheus events`: shows the recent events of all nodes of a forest in chronological order.

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use futures::future::join_all;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::status::strangers;
use crate::failure::Failure;
use crate::forest::logs::since;
use crate::forest::probe::{Event, Http, Target};
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::plain;
use crate::provider::{Context, OnForest};
use crate::ui::Done;

/// Arguments of `morpheus events`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus events grove
  morpheus events grove --since 10m")]
pub struct Events {
    /// Name of the forest
    pub forest: String,
    /// Show only events since this time: a duration such as 10m or 2h, or a timestamp such as
    /// 2026-11-22T20:16:55Z (default: all retained events)
    #[arg(long, value_name = "TIME", value_parser = from)]
    pub since: Option<Timestamp>,
}

fn from(text: &str) -> Result<Timestamp, String> {
    since(text, Timestamp::now())
}

impl OnForest for Events {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        let forest = Forest::locate(provider, &registry, plan).await;
        Ok(self.told(provider.http(), &forest.nodes.targets).await)
    }

    async fn run_on_strangers(
        &self,
        registry: &Registry,
        forest: &ForestId,
        _: &Context<'_>,
    ) -> Result<Done, Failure> {
        Ok(self.told(&Http::new()?, &strangers(registry, forest).0).await)
    }
}

impl Events {
    async fn told(&self, http: &Http, targets: &[Target]) -> Done {
        let answers = join_all(targets.iter().map(|target| http.events(target))).await;
        let (mut all, mut silent) = (Vec::new(), Vec::new());
        for (target, answer) in targets.iter().zip(answers) {
            match answer {
                Ok(events) => all.extend(events.into_iter().map(|event| (target.node.as_str(), event))),
                Err(why) => silent.push((target.node.as_str(), why)),
            }
        }
        let all = merged(all, self.since);
        let lines = all.iter().map(|(node, event)| line(node, event));
        let silent_lines = silent.iter().map(|(node, why)| format!("{node}: {why}"));
        let text = lines.chain(silent_lines).collect::<Vec<_>>().join("\n");
        let text = if text.is_empty() { "no recent events".to_owned() } else { text };
        let events: Vec<_> = all.into_iter().map(|(node, event)| as_json(node, event)).collect();
        let problem = (silent.len() == targets.len()).then(|| {
            let message = format!("all nodes of forest {0} are unreachable; run `morpheus status {0}`", self.forest);
            Failure::new(Reason::AgentUnreachable, message)
        });
        let silent: Vec<_> = silent.iter().map(|(node, _)| node).collect();
        let json = json!({"forest_id": self.forest, "events": events, "unreachable": silent});
        Done::new(json, text).with_problem(problem)
    }
}

/// Sorts events by time. Drops those that are older than `since` or have no valid timestamp.
pub(super) fn merged(events: Vec<(&str, Event)>, since: Option<Timestamp>) -> Vec<(&str, Event)> {
    let dated = events.into_iter().filter_map(|(node, event)| Some((event.time.parse().ok()?, node, event)));
    let mut dated: Vec<(Timestamp, &str, Event)> =
        dated.filter(|(time, ..)| since.is_none_or(|since| *time >= since)).collect();
    // The sort is stable, so events within the same second keep the order that their node reported.
    dated.sort_by_key(|(time, ..)| *time);
    dated.into_iter().map(|(_, node, event)| (node, event)).collect()
}

pub(super) fn as_json(node: &str, event: Event) -> Value {
    let Event { time, step, status, reason, message } = event;
    json!({"node_id": node, "time": time, "step": step, "status": status, "reason": reason, "message": message})
}

pub(super) fn line(node: &str, event: &Event) -> String {
    let Event { time, step, status, reason, message } = event;
    let reason = reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let message = if message.is_empty() { String::new() } else { format!(": {message}") };
    plain::line(&format!("{time}  {node}  {step} {status}{reason}{message}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_all_nodes_are_sorted_and_filtered_by_time() {
        let event = |time: &str| Event { time: time.to_owned(), ..Event::default() };
        let events = vec![
            ("a", event("2026-11-22T20:16:55Z")),
            ("a", event("2026-11-22T20:16:59Z")),
            ("b", event("2026-11-22T20:16:57Z")),
            ("b", event("yesterday")),
        ];
        let nodes = |since: Option<&str>| {
            let since = since.map(|since| since.parse().unwrap());
            merged(events.clone(), since).into_iter().map(|(node, _)| node).collect::<String>()
        };
        assert_eq!(nodes(None), "aba");
        assert_eq!(nodes(Some("2026-11-22T20:16:57Z")), "ba");
    }
}
