//! Predicts whether readers will accept the size of a document that has yet to be completed and signed.

use forest_shared_file::CorruptFileError;
use forest_shared_file::content::check_size_within;
use serde_json::{Value, json};

use super::{ForestDocument, UserCredentials};

/// The part of each limit that a plan may fill. The rest is for the history of operations, the keys of new nodes,
/// revocations and accepted losses, so that a full forest can still be repaired.
const USABLE_PERCENT: u8 = 90;
const BCRYPT_HASH_LEN: usize = 60;

impl ForestDocument {
    /// Checks the size of the file with its sealed secrets, the keys of new users, and a record of `operations`.
    ///
    /// # Errors
    /// Returns the size and the limit that it exceeds.
    pub fn check_planned_size(&self, operations: Value) -> Result<(), CorruptFileError> {
        let mut document = self.clone();
        let placeholder = UserCredentials {
            generated_key: nkeys::KeyPair::new_user().public_key().parse().ok(),
            mqtt_password_hash: Some("x".repeat(BCRYPT_HASH_LEN)),
            password_hash: None,
        };
        for (name, _) in self.spec.users().into_iter().filter(|(_, (_, user))| user.has_generated_key()) {
            document.user_credentials.entry(name.clone()).or_insert_with(|| placeholder.clone());
        }

        // The options enter the spec after their rollout, and a spec with options is stored again among the secrets.
        if let Some(target) = &self.server_rollout.target
            && self.spec.server.0.is_empty()
        {
            document.spec.server.clone_from(&target.options);
        }

        document.operations.retain(|record| record.outcome.is_none());
        document.unknown_keys.insert("planned_operations".to_owned(), operations);
        check_size_within(format!("{:#}", json!({"document": document.seal()})).as_bytes(), USABLE_PERCENT)
    }
}
