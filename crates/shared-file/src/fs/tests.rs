use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use forest_basics::platform::fs::is_cifs;

use super::*;
use crate::backend::FileReplacePrecondition;

fn temp_backend() -> (tempfile::TempDir, FsRegistryBackend) {
    let dir = tempfile::tempdir().unwrap();
    let backend = FsRegistryBackend::open(dir.path(), None).unwrap();
    (dir, backend)
}

fn publish(backend: &FsRegistryBackend, staged: &str, target: &str) -> Result<(), RegistryBackendError> {
    backend.publish(&ReplaceFileRequest { staged, target, bytes: b"", base: &FileReplacePrecondition::Any })
}

#[test]
fn registry_fs_backend_never_overwrites_files_or_removes_a_non_empty_directory() {
    let (_dir, backend) = temp_backend();
    backend.mkdir("a").unwrap();
    backend.mkdir("b").unwrap();
    backend.write_new("a/x", b"1").unwrap();
    backend.write_new("b/x", b"2").unwrap();
    assert_eq!(backend.write_new("a/x", b"3").unwrap_err().kind, RegistryBackendErrorKind::Exists);
    assert!(matches!(
        backend.move_new("a", "b").unwrap_err().kind,
        RegistryBackendErrorKind::Exists | RegistryBackendErrorKind::NotEmpty
    ));
    assert_eq!(backend.move_new("a/x", "b/x").unwrap_err().kind, RegistryBackendErrorKind::Exists);
    assert_eq!(backend.rmdir("a").unwrap_err().kind, RegistryBackendErrorKind::NotEmpty);
    assert_eq!(backend.read("b/x").unwrap().0, b"2");
    assert_eq!(backend.list("a").unwrap(), ["x"]);
}

#[test]
fn registry_fs_backend_cannot_write_or_publish_a_staging_file_that_does_not_exist() {
    let (_dir, backend) = temp_backend();
    assert_eq!(backend.stage("x", b"1").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
    assert_eq!(publish(&backend, "x", "y").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
    assert_eq!(backend.list("").unwrap(), [""; 0]);
}

#[test]
fn replaced_registry_file_keeps_its_permissions_and_a_new_one_gets_mode_0600() {
    let (dir, backend) = temp_backend();
    let mode = |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    for expected in [0o600, 0o644] {
        backend.write_new("staged", b"1").unwrap();
        publish(&backend, "staged", "file").unwrap();
        assert_eq!(mode("file"), expected);
        fs::set_permissions(dir.path().join("file"), fs::Permissions::from_mode(0o644)).unwrap();
    }
}

#[test]
fn two_step_file_replacement_on_cifs_behaves_like_a_single_rename() {
    let (dir, backend) = temp_backend();
    let backend = backend.simulate_cifs();
    let content = || fs::read(dir.path().join("file")).ok();
    backend.write_new("staged", b"1").unwrap();
    publish(&backend, "staged", "file").unwrap();
    assert_eq!(content().as_deref(), Some(&b"1"[..]));
    // Without the staged file, which means a lost lease, nothing is moved.
    assert_eq!(publish(&backend, "staged", "file").unwrap_err().kind, RegistryBackendErrorKind::NotFound);
    assert_eq!(content().as_deref(), Some(&b"1"[..]));
    backend.mkdir("lease").unwrap();
    backend.write_new("lease/n.json", b"2").unwrap();
    publish(&backend, "lease/n.json", "file").unwrap();
    assert_eq!(content().as_deref(), Some(&b"2"[..]));
    // A failed publish leaves the existing file intact.
    backend.write_new("staged", b"3").unwrap();
    assert!(publish(&backend, "staged", "file/below").is_err());
    assert_eq!(content().as_deref(), Some(&b"2"[..]));
    let mut names = backend.list("").unwrap();
    names.sort();
    assert_eq!(names, ["file", "lease", "staged"]);
}

#[test]
fn cifs_file_system_is_detected_by_its_statfs_magic_number() {
    assert!(is_cifs(0xff53_4d42_u32) && is_cifs(0xfe53_4d42_i64) && is_cifs(-11_317_950_i32));
    assert!(!is_cifs(0xef53_u32) && !is_cifs(0_i64));
}

/// Only root can give the file to another user. For other users, the test runs with their own file.
#[test]
fn replaced_registry_file_keeps_its_uid_and_gid_where_chown_is_allowed() {
    let (dir, backend) = temp_backend();
    let path = dir.path().join("file");
    backend.write_new("file", b"1").unwrap();
    let _ = std::os::unix::fs::chown(&path, Some(12345), Some(23456));
    let owner = || fs::metadata(&path).map(|file| (file.uid(), file.gid())).unwrap();
    let expected = owner();
    backend.write_new("staged", b"2").unwrap();
    publish(&backend, "staged", "file").unwrap();
    assert_eq!((owner(), fs::read(&path).unwrap()), (expected, b"2".to_vec()));
}

#[test]
fn registry_fs_backend_keeps_using_its_open_directory_after_it_is_renamed() {
    let (dir, backend) = temp_backend();
    let original = dir.path().join("here");
    let moved = dir.path().join("moved");
    backend.mkdir("here").unwrap();
    let inner = FsRegistryBackend::open(&original, None).unwrap();
    fs::rename(&original, &moved).unwrap();
    fs::create_dir(&original).unwrap();
    inner.write_new("x", b"1").unwrap();
    assert!(moved.join("x").exists() && !original.join("x").exists());
}

#[test]
fn registry_file_read_error_names_the_operation_and_path() {
    let (dir, backend) = temp_backend();
    let err = backend.read("x").unwrap_err();
    assert_eq!(err.to_string(), format!("cannot read {}", dir.path().join("x").display()));
    assert_eq!(err.reason().code(), "registry_unreadable");
}
