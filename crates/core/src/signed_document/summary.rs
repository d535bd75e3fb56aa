//! A node's report of the document that it has stored. morpheus counts these reports to decide whether a majority
//! holds a document.

use std::collections::BTreeSet;

use forest_basics::binary::Sha256;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::TrustedDocument;

/// Identifies a signed document exactly, and shows which documents may replace it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DocumentSummary {
    /// Distinguishes the forest from any other of the same name.
    pub instance: String,
    /// The document's counter.
    pub counter: u64,
    /// The SHA-256 digest of the document's signature, in hexadecimal. It distinguishes documents of the same counter.
    pub digest: String,
    /// The fingerprints of the node keys that the document revokes.
    pub revoked_keys: BTreeSet<String>,
}

impl DocumentSummary {
    /// Returns whether a node that has stored this document keeps or accepts `other`, provided that it trusts the signer.
    #[must_use]
    pub fn leads_to(&self, other: &Self) -> bool {
        self == other
            || self.instance == other.instance
                && self.counter < other.counter
                && self.revoked_keys.is_subset(&other.revoked_keys)
    }
}

impl TrustedDocument {
    /// Returns the document's summary, whether or not it is sealed.
    #[must_use]
    pub fn summary(&self) -> DocumentSummary {
        // The signature covers the content, which can have two megabytes and would be hashed for every health report.
        let signature = self.file.0.get("signature").and_then(Value::as_str).unwrap_or_default();
        DocumentSummary {
            instance: self.content.instance.clone(),
            counter: self.content.counter,
            digest: Sha256::digest(const_hex::decode(signature).unwrap_or_default()).to_string(),
            revoked_keys: self.content.revocations().map(|former| former.key.fingerprint()).collect(),
        }
    }
}
