//! Checks that the engine binary exists and can run on this host.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::binary::Sha256;
use forest_core::reason::Reason;
use rustix::fs::Access;

use crate::fault::Fault;

/// Result of inspecting a binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BinaryInspectionResult {
    Present,
    /// The binary's path does not exist.
    Missing,
    /// The binary's path is not a regular file. The string describes it, for example as a directory.
    NotAFile(&'static str),
    /// Executing the binary is not permitted, because of the file mode or a `noexec` mount.
    NotExecutable,
    /// The binary is neither an ELF file nor a script.
    UnknownFormat,
    /// The binary is an ELF file for another architecture, which the string names.
    WrongArchitecture(String),
    /// The binary has this SHA-256, which differs from the configured one.
    DigestMismatch(Sha256),
    Unreadable(String),
}

impl BinaryInspectionResult {
    /// Returns the fault for the binary at `path`, or `None` if it can run.
    pub fn fault(&self, path: &Path) -> Option<Fault> {
        let path = path.display();
        let (reason, message) = match self {
            Self::Present => return None,
            Self::Missing => (Reason::EngineMissing, format!("{path} does not exist")),
            Self::NotAFile(file_type) => {
                (Reason::EngineNotExecutable, format!("{path} is {file_type}, not a file"))
            }
            Self::NotExecutable => (Reason::EngineNotExecutable, format!("{path} is not executable")),
            Self::UnknownFormat => (
                Reason::EngineNotExecutable,
                format!("{path} is neither an executable (ELF) nor a script; is it an archive?"),
            ),
            Self::WrongArchitecture(actual) => (
                Reason::EngineNotExecutable,
                format!("{path} is built for {actual}, but this machine is {}", std::env::consts::ARCH),
            ),
            Self::DigestMismatch(actual) => (
                Reason::DownloadSha256,
                format!("{path} has sha256 {actual}, which does not match the configured digest"),
            ),
            Self::Unreadable(error) => {
                (Reason::EngineNotExecutable, format!("failed to read {path}: {error}"))
            }
        };
        Some(Fault::new(reason, message))
    }
}

/// Inspects binaries and caches each SHA-256 until the file changes.
#[derive(Debug, Default)]
pub struct BinaryInspector {
    cached_digest: Option<(FileFingerprint, Sha256)>,
}

/// File metadata that changes whenever the file is replaced or modified.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FileFingerprint {
    dev: u64,
    ino: u64,
    size: u64,
    ctime: (i64, i64),
}

impl FileFingerprint {
    pub(super) fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            dev: metadata.dev(),
            ino: metadata.ino(),
            size: metadata.size(),
            ctime: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl BinaryInspector {
    /// Returns this process's inspector for the binary at `path`, so that the tasks that watch it hash it only once.
    pub fn shared(path: &Path) -> Arc<Mutex<Self>> {
        static INSPECTORS: Mutex<BTreeMap<PathBuf, Arc<Mutex<BinaryInspector>>>> =
            Mutex::new(BTreeMap::new());
        let mut inspectors = INSPECTORS.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(inspectors.entry(path.to_owned()).or_default())
    }

    /// Inspects the binary at `path` and compares its SHA-256 with `expected`, if given. Blocks while a changed file is
    /// hashed.
    pub fn inspect(&mut self, path: &Path, expected: Option<Sha256>) -> BinaryInspectionResult {
        match self.try_inspect(path, expected) {
            Ok(state) => state,
            Err(err) if err.kind() == io::ErrorKind::NotFound => BinaryInspectionResult::Missing,
            Err(err) => BinaryInspectionResult::Unreadable(err.to_string()),
        }
    }

    fn try_inspect(&mut self, path: &Path, expected: Option<Sha256>) -> io::Result<BinaryInspectionResult> {
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            return Ok(BinaryInspectionResult::NotAFile("a directory"));
        }
        if !metadata.is_file() {
            return Ok(BinaryInspectionResult::NotAFile("a device, socket or pipe"));
        }
        if rustix::fs::access(path, Access::EXEC_OK).is_err() {
            return Ok(BinaryInspectionResult::NotExecutable);
        }
        let mut header = Vec::with_capacity(HEADER_BYTES);
        File::open(path)?.take(HEADER_BYTES as u64).read_to_end(&mut header)?;
        match detect_format(&header) {
            ExecutableFormat::Unknown => return Ok(BinaryInspectionResult::UnknownFormat),
            ExecutableFormat::Elf(machine) if Some(machine) != NATIVE_ELF_MACHINE => {
                return Ok(BinaryInspectionResult::WrongArchitecture(architecture_name(machine)));
            }
            ExecutableFormat::Elf(_) | ExecutableFormat::Script => {}
        }
        let Some(expected) = expected else {
            return Ok(BinaryInspectionResult::Present);
        };
        let actual = self.digest(path)?;
        Ok(if actual == expected {
            BinaryInspectionResult::Present
        } else {
            BinaryInspectionResult::DigestMismatch(actual)
        })
    }

    /// Returns the SHA-256 of the regular file at `path`. Blocks while a changed file is hashed.
    pub fn digest(&mut self, path: &Path) -> io::Result<Sha256> {
        let metadata =
            Some(fs::metadata(path)?).filter(Metadata::is_file).ok_or(io::ErrorKind::InvalidInput)?;
        let fingerprint = FileFingerprint::from_metadata(&metadata);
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

/// ELF `e_machine` value of this host, or `None` on an unsupported architecture, where no ELF file matches.
const NATIVE_ELF_MACHINE: Option<u16> = if cfg!(target_arch = "x86_64") {
    Some(62)
} else if cfg!(target_arch = "aarch64") {
    Some(183)
} else {
    None
};

#[derive(Debug, PartialEq, Eq)]
enum ExecutableFormat {
    /// An ELF file with its `e_machine` value.
    Elf(u16),
    Script,
    Unknown,
}

fn detect_format(header: &[u8]) -> ExecutableFormat {
    match header {
        [b'#', b'!', ..] => ExecutableFormat::Script,
        [0x7f, b'E', b'L', b'F', _, byte_order, ..] if header.len() >= HEADER_BYTES => {
            let machine = [header[18], header[19]];
            ExecutableFormat::Elf(if *byte_order == 2 {
                u16::from_be_bytes(machine)
            } else {
                u16::from_le_bytes(machine)
            })
        }
        _ => ExecutableFormat::Unknown,
    }
}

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

    fn inspect_content(content: &[u8], mode: u32, expected: Option<Sha256>) -> BinaryInspectionResult {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        BinaryInspector::default().inspect(&path, expected)
    }

    #[test]
    fn server_binary_check_classifies_missing_invalid_and_runnable_files() {
        let mut inspector = BinaryInspector::default();
        assert_eq!(inspector.inspect(Path::new("/nowhere"), None), BinaryInspectionResult::Missing);
        assert_eq!(inspector.inspect(Path::new("/"), None), BinaryInspectionResult::NotAFile("a directory"));
        assert!(matches!(
            inspector.inspect(Path::new("/dev/null"), None),
            BinaryInspectionResult::NotAFile(_)
        ));
        assert_eq!(
            inspector.inspect(&std::env::current_exe().unwrap(), None),
            BinaryInspectionResult::Present
        );
        assert_eq!(inspect_content(b"#!/bin/sh\n", 0o644, None), BinaryInspectionResult::NotExecutable);
        assert_eq!(inspect_content(b"#!/bin/sh\n", 0o755, None), BinaryInspectionResult::Present);
        assert_eq!(
            inspect_content(b"\x1f\x8b a tarball", 0o755, None),
            BinaryInspectionResult::UnknownFormat
        );
        assert_eq!(inspect_content(b"", 0o755, None), BinaryInspectionResult::UnknownFormat);
        assert_eq!(
            inspect_content(&elf(8), 0o755, None),
            BinaryInspectionResult::WrongArchitecture("ELF machine type 8".to_owned())
        );
    }

    #[test]
    fn every_error_about_an_unusable_server_binary_names_its_path() {
        for state in [
            BinaryInspectionResult::Missing,
            BinaryInspectionResult::NotAFile("a directory"),
            BinaryInspectionResult::NotExecutable,
            BinaryInspectionResult::UnknownFormat,
            BinaryInspectionResult::WrongArchitecture("arm".to_owned()),
            BinaryInspectionResult::DigestMismatch(Sha256([7; 32])),
            BinaryInspectionResult::Unreadable("input/output error".to_owned()),
        ] {
            let fault = state.fault(Path::new("/opt/forest")).unwrap();
            assert!(fault.message.contains("/opt/forest"), "{fault}");
        }
        assert_eq!(BinaryInspectionResult::Present.fault(Path::new("/opt/forest")), None);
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
            assert_eq!(inspector.inspect(&path, Some(digest)), BinaryInspectionResult::Present);
            assert_eq!(
                inspector.inspect(&path, Some(Sha256([0; 32]))),
                BinaryInspectionResult::DigestMismatch(digest)
            );
        }
    }

    #[test]
    fn elf_machine_type_is_read_from_little_and_big_endian_headers() {
        let mut header = elf(62);
        assert_eq!(detect_format(&header), ExecutableFormat::Elf(62));
        header[5] = 2;
        header[18..20].copy_from_slice(&183u16.to_be_bytes());
        assert_eq!(detect_format(&header), ExecutableFormat::Elf(183));
        assert_eq!(detect_format(&header[..19]), ExecutableFormat::Unknown);
    }
}
