//! Resolves `--from` to the repository that holds a backup: on the share, in a bucket, or in a directory of this machine.

use std::path::Path;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_core::backup::{BackupDirectory, BackupRepository, BackupStorage};
use forest_core::backup_location::{BUCKET_SCHEME, BackupId, BucketAccess, BucketCredentials, BucketUrl};

use super::{BackupForestArg, LATEST};
use crate::error::CliError;
use crate::machines::backups::find_backup_share;
use crate::machines::context::CliCommandContext;
use crate::machines::spec_file::is_spec_file;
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
    /// Resolves `from`, which refers to the backups of the `given` forest unless it says otherwise.
    pub(crate) fn resolve(
        given: &BackupForestArg,
        from: &str,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let forest = &given.id;
        if let Some(ForestReference { owner, id }) = parse_reference(forest, from) {
            if owner == *forest {
                return Self::of_forest(given, id, cx);
            }
            return Self::of_forest(&owner.into(), id, cx);
        }
        if from.starts_with(BUCKET_SCHEME) {
            return Self::at_url(given, from, cx);
        }
        if from != SHARE {
            return open_path(forest, Path::new(from));
        }

        let repository = find_backup_share(forest, None, cx)?.storage.backups(forest);
        Ok(Self { repository, bucket: None, id: None, is_explicit: false })
    }

    /// Like [`Self::resolve`], for a command that works on the backups of the `given` forest only.
    pub(crate) fn resolve_own(
        given: &BackupForestArg,
        from: Option<&str>,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let forest = &given.id;
        let location = Self::resolve(given, from.unwrap_or(LATEST), cx)?;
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
        match signed_bucket(share, forest)? {
            Some(bucket) => Self::in_bucket(bucket, forest),
            None => Ok(Self {
                repository: share.storage.backups(forest),
                bucket: None,
                id: None,
                is_explicit: false,
            }),
        }
    }

    fn in_bucket(bucket: BucketAccess, forest: &ForestId) -> Result<Self, CliError> {
        let repository = bucket::open(&bucket, forest)?.into();
        Ok(Self { repository, bucket: Some(bucket), id: None, is_explicit: false })
    }

    /// Looks in the bucket of the spec file or else in the forest's target, and on the share for a backup from before the
    /// forest had a bucket.
    fn of_forest(
        given: &BackupForestArg,
        id: Option<BackupId>,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let forest = &given.id;
        let share = match find_backup_share(forest, id.as_ref(), cx) {
            Ok(share) => share,
            Err(error) => {
                let bucket = spec_file_bucket(given, cx)?.ok_or(error)?;
                return Ok(Self { id, ..Self::in_bucket(bucket, forest)? });
            }
        };

        let on_share = share.storage.backups(forest);
        let shared_ids = on_share.ids().unwrap_or_default();
        if id.as_ref().is_none_or(|id| !shared_ids.contains(id)) {
            let target = match spec_file_bucket(given, cx)? {
                Some(bucket) => Self::in_bucket(bucket, forest)?,
                None => Self::target(&share, forest)?,
            };
            let explain = |fault| given.explain_denial(fault, target.bucket.as_ref(), cx);
            if id.is_some() || shared_ids.is_empty() || !target.repository.ids().map_err(explain)?.is_empty()
            {
                return Ok(Self { id, ..target });
            }
        }
        Ok(Self { repository: on_share, bucket: None, id, is_explicit: false })
    }

    /// Opens the URL of a manifest, of a repository, or of the place that holds the repository of the `given` forest.
    fn at_url(given: &BackupForestArg, text: &str, cx: &CliCommandContext<'_>) -> Result<Self, CliError> {
        let mut url = parse_url(text)?;
        let id = url.prefix.last().and_then(|name| name.strip_suffix(".json")?.parse::<BackupId>().ok());
        if id.is_some() {
            url.prefix.pop();
        }

        // The operator's own credentials may stand in for the file's variables.
        let forest = &given.id;
        let known = spec_file_bucket(given, cx).unwrap_or_default().or_else(|| own_bucket(forest, cx));
        let mut access = bucket::operator_access(url, known, cx.env)?;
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

/// Returns the bucket of the `given` spec file, or `None` if there is no such file or it names no bucket.
///
/// # Errors
/// Fails with `usage` if its variables are not set, unless the forest's signed document has the same bucket.
fn spec_file_bucket(
    given: &BackupForestArg,
    cx: &CliCommandContext<'_>,
) -> Result<Option<BucketAccess>, CliError> {
    let Some(backup) = given.spec.as_ref().and_then(|spec| spec.backup.as_ref()) else { return Ok(None) };
    let (Some(to), Some([id_variable, secret_variable])) = (&backup.to, backup.credential_variables()) else {
        return Ok(None);
    };
    let url = parse_url(to)?;

    // The file chooses both the endpoint and the variables, so it must not name morpheus's own credentials. The secret
    // is not sent, and may be the same as the operator's.
    let guard = cx.upload_guard();
    guard.check_variable(secret_variable, "")?;
    if let (Some(access_key_id), Some(secret)) =
        (guard.read_variable(id_variable)?, cx.env.get(secret_variable))
    {
        return Ok(Some(BucketAccess {
            url,
            endpoint: backup.endpoint.clone(),
            region: backup.region.clone(),
            credentials: BucketCredentials {
                access_key_id,
                secret_access_key: secret.into(),
                session_token: None,
            },
        }));
    }

    match own_bucket(&given.id, cx) {
        Some(own) if own.url == url && own.endpoint == backup.endpoint => Ok(Some(own)),
        _ => {
            let message = format!(
                "the credentials for {url} are in {id_variable} and {secret_variable}, which must both be set"
            );
            let next = format!("run `export {id_variable}=… {secret_variable}=…` first");
            Err(CliError::usage(message).with_next(next))
        }
    }
}

fn signed_bucket(share: &RegistryClient, forest: &ForestId) -> Result<Option<BucketAccess>, Fault> {
    // Any client of the share can make up an open forest.
    let document = share.documents().read_signed(forest).ok().filter(|document| document.open_key.is_none());
    document.map_or(Ok(None), |document| document.backup_bucket())
}

/// A backup that is named by the spec file of its forest.
#[derive(Clone, Copy)]
pub(super) struct SpecReference<'a> {
    pub(super) file: &'a str,
    /// An id, or `latest`.
    pub(super) backup: &'a str,
}

/// Splits `FILE/ID` or `FILE/latest` into the path of a spec file and the backup. `FILE` alone means the latest.
pub(super) fn split_spec_reference(text: &str) -> Option<SpecReference<'_>> {
    if text.starts_with(BUCKET_SCHEME) {
        return None;
    }
    if is_spec_file(text) {
        return Some(SpecReference { file: text, backup: LATEST });
    }

    let (file, name) = text.rsplit_once('/')?;
    let is_backup = name == LATEST || name.parse::<BackupId>().is_ok();
    if is_spec_file(file) && is_backup { Some(SpecReference { file, backup: name }) } else { None }
}

/// A backup that is named by its forest.
struct ForestReference {
    owner: ForestId,
    /// `None` selects the latest backup.
    id: Option<BackupId>,
}

/// Parses `ID`, `latest`, `FOREST/ID` or `FOREST/latest`.
fn parse_reference(forest: &ForestId, text: &str) -> Option<ForestReference> {
    let (owner, name) = text.split_once('/').unwrap_or((forest.as_str(), text));
    let id = if name == LATEST { None } else { Some(name.parse().ok()?) };
    Some(ForestReference { owner: owner.parse().ok()?, id })
}

/// Opens a manifest, a repository, or the directory of `--to`. Of the latter it takes the repository of `forest`, or else
/// the only one.
fn open_path(forest: &ForestId, given: &Path) -> Result<BackupLocation, CliError> {
    let unknown = || {
        let message =
            format!("{} is neither the id of a backup nor a path with backups of {forest}", given.display());
        CliError::from(Fault::new(Reason::BackupUnknown, message))
    };
    let location = |repository, id| BackupLocation { repository, bucket: None, id, is_explicit: true };

    let path = given.canonicalize().map_err(|_| unknown())?;
    if path.is_file() {
        let id = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()).ok_or_else(unknown)?;
        return Ok(location(path.parent().and_then(repository_at).ok_or_else(unknown)?, Some(id)));
    }

    if let Some(repository) = repository_at(&path.join(forest.as_str())).or_else(|| repository_at(&path)) {
        return Ok(location(repository, None));
    }

    let entries = path.read_dir().map_err(|err| CliError::local_io("list", &path, &err))?;
    let mut repositories = entries.flatten().filter_map(|entry| repository_at(&entry.path()));
    match (repositories.next(), repositories.next()) {
        (Some(only), None) => Ok(location(only, None)),
        _ => Err(unknown()),
    }
}

/// Returns the repository at `path`, which is named after its forest, if it has a backup.
fn repository_at(path: &Path) -> Option<BackupRepository> {
    let forest: ForestId = path.file_name()?.to_str()?.parse().ok()?;
    let storage: Arc<dyn BackupStorage> = Arc::new(BackupDirectory::at(path.parent()?).ok()?);
    let repository = BackupRepository::in_directory(storage, &forest);
    if repository.ids().ok()?.is_empty() {
        return None;
    }
    Some(repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_reference_names_a_forest_only_if_it_ends_in_an_id_or_latest() {
        let parse = |text| {
            let reference = parse_reference(&"grove".parse().unwrap(), text);
            reference.map(|ForestReference { owner, id }| (owner.to_string(), id.is_some()))
        };
        assert_eq!(parse("latest"), Some(("grove".to_owned(), false)));
        assert_eq!(parse("elm/20261227-071728-123"), Some(("elm".to_owned(), true)));
        for path in ["./latest", "/latest", "backups", "elm/20261227-071728-123.json", "a/elm/latest"] {
            assert_eq!(parse(path), None, "{path}");
        }
    }
}
