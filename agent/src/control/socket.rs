//! The socket file, `runtime_dir/control.sock`, and who may use it.
//!
//! The servers' user can enter `runtime_dir`, so the directory protects nothing. The socket has mode 0600 before it
//! accepts its first connection, and the daemon also checks each peer's user id. All descriptors are closed on exec, so
//! neither the servers nor the next agent inherit them.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use rustix::fs::{Mode, OFlags};
use tokio::net::{UnixListener, UnixSocket, UnixStream};

use crate::config::AgentSettings;
use crate::host::state_file::StateFileKind;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 64;

pub(super) fn path(settings: &AgentSettings) -> PathBuf {
    StateFileKind::ControlSocket.path(settings)
}

/// Opens `runtime_dir` and returns an address of the socket that is valid while the descriptor is open. An address is
/// limited to 108 bytes (see unix(7)), which the real path exceeds in a deeply nested local forest.
fn short_address(runtime_dir: &Path) -> io::Result<(OwnedFd, PathBuf)> {
    let dir =
        rustix::fs::open(runtime_dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let address = format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), StateFileKind::ControlSocket.name());
    Ok((dir, address.into()))
}

pub(super) async fn connect(settings: &AgentSettings) -> io::Result<UnixStream> {
    let (_dir, address) = short_address(&settings.runtime_dir)?;
    UnixStream::connect(address).await
}

/// Creates the socket, replacing the file that a previous daemon left behind.
///
/// # Errors
/// Fails if the file cannot be created, or another daemon listens on it. The instance lock does not rule that out,
/// because a daemon with another `state_dir` may be configured with the same `runtime_dir`.
pub(super) async fn listen(settings: &AgentSettings) -> io::Result<UnixListener> {
    if connect(settings).await.is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another agent uses the same runtime_dir"));
    }
    let (_dir, address) = short_address(&settings.runtime_dir)?;
    // If an existing file cannot be removed, `bind` reports it.
    let _ = fs::remove_file(&address);
    let socket = UnixSocket::new_stream()?;
    socket.bind(&address)?;
    // Connections are refused until `listen`, so nobody can connect under the mode that the umask gave the file.
    fs::set_permissions(&address, fs::Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)
}

/// Returns whether the user `peer` may control a daemon that runs as `owner`. Root may, because it could become the
/// owner anyway.
pub(super) fn is_authorized(peer: u32, owner: u32) -> bool {
    peer == owner || peer == 0
}

/// Returns the fault for a user who may not control the daemon.
pub(super) fn access_denied_fault(settings: &AgentSettings) -> Fault {
    let message = format!("only the agent's user and root may use {}", path(settings).display());
    Fault::new(Reason::StateDir, message).mark_needs_root()
}
