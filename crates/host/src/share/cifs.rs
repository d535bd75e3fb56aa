//! Builds the `mount(2)` arguments for a CIFS share without using `mount.cifs`. Makes no system calls.
//!
//! The kernel takes the server, share and subdirectory from the source (`unc=` and `prefixpath=` have been ignored
//! since Linux 5.11), and needs the address as `ip=`. The password appears only in the data argument, which is never
//! displayed and is wiped when the request is dropped.

use std::ffi::CStr;
use std::net::SocketAddr;
use std::path::PathBuf;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use rustix::mount::MountFlags;

use super::settings::ShareSettings;

/// Default SMB port, used unless the options contain `port=`.
const SMB_PORT: u16 = 445;
/// Maximum size of the mount data argument. `mount(2)` reads one page and truncates the rest.
const MAX_MOUNT_DATA_BYTES: usize = 4096;

/// The arguments of one `mount(2)` call for the `cifs` file system.
#[derive(Debug, Clone)]
pub struct CifsMountArgs {
    /// The mount source, as `//host/share/directory`.
    pub source: String,
    /// The mountpoint.
    pub target: PathBuf,
    /// Generic mount flags, as opposed to CIFS options.
    pub flags: MountFlags,
    /// The NUL-terminated CIFS mount option string.
    data: Secret,
}

impl CifsMountArgs {
    /// Builds the request to mount `share` from `address`.
    ///
    /// # Errors
    /// Fails with `share_mount_failed` if the options are too long for `mount(2)` or contain a NUL byte.
    pub(super) fn new(share: &ShareSettings, address: SocketAddr, password: &Secret) -> Result<Self, Fault> {
        let (flags, options) = split_options(&share.options);
        let data = build_mount_data(share, address, password.expose(), &options);
        let fault = |problem: &str| {
            let message = format!("the mount options of {} {problem}", mount_source(share));
            Fault::new(Reason::ShareMountFailed, message)
        };
        if data.expose().len() > MAX_MOUNT_DATA_BYTES {
            return Err(fault(&format!("exceed the {MAX_MOUNT_DATA_BYTES}-byte limit of mount(2)")));
        }
        if CStr::from_bytes_with_nul(data.expose().as_bytes()).is_err() {
            return Err(fault("contain a NUL byte"));
        }
        Ok(Self { source: mount_source(share), target: share.mountpoint.clone(), flags, data })
    }

    /// Returns the data argument of `mount(2)`: options, user name and password. It must be passed only to the kernel.
    pub(super) fn expose_data(&self) -> &CStr {
        CStr::from_bytes_with_nul(self.data.expose().as_bytes()).unwrap_or_default()
    }
}

/// Returns `//host/share/directory`, the form that the kernel expects and mountinfo shows.
pub(super) fn mount_source(share: &ShareSettings) -> String {
    format!("//{}/{}", share.host, share.path)
}

/// Returns the TCP port of the share's server.
pub(super) fn smb_port(share: &ShareSettings) -> u16 {
    let (_, options) = split_options(&share.options);
    let configured = options.iter().rev().find_map(|option| option.strip_prefix("port="));
    configured.and_then(|port| port.parse().ok()).unwrap_or(SMB_PORT)
}

/// Default mount flags: no setuid, devices, execution or symlink following on the share.
const DEFAULT_MOUNT_FLAGS: MountFlags =
    MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC).union(MountFlags::NOSYMFOLLOW);

/// Splits options into `mount(2)` flags and CIFS options. Options that only `mount(8)` and fstab understand are
/// dropped, because cifs would reject them.
fn split_options(options: &[String]) -> (MountFlags, Vec<&str>) {
    let mut flags = DEFAULT_MOUNT_FLAGS;
    let mut cifs_options = Vec::new();
    // Skip empty options, which would end the kernel's parsing or produce an escaped comma.
    let items = options.iter().flat_map(|text| text.split(','));
    for option in items.map(str::trim).filter(|option| !option.is_empty()) {
        match parse_flag(option) {
            Some((flag, on)) => flags.set(flag, on),
            None if is_fstab_option(option) => {}
            None => cifs_options.push(option),
        }
    }
    (flags, cifs_options)
}

fn parse_flag(option: &str) -> Option<(MountFlags, bool)> {
    Some(match option {
        "ro" => (MountFlags::RDONLY, true),
        "rw" => (MountFlags::RDONLY, false),
        "nosuid" => (MountFlags::NOSUID, true),
        "suid" => (MountFlags::NOSUID, false),
        "nodev" => (MountFlags::NODEV, true),
        "dev" => (MountFlags::NODEV, false),
        "noexec" => (MountFlags::NOEXEC, true),
        "exec" => (MountFlags::NOEXEC, false),
        "noatime" => (MountFlags::NOATIME, true),
        "atime" => (MountFlags::NOATIME, false),
        "nodiratime" => (MountFlags::NODIRATIME, true),
        "diratime" => (MountFlags::NODIRATIME, false),
        "relatime" => (MountFlags::RELATIME, true),
        "norelatime" => (MountFlags::RELATIME, false),
        "strictatime" => (MountFlags::STRICTATIME, true),
        "sync" => (MountFlags::SYNCHRONOUS, true),
        "async" => (MountFlags::SYNCHRONOUS, false),
        "dirsync" => (MountFlags::DIRSYNC, true),
        "nosymfollow" => (MountFlags::NOSYMFOLLOW, true),
        "symfollow" => (MountFlags::NOSYMFOLLOW, false),
        _ => return None,
    })
}

fn is_fstab_option(option: &str) -> bool {
    let fstab_options = ["defaults", "auto", "noauto", "nofail", "_netdev", "users", "nousers"];
    fstab_options.contains(&option) || option.starts_with("x-") || option.starts_with("comment=")
}

/// Builds `ip=…,username=…,password=…,options` with a trailing NUL. It is allocated once, because a growing string
/// would leave copies of the password in memory.
fn build_mount_data(share: &ShareSettings, address: SocketAddr, password: &str, options: &[&str]) -> Secret {
    let ip = format_ip(address);
    let mut parts = Vec::new();
    for (key, value) in [("ip=", ip.as_str()), (",username=", &share.username), (",password=", password)] {
        parts.push(key);
        for part in value.split_inclusive(',') {
            parts.push(part);
            // The kernel reads a doubled comma as a literal comma within the value.
            if part.ends_with(',') {
                parts.push(",");
            }
        }
    }

    parts.extend(options.iter().flat_map(|option| [",", option]));
    parts.push("\0");
    parts.concat().into()
}

/// Formats the IP address, with the interface index that a link-local address needs.
fn format_ip(address: SocketAddr) -> String {
    match address {
        SocketAddr::V6(v6) if v6.scope_id() != 0 => format!("{}%{}", v6.ip(), v6.scope_id()),
        _ => address.ip().to_string(),
    }
}

#[cfg(test)]
mod tests;
