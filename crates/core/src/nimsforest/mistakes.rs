//! Finds the mistakes in a `forest.yaml` with which NimsForest starts, and then does not do its work.
//!
//! A client of the forest may publish or subscribe to any subject, so no gap between the components is certain.

use forest_basics::sanitize;
use forest_basics::suggest::closest_match;
use serde_json::Value;

use super::built_in::{BUILT_IN_NIMS, BUILT_IN_TREES};
use super::forest_yaml::{Component, ComponentKind, ForestYaml};
use super::keys::find_unknown_keys;
use crate::nats::subjects::subjects_overlap;

/// The likelihood that the operator has not meant what the file says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certainty {
    /// Only a client can close the gap, and nothing suggests that none does.
    Possible,
    /// The rest of the file suggests what was meant.
    Probable,
    /// The file cannot work as it is written.
    Certain,
}

/// A mistake in `forest.yaml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistake {
    /// The likelihood that it is one.
    pub certainty: Certainty,
    /// One line that names it, and the nearest name if there is one. It quotes no secret.
    pub description: String,
}

impl Mistake {
    fn new(certainty: Certainty, problem: &str, nearest: Option<&str>) -> Self {
        let hint = nearest.map(|name| format!("; did you mean {name}?")).unwrap_or_default();
        Self { certainty, description: sanitize::line(&format!("forest.yaml: {problem}{hint}")) }
    }
}

/// Returns the mistakes in the text of a `forest.yaml`.
#[must_use]
pub fn find_mistakes(text: &str) -> Vec<Mistake> {
    let config = match ForestYaml::parse_or_locate_error(text) {
        Ok(config) => config,
        Err(line) => {
            let place = line.map(|line| format!(" at line {line}")).unwrap_or_default();
            let problem = format!(
                "it does not parse{place}, so it was not checked; NimsForest will probably refuse it"
            );
            return vec![Mistake::new(Certainty::Probable, &problem, None)];
        }
    };

    let mut mistakes = Vec::new();
    for key in find_unknown_keys(&serde_saphyr::from_str::<Value>(text).unwrap_or_default()) {
        let certainty = if key.is_typing_error { Certainty::Certain } else { Certainty::Probable };
        let problem = format!("NimsForest ignores the unknown key {}", key.path);
        mistakes.push(Mistake::new(certainty, &problem, key.nearest));
    }

    let (trees, subscribers): (Vec<_>, Vec<_>) =
        config.components().into_iter().partition(|component| component.kind == ComponentKind::Tree);
    mistakes.extend(find_gaps_before_trees(&config, &trees));
    mistakes.extend(find_gaps_behind_trees(&trees, &subscribers));
    mistakes
}

/// Returns the trees that no source feeds, and the sources that no tree watches.
fn find_gaps_before_trees(config: &ForestYaml, trees: &[Component<'_>]) -> Vec<Mistake> {
    let subjects: Vec<_> = config.sources().map(|(_, source)| source.subject()).collect();
    let subjects: Vec<_> = subjects.iter().map(String::as_str).collect();
    let mut filters: Vec<_> = trees.iter().map(|tree| tree.input.as_str()).collect();
    filters.extend(BUILT_IN_TREES.map(|tree| tree.input));
    let has_unwatched_source = subjects.iter().any(|subject| !overlaps_any(subject, &filters));

    let mut mistakes = Vec::new();
    let mut suggested = Vec::new();
    for tree in trees.iter().filter(|tree| !overlaps_any(&tree.input, &subjects)) {
        let nearest = nearest_subject(&tree.input, &subjects);
        mistakes.push(unfed(tree, nearest, has_unwatched_source));
        suggested.extend(nearest);
    }

    for ((name, _), subject) in config.sources().zip(subjects) {
        if overlaps_any(subject, &filters) || suggested.contains(&subject) {
            continue;
        }
        let nearest = nearest_subject(subject, &filters);
        let certainty = if nearest.is_some() { Certainty::Probable } else { Certainty::Possible };
        let problem = format!("no tree watches {subject}, so the events of the source {name} only wait");
        mistakes.push(Mistake::new(certainty, &problem, nearest));
    }
    mistakes
}

/// Returns the treehouses, nims and songbirds that no other component feeds.
fn find_gaps_behind_trees(trees: &[Component<'_>], subscribers: &[Component<'_>]) -> Vec<Mistake> {
    let mut inputs: Vec<_> = subscribers.iter().map(|subscriber| subscriber.input.as_str()).collect();
    inputs.extend(BUILT_IN_NIMS.map(|nim| nim.input));
    let mut results = trees.iter().filter_map(|tree| tree.output.as_deref());
    let has_unread_tree = results.any(|output| !overlaps_any(output, &inputs));

    let mut mistakes = Vec::new();
    for subscriber in subscribers.iter().filter(|subscriber| !subscriber.input.is_empty()) {
        let others = trees.iter().chain(subscribers).filter(|other| *other != subscriber);
        let mut outputs: Vec<_> = others.filter_map(|other| other.output.as_deref()).collect();
        outputs.extend(BUILT_IN_TREES.iter().chain(&BUILT_IN_NIMS).flat_map(|built_in| built_in.outputs));
        if !overlaps_any(&subscriber.input, &outputs) {
            mistakes.push(unfed(subscriber, nearest_subject(&subscriber.input, &outputs), has_unread_tree));
        }
    }
    mistakes
}

/// Describes a `component` that nothing feeds. It `has_loose_end` if something that could feed it reaches nothing.
fn unfed(component: &Component<'_>, nearest: Option<&str>, has_loose_end: bool) -> Mistake {
    let Component { kind, name, input, .. } = component;
    let certainty =
        if nearest.is_some() || has_loose_end { Certainty::Probable } else { Certainty::Possible };
    let problem = format!("the {kind} {name} gets nothing unless a client publishes on {input}");
    let mut mistake = Mistake::new(certainty, &problem, nearest);
    if nearest.is_some() {
        mistake.description.push_str(" If not, correct that subject where it is published");
    }
    mistake
}

fn overlaps_any(subject: &str, others: &[&str]) -> bool {
    others.iter().any(|other| subjects_overlap(subject, other))
}

/// Returns the one of the `candidates` that would overlap with `subject` but for a typing error in one token.
fn nearest_subject<'a>(subject: &str, candidates: &[&'a str]) -> Option<&'a str> {
    let tokens: Vec<_> = subject.split('.').collect();
    let is_one_token_off = |candidate: &&str| {
        tokens.iter().zip(candidate.split('.')).enumerate().any(|(index, (typed, meant))| {
            let mut corrected = tokens.clone();
            corrected[index] = meant;
            let is_similar = typed.len() > 2 && closest_match(&typed.to_lowercase(), [meant]).is_some();
            is_similar && subjects_overlap(&corrected.join("."), candidate)
        })
    };
    // The error can also be a missing or a wrong separator.
    let without_separators = |subject: &str| subject.replace(['.', '_', '-'], "");
    let has_other_separators =
        |candidate: &&str| without_separators(candidate) == without_separators(subject);
    candidates
        .iter()
        .copied()
        .find(|candidate| is_one_token_off(candidate) || has_other_separators(candidate))
}

#[cfg(test)]
mod tests {
    use super::Certainty::{Certain, Possible, Probable};
    use super::*;

    const BOT: &str = include_str!("../../../../examples/webhook/telegram/forest.yaml");

    #[test]
    fn examples_have_no_mistake() {
        for text in [
            BOT,
            include_str!("../../../../examples/webhook/forest.yaml"),
            include_str!("../../../../examples/webhook/github/forest.yaml"),
            include_str!("../../../../examples/webhook/stripe/forest.yaml"),
            "",
        ] {
            assert_eq!(find_mistakes(text), []);
        }
    }

    #[test]
    fn each_typing_error_is_one_mistake_with_the_nearest_name() {
        for (right, wrong, certainty, nearest) in [
            ("subscribes: song.incoming", "subscribes: song.incomming", Probable, "song.incoming"),
            ("subscribes: song.incoming", "subscribes: song_incoming", Probable, "song.incoming"),
            ("publishes: song.answer", "publishes: song.anwser", Probable, "song.anwser"),
            ("watches: river.telegram", "watches: river.telegam", Probable, "river.telegram"),
            ("watches: river.telegram", "watches: rivr.telegram", Probable, ""),
            ("song.telegram.>", "song.telegam.>", Probable, "song.telegram.reply"),
            ("songbirds:", "songbird:", Certain, "songbirds"),
            ("prompt:", "Prompt:", Certain, "prompt"),
            ("prompt:", "prompts: a, prompt:", Probable, "prompt"),
        ] {
            let mistakes = find_mistakes(&BOT.replace(right, wrong));

            assert_eq!(mistakes[0].certainty, certainty, "{wrong}");
            if !nearest.is_empty() {
                assert_eq!(mistakes.len(), 1, "{mistakes:?}");
                assert!(
                    mistakes[0].description.contains(&format!("did you mean {nearest}?")),
                    "{mistakes:?}"
                );
            }
        }
    }

    #[test]
    fn gaps_that_a_client_may_close_are_only_possible_mistakes() {
        let text = "x-shared: 1\nsources: { clock: { type: ceremony, publishes: ticks } }\n\
                    treehouses: { rank: { subscribes: visitor.seen, publishes: 'visitor.ranked' } }\n\
                    nims: { thank: { subscribes: payment.completed, publishes: 'mail.{customer}' } }\n\
                    songbirds: { mail: { listens: 'mail.*' } }\n";

        let certainties: Vec<_> = find_mistakes(text).iter().map(|mistake| mistake.certainty).collect();

        assert_eq!(certainties, [Possible, Possible]);
    }

    #[test]
    fn file_that_does_not_parse_is_reported_without_its_text() {
        let mistakes = find_mistakes("trees: {}\nsources: { a: { secret: [canary] } }\n");

        assert_eq!(mistakes.len(), 1);
        assert!(mistakes[0].description.contains("line 2") && !mistakes[0].description.contains("canary"));
    }
}
