//! Resolves `--from` to the repository that holds a backup: on the share, in a bucket, or in a directory of this machine.

use std::path::Path;
use std::sync::Arc;

use forest_core::backup::{
    BUCKET_SCHEME, BackupDirectory, BackupId, BackupRepository, BackupStorage, BucketAccess, BucketUrl,
};
use forest_core::fault::Fault;
use forest_core::id::ForestId;
use forest_core::reason::Reason;

use super::LATEST;
use crate::error::CliError;
use crate::machines::backups::find_backup_share;
use crate::machines::context::CliCommandContext;
use crate::share::bucket;
use crate::share::registry_client::RegistryClient;

/// The value of `--from` that selects the share, although the forest's backups now go to a bucket.
const SHARE: &str = "share";

/// The repository that `--from` selects.
pub(crate) struct BackupLocation {
    pub(crate) repository: BackupRepository,
    /// The bucket that holds the repository, if one does.
    pub(crate) bucket: Option<BucketAccess>,
    /// The backup, or `None` for the latest.
    pub(crate) id: Option<BackupId>,
    /// Whether a path or a URL has selected the repository, and not just the name of its forest.
    pub(crate) is_explicit: bool,
}

impl BackupLocation {
    /// Resolves `from`, which refers to the backups of `forest` unless it says otherwise.
    pub(crate) fn resolve(
        forest: &ForestId,
        from: &str,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        if let Some((owner, id)) = parse_reference(forest, from) {
            return Self::of_forest(&owner, id, cx);
        }
        if from.starts_with(BUCKET_SCHEME) {
            return Self::at_url(forest, from, cx);
        }
        let (repository, id) = match from {
            SHARE => (find_backup_share(forest, None, cx)?.backups(forest), None),
            path => open_path(forest, Path::new(path))?,
        };
        Ok(Self { repository, bucket: None, id, is_explicit: from != SHARE })
    }

    /// Like [`Self::resolve`], for a command that works on the backups of `forest` only.
    pub(crate) fn resolve_own(
        forest: &ForestId,
        from: Option<&str>,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let location = Self::resolve(forest, from.unwrap_or(LATEST), cx)?;
        let repository = &location.repository;
        if repository.forest() != forest {
            let message = format!(
                "{} holds the backups of {}, not of {forest}",
                repository.display_path(""),
                repository.forest()
            );
            return Err(CliError::new(Reason::BackupUnknown, message));
        }
        Ok(location)
    }

    /// Returns the place to which the backups of `forest` go.
    ///
    /// # Errors
    /// Fails if that is a bucket, and this machine cannot unseal its credentials.
    pub(crate) fn target(share: &RegistryClient, forest: &ForestId) -> Result<Self, CliError> {
        let bucket = signed_bucket(share, forest)?;
        let repository = match &bucket {
            Some(bucket) => bucket::open(bucket, forest)?.into(),
            None => share.backups(forest),
        };
        Ok(Self { repository, bucket, id: None, is_explicit: false })
    }

    /// Looks in the forest's target, and on the share for a backup from before the forest had a bucket.
    fn of_forest(
        forest: &ForestId,
        id: Option<BackupId>,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let share = find_backup_share(forest, id.as_ref(), cx)?;
        let on_share = share.backups(forest);
        let shared_ids = on_share.ids().unwrap_or_default();
        if id.as_ref().is_none_or(|id| !shared_ids.contains(id)) {
            let target = Self::target(&share, forest)?;
            if id.is_some() || shared_ids.is_empty() || !target.repository.ids()?.is_empty() {
                return Ok(Self { id, ..target });
            }
        }
        Ok(Self { repository: on_share, bucket: None, id, is_explicit: false })
    }

    /// Opens the URL of a manifest, of a repository, or of the place that holds the repository of `forest`.
    fn at_url(forest: &ForestId, text: &str, cx: &CliCommandContext<'_>) -> Result<Self, CliError> {
        let mut url = parse_url(text)?;
        let id = url.prefix.last().and_then(|name| name.strip_suffix(".json")?.parse::<BackupId>().ok());
        url.prefix.pop_if(|_| id.is_some());
        let mut access = bucket::operator_access(url, own_bucket(forest, cx), cx.env)?;
        let mut repository = bucket::open(&access, forest)?;
        if let Some(owner) = access.url.prefix.last().and_then(|name| name.parse::<ForestId>().ok())
            && (id.is_some() || repository.ids()?.is_empty())
        {
            let mut parent = access.clone();
            parent.url.prefix.pop();
            let named = bucket::open(&parent, &owner)?;
            // Credentials may be limited to the prefix that was named.
            if id.is_some() || named.ids().is_ok_and(|ids| !ids.is_empty()) {
                (access, repository) = (parent, named);
            }
        }
        Ok(Self { repository: repository.into(), bucket: Some(access), id, is_explicit: true })
    }
}

/// Parses the URL of a bucket on the command line.
pub(crate) fn parse_url(text: &str) -> Result<BucketUrl, CliError> {
    text.parse().map_err(|err| CliError::usage(format!("the place of the backups is {err}")))
}

/// Returns the bucket of `forest`, as far as this machine still knows it.
pub(crate) fn own_bucket(forest: &ForestId, cx: &CliCommandContext<'_>) -> Option<BucketAccess> {
    signed_bucket(&find_backup_share(forest, None, cx).ok()?, forest).ok()?
}

fn signed_bucket(share: &RegistryClient, forest: &ForestId) -> Result<Option<BucketAccess>, Fault> {
    // Any client of the share can make up an open forest.
    let document = share.read_signed(forest).ok().filter(|document| document.open_key.is_none());
    document.map_or(Ok(None), |document| document.backup_bucket())
}

/// Parses `ID`, `latest`, `FOREST/ID` or `FOREST/latest`.
fn parse_reference(forest: &ForestId, text: &str) -> Option<(ForestId, Option<BackupId>)> {
    let (owner, name) = text.split_once('/').unwrap_or((forest.as_str(), text));
    let id = if name == LATEST { None } else { Some(name.parse().ok()?) };
    Some((owner.parse().ok()?, id))
}

/// Opens a manifest, a repository, or the directory of `--to`. Of the latter it takes the repository of `forest`, or else
/// the only one.
fn open_path(forest: &ForestId, given: &Path) -> Result<(BackupRepository, Option<BackupId>), CliError> {
    let unknown = || {
        let message =
            format!("{} is neither the id of a backup nor a path with backups of {forest}", given.display());
        CliError::from(Fault::new(Reason::BackupUnknown, message))
    };
    let path = given.canonicalize().map_err(|_| unknown())?;
    if path.is_file() {
        let id = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()).ok_or_else(unknown)?;
        return Ok((path.parent().and_then(repository_at).ok_or_else(unknown)?, Some(id)));
    }
    if let Some(repository) = repository_at(&path.join(forest.as_str())).or_else(|| repository_at(&path)) {
        return Ok((repository, None));
    }
    let entries = path.read_dir().map_err(|err| CliError::local_io("list", &path, &err))?;
    let mut repositories = entries.flatten().filter_map(|entry| repository_at(&entry.path()));
    match (repositories.next(), repositories.next()) {
        (Some(only), None) => Ok((only, None)),
        _ => Err(unknown()),
    }
}

/// Returns the repository at `path`, which is named after its forest, if it has a backup.
fn repository_at(path: &Path) -> Option<BackupRepository> {
    let forest: ForestId = path.file_name()?.to_str()?.parse().ok()?;
    let storage: Arc<dyn BackupStorage> = Arc::new(BackupDirectory::at(path.parent()?).ok()?);
    let repository = BackupRepository::in_directory(storage, &forest);
    repository.ids().is_ok_and(|ids| !ids.is_empty()).then_some(repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_reference_names_a_forest_only_if_it_ends_in_an_id_or_latest() {
        let parse = |text| {
            let reference = parse_reference(&"grove".parse().unwrap(), text);
            reference.map(|(forest, id)| (forest.to_string(), id.is_some()))
        };
        assert_eq!(parse("latest"), Some(("grove".to_owned(), false)));
        assert_eq!(parse("elm/20261227-071728-123"), Some(("elm".to_owned(), true)));
        for path in ["./latest", "/latest", "backups", "elm/20261227-071728-123.json", "a/elm/latest"] {
            assert_eq!(parse(path), None, "{path}");
        }
    }
}
