//! Checks that the engine binary exists and can run on this host.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use forest_core::program::Sha256;
use forest_core::reason::Reason;
use rustix::fs::Access;

use crate::fault::Fault;

/// Result of inspecting a binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum State {
    Present,
    /// The path does not exist.
    Missing,
    /// The path is not a regular file. The string describes it, for example as a directory.
    NotAFile(&'static str),
    /// Execution is not permitted, because of the file mode or a `noexec` mount.
    NotExecutable,
    /// Neither an ELF file nor a script.
    NotAProgram,
    /// An ELF file for another architecture, which the string names.
    WrongMachine(String),
    /// The file has this digest, which differs from the configured one.
    OtherDigest(Sha256),
    Unreadable(String),
}

impl State {
    /// Returns the fault for the binary at `path`, or `None` if it can run.
    pub fn fault(&self, path: &Path) -> Option<Fault> {
        let path = path.display();
        let (reason, message) = match self {
            Self::Present => return None,
            Self::Missing => (Reason::EngineMissing, format!("{path} does not exist")),
            Self::NotAFile(what) => (Reason::EngineNotExecutable, format!("{path} is {what}, not a file")),
            Self::NotExecutable => (Reason::EngineNotExecutable, format!("{path} is not executable")),
            Self::NotAProgram => (
                Reason::EngineNotExecutable,
                format!("{path} is neither an executable (ELF) nor a script; is it an archive?"),
            ),
            Self::WrongMachine(found) => (
                Reason::EngineNotExecutable,
                format!("{path} is built for {found}, but this machine is {}", std::env::consts::ARCH),
            ),
            Self::OtherDigest(found) => (
                Reason::DownloadSha256,
                format!("{path} has sha256 {found}, which does not match the configured digest"),
            ),
            Self::Unreadable(why) => (Reason::EngineNotExecutable, format!("failed to read {path}: {why}")),
        };
        Some(Fault::new(reason, message))
    }
}

/// Inspects binaries and caches the digest until the file changes.
#[derive(Debug, Default)]
pub struct Inspector {
    hashed: Option<(Identity, Sha256)>,
}

/// File metadata that changes whenever the file is replaced or modified.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Identity {
    dev: u64,
    ino: u64,
    size: u64,
    changed: (i64, i64),
}

impl Identity {
    pub(super) fn of(metadata: &Metadata) -> Self {
        Self {
            dev: metadata.dev(),
            ino: metadata.ino(),
            size: metadata.size(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl Inspector {
    /// Inspects `path` and compares its digest with `expected`, if given. Blocks while a changed file is hashed.
    pub fn look(&mut self, path: &Path, expected: Option<Sha256>) -> State {
        match self.inspect(path, expected) {
            Ok(state) => state,
            Err(err) if err.kind() == io::ErrorKind::NotFound => State::Missing,
            Err(err) => State::Unreadable(err.to_string()),
        }
    }

    fn inspect(&mut self, path: &Path, expected: Option<Sha256>) -> io::Result<State> {
        let metadata = fs::metadata(path)?;
        if metadata.is_dir() {
            return Ok(State::NotAFile("a directory"));
        }
        if !metadata.is_file() {
            return Ok(State::NotAFile("a device, socket or pipe"));
        }
        if rustix::fs::access(path, Access::EXEC_OK).is_err() {
            return Ok(State::NotExecutable);
        }
        let mut head = Vec::with_capacity(HEAD);
        File::open(path)?.take(HEAD as u64).read_to_end(&mut head)?;
        match program(&head) {
            Program::Unknown => return Ok(State::NotAProgram),
            Program::Elf(machine) if Some(machine) != NATIVE => {
                return Ok(State::WrongMachine(name(machine)));
            }
            Program::Elf(_) | Program::Script => {}
        }
        let Some(expected) = expected else {
            return Ok(State::Present);
        };
        let found = self.digest(path, &metadata)?;
        Ok(if found == expected { State::Present } else { State::OtherDigest(found) })
    }

    fn digest(&mut self, path: &Path, metadata: &Metadata) -> io::Result<Sha256> {
        let identity = Identity::of(metadata);
        if let Some((hashed, digest)) = &self.hashed
            && *hashed == identity
        {
            return Ok(*digest);
        }
        let digest = Sha256::of_all(File::open(path)?)?;
        self.hashed = Some((identity, digest));
        Ok(digest)
    }
}

/// Number of leading bytes needed to identify the format and architecture.
const HEAD: usize = 20;

/// ELF `e_machine` value of this host, or `None` on an unsupported architecture, where no ELF file matches.
const NATIVE: Option<u16> = if cfg!(target_arch = "x86_64") {
    Some(62)
} else if cfg!(target_arch = "aarch64") {
    Some(183)
} else {
    None
};

#[derive(Debug, PartialEq, Eq)]
enum Program {
    /// An ELF file with its `e_machine` value.
    Elf(u16),
    Script,
    Unknown,
}

fn program(head: &[u8]) -> Program {
    match head {
        [b'#', b'!', ..] => Program::Script,
        [0x7f, b'E', b'L', b'F', _, order, ..] if head.len() >= HEAD => {
            let machine = [head[18], head[19]];
            Program::Elf(if *order == 2 { u16::from_be_bytes(machine) } else { u16::from_le_bytes(machine) })
        }
        _ => Program::Unknown,
    }
}

fn name(machine: u16) -> String {
    match machine {
        3 => "x86".to_owned(),
        40 => "arm".to_owned(),
        62 => "x86_64".to_owned(),
        183 => "aarch64".to_owned(),
        243 => "riscv64".to_owned(),
        other => format!("machine type {other}"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn elf(machine: u16) -> Vec<u8> {
        let mut head = vec![0x7f, b'E', b'L', b'F', 2, 1, 1];
        head.resize(18, 0);
        head.extend(machine.to_le_bytes());
        head
    }

    fn look(content: &[u8], mode: u32, expected: Option<Sha256>) -> State {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        Inspector::default().look(&path, expected)
    }

    #[test]
    fn inspector_classifies_missing_invalid_and_runnable_binaries() {
        let mut inspector = Inspector::default();
        assert_eq!(inspector.look(Path::new("/nowhere"), None), State::Missing);
        assert_eq!(inspector.look(Path::new("/"), None), State::NotAFile("a directory"));
        assert!(matches!(inspector.look(Path::new("/dev/null"), None), State::NotAFile(_)));
        assert_eq!(inspector.look(&std::env::current_exe().unwrap(), None), State::Present);
        assert_eq!(look(b"#!/bin/sh\n", 0o644, None), State::NotExecutable);
        assert_eq!(look(b"#!/bin/sh\n", 0o755, None), State::Present);
        assert_eq!(look(b"\x1f\x8b a tarball", 0o755, None), State::NotAProgram);
        assert_eq!(look(b"", 0o755, None), State::NotAProgram);
        assert_eq!(look(&elf(8), 0o755, None), State::WrongMachine("machine type 8".to_owned()));
    }

    #[test]
    fn every_state_but_present_names_the_path() {
        for state in [
            State::Missing,
            State::NotAFile("a directory"),
            State::NotExecutable,
            State::NotAProgram,
            State::WrongMachine("arm".to_owned()),
            State::OtherDigest(Sha256([7; 32])),
            State::Unreadable("input/output error".to_owned()),
        ] {
            let fault = state.fault(Path::new("/opt/forest")).unwrap();
            assert!(fault.message.contains("/opt/forest"), "{fault}");
        }
        assert_eq!(State::Present.fault(Path::new("/opt/forest")), None);
    }

    #[test]
    fn digest_is_verified_and_recomputed_when_the_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("engine");
        let mut inspector = Inspector::default();
        for content in ["#!one", "#!two"] {
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            let digest = Sha256::of(content);
            assert_eq!(inspector.look(&path, Some(digest)), State::Present);
            assert_eq!(inspector.look(&path, Some(Sha256([0; 32]))), State::OtherDigest(digest));
        }
    }

    #[test]
    fn reads_both_byte_orders() {
        let mut head = elf(62);
        assert_eq!(program(&head), Program::Elf(62));
        head[5] = 2;
        head[18..20].copy_from_slice(&183u16.to_be_bytes());
        assert_eq!(program(&head), Program::Elf(183));
        assert_eq!(program(&head[..19]), Program::Unknown);
    }
}
