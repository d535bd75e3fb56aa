//! Refuses to encrypt the stores of a forest that already has streams. Pure.
//!
//! nats-server converts a block of messages only when it next loads it, and then writes it back uncompressed. So most
//! blocks would stay readable, and their later conversion could multiply the size of a compressed stream.

use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::streams::{InventoryCompleteness, StreamInventory, format_name_list};

use crate::error::CliError;
use crate::plan::Target;
use crate::sanitize;

impl Target {
    /// Returns whether this change gives a planted forest its first store key, so that it needs a stream inventory. Once a
    /// node of the `current` document has the key, the rollout can only be finished.
    pub(crate) fn adds_store_key(&self, current: &ForestDocument) -> bool {
        if self.is_planting() || !self.rolls_server_config || !current.store_encryption_digests().is_empty() {
            return false;
        }

        let Some(desired) = &self.document.server_rollout.target else { return false };
        desired.resolve().is_ok_and(|options| options.encryption_digest().is_some())
    }
}

/// Checks that `forest` has no messages that would stay unencrypted.
///
/// # Errors
/// Fails with `not_supported` if it has streams, and with `not_healthy` if they could not be listed.
pub(super) fn require_no_streams(forest: &str, inventory: &StreamInventory) -> Result<(), CliError> {
    let names: Vec<_> = inventory.streams.iter().map(|stream| stream.name.as_str()).collect();
    if !names.is_empty() {
        let message = format!(
            "server.jetstream.key cannot be added, because forest {forest} has streams whose messages would stay \
             unencrypted ({}); nothing was changed",
            sanitize::line(&format_name_list(&names))
        );
        let next = format!(
            "plant a new forest with the key, stop the publishers, run `morpheus backup create {forest}`, and then \
             run `morpheus backup restore NEW --from {forest}/latest`, with --overwrite if the spec declares \
             streams; with a built-in share and no bucket, pass a directory to --to and --from; \
             clients will need the new forest's CA and user keys"
        );
        return Err(CliError::new(Reason::NotSupported, message).with_next(next));
    }

    if inventory.completeness == InventoryCompleteness::Unknown {
        let message = "server.jetstream.key can be added only to a forest without streams, and the meta leader did \
            not list them; nothing was changed";
        let next = format!("run `morpheus doctor {forest}`");
        return Err(CliError::new(Reason::NotHealthy, message).or_next(next));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_key_is_refused_unless_the_forest_is_known_to_have_no_streams() {
        let mut inventory = StreamInventory::default();
        assert_eq!(require_no_streams("grove", &inventory).unwrap_err().reason, Reason::NotHealthy);

        inventory.completeness = InventoryCompleteness::Complete;
        assert!(require_no_streams("grove", &inventory).is_ok());
    }
}
