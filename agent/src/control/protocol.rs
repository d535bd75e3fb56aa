//! The messages of the control socket. Each is one line of JSON.
//!
//! During an upgrade, the old `forest-agent upgrade` talks to the new daemon. Both sides therefore ignore unknown
//! fields, and a new field needs a default. A request that changes its meaning needs a new name.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_basics::reason::{Reason, ReceivedReasonCode};
use forest_core::health::HealthReport;
use forest_core::rpc::{self, AgentRequest, AnyAgentRequest, RestartOptions};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use crate::config::AgentSettings;
use crate::host::instance::instance_digest;

/// Timeout for the daemon to exec its successor, which includes a minute for the version check and one for NimsForest's
/// current events. The successor has the same time to start.
pub(super) const RELOAD_TIMEOUT: Duration = Duration::from_secs(150);

/// Maximum size in bytes of a message in either direction: any message of `forest-agent rpc`, and its envelope. The daemon
/// reads nothing from a user who may not control it.
pub(super) const MAX_MESSAGE_BYTES: u64 = rpc::MAX_MESSAGE_BYTES + 1024;

/// An operation that a command asks the daemon to perform. A request may arrive twice, because a command repeats it if
/// the connection is lost before [`ControlProgress::Accepted`]. The result is `()` unless a variant names another.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ControlRequest {
    /// Performs a request of [`rpc`], and returns its output. The daemon refuses those that are the work of
    /// `forest-agent rpc` itself. The other variants exist only on this socket, so morpheus cannot send them.
    Rpc(Box<AnyAgentRequest>),
    /// Returns the health report as soon as it passes, or once it has not improved for `wait`.
    Status { wait: Duration },
    /// Starts a reconcile pass, without waiting for it.
    Reconcile,
    /// Makes the daemon exec the installed binary, and waits for the new daemon.
    Reload,
    /// Waits for the result of a `Reload` that the daemon `process` accepted after it had recorded `earlier_events`
    /// events.
    AwaitReload { process: String, earlier_events: usize },
    /// Takes this node out of its forest, and returns the finished `NodeLeaveRequest`. With `force`, it leaves
    /// even if data is lost.
    Leave { force: bool },
    /// Waits for the result of an accepted `Leave`.
    AwaitLeave { request_id: String },
    /// Keeps this node registered at the end of a leave until the connection is closed. It has no reply.
    DelayRemoval,
    /// Moves the streams and consumers that are only in the memory of `node` to other nodes.
    PrepareRestart { node: String, timeout: Duration },
    /// Continues a request for which an earlier daemon found the node removed, and may have readmitted it already.
    ResumeRejoin(rpc::Rejoin),
    /// Waits until no restart is pending, the engine is healthy and its replicas have caught up. With `must_be_active`,
    /// NimsForest must have been released. Returns the health report.
    AwaitHealthyEngine { timeout: Duration, must_be_active: bool },
    /// Accepts the loss of this node's store, and starts the engine with an empty one. Returns [`EmptyStoreAccepted`].
    AcceptEmptyStore { timeout: Duration },
    /// Records that the operator has seen the lost streams. Until then, `AcceptEmptyStore` lists them again.
    MarkStoreLossReported,
    /// Starts the engine although its disk is full. Returns the health report once the server responds.
    IgnoreFullDisk { timeout: Duration },
    /// Allows the older server `binary` to run on this node's store, if it can read every stream.
    AcceptDowngrade { binary: PathBuf },
    /// Puts the binaries with the given digests into service, and returns the health report.
    FinishUpgrade { engine: Option<Sha256>, standby: Option<Sha256>, restart: RestartOptions },
}

impl ControlRequest {
    /// Returns how long the request may take, or zero if it sets no limit.
    pub(super) fn timeout(&self) -> Duration {
        match self {
            Self::Reload | Self::AwaitReload { .. } => RELOAD_TIMEOUT,
            Self::Status { wait: timeout }
            | Self::AwaitHealthyEngine { timeout, .. }
            | Self::AcceptEmptyStore { timeout }
            | Self::IgnoreFullDisk { timeout }
            | Self::PrepareRestart { timeout, .. } => *timeout,
            Self::FinishUpgrade { restart, .. } => restart.wait,
            Self::Rpc(request) => match **request {
                AnyAgentRequest::CheckGate(rpc::CheckGate { wait })
                | AnyAgentRequest::Promote(rpc::Promote { wait, .. }) => wait,
                AnyAgentRequest::Restart(rpc::Restart(options))
                | AnyAgentRequest::PrepareReboot(rpc::PrepareReboot(options)) => options.wait,
                _ => Duration::ZERO,
            },
            _ => Duration::ZERO,
        }
    }
}

impl<R: AgentRequest> From<R> for ControlRequest {
    fn from(request: R) -> Self {
        Self::Rpc(Box::new(request.into()))
    }
}

/// A message from the daemon to a command.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DaemonMessage {
    /// The first message. A command sends its request only afterwards, so a daemon that was frozen never performs the
    /// request of a command that has given up.
    Hello(DaemonIdentity),
    Progress(ControlProgress),
    /// The last message of an operation that succeeded. The request determines the type of the result.
    Reply(Value),
    /// The last message of an operation that failed or was not understood.
    Failed(ControlFailure),
}

/// A message about an operation that is still running.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ControlProgress {
    /// The request no longer depends on this connection. After reconnecting, the command sends `resume` instead,
    /// which has the same type of result.
    Accepted { resume: ControlRequest },
    /// A line for the operator.
    Note(String),
    /// Shows the command that the daemon is alive. A failure to send it shows the daemon that the command is gone.
    Heartbeat,
}

/// The result of [`ControlRequest::AcceptEmptyStore`].
#[derive(Debug, Serialize, Deserialize)]
pub struct EmptyStoreAccepted {
    pub report: HealthReport,
    /// The streams that had no other replica and are now empty.
    pub lost_streams: Vec<String>,
}

/// The node that a daemon manages.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DaemonIdentity {
    pub forest_id: String,
    pub node_id: String,
    /// Digest that distinguishes installations on one machine. See [`instance_digest`].
    pub instance: String,
}

impl DaemonIdentity {
    pub(super) fn new(settings: &AgentSettings) -> Self {
        Self {
            forest_id: settings.forest.to_string(),
            node_id: settings.node.to_string(),
            instance: instance_digest(&settings.state_dir),
        }
    }
}

/// A [`Fault`] in transit. Its reason code may be one that the command's build does not know.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ControlFailure {
    reason: ReceivedReasonCode,
    message: String,
    remedy: String,
}

impl From<Fault> for ControlFailure {
    fn from(fault: Fault) -> Self {
        Self { reason: fault.reason.into(), remedy: fault.remedy().to_owned(), message: fault.message }
    }
}

impl From<ControlFailure> for Fault {
    fn from(ControlFailure { reason, message, remedy }: ControlFailure) -> Self {
        Self::new(reason.known().unwrap_or(Reason::AgentIncompatible), message).with_remedy(remedy)
    }
}

/// Returns the fault for a message from the daemon that this build cannot interpret.
pub(super) fn incompatible_daemon_fault(cause: impl Display) -> Fault {
    Fault::new(Reason::AgentIncompatible, format!("failed to interpret the agent's response: {cause}"))
}

/// One end of a connection to the control socket.
pub(super) struct ControlConnection(BufReader<UnixStream>);

impl ControlConnection {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.write_all(&line).await
    }

    /// Receives one message of at most [`MAX_MESSAGE_BYTES`].
    ///
    /// # Errors
    /// Fails with [`io::ErrorKind::InvalidData`] if the message is too long or malformed. Any other error means that
    /// the peer is gone or has sent nothing for `timeout`.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self, timeout: Duration) -> io::Result<T> {
        let mut line = Vec::new();
        let mut reader = (&mut self.0).take(MAX_MESSAGE_BYTES);
        tokio::time::timeout(timeout, reader.read_until(b'\n', &mut line)).await.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", timeout.as_secs()))
        })??;
        let invalid = |cause: String| io::Error::new(io::ErrorKind::InvalidData, cause);
        if line.ends_with(b"\n") {
            serde_json::from_slice(&line).map_err(|err| invalid(err.to_string()))
        } else if reader.limit() == 0 {
            Err(invalid(format!("the message is longer than {MAX_MESSAGE_BYTES} bytes")))
        } else {
            Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"))
        }
    }
}
