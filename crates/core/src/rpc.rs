//! The one way in which morpheus commands a node: the standard input and output of `forest-agent rpc`. The protocol
//! therefore passes through ssh, and keeps secrets out of arguments.
//!
//! ```text
//!   morpheus                               forest-agent rpc
//!          ◄── GREETING ───────────────────     after anything that a login shell prints
//!          ─── {"leave/1": {…}} ──────────►
//!          ◄── note, warning, transfer ────
//!          ◄── create_file, data …, end ───     a backup whose repository morpheus holds
//!          ◄── read_file ──────────────────     a restore from such a repository
//!          ─── data …, end or error ──────►
//!          ◄── result or error ────────────
//! ```
//!
//! Each message is one line of JSON. morpheus keeps its end open until the last one. If the input ends earlier, the agent
//! cancels a rebalance, a backup, a restore or a change of streams, and completes any other request.
//!
//! Each request has its own version, which is part of its name. Both sides ignore unknown fields, so a request gets a
//! new version if a field changes its meaning or must not be ignored. The agent refuses a name that it does not know.
//!
//! The requests of `morpheus upgrade` must never change, so that it can always end a mismatch of versions.

mod requests;
mod share;

use std::io::{self, BufRead, Write};

use forest_basics::error::ReportedError;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::backup::{BackupManifest, StoragePermissions};
use crate::health::HealthReport;
use crate::keys::NodePublicKey;
use crate::output::{
    CheckStateOutput, ClientListOutput, InstallOutput, JobReplayOutput, LeaveOutput, PinOutput,
    PromoteOutput, QueueOutput, RejoinOutput, RemountOutput, SelfReportOutput, StreamReadOutput,
    UninstallOutput,
};
use crate::signed_document::{SignedDocumentVersion, SignedForestDocument};
use crate::spec::ForestSpec;
use crate::spec::server_config::CheckOptionsOutput;
use crate::streams::declared::{DeclarationPlan, DeclarationRefusal};
use crate::streams::restore::{RestorePlan, RestoreReport, SnapshotVerification, TransferProgress};
use crate::streams::sequence_gap::SequenceGap;
use crate::streams::verification::VerificationReport;
use crate::streams::{BalancePlan, StreamInventory};

pub use requests::*;
pub use share::*;

/// The subcommand of forest-agent that serves one request.
pub const SUBCOMMAND: &str = "rpc";
/// The text that precedes the agent's first message.
pub const GREETING: &str = "forest-agent rpc ready\n";
/// Maximum size in bytes of a line, and of the data that follows one. Inventories, plans and manifests take up to about
/// 1 kB for each stream and consumer, so no other part of their way may have a lower limit.
pub const MAX_MESSAGE_BYTES: u64 = 32 << 20;
/// The advice for a request or a result that the other side does not understand.
pub const MISMATCH_REMEDY: &str =
    "install the forest-agent of this morpheus's release with `morpheus upgrade FOREST --agent-binary FILE`";
/// The advice for a request or a result that exceeds [`MAX_MESSAGE_BYTES`].
pub const OVERSIZED_REMEDY: &str = "select fewer streams if the command has --stream, or delete the streams and consumers that are not needed";

/// Something that morpheus can ask of a node.
pub trait AgentRequest: Into<AnyAgentRequest> {
    /// The result of the request if it succeeds.
    type Output: Serialize + DeserializeOwned;
}

macro_rules! agent_requests {
    ($($name:literal: $request:ident -> $output:ty,)*) => {
        /// A request as it is sent: an object whose only key is the request's name and version.
        #[derive(Debug, Serialize, Deserialize)]
        #[expect(clippy::large_enum_variant, reason = "a process handles only one request at a time")]
        pub enum AnyAgentRequest {
            $(
                #[doc = concat!("See [`", stringify!($request), "`].")]
                #[serde(rename = $name)]
                $request($request),
            )*
        }

        impl AnyAgentRequest {
            /// Returns the name and version, such as `leave/1`.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$request(_) => $name,)*
                }
            }
        }

        $(
            impl AgentRequest for $request {
                type Output = $output;
            }

            impl From<$request> for AnyAgentRequest {
                fn from(request: $request) -> Self {
                    Self::$request(request)
                }
            }
        )*
    };
}

agent_requests! {
    // `morpheus upgrade` is the way out of a version mismatch, so its requests must stay the same in every release.
    "upgrade/1": Upgrade -> (),
    "check_state/1": CheckState -> CheckStateOutput,
    "list_streams/1": ListStreams -> StreamInventory,
    "export_document/1": ExportDocument -> Option<SignedForestDocument>,
    "open_gate/1": OpenGate -> (),
    "check_gate/1": CheckGate -> (),
    "open_share/1": OpenShare -> (),
    "move_share/1": MoveShare -> (),
    // A teardown must not need an upgrade first.
    "uninstall/1": Uninstall -> UninstallOutput,

    "install/1": Install -> InstallOutput,
    "pin/1": Pin -> PinOutput,
    "show_key/1": ShowKey -> NodePublicKey,
    "deliver_document/1": DeliverDocument -> SignedDocumentVersion,
    "export_secrets/1": ExportSecrets -> ExportedSecrets,
    "remount/1": Remount -> RemountOutput,
    "check_options/1": CheckOptions -> CheckOptionsOutput,
    "restart/1": Restart -> HealthReport,
    "prepare_reboot/1": PrepareReboot -> (),
    "reboot/1": Reboot -> (),
    "test_notifications/1": TestNotifications -> Vec<String>,
    "promote/1": Promote -> PromoteOutput,
    "queue_events/1": QueueEvents -> QueueOutput,
    "leave/1": Leave -> LeaveOutput,
    "forget/1": Forget -> (),
    "rejoin/1": Rejoin -> RejoinOutput,
    "self_report/1": SelfReport -> SelfReportOutput,
    "list_clients/1": ListClients -> ClientListOutput,
    "rebalance/1": Rebalance -> BalancePlan,
    "verify_streams/1": VerifyStreams -> VerificationReport,
    "read_stream/1": ReadStream -> StreamReadOutput,
    "replay_jobs/1": ReplayJobs -> JobReplayOutput,
    "close_sequence_gap/1": CloseSequenceGap -> Option<SequenceGap>,
    "plan_declarations/2": PlanDeclarations -> DeclarationPlan,
    "apply_declarations/2": ApplyDeclarations -> Vec<DeclarationRefusal>,
    "await_declared_streams/1": AwaitDeclaredStreams -> (),
    "export_declarations/1": ExportDeclarations -> ForestSpec,
    "check_bucket/1": CheckBucket -> Option<StoragePermissions>,
    "back_up/2": BackUp -> BackupManifest,
    "back_up_to_caller/2": BackUpToCaller -> BackupManifest,
    "plan_restore/3": PlanRestore -> RestorePlan,
    "restore/3": Restore -> RestoreReport,
    "verify_snapshots/2": VerifySnapshots -> Vec<SnapshotVerification>,
}

/// A line that follows the request. `T` is the request's output. Paths are relative to a backup repository.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RpcMessage<T = ()> {
    /// Says what the agent is doing now.
    Note(String),
    /// Reports something that the operator must see even if the request succeeds.
    Warning(String),
    /// Reports how far the transfer of a stream is.
    Transfer(TransferProgress),
    /// Starts a file. One that has not ended yet is abandoned.
    CreateFile(String),
    /// Requests a file.
    ReadFile(String),
    /// Announces this many bytes of the current file, which follow the line without any encoding.
    Data(u32),
    /// Ends the current file.
    EndOfFile,
    /// Ends a request that has succeeded.
    Result(T),
    /// Ends a request that has failed. From morpheus, it ends a file that is unreadable or damaged.
    Error(ReportedError),
}

impl RpcMessage<IgnoredAny> {
    /// Parses a line, except for the content of a result.
    ///
    /// # Errors
    /// Fails if the line is malformed or cut off, or announces more than [`MAX_MESSAGE_BYTES`] of data.
    pub fn parse(line: &[u8]) -> io::Result<Self> {
        match serde_json::from_slice(line)? {
            Self::Data(length) if u64::from(length) > MAX_MESSAGE_BYTES => {
                Err(io::ErrorKind::InvalidData.into())
            }
            message => Ok(message),
        }
    }
}

/// Reads a line, which is cut off after [`MAX_MESSAGE_BYTES`], and is empty at the end of the input.
///
/// # Errors
/// Returns the error of `input`.
pub fn read_line(input: impl BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    input.take(MAX_MESSAGE_BYTES).read_until(b'\n', &mut line)?;
    Ok(line)
}

/// Returns whether `line` is the start of a message that exceeds [`MAX_MESSAGE_BYTES`].
#[must_use]
pub fn is_oversized(line: &[u8]) -> bool {
    line.len() as u64 >= MAX_MESSAGE_BYTES && !line.ends_with(b"\n")
}

/// Writes a request or a message as one line.
///
/// # Errors
/// Returns the error of `output`.
pub fn write_line(output: impl Write, message: &impl Serialize) -> io::Result<()> {
    write_line_and_data(output, &serde_json::to_vec(message)?, &[])
}

/// Uses a single `write_all`, so that the messages of threads that share the standard output do not interleave.
fn write_line_and_data(mut output: impl Write, line: &[u8], data: &[u8]) -> io::Result<()> {
    output.write_all(&[line, b"\n", data].concat())?;
    output.flush()
}

/// Sends the content of a file as messages. `flush` ends the file.
#[derive(Debug)]
pub struct RpcFileWriter<W>(pub W);

impl<W: Write> Write for RpcFileWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let message: RpcMessage = RpcMessage::Data(u32::try_from(bytes.len()).map_err(io::Error::other)?);
        write_line_and_data(&mut self.0, &serde_json::to_vec(&message)?, bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        write_line(&mut self.0, &RpcMessage::<()>::EndOfFile)
    }
}
