//! Reads all backups of a repository in one concurrent pass, for the decisions that depend on more than one of them.
//!
//! The document in any backup may show that a node was revoked or an operator removed, and may be all that is left of the
//! forest. So no backup is judged until all have been read. A manifest can take megabytes, and only its outline is kept.

use forest_basics::fault::Fault;

use super::{
    BackedUpDocument, BackupAuthor, BackupManifest, BackupRepository, BackupStorage, BackupSummary,
    BackupTrust, map_concurrently,
};
use crate::backup_location::BackupId;
use crate::keys::OperatorPublicKey;
use crate::signed_document::DocumentRejection;

/// The backups of a repository at one moment.
#[derive(Debug, Default)]
pub struct BackupCatalog {
    /// The backups that [`BackupRepository::verified`] accepts, newest first.
    pub backups: Vec<BackupOutline>,
    /// All others, newest first.
    pub rejected: Vec<RejectedBackup>,
}

/// A verified backup, without the files that its manifest lists.
#[derive(Debug, Clone)]
pub struct BackupOutline {
    /// The description of the backup as a whole.
    pub summary: BackupSummary,
    /// The standing of the node that has signed it.
    pub author: BackupAuthor,
    /// The streams that it holds.
    pub streams: Vec<StreamOutline>,
    /// Whether its copy of the signed document exists. A manifest that was put back after a deletion has none.
    pub(super) has_document: bool,
}

/// One stream of a [`BackupOutline`].
#[derive(Debug, Clone)]
pub struct StreamOutline {
    /// The qualified name of the stream.
    pub name: String,
    /// Number of messages.
    pub messages: u64,
    /// The stream's last sequence, if it was recorded.
    pub last_seq: Option<u64>,
}

/// A backup that is unreadable, damaged, of an unknown format or not trusted.
#[derive(Debug)]
pub struct RejectedBackup {
    /// The id in the name of its manifest.
    pub id: BackupId,
    /// Why it cannot be used.
    pub cause: Fault,
    /// Set if the backup would be valid for a reader that trusts another operator.
    pub unknown_signer: Option<UnknownBackupSigner>,
}

/// An operator whom the reader does not trust, and the forest for which that operator vouches.
#[derive(Debug)]
pub struct UnknownBackupSigner {
    /// The key that has signed the backup's document.
    pub key: OperatorPublicKey,
    /// The instance of the forest in that document.
    pub instance: String,
}

/// A backup that has been read, but not yet judged by what the others reveal.
struct BackupReading {
    /// The backup as it is for a reader that trusts `required_signer`.
    outline: Result<BackupOutline, Fault>,
    /// The signer of its document, if only that document lists its node.
    required_signer: Option<OperatorPublicKey>,
    /// The identity key of its node.
    node_key: Option<String>,
    /// The identity keys of the revoked nodes in its document, if that is trusted.
    revoked_keys: Vec<String>,
    /// The former operators in its document, if that is trusted.
    former_operators: Vec<OperatorPublicKey>,
}

impl BackupReading {
    fn new(outline: Result<BackupOutline, Fault>) -> Self {
        Self {
            outline,
            required_signer: None,
            node_key: None,
            revoked_keys: Vec::new(),
            former_operators: Vec::new(),
        }
    }

    fn has_storage_failure(&self) -> bool {
        self.outline.as_ref().is_err_and(Fault::is_backup_storage_failure)
    }
}

impl BackupOutline {
    pub(super) fn new(manifest: &BackupManifest, author: BackupAuthor) -> Self {
        let streams = manifest.streams.iter().map(|stream| StreamOutline {
            name: stream.name.clone(),
            messages: stream.messages,
            last_seq: stream.last_seq,
        });
        Self { summary: manifest.backup.clone(), author, streams: streams.collect(), has_document: true }
    }

    /// Returns whether the backup holds the stream with the qualified `name`.
    #[must_use]
    pub fn has_stream(&self, name: &str) -> bool {
        self.streams.iter().any(|stream| stream.name == name)
    }
}

impl<S: BackupStorage + ?Sized> BackupRepository<S> {
    /// Reads the manifest and the document of every backup once, and adds the revoked nodes and the former operators in
    /// those documents to `trust`. It also adds `signer`, even if that is a former operator.
    ///
    /// `inspect` gets each manifest that has a valid signature, on any thread. The backup may still be rejected.
    ///
    /// # Errors
    /// Fails like [`Self::ids`]. A backup that cannot be read is [rejected](BackupCatalog::rejected).
    pub fn read_catalog(
        &self,
        trust: &mut BackupTrust,
        signer: Option<&OperatorPublicKey>,
        inspect: &(dyn Fn(&BackupManifest) + Sync),
    ) -> Result<BackupCatalog, Fault> {
        trust.operators.extend(signer.cloned());
        let ids = self.ids()?;
        let read = |id: &BackupId| self.read_backup(id, trust, inspect);
        let Ok(mut readings) = map_concurrently(&ids, |id| Ok::<_, !>(read(id)));

        // A server may limit the connections of an account, so what it has refused is read again, one at a time.
        for (id, reading) in ids.iter().zip(&mut readings) {
            if reading.has_storage_failure() {
                *reading = read(id);
                if reading.has_storage_failure() {
                    break;
                }
            }
        }

        // A removed operator must not be able to discredit the document that shows the removal before that is read.
        let mut former_operators = Vec::new();
        for reading in &mut readings {
            trust.revoked_keys.extend(reading.revoked_keys.drain(..));
            former_operators.append(&mut reading.former_operators);
        }
        trust.learn_operators(&[], &former_operators);
        trust.operators.extend(signer.cloned());

        let mut catalog = BackupCatalog::default();
        for (id, reading) in ids.into_iter().zip(readings) {
            match (reading.outline, reading.required_signer) {
                (Err(cause), _) => catalog.rejected.push(RejectedBackup { id, cause, unknown_signer: None }),
                (Ok(outline), Some(key)) if !trust.operators.contains(&key) => {
                    let cause = self.untrusted_document(&id, &DocumentRejection::UnknownSigner(key.clone()));
                    let unknown_signer =
                        Some(UnknownBackupSigner { key, instance: outline.summary.instance });
                    catalog.rejected.push(RejectedBackup { id, cause, unknown_signer });
                }
                (Ok(mut outline), _) => {
                    if reading.node_key.is_some_and(|key| trust.revoked_keys.contains(&key)) {
                        outline.author = BackupAuthor::Revoked;
                    }
                    catalog.backups.push(outline);
                }
            }
        }
        Ok(catalog)
    }

    fn read_backup(
        &self,
        id: &BackupId,
        trust: &BackupTrust,
        inspect: &(dyn Fn(&BackupManifest) + Sync),
    ) -> BackupReading {
        let manifest = match self.unverified_manifest(id) {
            Ok(manifest) => manifest,
            Err(cause) => return BackupReading::new(Err(cause)),
        };
        let stored = match self.read_document_signed_by(&manifest, &|_| true) {
            Err(cause) if cause.is_backup_storage_failure() => return BackupReading::new(Err(cause)),
            stored => stored,
        };

        let listed_author = trust.listed_author(&manifest);
        let author = match listed_author {
            Some(author) => Ok(author),
            None => self.author_in_own_document(&manifest, &stored),
        };
        if author.is_ok() {
            inspect(&manifest);
        }

        let has_document = stored.is_ok();
        let outline =
            author.map(|author| BackupOutline { has_document, ..BackupOutline::new(&manifest, author) });
        let mut reading = BackupReading::new(outline);
        reading.node_key = manifest.signature.as_ref().map(|signature| signature.signer().to_owned());

        if let Ok(BackedUpDocument::Trusted(document)) = &stored {
            let signer = document.file().signer();
            if signer.as_ref().is_some_and(|key| trust.operators.contains(key)) {
                reading.revoked_keys.extend(document.content().revoked_identities().map(str::to_owned));
                reading.former_operators.clone_from(&document.content().former_operators);
            }
            if listed_author.is_none() {
                reading.required_signer = signer;
            }
        }
        reading
    }
}
