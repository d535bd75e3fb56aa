//! Implements the shared document trait for the registry: parsing, rendering, repair and intents.

use serde_json::{Value, json};

use super::claim::{Claim, claim};
use super::document::{Corrupt, Document, fits};
use super::model::{Registry, check, wrong};
use super::revision::count_on;

impl Document for Registry {
    fn parse(bytes: &[u8]) -> Result<Self, Corrupt> {
        fits(bytes)?;
        let value = serde_json::from_slice(bytes).map_err(|err| Corrupt(format!("invalid JSON: {err}")))?;
        let Value::Object(root) = value else {
            return Err(wrong("the file", "an object", &value));
        };
        check(&root)?;
        Ok(Self::of(root))
    }

    fn render(&self) -> String {
        format!("{:#}\n", Value::Object(self.root().clone()))
    }

    fn empty() -> Self {
        let Value::Object(root) = json!({"version": 1, "updated_at": null, "forests": {}, "nodes": {}})
        else {
            unreachable!("the literal is an object")
        };
        Self::of(root)
    }

    fn counted(mut self, before: &Self) -> Self {
        count_on(self.root_mut(), before.root());
        self
    }

    fn recalled(&self, copy: &Self) -> Option<Self> {
        Registry::recalled(self, copy)
    }

    fn may_be_cut(&self) -> bool {
        self.is_uncounted()
    }

    /// Applies a serialized registration ([`Claim`]). One that fails or needs probes is left to the node itself.
    fn with_intent(&self, intent: &[u8]) -> Result<Option<Self>, Corrupt> {
        let wanted: Claim =
            serde_json::from_slice(intent).map_err(|err| Corrupt(format!("invalid registration intent: {err}")))?;
        Ok(claim(self, &wanted).ok().and_then(|change| change.registry))
    }
}
