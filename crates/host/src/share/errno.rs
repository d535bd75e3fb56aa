//! Maps the kernel's errno values to faults that the operator can act on.

use std::net::SocketAddr;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use rustix::io::Errno;

use super::cifs;
use super::mountinfo::MountinfoEntry;
use super::settings::ShareSettings;

/// Returns the fault for a `mount(2)` of `share` from `address` that failed with `errno`.
///
/// cifs translates the server's NT status to an errno:
///
/// - `EACCES`: the login failed, or the share denies the user access.
/// - `ENOENT` (`ENXIO` from old servers): the share or directory does not exist.
/// - `EREMOTE`: the server sent a DFS referral.
/// - `EAGAIN`: the user has reached the connection limit.
/// - `EOPNOTSUPP`: `seal` was requested, but the server does not support encryption.
///
/// `EPERM` comes from the kernel itself, before anything is sent.
pub(super) fn mount_fault(share: &ShareSettings, address: SocketAddr, errno: Errno) -> Fault {
    let source = cifs::mount_source(share);
    let mountpoint = share.mountpoint.display();
    let attempt = format!("mount {source} at {mountpoint} from {address} as user {}", share.username);
    let fault =
        |reason, cause: &str| Fault::new(reason, format!("failed to {attempt}: {cause} ({})", name(errno)));

    match errno {
        Errno::NODEV => fault(Reason::ShareNoCifs, "the kernel does not support CIFS"),
        Errno::ACCESS | Errno::KEYREJECTED | Errno::KEYEXPIRED | Errno::KEYREVOKED | Errno::NOKEY => {
            let file = share.password_file.display();
            let remedy =
                format!("put the correct password in {file}, and check that SMB is enabled for the user");
            fault(Reason::ShareWrongPassword, "the server rejected the user name or password")
                .with_remedy(remedy)
        }
        Errno::NOENT | Errno::NXIO | Errno::NOTDIR | Errno::REMOTE => {
            fault(Reason::ShareNotFound, "the share or directory does not exist on the server")
        }
        Errno::PERM => fault(Reason::SharePermission, "this process is not permitted to mount"),
        Errno::AGAIN => {
            fault(Reason::ShareConnectionLimit, "the user has reached the server's connection limit")
        }
        Errno::OPNOTSUPP => fault(
            Reason::ShareNoEncryption,
            "the server does not support the encryption that `seal` in share.options requires",
        ),
        Errno::CONNREFUSED
        | Errno::CONNRESET
        | Errno::CONNABORTED
        | Errno::HOSTDOWN
        | Errno::HOSTUNREACH
        | Errno::NETDOWN
        | Errno::NETUNREACH
        | Errno::NOTCONN
        | Errno::TIMEDOUT => fault(Reason::ShareUnreachable, "the connection to the server failed"),
        Errno::INVAL => {
            let options = share.options.join(", ");
            let remedy = format!(
                "run `dmesg` to see which of the mount options [{options}] was rejected (closetimeo needs Linux 6.0)"
            );
            fault(Reason::ShareMountFailed, "the kernel rejected a mount option").with_remedy(remedy)
        }
        _ => fault(Reason::ShareMountFailed, "unexpected error from the kernel"),
    }
}

/// Returns whether `errno` from a mounted share means that remounting may help.
pub(super) fn is_dead(errno: Errno) -> bool {
    matches!(
        errno,
        Errno::IO
            | Errno::STALE
            | Errno::NOTCONN
            | Errno::HOSTDOWN
            | Errno::SHUTDOWN
            | Errno::CONNRESET
            | Errno::CONNABORTED
            | Errno::TIMEDOUT
            | Errno::NOENT
    )
}

/// Returns the fault for an existing `mount` whose probe failed with `errno`.
pub(super) fn probe_fault(mount: &MountinfoEntry, errno: Errno) -> Fault {
    let reason = match errno {
        Errno::ACCESS | Errno::PERM => Reason::SharePermission,
        _ => Reason::ShareDead,
    };
    let message = format!(
        "{} ({}) is mounted at {}, but accessing it fails with {}",
        mount.source,
        mount.fstype,
        mount.mountpoint.display(),
        name(errno)
    );
    Fault::new(reason, message)
}

/// Returns the `errno(3)` name of an error, or its number if it has no name.
pub(super) fn name(errno: Errno) -> String {
    match nix::errno::Errno::from_raw(errno.raw_os_error()) {
        nix::errno::Errno::UnknownErrno => format!("errno {}", errno.raw_os_error()),
        known => format!("{known:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share() -> ShareSettings {
        ShareSettings {
            host: "box.example".into(),
            path: "backup".into(),
            mountpoint: "/mnt/forest".into(),
            username: "u1".into(),
            password_file: "/etc/morpheus/storagebox.password".into(),
            options: vec!["seal".into(), "closetimeo=0".into()],
        }
    }

    #[test]
    fn each_mount_errno_maps_to_a_reason_code_and_a_message_naming_the_attempted_mount() {
        for (errno, reason, hint) in [
            (Errno::NODEV, "share_no_cifs", "cifs kernel module"),
            (Errno::ACCESS, "share_wrong_password", "/etc/morpheus/storagebox.password"),
            (Errno::KEYREJECTED, "share_wrong_password", "EKEYREJECTED"),
            (Errno::KEYEXPIRED, "share_wrong_password", "EKEYEXPIRED"),
            (Errno::NOENT, "share_not_found", "check the path in share.source"),
            (Errno::NXIO, "share_not_found", "ENXIO"),
            (Errno::NOTDIR, "share_not_found", "ENOTDIR"),
            (Errno::REMOTE, "share_not_found", "EREMOTE"),
            (Errno::PERM, "share_permission", "as root"),
            (Errno::HOSTDOWN, "share_unreachable", "EHOSTDOWN"),
            (Errno::CONNREFUSED, "share_unreachable", "ECONNREFUSED"),
            (Errno::TIMEDOUT, "share_unreachable", "ETIMEDOUT"),
            (Errno::INVAL, "share_mount_failed", "[seal, closetimeo=0]"),
            (Errno::AGAIN, "share_connection_limit", "sub-account"),
            (Errno::OPNOTSUPP, "share_no_encryption", "`seal`"),
            (Errno::from_raw_os_error(524), "share_mount_failed", "errno 524"),
        ] {
            let fault = mount_fault(&share(), "192.0.2.1:445".parse().unwrap(), errno);
            assert_eq!(fault.reason.code(), reason, "{fault}");
            let text = format!("{}; {}", fault.message, fault.remedy());
            assert!(text.contains(hint), "{hint}: {text}");
            for part in ["//box.example/backup", "/mnt/forest", "192.0.2.1:445", "user u1"] {
                assert!(fault.message.contains(part), "{part}: {fault}");
            }
        }
    }

    #[test]
    fn errno_from_probing_a_network_share_distinguishes_a_dead_mount_from_denied_access() {
        let mount = MountinfoEntry {
            id: 1,
            parent: 0,
            mountpoint: "/mnt/forest".into(),
            fstype: "cifs".into(),
            source: "//box.example/backup".into(),
        };
        let fault = probe_fault(&mount, Errno::HOSTDOWN);
        assert_eq!(fault.reason, Reason::ShareDead);
        assert_eq!(
            fault.message,
            "//box.example/backup (cifs) is mounted at /mnt/forest, but accessing it fails with EHOSTDOWN"
        );
        assert_eq!(probe_fault(&mount, Errno::ACCESS).reason, Reason::SharePermission);
        assert!(
            is_dead(Errno::HOSTDOWN)
                && is_dead(Errno::IO)
                && !is_dead(Errno::ACCESS)
                && !is_dead(Errno::MFILE)
        );
    }
}
