//! Summarizes the plan of a new forest as its nodes, price, streams, users and backups.
//!
//! The plan is also where an operator sees what a spec from someone else would do. Every destination and every uploaded
//! variable therefore stays visible, and a change of an unknown topic keeps its row.

use std::collections::BTreeMap;

use forest_basics::sanitize;
use forest_core::streams::format_name_list;

use super::{ChangeAction, ChangeTopic, PlanSummary, PlannedChange};
use crate::ui::Text;

/// The detail of a new node whose machine needs no description.
pub(in crate::plan) const NEW_NODE: &str = "a new node";
/// The settings that say nothing about where backups go. The variables of the credentials are among the uploads.
const BUCKET_DETAILS: [&str; 3] = ["backup.region", "backup.access_key_id", "backup.secret_access_key"];

/// The changes that create a forest.
pub(super) struct NewForestOverview<'a> {
    changes: &'a [PlannedChange],
    lacks_backups: bool,
}

impl<'a> NewForestOverview<'a> {
    pub(super) fn new(summary: &'a PlanSummary) -> Self {
        Self { changes: &summary.changes, lacks_backups: summary.plants_without_backups }
    }

    /// Returns the lines of the summary, with the line of the `price` if servers are ordered.
    pub(super) fn render(&self, forest: &str, price: Option<Text>) -> Text {
        let plant = self.changes.iter().find(|change| change.action == ChangeAction::Plant);
        let mut lines =
            Text::from(format!("plan for forest {forest}: {}", plant.map_or("", |plant| &plant.detail)));
        lines.extend(labelled("nodes", &self.describe_nodes()));
        lines.extend(price);

        lines.extend(labelled("accounts", &format_name_list(&self.names(ChangeTopic::Account))));
        lines.extend(labelled("streams", &format_name_list(&self.names(ChangeTopic::Declaration))));
        lines.extend(labelled("users", &self.names(ChangeTopic::User).join(", ")));

        let (backups, settings) = self.describe_settings();
        lines.extend(labelled("backups", &backups));
        lines.extend(labelled("settings", &settings));

        let variables = self.names(ChangeTopic::Variable).join(", ");
        if !variables.is_empty() {
            lines.extend(labelled("uploads", &format!("{variables}, sealed to the nodes and the operators")));
        }
        lines
    }

    /// Returns the changes that the summary does not cover.
    pub(super) fn other_changes(&self) -> impl Iterator<Item = &'a PlannedChange> {
        self.of_topic(ChangeTopic::Other).filter(|change| change.action != ChangeAction::Plant)
    }

    fn of_topic(&self, topic: ChangeTopic) -> impl Iterator<Item = &'a PlannedChange> + use<'a> {
        self.changes.iter().filter(move |change| change.topic == topic)
    }

    fn names(&self, topic: ChangeTopic) -> Vec<String> {
        self.of_topic(topic).map(|change| short_name(&change.subject)).collect()
    }

    /// Returns the nodes, grouped by their machines or server types, such as `a, b (cx23 in fsn1)`.
    fn describe_nodes(&self) -> String {
        let mut nodes_by_place: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for change in self.of_topic(ChangeTopic::Node) {
            nodes_by_place.entry(&change.detail).or_default().push(&change.subject);
        }

        let mut groups: Vec<_> = nodes_by_place.into_iter().collect();
        groups.sort_by_key(|(_, nodes)| (nodes[0].len(), nodes[0]));
        let describe = |(place, nodes): &(&str, Vec<&str>)| match *place {
            NEW_NODE => format_name_list(nodes),
            _ => format!("{} ({place})", format_name_list(nodes)),
        };
        groups.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Returns the settings of the backups, and all others.
    fn describe_settings(&self) -> (String, String) {
        let mut backups = Vec::new();
        let mut endpoint = None;
        let mut others = Vec::new();
        for PlannedChange { subject, detail, .. } in self.of_topic(ChangeTopic::Setting) {
            match subject.strip_prefix("backup.") {
                _ if BUCKET_DETAILS.contains(&subject.as_str()) => {}
                Some("endpoint") => endpoint = Some(format!("at {detail}")),
                Some(key) => backups.push(format!("{key} {detail}")),
                None => others.push(format!("{subject}={detail}")),
            }
        }

        backups.extend(endpoint);
        if self.lacks_backups {
            backups.insert(0, "none are scheduled".to_owned());
        }
        (backups.join(", "), others.join(", "))
    }
}

/// Returns the name at the end of a dotted `key` of the spec, with its account, such as `shop/ORDERS`.
fn short_name(key: &str) -> String {
    match *key.splitn(4, '.').collect::<Vec<_>>() {
        ["accounts", account, _, name] => format!("{account}/{name}"),
        _ => key.split_once('.').map_or(key, |(_, name)| name).to_owned(),
    }
}

fn labelled(label: &str, text: &str) -> Option<Text> {
    if text.is_empty() {
        return None;
    }
    Some(Text::field(label, sanitize::line(text)))
}
