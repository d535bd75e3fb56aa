//! Implements the shared file trait for the registry: parsing, rendering, repair and intents.

use forest_shared_file::content::{CorruptFileError, SharedFile, check_size};
use serde_json::{Value, json};

use crate::registry::model::{Registry, type_mismatch, validate};
use crate::registry::register::RegistrationIntent;
use crate::registry::revision::{RegistryRevision, increment_revision};

impl SharedFile for Registry {
    fn parse(bytes: &[u8]) -> Result<Self, CorruptFileError> {
        check_size(bytes)?;
        let value =
            serde_json::from_slice(bytes).map_err(|err| CorruptFileError(format!("invalid JSON: {err}")))?;
        let Value::Object(root) = value else {
            return Err(type_mismatch("the file", "an object", &value));
        };
        validate(&root)?;
        Ok(Self(root))
    }

    fn render(&self) -> String {
        format!("{:#}\n", Value::Object(self.root().clone()))
    }

    fn empty() -> Self {
        let Value::Object(root) = json!({"version": 1, "updated_at": null, "forests": {}, "nodes": {}})
        else {
            unreachable!("the literal is an object")
        };
        Self(root)
    }

    fn with_next_revision(mut self, previous: &Self) -> Self {
        increment_revision(self.root_mut(), previous.root());
        self
    }

    fn repaired_from(&self, copy: &Self) -> Option<Self> {
        Registry::repaired_from(self, copy)
    }

    fn may_have_lost_keys(&self) -> bool {
        RegistryRevision::from_json(self.root()).is_none()
    }

    /// Applies a registration that a waiting node has queued. A registration that fails, or needs
    /// liveness probes of conflicting nodes, is left to the node itself.
    fn with_intent(&self, intent: &[u8]) -> Result<Option<Self>, CorruptFileError> {
        let intent: RegistrationIntent = serde_json::from_slice(intent)
            .map_err(|err| CorruptFileError(format!("invalid queued node registration: {err}")))?;
        Ok(intent.apply(self))
    }
}
