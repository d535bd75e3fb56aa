//! The description of a plan, as text and as JSON. Every command that changes a forest shows it.

pub(super) mod overview;

use std::collections::{BTreeMap, BTreeSet};

use forest_core::streams::{DataSafetyPlan, format_short_name_list, max_list_len};
use schemars::JsonSchema;
use serde::Serialize;

use self::overview::NewForestOverview;
use super::client_effects::ClientEffects;
use crate::machines::plant_preview::{CloudServerOffer, NetAndGrossPrice, PlannedMachineInstall};
use crate::ui::table::Table;
use crate::ui::{Text, pluralize};

/// The kind of a planned change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeAction {
    /// The forest is created, or its creation is finished.
    Plant,
    /// A node, a user, a variable or a file is added.
    Add,
    /// A key of the spec is set, changed or reset to its default, or the value of a variable is changed or dropped. Also
    /// used for a file.
    Change,
    /// A node, a user, an operator, a file, a backup or the forest is removed.
    Remove,
    /// A new node takes over the replicas of this one, which is then removed. Also used for a stream, a CA or keys
    /// that are discarded for others.
    Replace,
    /// Servers reload their configuration.
    Reload,
    /// Servers restart, one node at a time.
    Restart,
    /// A node that is down is started, or created again.
    Start,
    /// The nodes of a local forest stop.
    Stop,
    /// NimsForest switches over to a node.
    Promote,
    /// Replicas and leaders move to other nodes.
    Move,
    /// The replicas of a stream that differ from the majority are copied again.
    Rebuild,
    /// Credentials are replaced without an interruption.
    Rotate,
    /// A stream is created from a backup.
    Restore,
    /// An interrupted command is finished.
    Resume,
    /// An interrupted command, or the removal of a node, is given up.
    Cancel,
}

/// One line of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct PlannedChange {
    pub(crate) action: ChangeAction,
    /// The ID of the forest or a node, a dotted key of the spec, a variable as `${NAME}`, the path of a file,
    /// `source NAME`, `ssh key`, or the servers that reload or restart.
    pub(crate) subject: String,
    /// An explanation for people, which may change in any release.
    pub(crate) detail: String,
    /// Whether the plan is refused without `--prune` because of this change.
    pub(crate) requires_prune: bool,
    #[serde(skip)]
    pub(crate) topic: ChangeTopic,
}

/// The kind of a change's subject, by which a plan may summarize it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChangeTopic {
    /// A new node.
    Node,
    /// A variable whose value is uploaded.
    Variable,
    /// A new account.
    Account,
    /// A new user.
    User,
    /// A stream, a bucket or a consumer that is added or removed. The effects on streams name every removal that loses data.
    Declaration,
    /// A source of forest.yaml.
    Source,
    /// A key of the spec with a plain value.
    Setting,
    /// Anything else, which always gets its own row.
    Other,
}

impl PlannedChange {
    /// Creates a change, which requires `--prune` if it is a removal.
    pub(crate) fn new(action: ChangeAction, subject: impl Into<String>, detail: impl Into<String>) -> Self {
        let requires_prune = action == ChangeAction::Remove;
        Self {
            action,
            subject: subject.into(),
            detail: detail.into(),
            requires_prune,
            topic: ChangeTopic::Other,
        }
    }

    pub(crate) fn with_topic(self, topic: ChangeTopic) -> Self {
        Self { topic, ..self }
    }

    /// Creates a change to the variable `name`.
    pub(crate) fn of_variable(action: ChangeAction, name: &str, detail: &str) -> Self {
        Self::new(action, format!("${{{name}}}"), detail)
    }

    /// Creates the change that uploads the value of the variable `name`.
    pub(crate) fn upload(name: &str) -> Self {
        Self::of_variable(
            ChangeAction::Add,
            name,
            "its value is uploaded, sealed to the nodes and the operators",
        )
        .with_topic(ChangeTopic::Variable)
    }
}

/// The cloud servers that a plan orders.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub(crate) struct PlannedServerOrder {
    pub(crate) count: usize,
    /// The currency of the prices, such as `EUR`.
    pub(crate) currency: String,
    /// The type, location and price of each server.
    pub(crate) each: CloudServerOffer,
    /// The highest monthly price that each server can have if that offer is sold out.
    pub(crate) max_monthly: NetAndGrossPrice,
}

impl PlannedServerOrder {
    fn render(&self) -> Text {
        let Self { count, currency, each, max_monthly } = self;
        let servers = pluralize(*count, "new server");
        let Ok(price) = each.prices.monthly.net.parse::<f64>() else {
            return Text::field("price", format!("unknown for {servers}"));
        };

        let total = |price: f64| -> f64 { std::iter::repeat_n(price, *count).sum() };
        let planned = format!(
            "{:.2} {currency} per month for {servers} ({price:.2} each), excluding tax, traffic and IPv4 addresses",
            total(price)
        );

        let fallback = match max_monthly.net.parse::<f64>() {
            Ok(max) if max <= price => return Text::field("price", planned),
            Ok(max) => format!("up to {:.2} {currency} ({max:.2} each)", total(max)),
            Err(_) => "unknown".to_owned(),
        };
        let fallback = format!("{fallback} if that offer is sold out");
        Text::from_iter([Text::field("price", planned), Text::field("", fallback)])
    }
}

/// Everything that a command does.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub(crate) struct PlanSummary {
    /// The changes. The list is empty if there is nothing to do.
    pub(crate) changes: Vec<PlannedChange>,
    /// The cloud servers that are ordered, or `null` if there are none.
    pub(crate) new_servers: Option<PlannedServerOrder>,
    /// The user data of the first new server below a heading, with its secrets masked.
    #[serde(skip)]
    pub(crate) user_data: Option<String>,
    /// The installation on each existing machine that gets a node.
    pub(crate) machines: Vec<PlannedMachineInstall>,
    /// The details of `new_servers` or `machines` as text, which only a dry run shows.
    #[serde(skip)]
    pub(crate) machine_details: Option<Text>,
    /// The effects on streams and consumers, or `null` if no server is stopped or removed.
    pub(crate) streams: Option<DataSafetyPlan>,
    /// The effects on clients, or `null` if the plan is empty or the forest has published no address.
    pub(crate) clients: Option<ClientEffects>,
    /// Remarks for people, which may change in any release.
    pub(crate) notes: Vec<String>,
    /// Remarks that concern neither data, money, exposure nor clients. The text has them only with `--verbose`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) routine_notes: Vec<String>,
    /// The risks and probable mistakes, for people. They may change in any release.
    pub(crate) warnings: Vec<String>,
    /// The one of the `warnings` that must hold before the command starts, so that it is not repeated at the end.
    #[serde(skip)]
    pub(crate) precondition: Option<String>,
    /// Whether the plan creates a forest that takes no scheduled backups.
    #[serde(skip)]
    pub(crate) plants_without_backups: bool,
    /// The sources of forest.yaml that the plan opens to everyone without a secret or a random path.
    #[serde(skip)]
    pub(crate) opened_webhooks: Vec<String>,
    /// The paths of NimsForest's files that the plan replaces with those of an earlier deployment.
    #[serde(skip)]
    pub(crate) outdated_files: Vec<String>,
    /// The changed lines of NimsForest's files, by path. Only a terminal gets them.
    #[serde(skip)]
    pub(crate) diffs: BTreeMap<String, Vec<String>>,
    /// The restore that would spare the plan from creating a missing stream empty.
    #[serde(skip)]
    pub(crate) restore_step: Option<String>,
    /// Whether a check has to wait for the confirmation, after which the plan must be made again.
    #[serde(skip)]
    pub(crate) has_deferred_checks: bool,
    /// Whether an interrupted rescue may already have emptied streams, which `streams` then lacks.
    #[serde(skip)]
    pub(crate) resumes_rescue: bool,
}

impl PlanSummary {
    /// Adds a line to the plan.
    pub(crate) fn add(
        &mut self,
        action: ChangeAction,
        subject: impl Into<String>,
        detail: impl Into<String>,
    ) {
        self.changes.push(PlannedChange::new(action, subject, detail));
    }

    /// Notes that `subject` has not been checked, because that would trust a spec whose plan is not confirmed.
    pub(crate) fn defer_check(&mut self, subject: &str) {
        self.has_deferred_checks = true;
        self.notes.push(format!("not checked until the plan is confirmed: {subject}"));
    }

    /// Returns whether a confirmation of `other` also covers this plan.
    pub(crate) fn has_same_effects(&self, other: &Self) -> bool {
        self.changes == other.changes
            && self.new_servers == other.new_servers
            && self.streams == other.streams
            && self.clients == other.clients
    }

    /// Adds the effects of a step that stops or removes servers.
    pub(crate) fn add_stream_effects(&mut self, effects: &DataSafetyPlan) {
        self.streams.get_or_insert_default().merge(effects);
    }

    /// Returns the subjects that only `--prune` may remove.
    pub(crate) fn pruned_subjects(&self) -> Vec<&str> {
        self.changes
            .iter()
            .filter(|change| change.requires_prune)
            .map(|change| change.subject.as_str())
            .collect()
    }

    /// Returns whether the plan has a change with one of these `actions`.
    pub(crate) fn has_any(&self, actions: &[ChangeAction]) -> bool {
        self.changes.iter().any(|change| actions.contains(&change.action))
    }

    /// Returns the changes in one line, without their details.
    pub(crate) fn headline(&self) -> String {
        let changes = self.changes.iter().map(|change| format!("{} {}", change.action, change.subject));
        format_short_name_list(&changes.collect::<Vec<_>>())
    }

    /// Renders the plan for the forest with this name. Unless it `is_verbose`, a new forest is summarized, and routine notes
    /// are left out.
    pub(crate) fn render(&self, forest: &str, is_verbose: bool) -> Text {
        let price = self.new_servers.as_ref().map(PlannedServerOrder::render);
        let mut lines = Text::default();
        if self.changes.is_empty() {
            lines.push(format!("no changes to forest {forest}"));
        } else if self.has_any(&[ChangeAction::Plant]) && !is_verbose {
            let overview = NewForestOverview::new(self);
            lines.push(overview.render(forest, price));
            lines.push(render_changes(overview.other_changes()));
        } else {
            lines.push(format!("plan for forest {forest}:"));
            lines.push(self.render_changes_with_diffs());
            lines.extend(price);
        }

        // These actions interrupt streams by their nature, so the plan must not say that none goes offline.
        let interrupts = self.has_any(&[ChangeAction::Stop, ChangeAction::Move]);
        let has_unlisted_effects = interrupts || self.resumes_rescue;
        if let Some(streams) = &self.streams
            && (!has_unlisted_effects || !streams.is_empty())
        {
            lines.push(streams.render_summary(max_list_len()));
        }
        lines.extend(self.clients.as_ref().map(ClientEffects::render));
        if is_verbose {
            lines.extend(self.routine_notes.iter().map(Text::note));
        }
        lines.push(self.remarks());
        lines
    }

    fn render_changes_with_diffs(&self) -> Text {
        let mut changes = self.changes.clone();
        for change in changes.iter_mut().filter(|change| self.diffs.contains_key(&change.subject)) {
            "see below".clone_into(&mut change.detail);
        }

        let mut lines = render_changes(&changes);
        for (path, diff) in &self.diffs {
            lines.push_paragraph(Text::verbatim(format!("{path}:\n  {}", diff.join("\n  "))));
        }
        if !self.diffs.is_empty() {
            lines.push(Text::verbatim(""));
        }
        lines
    }

    /// Returns the lines of the notes and the warnings. Several checks can make the same remark, which is shown once.
    pub(crate) fn remarks(&self) -> Text {
        let remarks = self.notes.iter().map(Text::note).chain(self.warnings.iter().map(Text::warning));
        let mut seen = BTreeSet::new();
        remarks.filter(|remark| seen.insert(remark.to_string())).collect()
    }

    /// Returns the files that new machines get, each below a heading. Cloud servers differ only in their node IDs.
    pub(crate) fn machine_files(&self) -> impl Iterator<Item = String> {
        let configs = self.machines.iter().filter_map(|install| {
            Some(format!(
                "agent.yaml on {}:\n{}",
                install.destination,
                install.agent_yaml.as_ref()?.trim_end()
            ))
        });
        configs.chain(self.user_data.clone())
    }
}

/// Returns the table of `changes`, if there are any, and lines that count the declarations which would make it too long.
fn render_changes<'a>(changes: impl IntoIterator<Item = &'a PlannedChange>) -> Text {
    let mut counts = BTreeMap::<String, usize>::new();
    let mut rows = Vec::new();
    for change in changes {
        if change.topic == ChangeTopic::Declaration {
            let count = counts.entry(change.action.to_string()).or_default();
            *count += 1;
            if *count > max_list_len() {
                continue;
            }
        }
        rows.push(vec![change.action.to_string(), change.subject.clone(), change.detail.clone()]);
    }

    let mut lines = Text::default();
    if !rows.is_empty() {
        lines.push(Table::new(&["action", "subject", "detail"], rows).with_key_columns(2));
    }
    for (action, count) in counts.into_iter().filter(|(_, count)| *count > max_list_len()) {
        let rest = count - max_list_len();
        lines.push(format!("and {rest} more streams, buckets or consumers to {action}, which -v lists"));
    }
    lines
}
