//! Determines the CPU architecture and glibc version that an ELF executable requires. The module is pure.

use object::Endianness;
use object::elf::{EM_AARCH64, EM_X86_64, ET_DYN, ET_EXEC, FileHeader64};
use object::read::elf::{FileHeader as _, ProgramHeader as _, SectionHeader as _};

/// The dynamic linker of 64-bit Android executables, whose ELF header is the same as on Linux.
const ANDROID_INTERPRETER: &[u8] = b"/system/bin/linker64";

/// CPU architecture of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
pub(crate) enum CpuArchitecture {
    /// The x86-64 architecture, which the Hetzner API calls `x86`.
    #[strum(serialize = "x86_64")]
    X86,
    /// The 64-bit ARM architecture, which the Hetzner API calls `arm`.
    #[strum(serialize = "aarch64")]
    Arm,
}

impl CpuArchitecture {
    /// Parses the Hetzner API's name for a CPU architecture.
    pub(crate) fn from_api_name(name: &str) -> Option<Self> {
        match name {
            "x86" => Some(Self::X86),
            "arm" => Some(Self::Arm),
            _ => None,
        }
    }

    /// Parses a CPU architecture as named in target triples, `x86_64` or `aarch64`.
    pub(crate) fn from_target_name(name: &str) -> Option<Self> {
        [Self::X86, Self::Arm].into_iter().find(|architecture| architecture.name() == name)
    }

    /// Returns the CPU architecture's name as used in target triples.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

/// A version of the GNU C library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, displaydoc::Display)]
#[displaydoc("{0}.{1}")]
pub(crate) struct GlibcVersion(pub u32, pub u32);

/// Platform requirements of an executable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BinaryPlatformRequirements {
    /// The CPU architecture that the executable requires.
    pub architecture: CpuArchitecture,
    /// Minimum glibc version, or `None` if the executable does not need glibc.
    pub glibc: Option<GlibcVersion>,
}

/// Reason why the platform requirements of an ELF executable cannot be determined.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ElfError {
    /// The file is not a 64-bit ELF executable, or is corrupt.
    #[error("the file is not a Linux executable: {0}")]
    NotElf(String),
    /// The executable's CPU architecture is unsupported. Holds the ELF machine number.
    #[error("the file is built for an unsupported CPU architecture (ELF machine {0})")]
    UnsupportedMachine(u16),
    /// The executable needs Android's C library, as those from Termux packages do.
    #[error("the file is built for Android, and does not run on a Linux distribution")]
    Android,
}

impl From<object::read::Error> for ElfError {
    fn from(err: object::read::Error) -> Self {
        Self::NotElf(err.to_string())
    }
}

/// Parses an ELF executable and returns the CPU architecture and glibc version that it requires.
pub(crate) fn parse_requirements(bytes: &[u8]) -> Result<BinaryPlatformRequirements, ElfError> {
    let header = FileHeader64::<Endianness>::parse(bytes)?;
    let endian = header.endian()?;
    let kind = header.e_type(endian);
    if kind != ET_EXEC && kind != ET_DYN {
        return Err(ElfError::NotElf("the ELF type is an object file or a core dump".to_owned()));
    }

    let architecture = match header.e_machine(endian) {
        EM_X86_64 => CpuArchitecture::X86,
        EM_AARCH64 => CpuArchitecture::Arm,
        other => return Err(ElfError::UnsupportedMachine(other.0)),
    };

    for segment in header.program_headers(endian, bytes)? {
        if segment.interpreter(endian, bytes)? == Some(ANDROID_INTERPRETER) {
            return Err(ElfError::Android);
        }
    }

    let sections = header.sections(endian, bytes)?;
    let mut glibc = None;
    for section in sections.iter() {
        let Some((mut libraries, strings)) = section.gnu_verneed(endian, bytes)? else { continue };
        let strings = sections.strings(endian, bytes, strings)?;
        while let Some((_, mut versions)) = libraries.next()? {
            while let Some(version) = versions.next()? {
                let name = version.name(endian, strings)?;
                glibc = glibc.max(std::str::from_utf8(name).ok().and_then(parse_glibc_version));
            }
        }
    }
    Ok(BinaryPlatformRequirements { architecture, glibc })
}

/// Returns whether `bytes` is an ELF file that contains all of its segments, which a truncated executable does not.
pub(crate) fn is_complete(bytes: &[u8]) -> bool {
    let Ok(header) = FileHeader64::<Endianness>::parse(bytes) else { return false };
    let Ok(endian) = header.endian() else { return false };
    let Ok(segments) = header.program_headers(endian, bytes) else { return false };
    segments.iter().all(|segment| segment.data(endian, bytes).is_ok())
}

/// Parses a symbol version such as `GLIBC_2.34` or `GLIBC_2.2.5`. The patch number is ignored.
fn parse_glibc_version(name: &str) -> Option<GlibcVersion> {
    let mut numbers = name.strip_prefix("GLIBC_")?.split('.');
    Some(GlibcVersion(numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns the glibc version of a Hetzner image, or `None` if the image is unknown.
pub(crate) fn image_glibc_version(image: &str) -> Option<GlibcVersion> {
    // A distribution release keeps the glibc version that it shipped with.
    let minor = match image {
        "debian-11" => 31,
        "ubuntu-22.04" => 35,
        "debian-12" => 36,
        "ubuntu-24.04" => 39,
        "debian-13" => 41,
        _ => return None,
    };
    Some(GlibcVersion(2, minor))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn elf_parser_reports_the_host_architecture_for_the_running_test_executable() {
        let test_binary = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        let requirements = parse_requirements(&test_binary).unwrap();
        assert_eq!(requirements.architecture.name(), std::env::consts::ARCH);
        assert!(requirements.glibc.is_none_or(|glibc| glibc >= GlibcVersion(2, 2)), "{requirements:?}");
    }

    #[test]
    fn elf_parser_rejects_scripts_and_other_non_elf_files() {
        for bytes in [&b""[..], b"#!/bin/sh\n", b"\x7fELF", b"MZ"] {
            assert!(matches!(parse_requirements(bytes), Err(ElfError::NotElf(_))));
        }
    }

    #[test]
    fn glibc_versions_are_parsed_and_compared_numerically() {
        assert_eq!(parse_glibc_version("GLIBC_2.2.5"), Some(GlibcVersion(2, 2)));
        assert!(parse_glibc_version("GLIBC_2.9") < parse_glibc_version("GLIBC_2.34"));
        assert_eq!((parse_glibc_version("GLIBC_PRIVATE"), parse_glibc_version("GCC_3.0")), (None, None));
        assert!(image_glibc_version("debian-12") < image_glibc_version("ubuntu-24.04"));
    }

    proptest! {
        #[test]
        fn elf_parser_never_panics_on_arbitrary_bytes(mut bytes: Vec<u8>, elf: bool) {
            if elf {
                bytes.splice(0..0, *b"\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\x3e\x00");
            }
            let _ = parse_requirements(&bytes);
        }
    }
}
