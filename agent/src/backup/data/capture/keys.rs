//! Finds the keys that a copy lacks.
//!
//! In a KV bucket, a new message removes an older one with the same subject. If that happens before the copy reaches the
//! older message, the copy has neither. The same applies to any stream with a per-subject limit or rollups, such as an
//! object store.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::time::timeout;
use twox_hash::XxHash3_64;

use crate::nats::client::NatsClient;
use crate::nats::error::{NatsApiError, NatsRequestErrorCause, NatsServerRequestError};

/// Timeout for one page of subjects. The server sorts all subjects for each.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of subjects by which pages overlap. They are addressed by offset, so each removed subject shifts them.
const PAGE_OVERLAP: usize = 1_000;

/// Returns whether a new message can remove earlier messages of its subject from a stream with `config`.
pub(super) fn overwrites_subjects(config: &Value) -> bool {
    config["max_msgs_per_subject"].as_i64() > Some(0) || config["allow_rollup_hdrs"] == true
}

/// The subjects of the copied messages. It takes about eight bytes for each.
#[derive(Debug)]
pub(super) struct CopiedSubjects {
    /// A random seed keeps a collision from affecting more than one backup.
    seed: u64,
    hashes: Vec<u64>,
    /// Length of the start of `hashes` that is sorted and has no duplicates.
    sorted_count: usize,
}

impl CopiedSubjects {
    /// Number of unsorted hashes that are always tolerated.
    const MIN_UNSORTED: usize = 4096;

    pub(super) fn new() -> Self {
        Self { seed: rand::random(), hashes: Vec::new(), sorted_count: 0 }
    }

    pub(super) fn insert(&mut self, subject: &[u8]) {
        self.hashes.push(XxHash3_64::oneshot_with_seed(self.seed, subject));
        if self.hashes.len() - self.sorted_count > Self::MIN_UNSORTED.max(self.sorted_count / 2) {
            self.sort();
        }
    }

    pub(super) fn contains(&mut self, subject: &str) -> bool {
        self.sort();
        self.hashes.binary_search(&XxHash3_64::oneshot_with_seed(self.seed, subject.as_bytes())).is_ok()
    }

    pub(super) fn count(&mut self) -> u64 {
        self.sort();
        self.hashes.len() as u64
    }

    fn sort(&mut self) {
        if self.sorted_count < self.hashes.len() {
            self.hashes.sort_unstable();
            self.hashes.dedup();
            self.sorted_count = self.hashes.len();
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SubjectPage {
    error: Option<NatsApiError>,
    total: usize,
    state: SubjectPageState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct SubjectPageState {
    subjects: BTreeMap<String, IgnoredAny>,
}

/// Lists a stream's subjects page by page. It returns every subject that exists throughout at least once.
#[derive(Debug, Default)]
pub(super) struct SubjectPager {
    offset: usize,
    /// The subject up to which the listing is complete.
    last_subject: String,
    is_complete: bool,
}

impl SubjectPager {
    /// Returns up to 100,000 subjects, or `None` after the last page.
    pub(super) async fn next_page(
        &mut self,
        nats: &NatsClient,
        stream: &str,
    ) -> Result<Option<Vec<String>>, NatsServerRequestError> {
        if self.is_complete {
            return Ok(None);
        }
        let subject = format!("$JS.API.STREAM.INFO.{stream}");
        let page = fetch_page(nats, &subject, self.offset)
            .await
            .map_err(|cause| nats.request_error(&subject, cause))?;
        let subjects: Vec<String> = page.state.subjects.into_keys().collect();
        self.advance(&subjects, page.total);
        Ok(Some(subjects))
    }

    fn advance(&mut self, page: &[String], total: usize) {
        let leaves_gap = self.offset > 0 && page.first().is_none_or(|first| *first > self.last_subject);
        if leaves_gap {
            self.offset /= 2;
            return;
        }
        self.is_complete = self.offset + page.len() >= total;
        self.offset += page.len().saturating_sub(PAGE_OVERLAP).max(1);
        self.last_subject = page.last().cloned().unwrap_or_default();
    }
}

/// The response is parsed directly, because a generic JSON value of a whole page takes tens of megabytes.
async fn fetch_page(
    nats: &NatsClient,
    subject: &str,
    offset: usize,
) -> Result<SubjectPage, NatsRequestErrorCause> {
    let request = json!({"subjects_filter": ">", "offset": offset}).to_string();
    let response = timeout(PAGE_TIMEOUT, nats.client().request(subject.to_owned(), request.into())).await;
    let response = response.map_err(|_| NatsRequestErrorCause::TimedOut(PAGE_TIMEOUT))?;
    let payload = response.map_err(NatsRequestErrorCause::other)?.payload;
    let page: SubjectPage = serde_json::from_slice(&payload).map_err(NatsRequestErrorCause::other)?;
    match page.error {
        Some(error) => Err(error.into()),
        None => Ok(page),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn pager_returns_every_lasting_subject_although_removals_shift_the_pages() {
        let mut subjects: Vec<String> = (0..20_000).map(|number| format!("{number:05}")).collect();
        let mut removals = [3_000, 10, 2_000].into_iter();
        let mut pager = SubjectPager::default();
        let mut listed = BTreeSet::new();

        while !pager.is_complete {
            let page: Vec<_> = subjects.iter().skip(pager.offset).take(5_000).cloned().collect();
            pager.advance(&page, subjects.len());
            listed.extend(page);
            subjects.drain(..removals.next().unwrap_or_default());
        }

        assert!(subjects.iter().all(|subject| listed.contains(subject)));
    }

    #[test]
    fn memory_of_copied_subjects_does_not_grow_with_repeated_subjects() {
        let mut copied = CopiedSubjects::new();
        for number in 0..50_000 {
            copied.insert(format!("key.{}", number % 10).as_bytes());
        }
        assert!(copied.hashes.len() < 5_000);
        assert!(copied.contains("key.9") && !copied.contains("key.10"));
        assert_eq!(copied.count(), 10);
    }
}
