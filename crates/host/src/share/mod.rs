//! The share: a StorageBox or any other CIFS server, which the agent mounts itself.
//!
//! The reconciler uses [`ShareMountStep`] to check, mount and open the share. The step calls `mount(2)` directly, without
//! `mount.cifs`: it resolves the host name, tests the port, and passes the password only in the system call's data.
//! When reconciling, it never mounts over another mount and detaches only its own dead mount. It never blocks its
//! caller, because every call that may hang runs with a deadline on an I/O worker ([`io_worker`]). An agent that is not
//! allowed to mount uses the mount helper ([`mount_helper`]).
//!
//! ```text
//!   check ── mountinfo ── probe (statfs, one readdir)      Absent ─┐
//!                                                          Dead ───┤ (only the agent's own mount)
//!   apply ── check ── password ── resolve ── TCP connect ──────────┴─► detach ── mount(2) ── check
//! ```

mod blocking;
mod cifs;
mod dir;
mod errno;
pub mod io_worker;
mod mount;
pub mod mount_helper;
mod mounter;
pub mod mountinfo;
mod password;
mod resolve;
mod settings;

pub use blocking::ShareProbeResult;
pub use cifs::CifsMountArgs;
pub use dir::{ShareDir, ShareDirError};
pub use mount::{ShareMountStep, ShareTimeouts};
pub use mounter::{KernelMounter, MountSyscalls};
pub use resolve::HostResolver;
pub use settings::ShareSettings;
