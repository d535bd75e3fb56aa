//! Builds release archives from any binaries with `tools/archive.sh`, together with their install script.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_basics::binary::Sha256;
use tempfile::TempDir;

use crate::command::run_with_timeout;

/// The version in the names of the files.
pub const VERSION: &str = "9.0.0-rc.1";

/// A directory with the files of a release. It is removed on drop.
pub struct ReleaseFixture {
    root: TempDir,
}

impl ReleaseFixture {
    /// Builds an archive with `morpheus` for each of the target triples. `agents` holds (architecture, contents) pairs.
    ///
    /// # Panics
    /// Panics if an archive cannot be built.
    #[must_use]
    pub fn build(targets: &[&str], morpheus: &[u8], agents: &[(&str, &[u8])]) -> Self {
        let release = Self { root: tempfile::tempdir().expect("failed to create a directory") };
        let root = release.root.path();
        fs::create_dir(release.dir()).expect("failed to create a directory");
        fs::write(root.join("morpheus"), morpheus).expect("failed to write morpheus");
        for (architecture, contents) in agents {
            fs::write(root.join(format!("forest-agent-{architecture}")), contents)
                .expect("failed to write an agent");
        }
        for target in targets {
            let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/archive.sh"));
            command.arg(target).arg(root.join("morpheus")).arg(root).arg(VERSION).arg(release.dir());
            let output = run_with_timeout(command.env("SOURCE_DATE_EPOCH", "1700000000"));
            assert!(output.status.success(), "{output:?}");
        }
        release
    }

    /// Returns the directory of the release files.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.root.path().join("dist")
    }

    /// Writes the install script for the files that are in [`Self::dir`] now, and returns its path. `url` is empty for
    /// a release that is not published.
    ///
    /// # Panics
    /// Panics if a file cannot be read or written.
    #[must_use]
    pub fn write_install_script(&self, url: &str) -> PathBuf {
        let mut digests = Vec::new();
        for entry in fs::read_dir(self.dir()).expect("failed to list the release").flatten() {
            let digest = Sha256::digest(fs::read(entry.path()).expect("failed to read a release file"));
            digests.push(format!("{digest}  {}", entry.file_name().display()));
        }
        let template = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/install.sh");
        let template = fs::read_to_string(template).expect("failed to read the install script");
        let script = self.dir().join("install.sh");
        fs::write(&script, template.replace("@DIGESTS@", &digests.join("\n")).replace("@RELEASE_URL@", url))
            .expect("failed to write the install script");
        script
    }
}
