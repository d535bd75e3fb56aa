//! Chooses among forests of the same name in a Hetzner project.

use std::collections::BTreeSet;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;

use crate::error::CliError;

/// Returns the instance ID of `forest` among those that the provider knows. The registry, which may be forged, decides
/// only if there are several.
///
/// # Errors
/// Fails if there are several and the registry names none of them.
pub(crate) fn select_instance(
    mut instances: BTreeSet<String>,
    registry: &Registry,
    forest: &ForestId,
) -> Result<Option<String>, CliError> {
    if instances.len() <= 1 {
        return Ok(instances.pop_first());
    }
    let recorded = registry.forest(forest).and_then(|record| record.get("provisioning")?.as_str());
    recorded.and_then(|recorded| instances.take(recorded)).map(Some).ok_or_else(|| {
        let message = format!(
            "the project has several forests named {forest}, with the IDs {}",
            Vec::from_iter(instances).join(", ")
        );
        let next = format!("set forests.{forest}.provisioning in registry.json to the right one");
        CliError::new(Reason::NameTaken, message).with_next(next)
    })
}
