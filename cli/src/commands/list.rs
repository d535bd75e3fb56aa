//! `morpheus list`: lists the forests in the local and the configured registry.

use serde_json::json;

use crate::failure::Failure;
use crate::forest::report::Listed;
use crate::provider::{self, Context};
use crate::ui::Done;
use crate::ui::table::{or_dash, table};

pub(super) fn run(cx: &Context<'_>) -> Result<Done, Failure> {
    let (forests, problem) = provider::list(cx)?;
    let rows = forests.iter().map(|forest| {
        let state = state(forest);
        let Listed { forest_id, provider, location, size, created_at, nodes, .. } = forest.clone();
        vec![
            forest_id,
            or_dash(provider),
            or_dash(location),
            or_dash(size),
            nodes.to_string(),
            or_dash(state),
            or_dash(created_at),
        ]
    });
    let text = match forests.is_empty() {
        true if problem.is_some() => String::new(),
        true => "no forests yet; create one with `morpheus plant local`".to_owned(),
        false => table(&["forest", "provider", "location", "size", "nodes", "status", "created"], rows),
    };
    let mut shape = json!({"forests": super::json(&forests)});
    if let Some(problem) = &problem {
        shape["error"] = problem.json();
    }
    Ok(Done::new(shape, text).with_problem(problem))
}

/// Returns the status column: the lifecycle status, or how many nodes are running if an active forest is partly or
/// fully stopped.
fn state(forest: &Listed) -> Option<String> {
    match (forest.status.as_deref(), forest.running) {
        (Some("active"), Some(0)) => Some("stopped".to_owned()),
        (Some("active"), Some(running)) if running < forest.nodes => {
            Some(format!("{running} of {} running", forest.nodes))
        }
        (status, _) => status.map(str::to_owned),
    }
}
