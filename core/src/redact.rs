//! Redacts secret values from log output.

use std::sync::{Arc, PoisonError, RwLock};

use crate::secret::Secret;

/// Minimum length of a redacted value, in bytes. Shorter values would match unrelated text.
const MIN_REDACTED_LEN: usize = 6;

/// A set of values to redact from log lines. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct Redactor(Arc<RwLock<Vec<Secret>>>);

impl Redactor {
    /// Adds values to the set of secrets to redact from logs. Earlier values stay in it, because a running child
    /// process may still use them.
    pub fn add_secrets<'a>(&self, values: impl IntoIterator<Item = &'a Secret>) {
        let mut secrets = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for value in values {
            if value.expose().len() >= MIN_REDACTED_LEN && !secrets.contains(value) {
                secrets.push(value.clone());
            }
        }
        // Replace the longest first, because one value may be a prefix of another.
        secrets.sort_by_key(|value| std::cmp::Reverse(value.expose().len()));
    }

    /// Returns `line` with every secret replaced by `***`, or `None` if it contains no secret.
    #[must_use]
    pub fn redact(&self, line: &[u8]) -> Option<String> {
        let secrets = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if secrets.is_empty() {
            return None;
        }
        let text = String::from_utf8_lossy(line);
        let matching = secrets.iter().filter(|value| text.contains(value.expose()));
        let mut matching = matching.peekable();
        matching.peek()?;
        Some(matching.fold(text.clone().into_owned(), |text, value| text.replace(value.expose(), "***")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_secret_is_redacted_anywhere_in_a_log_line() {
        let redactor = Redactor::default();
        assert_eq!(redactor.redact(b"s3cret-key"), None);
        redactor.add_secrets(&["s3cret-key".into(), "s3cret-key-2".into(), "true".into()]);
        assert_eq!(redactor.redact(b"a true line"), None);
        let redacted = redactor.clone().redact(b"get /bots3cret-key/x and s3cret-key-2: true");
        assert_eq!(redacted.as_deref(), Some("get /bot***/x and ***: true"));
    }
}
