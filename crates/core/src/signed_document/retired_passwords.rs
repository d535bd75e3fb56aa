//! Remembers the hashes of the passwords that were replaced or removed. A spec names only a variable, so a computer that
//! still has the old value would otherwise make a leaked password work again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ForestDocument;
use crate::nats::names::NatsUserName;

const MAX_PER_USER: usize = 5;
/// Limits what removed users leave in the document, which every node keeps reading.
const MAX_TOTAL: usize = 200;

/// A password that a user once had. It is sealed like the hashes of the current ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredPassword {
    /// The user, which may no longer exist.
    pub user: NatsUserName,
    /// The environment variable that the spec named for the password.
    pub variable: String,
    /// The bcrypt hash that the servers had.
    pub hash: String,
}

impl ForestDocument {
    /// Adds the passwords that only the unsealed `previous` document has to [`Self::retired_passwords`], and forgets
    /// the oldest ones.
    pub fn record_retired_passwords(&mut self, previous: &Self) {
        for (name, (_, user)) in previous.spec.users() {
            let (Some(variable), Some(hash)) = (user.password_variable(), previous.password_hash_of(name))
            else {
                continue;
            };
            if self.password_hash_of(name) == Some(hash) {
                continue;
            }

            let retired =
                RetiredPassword { user: name.clone(), variable: variable.to_owned(), hash: hash.to_owned() };
            self.retired_passwords.retain(|earlier| *earlier != retired);
            self.retired_passwords.insert(0, retired);
        }

        let mut counts = BTreeMap::<NatsUserName, usize>::new();
        self.retired_passwords.retain(|retired| {
            let count = counts.entry(retired.user.clone()).or_default();
            *count += 1;
            *count <= MAX_PER_USER
        });
        self.retired_passwords.truncate(MAX_TOTAL);
    }

    /// Returns the bcrypt hash of the password of `user`, or `None` if it has none or the document is sealed.
    #[must_use]
    pub fn password_hash_of(&self, user: &NatsUserName) -> Option<&str> {
        self.user_credentials.get(user)?.password_hash.as_deref()
    }
}
