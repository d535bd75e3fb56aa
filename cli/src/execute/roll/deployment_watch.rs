//! Watches the first events after a deployment. A script that loads may still fail on every one of them.
//!
//! Only a component that has worked before can show that the new files are to blame. The agent counts no outage against it.

use std::collections::BTreeSet;
use std::ops::ControlFlow::{Break, Continue};
use std::path::Path;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::health::{ApplicationSummary, ComponentResults, NimsforestEventsReport};
use forest_core::nats::subjects::subjects_overlap;
use forest_core::nimsforest::built_in::{BUILT_IN_NIMS, BuiltInComponent};
use forest_core::nimsforest::forest_yaml::Component;
use forest_core::spec::engine_files::EngineFiles;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::error::CliError;
use crate::execute::{Executor, OperationError};
use crate::sanitize;
use crate::ui::progress::{ProgressReporter, WaitKind};
use crate::ui::warnings;

/// Number of failed or ignored events, without a success, that decide about a component.
const DECIDING_EVENTS: u64 = 3;
/// Time without an input after which a component counts as idle, and is not waited for.
const IDLE_AFTER: SignedDuration = SignedDuration::from_mins(1);
/// Time without a new result after which the watch ends, and its maximum duration.
const QUIET_TIMEOUT: Duration = Duration::from_secs(8);
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The verdict on the results of the new run. Among those of several components, the last variant counts.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    NoFault,
    /// More events are likely to follow.
    Undecided,
    /// The component with this label has ignored all of its events.
    Ignores(String),
    /// The component with this label has failed on all of its events, at last with this error.
    Fails(String, String),
}

/// Watches NimsForest on `node`, which has just started with other files than the `previous` ones.
pub(super) async fn watch_first_events(
    executor: &Executor<'_>,
    previous: &EngineFiles,
    node: &NodeId,
    progress: &mut ProgressReporter,
) -> Result<(), OperationError> {
    let affected = find_affected(previous, &executor.document.engine_files);
    if affected.is_empty() {
        return Ok(());
    }

    let started_at = Instant::now();
    let mut last_change = (0, started_at);
    let watch = executor.forest.await_reports(WATCH_TIMEOUT, |reports| {
        let Some(summary) = ApplicationSummary::of(reports.iter().copied()) else {
            return Break(Finding::NoFault);
        };
        let finding =
            summary.active.map_or(Finding::Undecided, |events| judge(&affected, events, Timestamp::now()));

        let results = summary
            .active
            .into_iter()
            .flat_map(|events| affected.iter().filter_map(|it| events.components.get(it)));
        let count: u64 = results.map(|results| results.succeeded + results.ignored + results.failed).sum();
        if count != last_change.0 {
            last_change = (count, Instant::now());
        }
        let is_over = last_change.1.elapsed() >= QUIET_TIMEOUT || started_at.elapsed() >= WATCH_TIMEOUT;
        if finding != Finding::Undecided || is_over {
            return Break(finding);
        }
        progress.set_wait(node.as_str(), WaitKind::Normal, "watching the first events");
        Continue(finding)
    });

    let forest = &executor.document.forest;
    match watch.await {
        Finding::NoFault | Finding::Undecided => Ok(()),
        Finding::Ignores(label) => {
            warnings::print(&format!(
                "{} has ignored every event since the deployment, so its script may lack a `return`; once it is corrected, \
                 run `morpheus queue replay {forest} --state ignored`",
                sanitize::line(&label)
            ));
            Ok(())
        }
        Finding::Fails(label, error) => {
            // The error may quote a sender, whose backticks must not be displayed as a command.
            let message =
                format!("{label} has worked before, and now fails on every event: {error}").replace('`', "'");
            let next =
                format!("run `morpheus queue replay {forest}` for the events that were parked meanwhile");
            Err(OperationError::Harmful(
                CliError::new(Reason::NimsforestRuntime, sanitize::line(&message)).with_next(next),
            ))
        }
    }
}

/// Returns the labels of the components that differ between the two sets of files, and of those that they feed.
fn find_affected(previous: &EngineFiles, current: &EngineFiles) -> BTreeSet<String> {
    let old_config = previous.config().unwrap_or_default();
    let config = current.config().unwrap_or_default();
    let old_components = old_config.components();
    let has_changed_file = |component: &Component<'_>| {
        let name = component.file.and_then(|file| Path::new(file).file_name());
        current
            .iter()
            .any(|(path, text)| Path::new(path).file_name() == name && previous.get(path) != Some(text))
    };
    let has_other_settings = |it: &Component<'_>| previous.nims().get(it.name) != current.nims().get(it.name);
    let (mut pending, mut others): (Vec<_>, Vec<_>) = config
        .components()
        .into_iter()
        .partition(|it| !old_components.contains(it) || has_changed_file(it) || has_other_settings(it));

    let mut labels = BTreeSet::new();
    while let Some(component) = pending.pop() {
        labels.insert(component.label());
        let Some(output) = &component.output else { continue };
        pending.extend(others.extract_if(.., |other| subjects_overlap(&other.input, output)));
        labels.extend(
            BUILT_IN_NIMS
                .iter()
                .filter(|nim| subjects_overlap(nim.input, output))
                .map(BuiltInComponent::label),
        );
    }
    labels
}

fn judge(affected: &BTreeSet<String>, events: &NimsforestEventsReport, now: Timestamp) -> Finding {
    let of_component = |(label, results): (&String, &ComponentResults)| {
        if !affected.contains(label) || !results.has_worked_before || results.succeeded > 0 {
            Finding::NoFault
        } else if results.failed >= DECIDING_EVENTS {
            Finding::Fails(label.clone(), results.last_error.clone().unwrap_or_default())
        } else if results.failed == 0 && results.ignored >= DECIDING_EVENTS {
            Finding::Ignores(label.clone())
        } else if results.last_input_at.is_some_and(|time| now.duration_since(time) < IDLE_AFTER) {
            Finding::Undecided
        } else {
            Finding::NoFault
        }
    };
    events.components.iter().map(of_component).max().unwrap_or(Finding::NoFault)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changed_script_affects_its_component_and_those_that_it_feeds() {
        let config = "trees:
          shop: { watches: shop, publishes: order, script: ../scripts/shop.lua }
          chat: { watches: chat, publishes: song, script: chat.lua }
treehouses: { check: { subscribes: order, publishes: payment.completed, script: chat.lua } }";
        let files = |script: &str| -> EngineFiles {
            serde_json::from_value(
                json!({"a/forest.yaml": config, "a/chat.lua": "", "scripts/shop.lua": script}),
            )
            .unwrap()
        };

        assert_eq!(find_affected(&files("old"), &files("old")), BTreeSet::new());
        assert_eq!(
            Vec::from_iter(find_affected(&files("old"), &files("new"))),
            ["AfterSalesNim for payment.completed", "tree shop", "treehouse check"]
        );
    }

    #[test]
    fn only_a_component_that_has_worked_and_now_never_does_is_a_finding() {
        let label = || "tree shop".to_owned();
        let now = Timestamp::now();
        let busy = ComponentResults {
            has_worked_before: true,
            last_input_at: Some(now),
            ..ComponentResults::default()
        };
        for (results, expected) in [
            (ComponentResults { failed: 3, ..busy.clone() }, Finding::Fails(label(), String::new())),
            (ComponentResults { failed: 2, ..busy.clone() }, Finding::Undecided),
            (ComponentResults { ignored: 3, ..busy.clone() }, Finding::Ignores(label())),
            (ComponentResults { failed: 9, succeeded: 1, ..busy.clone() }, Finding::NoFault),
            (ComponentResults { failed: 9, has_worked_before: false, ..busy.clone() }, Finding::NoFault),
            (ComponentResults { last_input_at: Some(now - IDLE_AFTER), ..busy.clone() }, Finding::NoFault),
        ] {
            let events =
                NimsforestEventsReport { components: [(label(), results)].into(), ..Default::default() };

            assert_eq!(judge(&[label()].into(), &events, now), expected, "{events:?}");
            assert_eq!(judge(&BTreeSet::new(), &events, now), Finding::NoFault);
        }
    }
}
