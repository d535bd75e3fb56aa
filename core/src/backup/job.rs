//! The protocol between `forest-agent backup job` and its caller, morpheus. It runs over the
//! standard input and output of the command, so it passes through ssh and keeps keys out of arguments.
//!
//! ```text
//!   caller                                  agent
//!          ◄── GREETING ───────────────────       after anything that a login shell prints
//!          ─── BackupJob ─────────────────►
//!          ◄── Progress ───────────────────
//!          ◄── CreateFile, data …, end ────       if the caller holds the repository
//!          ◄── ReadFile ───────────────────       likewise
//!          ─── data …, end or an error ───►
//!          ◄── Finished ───────────────────
//! ```
//!
//! The caller keeps its end open. The agent cancels the job when its input ends, so no job outlives its caller.

use std::io::{self, Read, Write};
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::repository::MAX_MANIFEST_BYTES;
use super::{BackedUpStream, BackupId, BackupIdentity, BackupManifest, BackupSummary};
use crate::id::ForestId;
use crate::output::ReportedError;
use crate::streams::restore::{RestorePlan, RestoreReport, SnapshotVerification, TransferProgress};

/// The line that precedes the agent's first frame. Its number is the version of the protocol.
pub const GREETING: &str = "forest-agent backup job 1\n";
/// The arguments of forest-agent that run a job.
pub const AGENT_ARGS: [&str; 2] = ["backup", "job"];

const MESSAGE_TAG: u8 = b'M';
const DATA_TAG: u8 = b'D';
const END_OF_FILE_TAG: u8 = b'E';

/// The work that the agent is asked to do.
#[derive(Debug, Serialize, Deserialize)]
pub enum BackupJob {
    /// Backs up to the share.
    CreateOnShare {
        /// The streams to back up, or none for all.
        streams: Vec<String>,
        /// Whether unchanged streams are copied too.
        full: bool,
    },
    /// Sends the files of a backup to the caller, who commits it.
    CreateForCaller {
        /// The streams to back up, or none for all.
        streams: Vec<String>,
        /// The id of the backup that the caller has begun.
        id: BackupId,
        /// The snapshots that the caller already has.
        reusable: Vec<BackedUpStream>,
        /// The public keys to which those are encrypted. They are not reused if the node knows of other keys.
        recipients: Vec<String>,
    },
    /// Restores snapshots into the node's forest.
    Restore {
        /// The snapshots to restore.
        snapshots: Vec<UnlockedSnapshot>,
        /// The forest whose repository on the node's share has the files, or `None` if the caller sends them.
        on_share_of: Option<ForestId>,
        /// Whether existing streams may be replaced.
        overwrite: bool,
        /// Whether streams that were already restored from these snapshots stay despite `overwrite`.
        resume: bool,
        /// The streams whose replacement the operator has confirmed, or `None` if the restore is only planned.
        confirmed_replacements: Option<Vec<String>>,
    },
    /// Restores snapshots, which the caller sends, into a temporary server. It needs no node.
    Verify {
        /// The snapshots to verify.
        snapshots: Vec<UnlockedSnapshot>,
        /// The nats-server to run.
        server_binary: PathBuf,
        /// The directory in which the server's store is created.
        scratch_dir: PathBuf,
    },
}

/// A snapshot together with its own key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UnlockedSnapshot {
    /// The entry of the manifest.
    pub stream: BackedUpStream,
    /// The key, which decrypts nothing else.
    pub key: BackupIdentity,
}

/// A message from the agent. Paths are relative to the repository.
#[derive(Debug, Serialize, Deserialize)]
pub enum BackupJobEvent {
    /// Reports how far a stream is.
    Progress(TransferProgress),
    /// Starts a file. One that has not ended yet is abandoned.
    CreateFile(String),
    /// Requests a file. The caller sends a [`ReportedError`] in place of its end if it is unreadable or damaged.
    ReadFile(String),
    /// Ends the job.
    Finished(Result<BackupJobResult, ReportedError>),
}

/// The result of a job that succeeded.
#[derive(Debug, Serialize, Deserialize)]
pub enum BackupJobResult {
    /// The manifest of the new backup.
    Created(Box<BackupManifest>),
    /// The plan of a restore.
    Planned(RestorePlan),
    /// The streams that were restored.
    Restored(RestoreReport),
    /// The result for each verified stream.
    Verified(Vec<SnapshotVerification>),
}

/// The result of a backup that a node has written to the share.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeBackupOutput {
    /// The new backup, or `null` if there is none, for example because no scheduled backup was due.
    pub backup: Option<BackupSummary>,
    /// The reason why the command failed, or `null` if it succeeded.
    pub error: Option<ReportedError>,
}

/// One unit of the protocol: a tag byte, a length of four bytes in big-endian order, and that many bytes.
#[derive(Debug)]
pub enum JobFrame<M> {
    /// A message, encoded as JSON.
    Message(M),
    /// The next bytes of the current file.
    Data(Vec<u8>),
    /// The end of the current file.
    EndOfFile,
}

/// Reads the next frame.
///
/// # Errors
/// Fails with `UnexpectedEof` if the other side has closed its end, and with `InvalidData` if the frame is invalid.
pub fn read_frame<M: DeserializeOwned>(mut input: impl Read) -> io::Result<JobFrame<M>> {
    let mut header = [0; 5];
    input.read_exact(&mut header)?;
    let [tag, length @ ..] = header;
    let length = u32::from_be_bytes(length);
    if u64::from(length) > MAX_MANIFEST_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut payload = vec![0; length as usize];
    input.read_exact(&mut payload)?;
    match tag {
        MESSAGE_TAG => Ok(JobFrame::Message(serde_json::from_slice(&payload)?)),
        DATA_TAG => Ok(JobFrame::Data(payload)),
        END_OF_FILE_TAG => Ok(JobFrame::EndOfFile),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Writes a message.
///
/// # Errors
/// Returns the error of `output`.
pub fn write_message(output: impl Write, message: &impl Serialize) -> io::Result<()> {
    write_frame(output, MESSAGE_TAG, &serde_json::to_vec(message)?)
}

/// Sends a frame with a single `write_all`, so that frames of threads that share the standard output do not interleave.
fn write_frame(mut output: impl Write, tag: u8, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    output.write_all(&[&[tag][..], &length.to_be_bytes(), payload].concat())?;
    output.flush()
}

/// Sends the content of a file as frames. `flush` ends the file.
#[derive(Debug)]
pub struct FileFrameWriter<W>(pub W);

impl<W: Write> Write for FileFrameWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write_frame(&mut self.0, DATA_TAG, bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        write_frame(&mut self.0, END_OF_FILE_TAG, &[])
    }
}
