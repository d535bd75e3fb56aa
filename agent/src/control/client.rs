//! A command's end of the control socket. All waiting for the daemon, and all reconnecting, is here.

use std::io;
use std::path::Path;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::diagnosis::suggested_command::fill_placeholder;
use forest_shared_file::SingleInstanceLock;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::protocol::{
    ControlConnection, ControlProgress, ControlRequest, DaemonIdentity, DaemonMessage,
    incompatible_daemon_fault,
};
use super::socket;
use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;

/// Maximum wait for a running daemon to respond. It may be executing a newer binary, or its machine may be busy.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum wait for the next daemon after the connection was lost, unless the request's own timeout is longer.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of connections for one request, so that a command gives up on a daemon that keeps crashing.
const MAX_CONNECTIONS: u32 = 10;
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The unit that `forest-agent install` writes, and its `RuntimeDirectory`. A local forest's nodes use neither.
const SERVICE_UNIT_PATH: &str = "/etc/systemd/system/forest-agent.service";
const SERVICE_RUNTIME_DIR: &str = "/run/forest-agent";

/// Sends `request` to the daemon of `settings`, and passes each progress note to `on_note`. If the connection is
/// lost, the operation is resumed on the next daemon, where its timeout starts again. `T` is the type of the
/// result that the request documents.
///
/// # Errors
/// Returns the operation's fault. Fails with `no_agent` if no daemon responds, `other_agent` if it manages another
/// node, `state_dir` if this user may not control it, and `agent_incompatible` if it speaks another protocol.
pub async fn send_request<T: DeserializeOwned>(
    settings: &AgentSettings,
    mut request: ControlRequest,
    on_note: impl Fn(&str),
) -> Result<T, Fault> {
    // `status --wait` is run right after the daemon has been launched, and an upgrade may have restarted it.
    let mut startup_timeout = match request {
        ControlRequest::Status { wait } => wait,
        ControlRequest::FinishUpgrade { .. } => RECONNECT_TIMEOUT,
        _ => Duration::ZERO,
    };
    for _ in 0..MAX_CONNECTIONS {
        let connection = connect(settings, startup_timeout).await?;
        match follow_operation(connection, &mut request, &on_note).await {
            Ok(OperationEnd::Succeeded(reply)) => {
                return T::deserialize(&reply).map_err(incompatible_daemon_fault);
            }
            Ok(OperationEnd::Failed(fault)) => return Err(fault),
            Err(err) if err.kind() == io::ErrorKind::InvalidData => {
                return Err(incompatible_daemon_fault(err));
            }
            Err(_) => startup_timeout = request.timeout().max(RECONNECT_TIMEOUT),
        }
    }
    Err(no_agent_fault(settings, &io::Error::other(format!("lost the connection {MAX_CONNECTIONS} times"))))
}

/// The daemon's last message about an operation.
enum OperationEnd {
    Succeeded(Value),
    Failed(Fault),
}

/// Sends `request` and waits for its result. Once the daemon has accepted it, `request` is replaced with the request
/// that resumes the operation.
async fn follow_operation(
    mut connection: ControlConnection,
    request: &mut ControlRequest,
    on_note: impl Fn(&str),
) -> io::Result<OperationEnd> {
    connection.send(request).await?;
    loop {
        match connection.receive(RESPONSE_TIMEOUT).await? {
            DaemonMessage::Progress(ControlProgress::Accepted { resume }) => *request = resume,
            DaemonMessage::Progress(ControlProgress::Note(note)) => on_note(&note),
            DaemonMessage::Progress(ControlProgress::Heartbeat) | DaemonMessage::Hello(_) => {}
            DaemonMessage::Reply(reply) => return Ok(OperationEnd::Succeeded(reply)),
            DaemonMessage::Failed(failure) => return Ok(OperationEnd::Failed(failure.into())),
        }
    }
}

/// Connects to the daemon. Waits up to `startup_timeout` for one to start, and for a while if one holds the instance
/// lock but does not listen yet.
async fn connect(settings: &AgentSettings, startup_timeout: Duration) -> Result<ControlConnection, Fault> {
    let poller = Poller::without_timeout(CONNECT_RETRY_INTERVAL);
    let is_daemon_expected = || {
        poller.elapsed() < startup_timeout
            || poller.elapsed() < RESPONSE_TIMEOUT
                && SingleInstanceLock::holder(&StateFileKind::InstanceLock.path(settings)).is_some()
    };
    loop {
        let err = match receive_greeting(settings).await {
            Ok((connection, greeting)) => return check_greeting(settings, greeting).map(|()| connection),
            Err(err) => err,
        };
        match err.kind() {
            io::ErrorKind::PermissionDenied => return Err(socket::access_denied_fault(settings)),
            io::ErrorKind::InvalidData => return Err(incompatible_daemon_fault(err)),
            _ if is_daemon_expected() => _ = poller.pause().await,
            _ => return Err(no_agent_fault(settings, &err)),
        }
    }
}

async fn receive_greeting(settings: &AgentSettings) -> io::Result<(ControlConnection, DaemonMessage)> {
    let mut connection = ControlConnection::new(socket::connect(settings).await?);
    let greeting = connection.receive(RESPONSE_TIMEOUT).await?;
    Ok((connection, greeting))
}

/// Checks that the daemon admits this user and belongs to the installation that `settings` describe.
fn check_greeting(settings: &AgentSettings, greeting: DaemonMessage) -> Result<(), Fault> {
    match greeting {
        DaemonMessage::Hello(daemon) if daemon.instance == DaemonIdentity::new(settings).instance => Ok(()),
        DaemonMessage::Hello(DaemonIdentity { forest_id, node_id, instance }) => {
            let message = format!(
                "a different agent is listening at {}: {node_id} of forest {forest_id} (instance {instance})",
                socket::path(settings).display()
            );
            Err(Fault::new(Reason::OtherAgent, message))
        }
        DaemonMessage::Failed(failure) => Err(failure.into()),
        _ => Err(incompatible_daemon_fault("it does not start with a greeting")),
    }
}

fn no_agent_fault(settings: &AgentSettings, cause: &io::Error) -> Fault {
    let message = format!("failed to reach the agent at {}: {cause}", socket::path(settings).display());
    let is_systemd_service =
        settings.runtime_dir == Path::new(SERVICE_RUNTIME_DIR) && Path::new(SERVICE_UNIT_PATH).exists();
    let remedy = if is_systemd_service {
        "check `systemctl status forest-agent`, and run `sudo systemctl start forest-agent`".to_owned()
    } else {
        fill_placeholder(Reason::NoAgent.remedy(), "FOREST", settings.forest.as_str())
    };
    Fault::new(Reason::NoAgent, message).with_remedy(remedy)
}
