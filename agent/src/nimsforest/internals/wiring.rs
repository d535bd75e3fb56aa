//! Works out which of NimsForest's components an event can reach, so that a slow chat delays no payment. This module does
//! no I/O.

use std::collections::BTreeSet;

use forest_core::nats::subjects::subjects_overlap;
use forest_core::streams::BUILT_IN_SUBJECTS;

use super::HandlerKind;
use crate::nimsforest::forest_yaml::ForestYaml;

/// Number of events that a tree gets at once, unless they cause calls to outside services.
pub(in crate::nimsforest) const MAX_BATCH_SIZE: usize = 32;

/// The subjects on which each tree of [`BUILT_IN_SUBJECTS`] publishes.
const BUILT_IN_TREE_OUTPUTS: [&[&str]; 2] = [
    &["payment.completed", "payment.failed"],
    &["data.received", "status.update", "notification.required", "general.event"],
];
/// The subscriptions of the built-in nims, each with the subjects on which its handler publishes.
const BUILT_IN_NIMS: [(&str, &[&str]); 6] = [
    ("payment.completed", &["followup.required", "email.send"]),
    ("payment.failed", &["followup.required"]),
    ("data.received", &["data.processed"]),
    ("status.update", &[]),
    ("notification.required", &["notification.send.immediate"]),
    ("general.>", &[]),
];

#[derive(Debug, Clone)]
struct Component {
    kind: HandlerKind,
    input: String,
    outputs: Vec<String>,
}

impl Component {
    fn new<'a>(kind: HandlerKind, input: &str, outputs: impl IntoIterator<Item = &'a str>) -> Self {
        Self { kind, input: input.to_owned(), outputs: outputs.into_iter().map(to_filter).collect() }
    }
}

/// Returns a filter that matches every subject which `template` can become. A value for `{field}` may contain dots.
fn to_filter(template: &str) -> String {
    if !template.contains('{') {
        return template.to_owned();
    }
    let literal = template.split('.').take_while(|token| !token.contains('{'));
    literal.chain([">"]).collect::<Vec<_>>().join(".")
}

/// NimsForest's components, and the subjects that connect them.
#[derive(Debug, Clone)]
pub(in crate::nimsforest) struct Wiring {
    trees: Vec<Component>,
    subscribers: Vec<Component>,
}

impl Wiring {
    /// Returns the built-in components, and those of `config`.
    pub(in crate::nimsforest) fn new(config: &ForestYaml) -> Self {
        let mut trees = Vec::new();
        for (filter, outputs) in BUILT_IN_SUBJECTS.into_iter().zip(BUILT_IN_TREE_OUTPUTS) {
            trees.push(Component::new(HandlerKind::Tree, filter, outputs.iter().copied()));
        }
        for tree in config.trees() {
            trees.push(Component::new(HandlerKind::Tree, &tree.filter(), [tree.publishes.as_str()]));
        }

        let mut subscribers = Vec::new();
        for (input, outputs) in BUILT_IN_NIMS {
            subscribers.push(Component::new(HandlerKind::BuiltInNim, input, outputs.iter().copied()));
        }
        for (kind, section) in
            [(HandlerKind::Treehouse, &config.treehouses), (HandlerKind::Nim, &config.nims)]
        {
            for it in section.iter().flat_map(|section| section.values()) {
                subscribers.push(Component::new(kind, &it.subscribes, [it.publishes.as_str()]));
            }
        }
        for songbird in config.songbirds.iter().flat_map(|section| section.values()) {
            subscribers.push(Component::new(HandlerKind::Songbird, &songbird.listens, []));
        }
        Self { trees, subscribers }
    }

    /// Returns the part of NimsForest that the events of the tree with the subject filter `tree` can reach.
    pub(in crate::nimsforest) fn reach(&self, tree: &str) -> Reach {
        let Some(tree) = self.trees.iter().find(|known| known.input == tree) else { return Reach::AllNims };

        let mut unreached: Vec<_> = self.subscribers.iter().collect();
        let mut reached = Vec::new();
        let mut outputs: Vec<_> = tree.outputs.iter().collect();
        while let Some(output) = outputs.pop() {
            for component in unreached.extract_if(.., |component| subjects_overlap(&component.input, output))
            {
                outputs.extend(&component.outputs);
                reached.push(component);
            }
        }

        Reach::Known {
            kinds: reached.iter().map(|component| component.kind).collect(),
            subjects: reached.iter().map(|component| component.input.clone()).collect(),
            other_subjects: unreached.iter().map(|component| component.input.clone()).collect(),
        }
    }
}

/// The part of NimsForest whose work must be finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::nimsforest) enum Reach {
    /// The handlers of these kinds, and the subscriptions to these subjects. The remaining components subscribe to the others.
    Known { kinds: BTreeSet<HandlerKind>, subjects: BTreeSet<String>, other_subjects: BTreeSet<String> },
    /// Every component that an event can reach through core NATS.
    AllNims,
    /// The trees and the decomposer too.
    Everything,
}

impl Reach {
    /// Returns the number of events that the tree gets at once. A call to an outside service is slow, and should not be
    /// repeated.
    pub(in crate::nimsforest) fn batch_size(&self) -> usize {
        if self.has_kind(HandlerKind::Nim) || self.has_kind(HandlerKind::Songbird) {
            1
        } else {
            MAX_BATCH_SIZE
        }
    }

    /// Returns whether the handlers of `kind` may have some of the work.
    pub(in crate::nimsforest) fn has_kind(&self, kind: HandlerKind) -> bool {
        match self {
            Self::Known { kinds, .. } => kinds.contains(&kind),
            Self::AllNims => {
                !matches!(kind, HandlerKind::Tree | HandlerKind::Decomposer | HandlerKind::Source)
            }
            Self::Everything => kind != HandlerKind::Source,
        }
    }

    pub(super) fn has_subject(&self, subject: &str) -> bool {
        match self {
            Self::Known { subjects, .. } => subjects.contains(subject),
            Self::AllNims | Self::Everything => true,
        }
    }

    /// Returns the reach in a NimsForest with these `subscriptions`. One that the wiring does not explain belongs to another
    /// build or was added through the management API, so any event may go anywhere.
    pub(super) fn given<'a>(&self, mut subscriptions: impl Iterator<Item = &'a String>) -> &Self {
        let Self::Known { subjects, other_subjects, .. } = self else { return self };
        let is_explained = |subject: &String| subjects.contains(subject) || other_subjects.contains(subject);
        if subscriptions.all(is_explained) { self } else { &Self::AllNims }
    }
}
