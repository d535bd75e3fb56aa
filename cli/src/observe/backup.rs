//! Resolves `--from` to a verified backup, and decrypts the keys of its snapshots.

pub(crate) mod instances;
mod latest;
pub(crate) mod location;
pub(crate) mod review;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::Args;
use forest_basics::fault::Fault;
use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::version::{MIN_SUPPORTED_VERSION, NatsVersion};
use forest_core::backup::{
    BackupAuthor, BackupCatalog, BackupIdentity, BackupManifest, BackupRepository, BackupTrust, DataListings,
    VerifiedBackup,
};
use forest_core::backup_location::{BackupId, BucketAccess};
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy};
use forest_core::keys::OperatorPublicKey;
use forest_core::rpc::UnlockedSnapshot;
use forest_core::signed_document::{ForestDocument, StatementAuthor, TrustedDocument};
use forest_core::spec::ForestSpec;
use forest_core::streams::declared::{DeclarationAction, DeclarationPlan};
use forest_core::streams::format_name_list;

use self::instances::{InstancePeriods, ahead_in_previous_instance};
pub(crate) use self::latest::SkippedBackup;
use self::latest::{BackupSelection, find_latest};
use self::location::{BackupLocation, SpecReference, split_spec_reference};
use crate::config::{load_spec, operator_key};
use crate::error::CliError;
use crate::machines::backups::find_backup_share;
use crate::machines::context::CliCommandContext;
use crate::machines::spec_file::is_spec_file;
use crate::sanitize;
use crate::share::registry_client::{RegistryClient, known_operators, revoked_keys};
use crate::ui::table::shorten;

/// The name that selects the newest backup.
pub(crate) const LATEST: &str = "latest";
const MAX_IDENTITY_FILE_BYTES: usize = 64 << 10;
/// Maximum number of manifests that are read for a diagnosis.
pub(crate) const MAX_CHECKED_MANIFESTS: usize = 20;

/// The forest whose backups a command reads, given by its name or by its spec file.
#[derive(Debug, Clone)]
pub struct BackupForestArg {
    pub(crate) id: ForestId,
    /// The operators that the file lists.
    pub(crate) operators: Vec<OperatorPublicKey>,
    /// The content of the file. It is not signed, so it only says where to find the backups, the machines and the
    /// servers' binaries, and who has access to a recreated forest.
    pub(crate) spec: Option<Box<ForestSpec>>,
}

impl BackupForestArg {
    /// Converts `fault`, and names the spec file's variables if `bucket` has refused the credentials in them.
    pub(crate) fn explain_denial(
        &self,
        fault: Fault,
        bucket: Option<&BucketAccess>,
        cx: &CliCommandContext<'_>,
    ) -> CliError {
        let error = CliError::from(fault);
        let variables = self.spec.as_ref().and_then(|spec| spec.backup.as_ref()?.credential_variables());
        let (Some([id_variable, secret_variable]), Some(bucket)) = (variables, bucket) else { return error };

        let secret = cx.env.get(secret_variable).map(Secret::from);
        if error.reason != Reason::BackupDenied
            || secret.as_ref() != Some(&bucket.credentials.secret_access_key)
        {
            return error;
        }
        error.with_next(format!(
            "check the credentials in {id_variable} and {secret_variable}, and their permissions"
        ))
    }
}

impl From<ForestId> for BackupForestArg {
    fn from(id: ForestId) -> Self {
        Self { id, operators: Vec::new(), spec: None }
    }
}

impl FromStr for BackupForestArg {
    type Err = CliError;

    fn from_str(text: &str) -> Result<Self, CliError> {
        if !is_spec_file(text) {
            return text.parse::<ForestId>().map(Self::from).map_err(|err| CliError::usage(err.to_string()));
        }
        let (spec, _) = load_spec(Path::new(text))?;
        Ok(Self { operators: spec.operator_keys(), id: spec.name.clone(), spec: Some(Box::new(spec)) })
    }
}

/// The options of the commands that read the contents of a backup.
#[derive(Debug, Args)]
pub struct BackupContentArgs {
    /// Use only this stream; can be repeated
    #[arg(long, value_name = "STREAM", allow_hyphen_values = true)]
    pub stream: Vec<String>,
    /// Decrypt with the age key in this file instead of your operator key
    #[arg(long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
    /// Another operator to trust
    #[command(flatten)]
    pub signer: BackupSignerArg,
    /// Use the backup even if a revoked node has taken it, and may have forged it; no other option implies this
    #[arg(long)]
    pub accept_revoked: bool,
}

/// The option that names another operator whose backups are trusted.
#[derive(Debug, Args)]
pub struct BackupSignerArg {
    /// Also trust backups whose spec this public operator key has signed (default: you and the forest's operators)
    #[arg(long = "signer", value_name = "KEY")]
    pub key: Option<OperatorPublicKey>,
}

/// A backup that the operator is able to read.
pub(crate) struct OpenedBackup {
    pub(crate) repository: BackupRepository,
    /// The bucket that holds the repository, if one does.
    pub(crate) bucket: Option<BucketAccess>,
    pub(crate) manifest: BackupManifest,
    author: BackupAuthor,
    pub(crate) trust: BackupTrust,
    /// All backups of the repository.
    pub(crate) catalog: BackupCatalog,
    /// The newer backups that `latest` has passed over, newest first.
    pub(crate) skipped: Vec<SkippedBackup>,
    /// The earlier backup with the lost messages of each stream, if `latest` has selected one from after the loss.
    pub(crate) lost: BTreeMap<String, BackupId>,
    /// The backups of the previous instance that go further than the one that `latest` has selected, and in which streams.
    pub(crate) ahead: BTreeMap<BackupId, Vec<String>>,
    /// The operator's long-term keys, which must not be part of a request.
    identities: Vec<BackupIdentity>,
    /// The selected streams.
    pub(crate) snapshots: Vec<UnlockedSnapshot>,
    /// Whether a path or a URL has selected the repository.
    pub(crate) is_explicit: bool,
    /// The name of the backup's forest, or the absolute path of its spec file if `--from` has named that.
    owner: String,
}

impl OpenedBackup {
    /// Opens the backup that `from` names. It belongs to `forest` unless `from` says otherwise.
    pub(crate) fn open(
        forest: &BackupForestArg,
        from: &str,
        content: &BackupContentArgs,
        cx: &CliCommandContext<'_>,
    ) -> Result<Self, CliError> {
        let spec_reference = split_spec_reference(from);
        let (forest, from) = match spec_reference {
            Some(SpecReference { file, backup }) => (&file.parse::<BackupForestArg>()?, backup),
            None => (forest, from),
        };
        let BackupLocation { repository, bucket, id, is_explicit } =
            BackupLocation::resolve(forest, from, cx)?;
        let owner = match spec_reference {
            // An interrupted restore may be resumed in another directory.
            Some(SpecReference { file, .. }) => {
                std::path::absolute(file).unwrap_or_else(|_| file.into()).display().to_string()
            }
            None => repository.forest().to_string(),
        };

        let mut trust = load_trust(&repository, forest, cx)?;
        let catalog = repository
            .read_catalog(&mut trust, content.signer.key.as_ref(), &|_| {})
            .map_err(|fault| forest.explain_denial(fault, bucket.as_ref(), cx))?;
        if trust.operators.is_empty() && !catalog.rejected.is_empty() {
            // Without any key to trust, every backup would look forged.
            load_identities(content.identity.as_deref(), cx)?;
        }

        let is_latest = id.is_none();
        let BackupSelection { id, skipped, mut lost, choices } = match id {
            Some(id) => {
                require_backup(&repository, &id)?;
                BackupSelection::of(id)
            }
            None => find_latest(&repository, &catalog, &trust, &content.stream)?,
        };
        if choices.len() > 1 {
            let command = |id: &BackupId| {
                cx.ui.command_with(&[("--from", reference(&repository, is_explicit, &owner, id))])
            };
            return Err(InstancePeriods::new(&catalog, &trust).choice_error(
                &catalog,
                &choices,
                &content.stream,
                command,
            ));
        }

        let VerifiedBackup { manifest, author } = repository.verified(&id, &trust)?;
        let is_selected = |name: &String| content.stream.is_empty() || content.stream.contains(name);
        lost.retain(|name, _| is_selected(name) && has_stream(&manifest, name));
        let ahead = if is_latest {
            ahead_in_previous_instance(&catalog, &id, &content.stream)
        } else {
            BTreeMap::new()
        };

        if author == BackupAuthor::Revoked && !content.accept_revoked {
            return Err(revoked_error(&manifest));
        }
        if let Some(missing) = content.stream.iter().find(|name| !has_stream(&manifest, name)) {
            let names: BTreeSet<_> = manifest.streams.iter().map(|stream| stream.name.clone()).collect();
            let error = CliError::not_found(Reason::StreamUnknown, missing, &Vec::from_iter(names));
            return Err(error.context(format!("backup {id}")));
        }

        let identities = load_identities(content.identity.as_deref(), cx)?;
        require_matching_key(&manifest, &identities)?;
        let selected = manifest.streams.iter().filter(|stream| is_selected(&stream.name));
        let unlocked = selected.map(|stream| {
            let key = BackupIdentity::of_snapshot(repository.forest(), stream, &identities)?;
            let range_keys = BackupIdentity::of_ranges(repository.forest(), stream, &identities)?;
            Ok(UnlockedSnapshot { stream: stream.clone(), key, range_keys })
        });
        let snapshots = unlocked.collect::<Result<_, Fault>>()?;

        Ok(Self {
            repository,
            bucket,
            manifest,
            author,
            trust,
            catalog,
            skipped,
            lost,
            ahead,
            identities,
            snapshots,
            is_explicit,
            owner,
        })
    }

    /// Returns the value of `--from` that selects backup `id` of this repository, even after newer ones were taken.
    pub(crate) fn reference_to(&self, id: &BackupId) -> String {
        reference(&self.repository, self.is_explicit, &self.owner, id)
    }

    /// Returns the newest older backup that is good, holds `streams`, and needs neither a missing file nor the `damaged`
    /// one. Successive backups share most of their files.
    pub(crate) fn older_without_file(
        &self,
        damaged: Option<&str>,
        streams: &[String],
    ) -> Result<Option<BackupId>, Fault> {
        // A node may reach the repository by another path than this machine does.
        let is_damaged = |path: &str| damaged.is_some_and(|file| Path::new(file).ends_with(path));

        let mut listings = DataListings::default();
        for id in self.repository.ids()?.into_iter().filter(|id| *id < self.manifest.backup.id) {
            if let Some(VerifiedBackup { manifest, author }) =
                self.repository.verified_if_valid(&id, &self.trust)?
                && author != BackupAuthor::Revoked
                && manifest.backup.is_good()
                && manifest.backup.messages > 0
                && streams.iter().all(|name| has_stream(&manifest, name))
                && manifest.files().all(|(path, _)| !is_damaged(&path))
                && self.repository.missing_files(&manifest, &mut listings)?.is_empty()
            {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Fails if `document` has revoked the node that took the backup.
    pub(crate) fn require_not_revoked_in(&self, document: &ForestDocument) -> Result<(), CliError> {
        match self.manifest.signature.as_ref().and_then(|signature| document.claimed_author(signature)) {
            Some(StatementAuthor::Revoked(_)) => Err(revoked_error(&self.manifest)),
            _ => Ok(()),
        }
    }

    /// Names the node that took the backup, unless it is a member.
    pub(crate) fn author_note(&self) -> Option<String> {
        let backup = &self.manifest.backup;
        let standing = match self.author {
            BackupAuthor::Member => return None,
            // Only the current document of the backup's own instance shows that a node has left.
            BackupAuthor::FormerMember => match self.trust.current_instance() {
                Some(instance) if instance == backup.instance => "a former member",
                Some(_) => "a node of another instance of the forest",
                None => "which was a member at that time",
            },
            BackupAuthor::Revoked => "which was revoked and may have forged it",
        };
        Some(format!("the backup was taken by {}, {standing}", backup.node_id))
    }

    /// Unseals the backup's document. Fails with `backup_key` rather than return it without its secrets.
    pub(crate) fn unseal(&self, sealed: TrustedDocument) -> Result<ForestDocument, CliError> {
        let document = self.identities.iter().fold(sealed, |document, key| document.unseal(key));
        if document.content().is_sealed() {
            let id = &self.manifest.backup.id;
            let message =
                format!("the variables, files and server options in backup {id} are sealed to other keys");
            return Err(Fault::new(Reason::BackupKey, message).into());
        }
        Ok(document.content().clone())
    }

    /// Returns the version of the newest nats-server that made one of the selected snapshots.
    pub(crate) fn server_version(&self) -> NatsVersion {
        let versions =
            self.snapshots.iter().filter_map(|snapshot| snapshot.stream.server_version.parse().ok());
        versions.fold(MIN_SUPPORTED_VERSION, NatsVersion::max)
    }
}

/// What the backups have of some streams.
#[derive(Debug, Clone)]
pub(crate) enum StreamBackups {
    /// The newest backup of each stream that has one.
    Known(BTreeMap<String, BackupId>),
    /// The backups cannot be read, so each of the `streams` may have one.
    Unknown { streams: BTreeSet<String>, cause: CliError },
}

/// Searches the backups for the streams of `document` that `plan` would create empty.
pub(crate) fn backups_of_created_streams(
    share: &RegistryClient,
    document: &ForestDocument,
    plan: &DeclarationPlan,
) -> StreamBackups {
    let creations = plan.changes.iter().filter(|change| change.action == DeclarationAction::Create);
    let keys: BTreeSet<_> = creations.map(|change| &change.key).collect();
    let created = document.spec.declared_streams().filter(|declared| keys.contains(&declared.key()));
    let streams: BTreeSet<_> = created.map(|declared| declared.stream_name()).collect();
    if streams.is_empty() {
        return StreamBackups::Known(BTreeMap::new());
    }
    let search = || -> Result<_, CliError> {
        let target = BackupLocation::target(share, &document.forest)?;
        // A built-in share holds no backups.
        if target.bucket.is_none() && share.storage.is_built_in() {
            return Ok(BTreeMap::new());
        }
        Ok(target.repository.newest_holding(streams.clone(), &share.own_copies.backup_trust(document)?)?)
    };
    match search() {
        Ok(found) => StreamBackups::Known(found),
        Err(cause) => StreamBackups::Unknown { streams, cause },
    }
}

fn reference(repository: &BackupRepository, is_explicit: bool, owner: &str, id: &BackupId) -> String {
    if is_explicit { repository.display_path(&id.manifest_path()) } else { format!("{owner}/{id}") }
}

fn revoked_error(manifest: &BackupManifest) -> CliError {
    let id = &manifest.backup.id;
    let node = &manifest.backup.node_id;
    let message = format!("backup {id} may be forged whatever its date, because its node {node} was revoked");
    Fault::new(Reason::BackupRevoked, message).into()
}

/// Collects what this machine knows about the forest of `repository`, which may no longer exist.
/// [`BackupRepository::read_catalog`] must add what the backups reveal.
pub(crate) fn load_trust(
    repository: &BackupRepository,
    given: &BackupForestArg,
    cx: &CliCommandContext<'_>,
) -> Result<BackupTrust, CliError> {
    let forest = repository.forest();
    // A backup in a directory must stay usable without a share.
    let current = find_backup_share(forest, None, cx).and_then(|share| share.documents().read_signed(forest));
    let mut trust = current.as_ref().map(BackupTrust::of).unwrap_or_default();
    trust.operators.extend(operator_key::load(cx.config_path, cx.env)?.map(|key| key.public_key().clone()));
    // The operators of one forest have no say in the backups of another.
    trust.learn_operators(if given.id == *forest { &given.operators } else { &[] }, &[]);
    known_operators::add_to(&mut trust, forest, cx.env)?;
    trust.revoked_keys.extend(revoked_keys::read(cx.env)?);
    Ok(trust)
}

/// Names each earlier backup that has the last copy of streams which no longer existed at the time of backup `id`.
pub(crate) fn describe_missing_streams(catalog: &BackupCatalog, id: &BackupId) -> Vec<String> {
    let Some(backup) = catalog.backups.iter().find(|backup| backup.summary.id == *id) else {
        return Vec::new();
    };
    let mut by_backup = BTreeMap::<_, Vec<_>>::new();
    for (stream, last) in catalog.last_with_missing_streams(backup) {
        by_backup.entry(last).or_default().push(stream);
    }

    let describe = |(last, streams): (BackupId, Vec<String>)| {
        let streams = sanitize::line(&format_name_list(&streams));
        format!(
            "{streams} no longer existed at backup {id}; the last copy is in backup {last}, which stays until you \
             delete it or use the name again"
        )
    };
    shorten(by_backup.into_iter().rev().map(describe))
}

/// Returns the next step of an error after which only the operator can decide how to restore. Each choice has a line.
pub(crate) fn describe_choices(choices: &[String]) -> String {
    match choices {
        [only] => only.clone(),
        _ => format!("choose how to continue:\n  {}", choices.join("\n  ")),
    }
}

fn backup_problem(reason: Reason, message: &str, remedy: Remedy) -> Problem {
    Problem::new(ProblemSubject::Backups, reason, message, Problem::BACKUP_EFFECT, remedy)
}

pub(crate) fn require_backup(repository: &BackupRepository, id: &BackupId) -> Result<(), Fault> {
    if repository.ids()?.contains(id) {
        return Ok(());
    }
    Err(Fault::new(
        Reason::BackupUnknown,
        format!("there is no backup {id} in {}", repository.display_path("")),
    ))
}

fn has_stream(manifest: &BackupManifest, name: &str) -> bool {
    manifest.streams.iter().any(|stream| stream.name == name)
}

/// Returns the age key that corresponds to this machine's operator key.
pub(crate) fn operator_identity(cx: &CliCommandContext<'_>) -> Result<BackupIdentity, CliError> {
    let key = operator_key::load(cx.config_path, cx.env)?;
    let key = key.ok_or_else(|| Fault::new(Reason::BackupKey, "this machine has no operator key"))?;
    Ok(BackupIdentity::of_operator(&key)?)
}

fn load_identities(file: Option<&Path>, cx: &CliCommandContext<'_>) -> Result<Vec<BackupIdentity>, CliError> {
    let Some(path) = file else { return Ok(vec![operator_identity(cx)?]) };
    let text = std::fs::File::open(path)
        .and_then(|file| Secret::read(file, MAX_IDENTITY_FILE_BYTES))
        .map_err(|err| CliError::local_io("read", path, &err))?;
    let lines =
        text.expose().lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let identities = lines.map(str::parse).collect::<Result<_, Fault>>();
    identities.map_err(|err| CliError::new(err.reason, format!("{}: {err}", path.display())))
}

fn require_matching_key(manifest: &BackupManifest, identities: &[BackupIdentity]) -> Result<(), Fault> {
    let own: Vec<_> = identities.iter().map(|identity| identity.recipient().to_string()).collect();
    if own.iter().any(|key| manifest.recipients.contains(key)) {
        return Ok(());
    }
    let message = format!(
        "cannot decrypt backup {}: it is encrypted to {}, and not to your key {}",
        manifest.backup.id,
        manifest.recipients.join(", "),
        own.join(", ")
    );
    Err(Fault::new(Reason::BackupKey, message))
}
