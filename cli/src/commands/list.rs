//! `morpheus list`: lists the forests in the local and the configured registry.

use forest_basics::error::ReportedError;
use forest_basics::platform;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::machines::context::CliCommandContext;
use crate::machines::listing::{self, ForestListing};
use crate::machines::local::REMOTE_FOREST_ADVICE;
use crate::record::ForestLifecycleStatus;
use crate::ui::table::{Table, or_dash};
use crate::ui::{CliCommandResult, CommandResult, Text};

/// The forests in the local and the configured registry.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct ListOutput {
    forests: Vec<ForestListing>,
    /// Set if the configured registry could not be read. Local forests are still listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ReportedError")]
    error: Option<ReportedError>,
}

pub(super) fn run(cx: &CliCommandContext<'_>) -> CommandResult {
    let listing::FoundForests { forests, registry_error: problem } = listing::list_forests(cx)?;

    let rows = forests.iter().map(|forest| {
        let status_text = status_column(forest);
        let ForestListing { forest_id, provider, location, size, created_at, nodes, .. } = forest.clone();
        vec![
            forest_id,
            provider.unwrap_or_else(|| "hand-made".to_owned()),
            or_dash(location),
            or_dash(size),
            nodes.to_string(),
            or_dash(status_text),
            or_dash(created_at),
        ]
    });
    let text = match forests.is_empty() {
        true if problem.is_some() => Text::default(),
        true if !platform::is_linux() => format!("no forests yet; {REMOTE_FOREST_ADVICE}").into(),
        true => "no forests yet; create one with `morpheus plant local`".into(),
        false => Table::new(&["forest", "provider", "location", "size", "nodes", "status", "created"], rows)
            .with_optional(&["created", "size", "location", "provider"])
            .into(),
    };

    let output = ListOutput { forests, error: problem.as_ref().map(CliError::to_reported) };
    Ok(CliCommandResult::new(&output, text).with_error(problem))
}

/// Returns the status column of `morpheus list`: the lifecycle status, or how many nodes are running if an active
/// forest is partly or fully stopped.
fn status_column(forest: &ForestListing) -> Option<String> {
    match (forest.lifecycle_status(), forest.shutdown, forest.running) {
        (Some(ForestLifecycleStatus::Active), ..) if forest.nodes == 0 => Some("no nodes".to_owned()),
        (Some(ForestLifecycleStatus::Active), Some(shutdown), _) => Some(shutdown.label().to_owned()),
        (Some(ForestLifecycleStatus::Active), None, Some(running)) if running < forest.nodes => {
            Some(format!("{running} of {} running", forest.nodes))
        }
        _ => forest.status.clone(),
    }
}
