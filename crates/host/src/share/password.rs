//! Reads the share's password from a file that only its owner can read, and returns it as a secret.

use std::io::ErrorKind;
use std::path::Path;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;

use crate::atomic_file::{SecretFileError, read_secret_file};

/// Maximum password length that cifs accepts, in bytes.
const MAX_PASSWORD_BYTES: usize = 512;
/// Maximum size of the file in bytes, with a byte order mark and a Windows line ending.
const MAX_FILE_BYTES: usize = MAX_PASSWORD_BYTES + 5;

/// Reads the share's password in `path`, without its trailing newline.
///
/// # Errors
/// Fails with `share_password_file` if the file is missing, unreadable, readable by others, empty, too long or not one
/// line of text. The message says how to fix it.
pub(super) fn read(path: &Path) -> Result<Secret, Fault> {
    let fault = |problem: &str| {
        let message = format!("the share's password file {} {problem}", path.display());
        Fault::new(Reason::SharePasswordFile, message)
    };

    let too_long = || fault(&format!("exceeds the CIFS password limit of {MAX_PASSWORD_BYTES} bytes"));

    let text = read_secret_file(path, MAX_FILE_BYTES).map_err(|err| match err {
        SecretFileError::Missing => {
            fault("is missing: create it with mode 0600 and write the password to it")
        }
        SecretFileError::Unreadable(err) if err.kind() == ErrorKind::FileTooLarge => too_long(),
        err => fault(&err.to_string()),
    })?;
    let line = text.expose().strip_suffix('\n').unwrap_or(text.expose());
    let line = line.strip_suffix('\r').unwrap_or(line);

    if line.is_empty() {
        return Err(fault("is empty: write the password to it"));
    }
    if line.len() > MAX_PASSWORD_BYTES {
        return Err(too_long());
    }
    if line.contains(['\0', '\n']) {
        return Err(fault("must contain exactly one line of text"));
    }
    Ok(line.into())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn password_file(content: &[u8], mode: u32) -> (tempfile::TempDir, std::path::PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("storagebox.password");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        (dir, path)
    }

    fn read_error(content: &[u8], mode: u32) -> String {
        let (_dir, path) = password_file(content, mode);
        let fault = read(&path).unwrap_err();
        assert_eq!(fault.reason, Reason::SharePasswordFile);
        assert!(fault.message.contains(path.to_str().unwrap()));
        assert!(!fault.message.contains("s3cret"));
        fault.message
    }

    #[test]
    fn reading_a_password_file_strips_only_the_trailing_newline() {
        for (content, password) in
            [("s3cret\n", "s3cret"), ("s3cret", "s3cret"), ("s3cret\r\n", "s3cret"), (" a,b,, \n", " a,b,, ")]
        {
            let (_dir, path) = password_file(content.as_bytes(), 0o600);
            assert_eq!(read(&path).unwrap().expose(), password);
        }
    }

    #[test]
    fn password_file_readable_by_others_is_rejected_with_a_chmod_hint() {
        for mode in [0o640, 0o604, 0o644, 0o660] {
            let message = read_error(b"s3cret\n", mode);
            assert!(
                message.contains(&format!("mode {mode:04o}")) && message.contains("chmod 600 /"),
                "{message}"
            );
        }
    }

    #[test]
    fn empty_multiline_binary_or_overlong_password_is_rejected() {
        assert!(read_error(b"", 0o600).contains("is empty"));
        assert!(read_error(b"\n", 0o600).contains("is empty"));
        assert!(read_error(b"s3cret\nmore\n", 0o600).contains("one line"));
        assert!(read_error(b"s3cret\0", 0o600).contains("one line"));
        assert!(read_error(b"\xff\xfe", 0o600).contains("UTF-8"));
        assert!(read_error(&[b'x'; 513], 0o600).contains("512"));
        assert!(read_error(&[b'x'; 9000], 0o600).contains("512"));
    }

    #[test]
    fn password_file_that_is_missing_a_directory_or_a_pipe_is_rejected_with_the_cause() {
        let dir = tempfile::tempdir().unwrap();
        let missing = read(&dir.path().join("no")).unwrap_err();
        assert!(missing.message.contains("is missing"), "{missing}");
        assert!(read(dir.path()).unwrap_err().message.contains("not a regular file"));
        let fifo = dir.path().join("fifo");
        let mode = rustix::fs::Mode::from_raw_mode(0o600);
        rustix::fs::mknodat(rustix::fs::CWD, &fifo, rustix::fs::FileType::Fifo, mode, 0).unwrap();
        assert!(read(&fifo).unwrap_err().message.contains("not a regular file"));
    }
}
