//! Works out which of NimsForest's components an event can reach, so that a slow chat delays no payment. This module does
//! no I/O.

use std::collections::BTreeSet;

use forest_core::nats::subjects::subjects_overlap;
use forest_core::nimsforest::built_in::{BUILT_IN_NIMS, BUILT_IN_TREES, BuiltInComponent};
use forest_core::nimsforest::forest_yaml::{Component, ComponentKind, ForestYaml};

use super::HandlerKind;

/// Number of events that a tree gets at once, unless they cause calls to outside services.
pub(in crate::nimsforest) const MAX_BATCH_SIZE: usize = 32;

/// One subscription of a component. It handles one message at a time, in the order of their arrival.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::nimsforest) struct Stage {
    pub(super) kind: HandlerKind,
    /// The name under which the component logs.
    pub(super) name: String,
    /// The stage's name in reports, which no other stage has.
    pub(in crate::nimsforest) label: String,
    /// The filter of the subjects that it receives.
    pub(in crate::nimsforest) input: String,
    outputs: Vec<String>,
    /// Whether the agent takes or publishes its leaves, as it does for a nim with copies. NimsForest then logs nothing.
    pub(in crate::nimsforest) is_relayed: bool,
}

impl Stage {
    fn built_in(kind: HandlerKind, component: BuiltInComponent) -> Self {
        let outputs = component.outputs.iter().copied().map(str::to_owned).collect();
        Self {
            kind,
            name: component.name.to_owned(),
            label: component.label(),
            input: component.input.to_owned(),
            outputs,
            is_relayed: false,
        }
    }

    fn configured(component: Component<'_>) -> Self {
        let kind = match component.kind {
            ComponentKind::Tree => HandlerKind::Tree,
            ComponentKind::Treehouse => HandlerKind::Treehouse,
            ComponentKind::Nim => HandlerKind::Nim,
            ComponentKind::Songbird => HandlerKind::Songbird,
        };
        let label = component.label();
        let outputs = Vec::from_iter(component.output);
        Self {
            kind,
            name: component.name.to_owned(),
            label,
            input: component.input,
            outputs,
            is_relayed: false,
        }
    }

    fn relayed(label: String, input: String, outputs: Vec<String>) -> Self {
        Self { kind: HandlerKind::Nim, name: String::new(), label, input, outputs, is_relayed: true }
    }

    fn calls_outside_service(&self) -> bool {
        matches!(self.kind, HandlerKind::Nim | HandlerKind::Songbird)
    }

    fn feeds(&self, other: &Self) -> bool {
        self.outputs.iter().any(|output| subjects_overlap(&other.input, output))
    }
}

/// NimsForest's components, and the subjects that connect them.
#[derive(Debug, Clone)]
pub(in crate::nimsforest) struct Wiring {
    trees: Vec<Stage>,
    subscribers: Vec<Stage>,
    /// The subjects of the copies of nims, which no component feeds.
    copy_inputs: Vec<String>,
}

impl Wiring {
    /// Returns the built-in components, and those of `config`.
    pub(in crate::nimsforest) fn new(config: &ForestYaml) -> Self {
        let trees = BUILT_IN_TREES.map(|tree| Stage::built_in(HandlerKind::Tree, tree));
        let nims = BUILT_IN_NIMS.map(|nim| Stage::built_in(HandlerKind::BuiltInNim, nim));
        let configured = config.components().into_iter().map(Stage::configured);
        let (copies, configured): (Vec<_>, Vec<_>) =
            configured.partition(|stage| stage.kind == HandlerKind::Nim && !config.relayed_nims.is_empty());
        let relayed = config
            .relayed_nims
            .iter()
            .map(|nim| Stage::relayed(nim.label(), nim.subscribes.clone(), Vec::new()));
        let all = trees.into_iter().chain(nims).chain(configured).chain(relayed);

        let (trees, subscribers) = all.partition(|stage| stage.kind == HandlerKind::Tree);
        Self { trees, subscribers, copy_inputs: copies.into_iter().map(|copy| copy.input).collect() }
    }

    /// Returns the stages that several trees may share.
    pub(in crate::nimsforest) fn subscribers(&self) -> &[Stage] {
        &self.subscribers
    }

    /// Returns the part of NimsForest that the events of the tree with the subject filter `tree` can reach.
    pub(in crate::nimsforest) fn reach(&self, tree: &str) -> Reach {
        self.trees
            .iter()
            .find(|known| known.input == tree)
            .map_or(Reach::AllNims, |tree| self.reach_from(tree.clone()))
    }

    /// Returns the part of NimsForest that a leaf can reach which the agent publishes on `subject`.
    pub(in crate::nimsforest) fn reach_of_leaf(&self, subject: &str) -> Reach {
        self.reach_from(Stage::relayed(String::new(), String::new(), vec![subject.to_owned()]))
    }

    fn reach_from(&self, first: Stage) -> Reach {
        let mut unreached = self.subscribers.clone();
        let mut stages = vec![first];
        let mut visited = 0;
        while let Some(stage) = stages.get(visited).cloned() {
            stages.extend(unreached.extract_if(.., |other| stage.feeds(other)));
            visited += 1;
        }
        let other_subjects =
            unreached.into_iter().map(|stage| stage.input).chain(self.copy_inputs.iter().cloned());
        Reach::Known { stages, other_subjects: other_subjects.collect() }
    }
}

/// The part of NimsForest whose work must be finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::nimsforest) enum Reach {
    /// A tree, followed by the subscribers that it reaches. Each comes after one that feeds it. The remaining components
    /// subscribe to the other subjects.
    Known { stages: Vec<Stage>, other_subjects: BTreeSet<String> },
    /// Every component that an event can reach through core NATS.
    AllNims,
    /// The trees and the decomposer too.
    Everything,
}

impl Reach {
    /// Returns the stages, or none if they are not known.
    pub(in crate::nimsforest) fn stages(&self) -> &[Stage] {
        match self {
            Self::Known { stages, .. } => stages,
            Self::AllNims | Self::Everything => &[],
        }
    }

    /// Returns the known stages that follow the tree.
    pub(in crate::nimsforest) fn subscribers(&self) -> &[Stage] {
        self.stages().get(1..).unwrap_or_default()
    }

    /// Returns the names of the configured nims among those.
    pub(in crate::nimsforest) fn nims(&self) -> impl Iterator<Item = &str> {
        let nims = self.subscribers().iter().filter(|stage| stage.kind == HandlerKind::Nim);
        nims.filter_map(|stage| Some(stage.label.split_once(' ')?.1))
    }

    /// Returns the number of events that the tree may get at once. A call to an outside service is slow, and should not be
    /// repeated. If two stages feed a third, the order of its outcomes does not show their events.
    pub(in crate::nimsforest) fn max_batch_size(&self) -> usize {
        let stages = self.stages();
        let needs_single_events = |stage: &Stage| {
            stage.calls_outside_service() || stages.iter().filter(|other| other.feeds(stage)).count() > 1
        };
        if stages.is_empty() || self.subscribers().iter().any(needs_single_events) {
            1
        } else {
            MAX_BATCH_SIZE
        }
    }

    /// Returns whether the work may resume at `stage` after an outage, instead of at the tree. Scripts can pass state around a
    /// nim, which another event may change meanwhile. So it resumes at a nim only if a task would otherwise be repeated.
    pub(in crate::nimsforest) fn can_resume_at(&self, stage: &Stage) -> bool {
        match stage.kind {
            HandlerKind::Songbird => true,
            HandlerKind::Nim => !stage.is_relayed && self.has_kind(HandlerKind::BuiltInNim),
            _ => false,
        }
    }

    /// Returns whether the handlers of `kind` may have some of the work that a tree has passed on.
    pub(super) fn has_kind(&self, kind: HandlerKind) -> bool {
        match self {
            Self::Known { .. } => {
                self.subscribers().iter().any(|stage| stage.kind == kind && !stage.is_relayed)
            }
            Self::AllNims => {
                !matches!(kind, HandlerKind::Tree | HandlerKind::Decomposer | HandlerKind::Source)
            }
            Self::Everything => kind != HandlerKind::Source,
        }
    }

    pub(super) fn has_subject(&self, subject: &str) -> bool {
        match self {
            Self::Known { .. } => self.subscribers().iter().any(|stage| stage.input == subject),
            Self::AllNims | Self::Everything => true,
        }
    }

    /// Returns the reach in a NimsForest with these `subscriptions`. One that the wiring does not explain belongs to another
    /// build or was added through the management API, so any event may go anywhere.
    pub(super) fn given<'a>(&self, mut subscriptions: impl Iterator<Item = &'a String>) -> &Self {
        let Self::Known { other_subjects, .. } = self else { return self };
        let is_explained = |subject: &String| self.has_subject(subject) || other_subjects.contains(subject);
        if subscriptions.all(is_explained) { self } else { &Self::AllNims }
    }
}
