//! Finds the keys that a copy lacks.
//!
//! In a KV bucket, a new message removes an older one with the same subject. If that happens before the copy reaches the
//! older message, the copy has neither. The same applies to any stream with a per-subject limit or rollups, such as an
//! object store.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_core::nats::monitor::StreamConfig;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;
use twox_hash::XxHash3_64;

use crate::client::NatsClient;
use crate::error::{NatsApiError, NatsRequestErrorCause, NatsResult};

/// Timeout for one page of subjects. The server sorts all subjects for each.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of subjects by which pages overlap. They are addressed by offset, so each removed subject shifts them.
const PAGE_OVERLAP: usize = 1_000;

/// Returns whether a new message can remove earlier messages of its subject from a stream with `config`.
pub(super) fn overwrites_subjects(config: &StreamConfig) -> bool {
    config.max_msgs_per_subject > 0 || config.allow_rollup_hdrs
}

/// The low bits of an entry of [`CopiedSubjects`], which count its revisions. The highest count means "enough".
const REVISION_MASK: u64 = 0xff;

/// The subjects of the copied messages. It takes about eight bytes for each.
#[derive(Debug)]
pub(super) struct CopiedSubjects {
    /// The stream's `max_msgs_per_subject`, if it has one.
    history: Option<u64>,
    /// A random seed keeps a collision from affecting more than one backup.
    seed: u64,
    /// The hash of each subject, combined with the number of its copied revisions.
    entries: Vec<u64>,
    /// Length of the start of `entries` that is sorted and has no duplicates.
    sorted_count: usize,
}

impl CopiedSubjects {
    /// Number of unsorted entries that are always tolerated.
    const MIN_UNSORTED: usize = 4096;

    pub(super) fn new(stream_config: &StreamConfig) -> Self {
        let history = u64::try_from(stream_config.max_msgs_per_subject).ok().filter(|limit| *limit > 0);
        Self { history, seed: rand::random(), entries: Vec::new(), sorted_count: 0 }
    }

    /// Records a copied message. `is_new` is whether it was published after the copy began.
    pub(super) fn insert(&mut self, subject: &[u8], is_new: bool) {
        self.entries.push(self.hash(subject) | if is_new { REVISION_MASK } else { 1 });
        if self.entries.len() - self.sorted_count > Self::MIN_UNSORTED.max(self.sorted_count / 2) {
            self.sort();
        }
    }

    /// Returns whether the copy may lack a value that `subject`, which now has `live_messages`, had during the copy.
    ///
    /// An older revision is not enough. The one that was current at the start can only have been displaced by a full
    /// history of new ones, and cannot be missing if a full history has been copied.
    pub(super) fn may_lack_value(&mut self, subject: &str, live_messages: u64) -> bool {
        let revisions = self.revisions(subject.as_bytes());
        revisions == 0
            || self
                .history
                .is_some_and(|history| live_messages >= history && revisions < history.min(REVISION_MASK))
    }

    pub(super) fn revisions(&mut self, subject: &[u8]) -> u64 {
        self.sort();
        let index = self.entries.binary_search_by_key(&self.hash(subject), |entry| entry & !REVISION_MASK);
        index.map_or(0, |index| self.entries[index] & REVISION_MASK)
    }

    pub(super) fn count(&mut self) -> u64 {
        self.sort();
        self.entries.len() as u64
    }

    fn hash(&self, subject: &[u8]) -> u64 {
        XxHash3_64::oneshot_with_seed(self.seed, subject) & !REVISION_MASK
    }

    fn sort(&mut self) {
        if self.sorted_count == self.entries.len() {
            return;
        }
        self.entries.sort_unstable();
        self.entries.dedup_by(|next, kept| {
            let hash = *kept & !REVISION_MASK;
            let is_same_subject = *next & !REVISION_MASK == hash;
            if is_same_subject {
                *kept = hash | REVISION_MASK.min((*kept & REVISION_MASK) + (*next & REVISION_MASK));
            }
            is_same_subject
        });
        self.sorted_count = self.entries.len();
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
    subjects: BTreeMap<String, u64>,
}

/// Lists a stream's subjects page by page. It returns every subject that exists throughout at least once.
#[derive(Debug, Default)]
pub(crate) struct SubjectPager {
    offset: usize,
    /// The subject up to which the listing is complete.
    last_subject: String,
    is_complete: bool,
    /// Number of subjects that the stream had when the latest page was read.
    pub(super) total: usize,
}

impl SubjectPager {
    /// Returns up to 100,000 subjects with their message counts, or `None` after the last page.
    pub(crate) async fn next_page(
        &mut self,
        nats: &NatsClient,
        stream: &str,
    ) -> NatsResult<Option<Vec<(String, u64)>>> {
        if self.is_complete {
            return Ok(None);
        }
        let subject = format!("$JS.API.STREAM.INFO.{stream}");
        let page = fetch_page(nats, &subject, self.offset)
            .await
            .map_err(|cause| nats.request_error(&subject, cause))?;
        let subjects: Vec<_> = page.state.subjects.into_iter().collect();
        self.total = page.total;
        self.advance(&subjects, page.total);
        Ok(Some(subjects))
    }

    fn advance(&mut self, page: &[(String, u64)], total: usize) {
        let leaves_gap = self.offset > 0 && page.first().is_none_or(|(first, _)| *first > self.last_subject);
        if leaves_gap {
            self.offset /= 2;
            return;
        }
        self.is_complete = self.offset + page.len() >= total;
        self.offset += page.len().saturating_sub(PAGE_OVERLAP).max(1);
        self.last_subject = page.last().map(|(last, _)| last.clone()).unwrap_or_default();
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
        let mut subjects: Vec<(String, u64)> =
            (0..20_000).map(|number| (format!("{number:05}"), 1)).collect();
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
    fn old_revision_alone_is_not_enough_for_a_key_whose_history_is_full() {
        let mut copied = CopiedSubjects::new(&StreamConfig { max_msgs_per_subject: 2, ..Default::default() });
        for (subject, is_new) in [("one", false), ("both", false), ("both", false), ("new", true)] {
            copied.insert(subject.as_bytes(), is_new);
        }
        assert!(copied.may_lack_value("one", 2));
        assert!(!copied.may_lack_value("one", 1));
        assert!(!copied.may_lack_value("both", 2));
        assert!(!copied.may_lack_value("new", 2));
    }

    #[test]
    fn memory_of_copied_subjects_does_not_grow_with_repeated_subjects() {
        let mut copied = CopiedSubjects::new(&StreamConfig::default());
        for number in 0..50_000 {
            copied.insert(format!("key.{}", number % 10).as_bytes(), false);
        }
        assert!(copied.entries.len() < 5_000);
        assert!(!copied.may_lack_value("key.9", 1) && copied.may_lack_value("key.10", 1));
        assert_eq!(copied.count(), 10);
    }
}
