//! Virtual machines, for behaviour that needs a full system: cloud-init, systemd, the kernel's CIFS client and power
//! cuts.
//!
//! ```text
//!   this process, in private namespaces (tools/vm.sh): network, mounts, processes
//!     br0 fd77::1 ── Storage Box: Samba :445 and Apache's WebDAV :443 on one directory
//!      ├─ tap1 ───── guest 1, fd77::11: Debian under User-Mode Linux or QEMU, with its own disk
//!      └─ tap2 ───── guest 2, fd77::12
//! ```
//!
//! The namespaces are destroyed whenever this process exits, along with the VMs, the servers, the bridge and the
//! in-memory file system that holds their files. Only the files saved by [`VmTestEnvironment::save_logs`] remain.

mod clock_tick;
pub(crate) mod guest;
mod kernel;
pub(crate) mod lab;
pub(crate) mod storage_box;

pub(crate) use guest::{GuestVm, VmNetworkIdentity};
pub(crate) use kernel::GuestKernel;
pub(crate) use lab::VmTestEnvironment;

use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

/// Runs `program` and returns its stdout.
///
/// # Errors
/// Fails if the command cannot be started or does not succeed. The error includes its stderr.
pub(crate) fn run(program: &str, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("failed to run {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`{program} {}` failed: {}", args.join(" "), stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
