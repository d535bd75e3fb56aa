//! Instance id: a random id that identifies this installation, created once in `<state_dir>/instance`.
//!
//! It marks the installation's child processes. The path of the state directory cannot do that, because it is the same
//! in every container on a host. The machine-id cannot either, because it may be missing or come from an image.

use std::io;
use std::path::Path;
use std::sync::LazyLock;

use crate::atomic_file::{FileError, write_atomic};

/// The name of the file in `state_dir` that holds the id.
pub const INSTANCE_ID_FILE: &str = "instance";

/// Returns the instance id stored in `state_dir` (16 hexadecimal digits), or `None` if there is no valid id.
///
/// # Errors
/// Fails if the file exists but cannot be read.
pub fn load(state_dir: &Path) -> Result<Option<String>, FileError> {
    let path = state_dir.join(INSTANCE_ID_FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) if is_valid_id(text.trim()) => return Ok(Some(text.trim().to_owned())),
        Ok(_) => tracing::warn!(path = %path.display(), "ignoring corrupt instance id file"),
        Err(err) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {}
        Err(source) => return Err(FileError { action: "read", path, source }),
    }
    Ok(None)
}

/// Returns the instance id stored in `state_dir`. If there is no valid id, creates one durably with mode 0600.
///
/// # Errors
/// Fails if the file exists but cannot be read, or if a new id cannot be written.
pub fn load_or_create(state_dir: &Path) -> Result<String, FileError> {
    if let Some(id) = load(state_dir)? {
        return Ok(id);
    }

    let id = format!("{:016x}", rand::random::<u64>());
    write_atomic(&state_dir.join(INSTANCE_ID_FILE), id.as_bytes(), 0o600)?;
    Ok(id)
}

/// Returns a random id that is unique to this process. A cloned machine shares every persisted id, but not this one.
pub fn process_instance_id() -> &'static str {
    static ID: LazyLock<String> = LazyLock::new(|| format!("{:016x}", rand::random::<u64>()));
    &ID
}

fn is_valid_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn instance_id_is_created_once_and_never_in_read_only_mode() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path()).unwrap(), None);
        assert!(!dir.path().join("instance").exists());
        let id = load_or_create(dir.path()).unwrap();
        assert!(is_valid_id(&id));
        assert_eq!(
            (load_or_create(dir.path()).unwrap(), load(dir.path()).unwrap()),
            (id.clone(), Some(id.clone()))
        );
        let mode = std::fs::metadata(dir.path().join("instance")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        for damaged in [&b""[..], b"0123", b"\xff\xfe", b"0123456789abcdeg"] {
            std::fs::write(dir.path().join("instance"), damaged).unwrap();
            assert_eq!(load(dir.path()).unwrap(), None);
            assert_ne!(load_or_create(dir.path()).unwrap(), id);
        }
        assert!(load_or_create(Path::new("/nowhere")).is_err());
    }
}
