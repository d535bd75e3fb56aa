//! Notices that two forests of one name write to the same repository, as after a restore beside the original.
//!
//! Each plant and each recovery of the operator key starts a new instance, which every backup names. Instances normally
//! follow one another. If two overlap in time, the newest backup may be of the one that no client has used.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forest_basics::reason::Reason;
use forest_core::backup::{
    BackupAuthor, BackupCatalog, BackupOutline, BackupRepository, BackupSummary, BackupTrust, VerifiedBackup,
};
use forest_core::backup_location::BackupId;
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy};
use forest_core::signed_document::ForestDocument;
use forest_core::streams::{format_count, format_name_list};
use jiff::Timestamp;

use super::MAX_CHECKED_MANIFESTS;
use crate::error::CliError;
use crate::sanitize;
use crate::share::bucket;
use crate::ui::pluralize;

/// Number of the schedule's intervals without a backup after which a second writer counts as stopped.
const SILENT_INTERVALS: u32 = 2;
/// Maximum wait for the list of a new forest's bucket. Only the nodes need to be able to reach it.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// The oldest and the newest backup of each instance.
pub(crate) struct InstancePeriods<'a> {
    periods: BTreeMap<&'a str, (&'a BackupId, &'a BackupId)>,
    /// The instance that still exists, and whose period therefore has no end.
    current: Option<&'a str>,
}

impl<'a> InstancePeriods<'a> {
    pub(crate) fn new(catalog: &'a BackupCatalog, trust: &'a BackupTrust) -> Self {
        let mut periods = Self { periods: BTreeMap::new(), current: trust.current_instance() };
        for BackupOutline { summary, .. } in &catalog.backups {
            if !summary.is_in_future(Timestamp::now()) {
                periods.add(&summary.instance, &summary.id);
            }
        }

        // The forest that matters may be the one whose operator this machine does not know.
        for backup in &catalog.rejected {
            if let Some(signer) = &backup.unknown_signer {
                periods.add(&signer.instance, &backup.id);
            }
        }
        periods
    }

    fn add(&mut self, instance: &'a str, id: &'a BackupId) {
        let (oldest, newest) = self.periods.entry(instance).or_insert((id, id));
        *oldest = id.min(*oldest);
        *newest = id.max(*newest);
    }

    /// Returns whether `instance` is that of the forest that this machine manages.
    pub(super) fn is_current(&self, instance: &str) -> bool {
        self.current == Some(instance)
    }

    /// Returns whether these are two instances, each of which began before the other ended.
    pub(crate) fn overlap(&self, one: &str, other: &str) -> bool {
        one != other && self.begins_before_end_of(one, other) && self.begins_before_end_of(other, one)
    }

    fn begins_before_end_of(&self, one: &str, other: &str) -> bool {
        match (self.periods.get(one), self.periods.get(other)) {
            (Some((oldest, _)), Some((_, newest))) => oldest < newest || self.is_current(other),
            _ => false,
        }
    }

    /// Returns the instances that overlap with any other.
    pub(crate) fn overlapping(&self) -> Vec<&'a str> {
        let all = || self.periods.keys().copied();
        all().filter(|one| all().any(|other| self.overlap(one, other))).collect()
    }

    /// Returns the error that offers `choices`, which are the latest backups of overlapping instances. It also offers
    /// the last backup from before each loss in the `selected` streams, or in any if none is selected.
    pub(super) fn choice_error(
        &self,
        catalog: &BackupCatalog,
        choices: &[BackupSummary],
        selected: &[String],
        command: impl Fn(&BackupId) -> String,
    ) -> CliError {
        let message = "forests of the same name have taken backups at the same time, so the latest may be of a copy \
            that no client has used; nothing was changed";

        let mut lines = Vec::new();
        for backup in choices {
            let instance = backup.instance.as_str();
            let oldest = self.periods.get(instance).map_or(&backup.id, |(oldest, _)| *oldest);
            let standing = if self.is_current(instance) { ", which this machine manages" } else { "" };
            lines.push(format!(
                "for the {} of instance {} (backups since {oldest}){standing}, run `{}`",
                format_count(backup.messages, "message"),
                sanitize::line(instance),
                command(&backup.id)
            ));

            for (earlier, names) in losses_before(catalog, backup, selected) {
                lines.push(format!(
                    "backup {} was taken after a loss in {}; to go back to before it, run `{}`",
                    backup.id,
                    sanitize::line(&format_name_list(&names)),
                    command(&earlier)
                ));
            }
        }
        CliError::new(Reason::BackupSecondWriter, message).with_next(super::describe_choices(&lines))
    }
}

/// Returns the `selected` streams of `backup` that have lost messages, by the last backup that has those.
fn losses_before(
    catalog: &BackupCatalog,
    backup: &BackupSummary,
    selected: &[String],
) -> BTreeMap<BackupId, Vec<String>> {
    let outline = catalog.backups.iter().find(|other| other.summary.id == backup.id);
    let mut losses = BTreeMap::<BackupId, Vec<String>>::new();
    for (name, earlier) in catalog.last_before_loss(backup) {
        let is_selected = selected.is_empty() || selected.contains(&name);
        if is_selected && outline.is_some_and(|outline| outline.has_stream(&name)) {
            losses.entry(earlier).or_default().push(name);
        }
    }
    losses
}

/// Returns the streams of backup `id` whose last copy by the previous instance has a higher last sequence, by the backup
/// with that copy. A forest that was recreated from an old backup leaves no other trace if the original wrote no more.
pub(super) fn ahead_in_previous_instance(
    catalog: &BackupCatalog,
    id: &BackupId,
    selected: &[String],
) -> BTreeMap<BackupId, Vec<String>> {
    let mut ahead = BTreeMap::<BackupId, Vec<String>>::new();
    let Some(chosen) = catalog.backups.iter().find(|other| other.summary.id == *id) else { return ahead };
    let last_seqs: BTreeMap<&String, u64> =
        chosen.streams.iter().filter_map(|stream| Some((&stream.name, stream.last_seq?))).collect();

    let mut previous: Option<&str> = None;
    let mut seen = BTreeSet::new();
    for BackupOutline { summary, author, streams, .. } in &catalog.backups {
        let is_usable = *author != BackupAuthor::Revoked
            && summary.before_restore_of.is_none()
            && !summary.during_restore;
        if !is_usable || summary.id > *id || summary.instance == chosen.summary.instance {
            continue;
        }
        if *previous.get_or_insert(summary.instance.as_str()) != summary.instance.as_str() {
            continue;
        }

        for stream in streams {
            let is_last_copy = seen.insert(&stream.name);
            let is_selected = selected.is_empty() || selected.contains(&stream.name);
            let is_ahead = last_seqs.get(&stream.name).is_some_and(|seq| stream.last_seq > Some(*seq));
            if is_last_copy && is_selected && is_ahead && stream.messages > 0 {
                ahead.entry(summary.id.clone()).or_default().push(stream.name.clone());
            }
        }
    }
    ahead
}

/// Reports another instance that has written one of `ids` after a backup of the forest of `document`. The report ends
/// once that forest has taken a newer backup, and the other has been silent for two intervals.
pub(super) fn find_second_writer(
    repository: &BackupRepository,
    ids: &[BackupId],
    document: &ForestDocument,
    trust: &BackupTrust,
) -> Option<Problem> {
    let now = Timestamp::now();
    let silence =
        document.spec.backup_schedule().map_or(Duration::ZERO, |schedule| schedule.every * SILENT_INTERVALS);

    let mut other: Option<BackupSummary> = None;
    let mut has_newer_own = false;
    for id in ids.iter().take(MAX_CHECKED_MANIFESTS) {
        let Ok(VerifiedBackup { manifest, author }) = repository.verified(id, trust) else { continue };
        let backup = manifest.backup;
        if author == BackupAuthor::Revoked || backup.is_in_future(now) {
            continue;
        }

        // A recovery of the operator key changes the instance, but keeps the members.
        let is_own = backup.instance == document.instance || author == BackupAuthor::Member;
        match &other {
            Some(other) if backup.instance == document.instance => {
                return Some(second_writer_problem(repository, other));
            }
            Some(_) => {}
            None if has_newer_own && now.duration_since(backup.started_at).unsigned_abs() > silence => break,
            None if is_own => has_newer_own = true,
            None => other = Some(backup),
        }
    }
    None
}

fn second_writer_problem(repository: &BackupRepository, backup: &BackupSummary) -> Problem {
    let forest = repository.forest();
    let message = format!(
        "another forest named {forest} (instance {}) has written backup {} to {}",
        sanitize::line(&backup.instance),
        backup.id,
        repository.display_path("")
    );
    let effect = "a recovery must choose between the two, and the other's heartbeat can hide an outage";
    let reason = Reason::BackupSecondWriter;
    Problem::new(
        ProblemSubject::Backups,
        reason,
        &message,
        effect,
        Remedy::manual(forest.as_str(), reason.remedy()),
    )
}

/// Returns a warning if the bucket of the new forest of `document` already has backups under its name, or cannot be listed.
pub(crate) async fn existing_backups_warning(document: &ForestDocument) -> Result<Option<String>, CliError> {
    let Some(access) = document.backup_bucket()? else { return Ok(None) };
    let forest = &document.forest;
    let repository = bucket::open(&access, forest)?;
    let path = repository.display_path("");

    // A blocking task of the runtime would delay the exit until the request has used up its retries.
    let (sender, listed) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || drop(sender.send(repository.ids())));
    let unknown =
        |cause: &str| format!("cannot check from this machine whether {path} already has backups: {cause}");
    let Ok(Ok(response)) = tokio::time::timeout(LIST_TIMEOUT, listed).await else {
        return Ok(Some(unknown("the server does not respond")));
    };
    let ids = match response {
        Ok(ids) => ids,
        Err(fault) => return Ok(Some(unknown(&sanitize::line(&fault.message)))),
    };

    let Some(newest) = ids.first() else { return Ok(None) };
    Ok(Some(format!(
        "{path} already has {} of another forest named {forest}, up to {newest}; if that still runs, choose another name; \
         if it is lost, `backup restore` recreates it with its data, whereas this one starts empty",
        pluralize(ids.len(), "backup")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word of `history` is the instance of one backup, oldest first.
    fn overlapping(history: &str, current: Option<&str>) -> String {
        let ids: Vec<_> =
            (0..9).map(|second| BackupId::at(Timestamp::from_second(second).unwrap())).collect();
        let mut periods = InstancePeriods { periods: BTreeMap::new(), current };
        for (instance, id) in history.split(' ').zip(&ids) {
            periods.add(instance, id);
        }
        periods.overlapping().join(" ")
    }

    #[test]
    fn instances_overlap_unless_one_has_ended_before_the_other_began() {
        assert_eq!(overlapping("a a b b", None), "");
        assert_eq!(overlapping("a a b b", Some("b")), "");
        assert_eq!(overlapping("a a b b", Some("a")), "a b");
        assert_eq!(overlapping("a b a", None), "a b");
        assert_eq!(overlapping("a b a b c c", Some("c")), "a b");
    }
}
