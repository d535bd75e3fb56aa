//! The removal scripts of the forest-agent package, run by a real dpkg on packages that contain a fake agent.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use forest_tests::{command, executables};
use tempfile::TempDir;

/// Runs dpkg with a private database, /etc, /run and /usr/sbin. The fake agent is installed into /usr/sbin because
/// dpkg and the scripts need the host's /usr/bin.
const ISOLATED_DPKG: &str = r#"set -e
for dir in etc run usr/sbin; do mount --bind "$dir" "/$dir"; done
exec dpkg --admindir "$PWD/dpkg" --log /dev/null --force-bad-path "$@""#;

/// A temporary root for installing the Debian package. The file `etc/format` holds the format version of the agent's
/// state.
struct DebianPackageInstallFixture(TempDir);

impl DebianPackageInstallFixture {
    fn new() -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        for dir in ["etc/morpheus", "etc/systemd/system", "run/systemd/system", "usr/sbin", "dpkg"] {
            fs::create_dir_all(node.path(dir)).unwrap();
        }
        for file in ["etc/morpheus/agent.yaml", "etc/systemd/system/forest-agent.service", "dpkg/status"] {
            fs::write(node.path(file), "").unwrap();
        }
        fs::write(node.path("etc/format"), "1").unwrap();
        node
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn dpkg(&self, args: &[&str]) -> Output {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", ISOLATED_DPKG, "sh"]).args(args);
        command::run_with_timeout(command.current_dir(self.0.path()))
    }

    /// Builds and installs a Debian package whose agent reads only the on-disk state format version `format`.
    fn install(&self, version: u8, format: u8) -> Output {
        for dir in ["package/DEBIAN", "package/usr/sbin"] {
            fs::create_dir_all(self.path(dir)).unwrap();
        }
        let control = format!(
            "Package: forest-agent\nVersion: {version}\nArchitecture: all\nMaintainer: test\nDescription: test\n"
        );
        fs::write(self.path("package/DEBIAN/control"), control).unwrap();
        executables::write_script(
            &self.path("package/DEBIAN/prerm"),
            include_str!("../../../packaging/forest-agent/prerm"),
        );
        executables::write_script(
            &self.path("package/DEBIAN/postrm"),
            include_str!("../../../packaging/forest-agent/postrm"),
        );
        let agent = format!(
            "#!/bin/sh\n# version {version}\n\
             [ \"$(cat /etc/format)\" = {format} ] || {{ echo 'state_format: unknown format' >&2; exit 78; }}\n\
             [ \"$1\" != uninstall ] || touch /etc/uninstalled\n"
        );
        executables::write_script(&self.path("package/usr/sbin/forest-agent"), &agent);
        let built = self.dpkg(&["--build", "package", "package.deb"]);
        assert!(built.status.success(), "{built:?}");
        self.dpkg(&["--install", "package.deb"])
    }

    #[track_caller]
    fn assert_installed(&self, version: u8, output: &Output) {
        let agent = fs::read_to_string(self.path("usr/sbin/forest-agent")).unwrap_or_default();
        assert!(agent.contains(&format!("# version {version}\n")), "{agent}\n{output:?}");
        let status = fs::read_to_string(self.path("dpkg/status")).unwrap();
        assert!(status.contains("Status: install ok installed"), "{status}\n{output:?}");
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn debian_package_upgrade_is_rolled_back_if_the_new_agent_cannot_read_the_node_state() {
    let node = DebianPackageInstallFixture::new();
    node.assert_installed(1, &node.install(1, 1));

    let refused = node.install(2, 2);
    assert!(!refused.status.success(), "{refused:?}");
    node.assert_installed(1, &refused);

    node.assert_installed(3, &node.install(3, 1));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn debian_package_removal_succeeds_but_runs_uninstall_only_if_the_node_state_is_readable() {
    for format in [1, 2] {
        let node = DebianPackageInstallFixture::new();
        node.assert_installed(1, &node.install(1, format));

        let removed = node.dpkg(&["--remove", "forest-agent"]);

        assert!(!node.path("usr/sbin/forest-agent").exists(), "{removed:?}");
        assert!(removed.status.success(), "{removed:?}");
        assert_eq!(node.path("etc/uninstalled").exists(), format == 1);
    }
}
