//! Renders `node-info.json`, from which NimsForest reads the machine's `forest_id` and `node_id`. NimsForest ignores
//! other keys. Keys written by other programs are preserved.

use forest_basics::id::{ForestId, NodeId};
use forest_shared_file::content::json_type_name;
use serde_json::{Value, json};

/// Error returned when an existing node-info.json is unusable and must be replaced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeInfoFileError {
    /// node-info.json is not valid JSON, or is truncated.
    #[error("invalid JSON: {0}")]
    Syntax(String),
    /// node-info.json is valid JSON but not an object.
    #[error("expected a JSON object, found {0}")]
    NotAnObject(&'static str),
}

/// Returns the desired content of node-info.json, or `None` if `existing` already has the right ids. Other keys are
/// preserved in their order.
///
/// # Errors
/// Returns [`NodeInfoFileError`] if `existing` is not a JSON object. The caller should then log the error and write
/// [`render_new`] instead.
pub fn render_updated(
    existing: &str,
    forest: &ForestId,
    node: &NodeId,
) -> Result<Option<String>, NodeInfoFileError> {
    let mut object = match serde_json::from_str(existing) {
        Ok(Value::Object(object)) => object,
        Ok(other) => return Err(NodeInfoFileError::NotAnObject(json_type_name(&other))),
        Err(err) => return Err(NodeInfoFileError::Syntax(err.to_string())),
    };
    let desired = [("forest_id", forest.as_str()), ("node_id", node.as_str())];
    if desired.iter().all(|(key, value)| object.get(*key).and_then(Value::as_str) == Some(value)) {
        return Ok(None);
    }
    for (key, value) in desired {
        object.insert(key.to_owned(), value.into());
    }
    Ok(Some(format!("{:#}\n", Value::Object(object))))
}

/// Returns a node-info.json that contains only the forest id and the node id.
#[must_use]
pub fn render_new(forest: &ForestId, node: &NodeId) -> String {
    format!("{:#}\n", json!({"forest_id": forest, "node_id": node}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids() -> (ForestId, NodeId) {
        ("grove".parse().unwrap(), "grove-node-1".parse().unwrap())
    }

    #[test]
    fn freshly_rendered_node_info_json_needs_no_update() {
        let (forest, node) = ids();
        assert_eq!(render_updated(&render_new(&forest, &node), &forest, &node), Ok(None));
    }

    #[test]
    fn updating_node_info_json_preserves_unknown_keys_in_order() {
        let (forest, node) = ids();
        let existing = r#"{"zone":"fsn1","node_id":"old","weight":1.10}"#;
        let text = render_updated(existing, &forest, &node).unwrap().unwrap();
        assert_eq!(
            text,
            "{\n  \"zone\": \"fsn1\",\n  \"node_id\": \"grove-node-1\",\n  \"weight\": 1.10,\n  \"forest_id\": \"grove\"\n}\n"
        );
    }

    #[test]
    fn node_info_file_that_is_not_a_json_object_is_rejected() {
        let (forest, node) = ids();
        assert_eq!(render_updated("[]", &forest, &node), Err(NodeInfoFileError::NotAnObject("a list")));
        assert!(matches!(render_updated("{\"forest", &forest, &node), Err(NodeInfoFileError::Syntax(_))));
    }
}
