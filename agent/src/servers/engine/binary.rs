//! Checks that the engine binary exists and can run on this host, and caches its digest.

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forest_basics::binary::Sha256;
use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_host::atomic_file::{FileIdentity, identity_from_metadata};
use parking_lot::Mutex;
use rustix::fs::Access;

/// Checks that the file at `path` can run on this host. The error calls it `name`.
///
/// # Errors
/// Fails with `engine_missing` or `engine_not_executable`.
pub fn check_executable(path: &Path, name: &str) -> Result<(), Fault> {
    let unusable =
        |problem: &str| Err(Fault::new(Reason::EngineNotExecutable, format!("{name} is {problem}")));
    let metadata = fs::metadata(path).map_err(|err| read_fault(name, &err))?;
    if metadata.is_dir() {
        return unusable("a directory, not a file");
    }
    if !metadata.is_file() {
        return unusable("a device, socket or pipe, not a file");
    }
    // This also detects a `noexec` mount.
    if rustix::fs::access(path, Access::EXEC_OK).is_err() {
        return unusable("not executable");
    }

    let mut header = Vec::with_capacity(HEADER_BYTES);
    let read = File::open(path).and_then(|file| file.take(HEADER_BYTES as u64).read_to_end(&mut header));
    read.map_err(|err| read_fault(name, &err))?;
    match elf_machine(&header).map(architecture_name) {
        Some(architecture) if architecture != ARCH => {
            unusable(&format!("built for {architecture}, but this machine is {ARCH}"))
        }
        None if !header.starts_with(b"#!") => {
            unusable("neither an executable (ELF) nor a script; is it an archive?")
        }
        _ => Ok(()),
    }
}

fn read_fault(name: &str, err: &io::Error) -> Fault {
    match err.kind() {
        io::ErrorKind::NotFound => Fault::new(Reason::EngineMissing, format!("{name} does not exist")),
        _ => Fault::new(Reason::EngineNotExecutable, format!("failed to read {name}: {err}")),
    }
}

/// Inspects binaries and caches each SHA-256 until the file changes.
#[derive(Debug, Default)]
pub struct BinaryInspector {
    cached_digest: Option<(FileIdentity, Sha256)>,
}

impl BinaryInspector {
    /// Returns this process's inspector for the binary at `path`, so that the tasks that watch it hash it only once.
    pub fn shared(path: &Path) -> Arc<Mutex<Self>> {
        static INSPECTORS: Mutex<BTreeMap<PathBuf, Arc<Mutex<BinaryInspector>>>> =
            Mutex::new(BTreeMap::new());
        let mut inspectors = INSPECTORS.lock();
        Arc::clone(inspectors.entry(path.to_owned()).or_default())
    }

    /// Inspects the binary at `path` and compares its SHA-256 with `expected`, if given. Blocks while a changed file is
    /// hashed.
    ///
    /// # Errors
    /// Fails like [`check_executable`], and with `download_sha256` if the digest differs.
    pub fn inspect(&mut self, path: &Path, expected: Option<Sha256>) -> Result<(), Fault> {
        let name = path.to_string_lossy();
        check_executable(path, &name)?;
        let Some(expected) = expected else { return Ok(()) };
        let actual = self.digest(path).map_err(|err| read_fault(&name, &err))?;
        if actual == expected {
            return Ok(());
        }
        let message = format!("{name} has sha256 {actual}, which does not match the configured digest");
        Err(Fault::new(Reason::DownloadSha256, message))
    }

    /// Returns the SHA-256 of the regular file at `path`. Blocks while a changed file is hashed.
    pub fn digest(&mut self, path: &Path) -> io::Result<Sha256> {
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let fingerprint = identity_from_metadata(&metadata);
        if let Some((cached_fingerprint, digest)) = &self.cached_digest
            && *cached_fingerprint == fingerprint
        {
            return Ok(*digest);
        }
        let digest = Sha256::digest_reader(File::open(path)?)?;
        self.cached_digest = Some((fingerprint, digest));
        Ok(digest)
    }
}

/// Number of leading bytes needed to identify an executable's format and architecture.
const HEADER_BYTES: usize = 20;

/// Returns the `e_machine` value in the header of a file, or `None` if that is not an ELF file.
fn elf_machine(header: &[u8]) -> Option<u16> {
    let [0x7f, b'E', b'L', b'F', _, byte_order, ..] = header else { return None };
    let machine = [*header.get(18)?, *header.get(19)?];
    Some(if *byte_order == 2 { u16::from_be_bytes(machine) } else { u16::from_le_bytes(machine) })
}

/// Returns the name of an ELF `e_machine` value, spelled like [`ARCH`].
fn architecture_name(machine: u16) -> String {
    match machine {
        3 => "x86".to_owned(),
        40 => "arm".to_owned(),
        62 => "x86_64".to_owned(),
        183 => "aarch64".to_owned(),
        243 => "riscv64".to_owned(),
        other => format!("ELF machine type {other}"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn elf(machine: u16) -> Vec<u8> {
        let mut header = vec![0x7f, b'E', b'L', b'F', 2, 1, 1];
        header.resize(18, 0);
        header.extend(machine.to_le_bytes());
        header
    }

    fn inspect_content(content: &[u8], mode: u32) -> Result<(), Fault> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        check_executable(&path, "engine")
    }

    #[test]
    fn server_binary_check_classifies_missing_invalid_and_runnable_files() {
        let inspect = |path: &str| BinaryInspector::default().inspect(Path::new(path), None);
        assert_eq!(inspect("/nowhere"), Err(Fault::new(Reason::EngineMissing, "/nowhere does not exist")));
        assert_eq!(inspect("/proc/self/exe"), Ok(()));
        assert_eq!(inspect_content(b"#!/bin/sh\n", 0o755), Ok(()));
        for (result, message) in [
            (inspect("/"), "/ is a directory"),
            (inspect("/dev/null"), "/dev/null is a device"),
            (inspect("/dev/null/engine"), "failed to read /dev/null/engine"),
            (inspect_content(b"#!/bin/sh\n", 0o644), "engine is not executable"),
            (inspect_content(b"\x1f\x8b a tarball", 0o755), "engine is neither"),
            (inspect_content(b"", 0o755), "engine is neither"),
            (inspect_content(&elf(8), 0o755), "engine is built for ELF machine type 8"),
        ] {
            let fault = result.unwrap_err();
            assert_eq!(fault.reason, Reason::EngineNotExecutable);
            assert!(fault.message.starts_with(message), "{fault}");
        }
    }

    #[test]
    fn server_binary_sha256_is_verified_and_recomputed_when_the_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        let mut inspector = BinaryInspector::default();
        for content in ["#!one", "#!two"] {
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            let digest = Sha256::digest(content);
            assert_eq!(inspector.inspect(&path, Some(digest)), Ok(()));
            let fault = inspector.inspect(&path, Some(Sha256([0; 32]))).unwrap_err();
            assert_eq!(fault.reason, Reason::DownloadSha256);
            assert!(fault.message.contains(&format!("engine has sha256 {digest}")), "{fault}");
        }
    }

    #[test]
    fn elf_machine_type_is_read_from_little_and_big_endian_headers() {
        let mut header = elf(62);
        assert_eq!(elf_machine(&header), Some(62));
        header[5] = 2;
        header[18..20].copy_from_slice(&183u16.to_be_bytes());
        assert_eq!(elf_machine(&header), Some(183));
        assert_eq!(elf_machine(&header[..19]), None);
    }
}
