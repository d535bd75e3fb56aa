//! The daemon's end of the control socket. Each connection has its own task, so no command can delay another one or
//! the reconciler.

use std::io;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_host::aligned_timer::aligned_interval;
use forest_host::atomic_file::device_and_inode;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::operations::{ControlOperation, DaemonHandles};
use super::protocol::{ControlConnection, ControlProgress, ControlRequest, DaemonIdentity, DaemonMessage};
use super::socket;

/// Time after which a client that has sent no request is disconnected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum silence during an operation. It also bounds how long an operation outlives its command.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks that the socket file still exists, and between attempts to create it.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Serves the control socket until the future is dropped, which also cancels all operations. The socket is created
/// again if its file is lost. A failure is logged and retried, because the node works without the socket.
pub async fn serve(daemon: DaemonHandles) -> ! {
    let mut connections = JoinSet::new();
    let mut last_error = None;
    let retries = Poller::without_timeout(SOCKET_CHECK_INTERVAL);
    loop {
        let result = match socket::listen(&daemon.settings).await {
            Ok(listener) => accept_connections(&listener, &daemon, &mut connections).await,
            Err(err) => Err(err),
        };
        let error = result.err().map(|err| err.to_string());
        if let Some(err) = &error {
            if last_error != error {
                let path = socket::path(&daemon.settings);
                tracing::warn!(path = %path.display(), err, "failed to serve the control socket; retrying");
            }
            retries.pause().await;
        }
        last_error = error;
    }
}

/// Accepts connections until the socket's file is deleted or replaced.
async fn accept_connections(
    listener: &UnixListener,
    daemon: &DaemonHandles,
    connections: &mut JoinSet<io::Result<()>>,
) -> io::Result<()> {
    let path = socket::path(&daemon.settings);
    let own_inode = device_and_inode(&path);
    let mut socket_check = aligned_interval(SOCKET_CHECK_INTERVAL);
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                connections.spawn(serve_connection(accepted?.0, daemon.clone()));
            }
            Some(result) = connections.join_next() => {
                if let Ok(Err(err)) = result {
                    tracing::debug!(%err, "a control connection ended early");
                }
            }
            _ = socket_check.tick() => {
                if own_inode.is_none() || device_and_inode(&path) != own_inode {
                    return Ok(());
                }
            }
        }
    }
}

/// Reads one request, performs it, and sends its progress and its result.
async fn serve_connection(stream: UnixStream, daemon: DaemonHandles) -> io::Result<()> {
    let peer = stream.peer_cred()?.uid();
    let mut connection = ControlConnection::new(stream);
    if !socket::is_authorized(peer, rustix::process::geteuid().as_raw()) {
        let fault = socket::access_denied_fault(&daemon.settings);
        return connection.send(&DaemonMessage::Failed(fault.into())).await;
    }

    connection.send(&DaemonMessage::Hello(DaemonIdentity::new(&daemon.settings))).await?;
    let request = match connection.receive(REQUEST_TIMEOUT).await {
        Err(err) if err.kind() == io::ErrorKind::InvalidData => {
            let message = format!("the running agent does not understand the request: {err}");
            let fault = Fault::new(Reason::AgentIncompatible, message);
            return connection.send(&DaemonMessage::Failed(fault.into())).await;
        }
        request => request?,
    };

    let description = match &request {
        // Its content can be a secret, or a plan of several megabytes.
        ControlRequest::Rpc(request) => request.name().to_owned(),
        request => format!("{request:?}"),
    };
    tracing::debug!(request = description, uid = peer, "performing a control request");

    // The channel keeps a command that does not read, such as a suspended one, from blocking its operation.
    let (progress_tx, mut progress_rx) = mpsc::unbounded_channel();
    let operation = async { Ok(ControlOperation::new(daemon, progress_tx).perform(request).await) };
    let send_progress = async {
        while let Some(progress) =
            timeout(HEARTBEAT_INTERVAL, progress_rx.recv()).await.unwrap_or(Some(ControlProgress::Heartbeat))
        {
            connection.send(&DaemonMessage::Progress(progress)).await?;
        }
        io::Result::Ok(())
    };
    let (result, ()) = tokio::try_join!(operation, send_progress)?;

    let message = match result {
        Ok(reply) => DaemonMessage::Reply(reply),
        Err(fault) => DaemonMessage::Failed(fault.into()),
    };
    connection.send(&message).await
}
