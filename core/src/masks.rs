//! Redacts secret values from log output.

use std::sync::{Arc, PoisonError, RwLock};

use crate::secret::Secret;

/// Minimum length of a redacted value, in bytes. Shorter values would match unrelated text.
const SHORTEST: usize = 6;

/// A set of values to redact from log lines. Clones share the set.
#[derive(Debug, Clone, Default)]
pub struct Masks(Arc<RwLock<Vec<Secret>>>);

impl Masks {
    /// Adds values to the set. Earlier values stay in it, because a running child process may still use them.
    pub fn hide<'a>(&self, values: impl IntoIterator<Item = &'a Secret>) {
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        for value in values {
            if value.expose().len() >= SHORTEST && !known.contains(value) {
                known.push(value.clone());
            }
        }
        // Replace the longest first, because one value may be a prefix of another.
        known.sort_by_key(|value| std::cmp::Reverse(value.expose().len()));
    }

    /// Returns `line` with every secret replaced by `***`, or `None` if it contains no secret.
    #[must_use]
    pub fn over(&self, line: &[u8]) -> Option<String> {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if known.is_empty() {
            return None;
        }
        let text = String::from_utf8_lossy(line);
        let hidden = known.iter().filter(|value| text.contains(value.expose()));
        let mut hidden = hidden.peekable();
        hidden.peek()?;
        Some(hidden.fold(text.clone().into_owned(), |text, value| text.replace(value.expose(), "***")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_redacted_anywhere_in_a_line() {
        let masks = Masks::default();
        assert_eq!(masks.over(b"s3cret-key"), None);
        masks.hide(&["s3cret-key".into(), "s3cret-key-2".into(), "true".into()]);
        assert_eq!(masks.over(b"a true line"), None);
        let shown = masks.clone().over(b"get /bots3cret-key/x and s3cret-key-2: true");
        assert_eq!(shown.as_deref(), Some("get /bot***/x and ***: true"));
    }
}
