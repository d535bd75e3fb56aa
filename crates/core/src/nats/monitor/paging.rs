//! The pages in which the JetStream API returns a list.

use serde::Deserialize;

/// One page of the response to a `LIST` or `NAMES` request for streams or consumers.
#[derive(Debug, Deserialize)]
pub struct JetStreamListPage<T> {
    /// Number of items on all pages.
    #[serde(default)]
    total: usize,
    /// The server sends null for an empty list of names.
    #[serde(rename = "streams", alias = "consumers")]
    items: Option<Vec<T>>,
}

impl<T> JetStreamListPage<T> {
    /// Appends the items to those of the previous pages, and returns whether this is the last page.
    #[must_use]
    pub fn append_to(self, collected: &mut Vec<T>) -> bool {
        let items = self.items.unwrap_or_default();
        let is_empty = items.is_empty();
        collected.extend(items);
        is_empty || collected.len() >= self.total
    }
}
