//! One cause of trouble, with its effect, its symptoms and its remedy.

use forest_basics::reason::{HealthStatus, Reason, ReceivedReasonCode};
use forest_basics::sanitize;
use forest_basics::time::Rfc3339Schema;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use super::Remedy;
use crate::diagnosis::node_hosts::NodeHosts;
use crate::streams::{StreamProblem, format_name_list};

/// The part of a forest that has a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProblemSubject {
    /// The forest as a whole.
    Forest,
    /// A node whose server is down, or whose agent does not report.
    Node,
    /// A health check of a node that works.
    NodeCheck,
    /// The share, or a file on it.
    Share,
    /// Streams, consumers, or the space for them.
    Streams,
    /// The backups.
    Backups,
    /// A change that has not been finished.
    Operation,
}

/// One cause of trouble.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Problem {
    /// The part of the forest that has the problem.
    pub subject: ProblemSubject,
    /// The severity: `fail` if something is broken, `warn` if it still works but is at risk.
    pub status: HealthStatus,
    /// The stable reason code.
    pub reason: ReceivedReasonCode,
    /// The nodes that have the problem. The list is empty if it concerns no particular node.
    pub nodes: Vec<String>,
    /// What is wrong, for people.
    pub message: String,
    /// The effect on applications, for people.
    pub effect: String,
    /// The time at which the problem was first observed, or `null` if that is unknown.
    #[schemars(with = "Option<Rfc3339Schema>")]
    pub since: Option<Timestamp>,
    /// The observations that the problem explains. They need no remedy of their own.
    pub symptoms: Vec<Symptom>,
    /// The next step.
    #[serde(flatten)]
    pub remedy: Remedy,
    /// The nodes whose failure would explain the problem.
    #[serde(skip)]
    pub suspects: Vec<String>,
    /// The names of the forest's machines, which [`diagnose`](super::diagnose) fills in.
    #[serde(skip)]
    pub hosts: NodeHosts,
}

/// An observation that a problem explains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Symptom {
    /// The stable reason code.
    pub reason: ReceivedReasonCode,
    /// The nodes that report or show it.
    pub nodes: Vec<String>,
    /// The observation, for people.
    pub message: String,
}

impl Symptom {
    /// Returns the message, preceded by the nodes.
    #[must_use]
    pub fn describe(&self) -> String {
        with_nodes(&self.nodes, &self.message)
    }
}

impl Problem {
    /// The effect of a problem that applications do not notice.
    pub const NO_EFFECT: &str = "applications are not affected";
    /// The effect of a problem with the share.
    pub const SHARE_EFFECT: &str = "running nodes keep serving, but changes to the forest can fail";
    /// The effect of a problem with the backups.
    pub const BACKUP_EFFECT: &str = "recent messages could not be restored after a loss";

    /// Returns a warning about no particular node. The `message` may come from another machine, and is sanitized.
    pub fn new(
        subject: ProblemSubject,
        reason: impl Into<ReceivedReasonCode>,
        message: &str,
        effect: &str,
        remedy: Remedy,
    ) -> Self {
        Self {
            subject,
            status: HealthStatus::Warn,
            reason: reason.into(),
            nodes: Vec::new(),
            message: sanitize::line(message),
            effect: effect.to_owned(),
            since: None,
            symptoms: Vec::new(),
            remedy,
            suspects: Vec::new(),
            hosts: NodeHosts::default(),
        }
    }

    /// Raises the severity to `fail`.
    #[must_use]
    pub fn failing(self) -> Self {
        Self { status: HealthStatus::Fail, ..self }
    }

    /// Returns the message, preceded by the nodes and their hosts. Every report uses these words.
    #[must_use]
    pub fn describe(&self) -> String {
        with_nodes(&self.hosts.labels(&self.nodes), &self.message)
    }

    /// Returns whether the problem itself has this reason.
    #[must_use]
    pub fn has_reason(&self, reason: Reason) -> bool {
        self.reason.known() == Some(reason)
    }

    /// Returns whether the forest itself works despite the problem. See [`StreamProblem::WORKLOAD_REASONS`].
    pub(super) fn is_of_workload(&self) -> bool {
        self.has_reason(Reason::InboxDenied)
            || StreamProblem::WORKLOAD_REASONS.iter().any(|reason| self.has_reason(*reason))
    }

    /// Returns whether `node` has the problem.
    #[must_use]
    pub fn concerns(&self, node: &str) -> bool {
        self.nodes.iter().any(|other| other == node)
    }

    /// Returns the seconds for which the problem has lasted at `now`, if that is known.
    #[must_use]
    pub fn age_seconds(&self, now: Timestamp) -> Option<u64> {
        self.since.map(|since| now.duration_since(since).as_secs().try_into().unwrap_or_default())
    }

    /// Returns whether the state also occurs for a moment when a node starts, or the share has moved.
    pub(super) fn is_transient(&self) -> bool {
        self.reason.known().is_some_and(|reason| {
            reason.is_transient() || matches!(reason, Reason::ShareHostUnreachable | Reason::ShareMoving)
        })
    }

    /// Makes `other` and its symptoms into symptoms of this problem.
    pub(super) fn explain(&mut self, other: Self) {
        self.add_symptom(Symptom { reason: other.reason, nodes: other.nodes, message: other.message });
        for symptom in other.symptoms {
            self.add_symptom(symptom);
        }
    }

    pub(super) fn add_symptom(&mut self, symptom: Symptom) {
        match self.symptoms.iter_mut().find(|known| known.message == symptom.message) {
            Some(known) => add_names(&mut known.nodes, &symptom.nodes),
            None if symptom.message == self.message => {}
            None => self.symptoms.push(symptom),
        }
    }
}

/// Appends those of `added` that `names` lacks.
pub(super) fn add_names(names: &mut Vec<String>, added: &[String]) {
    for name in added {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
}

fn with_nodes(nodes: &[String], message: &str) -> String {
    match nodes {
        [] => message.to_owned(),
        _ => sanitize::line(&format!("{}: {message}", format_name_list(nodes))),
    }
}
