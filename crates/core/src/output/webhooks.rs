//! The results of the commands for the webhooks that were stored while no NimsForest was operational.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::streams::format_count;

/// The stored webhooks of a forest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WebhookListOutput {
    /// The numbers of requests, by source and state.
    pub stored: Vec<StoredWebhookGroup>,
}

/// The stored requests that have the same source and state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoredWebhookGroup {
    /// The name of the source in forest.yaml.
    pub source: String,
    /// The state of the requests.
    pub state: StoredWebhookState,
    /// The number of requests.
    pub count: u64,
}

impl StoredWebhookGroup {
    /// The headings for [`Self::table_row`].
    pub const TABLE_HEADERS: [&str; 3] = ["source", "requests", "state"];

    /// Returns the group as a row of a table.
    #[must_use]
    pub fn table_row(&self) -> [String; 3] {
        [forest_basics::sanitize::line(&self.source), self.count.to_string(), self.state.to_string()]
    }
}

/// The state of a stored request.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, strum::Display,
)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum StoredWebhookState {
    /// The active node delivers it as soon as it can.
    #[strum(to_string = "waiting")]
    Waiting,
    /// NimsForest has refused it. It is kept for a day.
    #[strum(to_string = "refused with status {status}")]
    Refused {
        /// The HTTP status of the first refusal.
        status: u16,
    },
    /// The active node could not read it, because that node joined the forest after it was stored.
    #[strum(to_string = "readable only by older nodes")]
    Unreadable,
}

/// The result of sending the refused webhooks to NimsForest again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WebhookDeliveryOutput {
    /// The number of requests that NimsForest has accepted. They are no longer stored.
    pub delivered: u64,
    /// The number of requests that it has not accepted this time either. They stay stored.
    pub refused: u64,
    /// The number of requests that the node could not read, because it joined later. They stay stored.
    pub unreadable: u64,
}

impl WebhookDeliveryOutput {
    /// Returns whether no request remains.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.refused == 0 && self.unreadable == 0
    }
}

impl fmt::Display for WebhookDeliveryOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "delivered {}", format_count(self.delivered, "webhook"))?;
        if self.refused > 0 {
            write!(f, "; NimsForest has refused {} again", self.refused)?;
        }
        if self.unreadable > 0 {
            write!(f, "; only an older node can read {}", self.unreadable)?;
        }
        Ok(())
    }
}

/// The result of discarding stored webhooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WebhookDiscardOutput {
    /// The number of requests that were deleted.
    pub discarded: u64,
}

impl fmt::Display for WebhookDiscardOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "discarded {}", format_count(self.discarded, "webhook"))
    }
}
