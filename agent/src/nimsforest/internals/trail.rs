//! Works out the outcome of each event in a batch from the lines that NimsForest has logged meanwhile. This module does no I/O.
//!
//! No line names an event. But each stage handles its inputs in order, and logs one outcome for each. So the third outcome of
//! the tree is that of the third event, and the stages that follow get the leaves of its successes in the same order.
//!
//! ```text
//!   events       1          2          3
//!   tree         leaf       error      leaf
//!   nim          success               error      ──►  1 is finished, 2 and 3 have failed
//! ```
//!
//! A missing outcome finishes nothing. A surplus one comes from another publisher's leaf, or from a sender who imitates a
//! line. An error then counts against every event to which it may belong, so an imitation cannot hide it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use forest_basics::redact::Redactor;
use forest_core::health::ComponentResults;
use forest_core::nats::subjects::subject_covers;

use super::HandlerKind;
use super::outcome_lines::{LineMeaning, OutcomeLine};
use super::wiring::{Reach, Stage};
use crate::node::nimsforest::outage::Outage;

/// Number of characters of an error line that are kept.
const MAX_ERROR_CHARS: usize = 400;

/// The outcome of an attempt at one event. Among those of several stages, the last variant counts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::nimsforest) enum Verdict {
    Finished,
    Ignored,
    /// The agent has put off the rest of its work, because an earlier event must be tried again.
    Deferred,
    /// A service has failed for the stage with this label.
    Outage(Outage, String),
    /// A stage has logged this error for the event, or for another message.
    Unclear(String),
    /// A stage has got the event, and the log lacks its outcome.
    Missing,
    /// A stage has logged this error for the event.
    Failed(String),
}

impl Verdict {
    /// Returns whether the event stays in the queue for another attempt.
    pub(in crate::nimsforest) fn needs_retry(&self) -> bool {
        !matches!(self, Self::Finished | Self::Ignored | Self::Failed(_))
    }

    /// Adds one stage's verdict to its `results`.
    pub(in crate::nimsforest) fn count_in(&self, results: &mut ComponentResults) {
        match self {
            Self::Finished => results.succeeded += 1,
            Self::Ignored => results.ignored += 1,
            Self::Failed(error) => {
                results.failed += 1;
                results.last_error = Some(error.clone());
            }
            Self::Deferred | Self::Outage(..) | Self::Unclear(_) | Self::Missing => {}
        }
    }
}

/// One stage's work on one message.
#[derive(Debug)]
struct Record {
    verdict: Verdict,
    /// The subjects on which it has published.
    leaves: Vec<String>,
}

impl Record {
    fn has_failed(&self) -> bool {
        self.verdict > Verdict::Ignored
    }
}

/// The outcomes that one stage has logged, in order.
#[derive(Debug, Default)]
struct StageLog {
    records: Vec<Record>,
    /// The error that replaces the next success.
    pending_error: Option<Verdict>,
}

impl StageLog {
    fn add(&mut self, meaning: LineMeaning<'_>, error: impl FnOnce() -> Verdict) {
        let (verdict, leaf) = match meaning {
            LineMeaning::Succeeded(leaf) => (Verdict::Finished, leaf),
            LineMeaning::Ignored => (Verdict::Ignored, None),
            LineMeaning::Failed => (error(), None),
            LineMeaning::PartlyFailed => {
                self.pending_error = Some(error());
                return;
            }
            LineMeaning::AlsoPublished(leaf) => {
                if let Some(record) = self.records.last_mut() {
                    record.leaves.push(leaf.to_owned());
                }
                return;
            }
        };
        let verdict = self.pending_error.take().unwrap_or(Verdict::Finished).max(verdict);
        self.records.push(Record { verdict, leaves: Vec::from_iter(leaf.map(str::to_owned)) });
    }
}

/// The events of the batch to which a message may belong. It is empty for one that certainly belongs to none.
type Owners = Range<usize>;

fn union(owners: &[Owners]) -> Owners {
    let possible = owners.iter().filter(|owners| !owners.is_empty()).cloned();
    possible
        .reduce(|first, second| first.start.min(second.start)..first.end.max(second.end))
        .unwrap_or_default()
}

/// The lines of one attempt.
#[derive(Debug)]
pub(in crate::nimsforest) struct Trail<'a> {
    stages: &'a [Stage],
    event_count: usize,
    /// The log of each stage. If the stages are not known, there is one for all trees and one for all other components.
    logs: Vec<StageLog>,
}

impl<'a> Trail<'a> {
    /// Starts the trail of `event_count` events, which must not exceed the batch size of `reach`.
    pub(in crate::nimsforest) fn new(reach: &'a Reach, event_count: usize) -> Self {
        let stages = reach.stages();
        let log_count = if stages.is_empty() { 2 } else { stages.len() };
        Self {
            stages,
            event_count,
            logs: std::iter::repeat_with(StageLog::default).take(log_count).collect(),
        }
    }

    /// Starts the trail of one event whose work resumes with leaves on these `subjects`.
    pub(in crate::nimsforest) fn resume(reach: &'a Reach, subjects: Vec<String>) -> Self {
        let mut trail = Self::new(reach, 1);
        trail.logs[0].records.push(Record { verdict: Verdict::Finished, leaves: subjects });
        trail
    }

    /// Leaves out the events that the tree could not decode. It logs no outcome for them.
    pub(in crate::nimsforest) fn expect(&mut self, event_count: usize) {
        self.event_count = event_count;
    }

    /// Takes the next line of the log. Returns whether it shows progress, which surplus outcomes do not.
    pub(in crate::nimsforest) fn read(&mut self, line: &str, redactor: &Redactor) -> bool {
        let Some(line) = OutcomeLine::parse(line) else { return false };
        let mut has_advanced = false;
        for (index, log) in self.logs.iter_mut().enumerate() {
            let stage = self.stages.get(index);
            if stage.map_or((index == 0) == (line.kind == HandlerKind::Tree), |stage| line.is_from(stage)) {
                has_advanced |= log.records.len() < self.event_count;
                log.add(line.meaning, || {
                    describe_error(&line, stage.map_or("", |stage| &stage.label), redactor)
                });
            }
        }
        has_advanced
    }

    /// Returns whether each stage has logged an outcome for everything that it has got.
    pub(in crate::nimsforest) fn is_complete(&self) -> bool {
        let mut logging =
            (0..self.logs.len()).filter(|index| self.stages.get(*index).is_none_or(|it| !it.is_relayed));
        logging.all(|index| self.logs[index].records.len() >= self.inputs(index, &[]).len())
    }

    /// Records that the agent has taken a leaf for the relayed stage with this `label`.
    pub(in crate::nimsforest) fn add_relayed(&mut self, label: &str) {
        if let Some(index) = self.stages.iter().position(|stage| stage.label == label) {
            self.logs[index].records.push(Record { verdict: Verdict::Finished, leaves: Vec::new() });
        }
    }

    /// Returns the owners of each message that the stage `index` has got, given the `owners` of the earlier stages' records.
    fn inputs(&self, index: usize, owners: &[Vec<Owners>]) -> Vec<Owners> {
        if index == 0 {
            return (0..self.event_count).map(|event| event..event + 1).collect();
        }
        let Some(stage) = self.stages.get(index) else { return Vec::new() };

        let mut inputs = Vec::new();
        for (upstream, log) in self.logs.iter().enumerate() {
            for (position, record) in log.records.iter().enumerate() {
                // A later stage feeds an earlier one only in a batch of one event.
                let owners = owners.get(upstream).map_or(0..self.event_count, |all| all[position].clone());
                let leaves = record.leaves.iter().filter(|subject| subject_covers(&stage.input, subject));
                inputs.extend(leaves.map(|_| owners.clone()));
            }
        }
        inputs
    }

    /// Returns the verdict on each event. NimsForest must have finished its work on them.
    pub(in crate::nimsforest) fn judge(&self) -> Vec<Verdict> {
        let mut verdicts = vec![Verdict::Finished; self.event_count];
        let mut has_result = vec![false; self.event_count];
        let mut raise = |owners: Owners, verdict: &Verdict| {
            for event in owners {
                verdicts[event] = verdicts[event].clone().max(verdict.clone());
            }
        };

        let mut all_owners = Vec::new();
        let mut is_aligned = true;
        for (index, log) in self.logs.iter().enumerate() {
            let stage = self.stages.get(index);
            let inputs = match stage {
                None if index > 0 => vec![0..self.event_count; log.records.len()],
                _ => self.inputs(index, &all_owners),
            };
            let Some(surplus) = log.records.len().checked_sub(inputs.len()) else {
                raise(union(&inputs), &Verdict::Missing);
                all_owners.push(vec![union(&inputs); log.records.len()]);
                is_aligned = false;
                continue;
            };
            is_aligned &= surplus == 0 || inputs.is_empty();

            let candidates =
                |position: usize| position.saturating_sub(surplus)..inputs.len().min(position + 1);
            let owners: Vec<_> =
                (0..log.records.len()).map(|position| union(&inputs[candidates(position)])).collect();
            // If a stage has failed on everything, it does not matter which error is whose.
            let is_certain = is_aligned || log.records.iter().all(Record::has_failed);
            let ends_work =
                stage.is_some_and(|it| matches!(it.kind, HandlerKind::BuiltInNim | HandlerKind::Songbird));
            for (record, owners) in log.records.iter().zip(owners.clone()) {
                match &record.verdict {
                    Verdict::Finished if ends_work => has_result[owners].fill(true),
                    Verdict::Failed(error) | Verdict::Outage(Outage { error: Some(error), .. }, _)
                        if !is_certain =>
                    {
                        raise(owners, &Verdict::Unclear(error.clone()));
                    }
                    verdict => raise(owners, verdict),
                }
            }
            all_owners.push(owners);
        }

        // One branch may ignore an event that another turns into a task or a reply.
        for (verdict, has_result) in verdicts.iter_mut().zip(has_result) {
            if has_result && *verdict == Verdict::Ignored {
                *verdict = Verdict::Finished;
            }
        }
        verdicts
    }

    /// Returns, for each stage, whether it has failed on each of its inputs.
    pub(in crate::nimsforest) fn failures(&self) -> impl Iterator<Item = Vec<bool>> {
        self.logs.iter().map(|log| log.records.iter().map(Record::has_failed).collect())
    }

    /// Counts the outcomes of each known stage, by its label.
    pub(in crate::nimsforest) fn results(&self) -> BTreeMap<String, ComponentResults> {
        let mut by_label = BTreeMap::new();
        let stages = self.stages.iter().zip(&self.logs);
        for (stage, log) in stages.filter(|(stage, log)| !stage.is_relayed && !log.records.is_empty()) {
            let mut results = ComponentResults::default();
            for record in &log.records {
                record.verdict.count_in(&mut results);
            }
            by_label.insert(stage.label.clone(), results);
        }
        by_label
    }
}

/// Returns the verdict for the error that the copy of a nim has logged on `line`, if it has, and whether an answer follows.
pub(in crate::nimsforest) fn find_error_of_copy(
    line: &str,
    copy: &str,
    label: &str,
    redactor: &Redactor,
) -> Option<(Verdict, bool)> {
    let line = OutcomeLine::parse(line).filter(|line| line.kind == HandlerKind::Nim && line.name == copy)?;
    let has_answer = match line.meaning {
        LineMeaning::Failed => false,
        LineMeaning::PartlyFailed => true,
        _ => return None,
    };
    Some((describe_error(&line, label, redactor), has_answer))
}

/// Returns the verdict that an error `line` of the stage with this `label` stands for.
fn describe_error(line: &OutcomeLine<'_>, label: &str, redactor: &Redactor) -> Verdict {
    let redacted = redactor.redact(line.message.as_bytes());
    let error = redacted.as_deref().unwrap_or(line.message).chars().take(MAX_ERROR_CHARS).collect();
    match line.outage() {
        Some((service, kind)) => {
            Verdict::Outage(Outage { service, kind, error: Some(error) }, label.to_owned())
        }
        None => Verdict::Failed(error),
    }
}
