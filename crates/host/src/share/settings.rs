//! What to mount, where, and as which user.

use std::path::PathBuf;

/// A CIFS share and its mountpoint. The caller has validated the values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareSettings {
    /// Host part of `//host/share/dir`: a name or an IP literal (IPv6 without brackets).
    pub host: String,
    /// The SMB share's name and any directories below it, without a leading slash.
    pub path: String,
    /// The directory on which the share is mounted.
    pub mountpoint: PathBuf,
    /// SMB user.
    pub username: String,
    /// Path of the file that contains the SMB password, mode 0600.
    pub password_file: PathBuf,
    /// The configured or default CIFS mount options. They never include `username`, `password`, `ip`, `unc` or
    /// `prefixpath`.
    pub options: Vec<String>,
}
