//! Runs the maintainer scripts of the forest-agent package with a real dpkg and debconf. The packages contain the real
//! agent, or a fake one that stands for another version.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

use forest_tests::node::agent_binary;
use forest_tests::{command, executables};
use tempfile::TempDir;

/// Runs a shell command with a private dpkg database, network and system directories. The agent is installed into
/// /usr/sbin because dpkg and the scripts need the host's /usr/bin.
const ISOLATED_SHELL: &str = r#"set -e
for dir in etc mnt opt run usr/sbin var/cache var/lib; do mount --bind "$dir" "/$dir"; done
export DEBIAN_FRONTEND=noninteractive
dpkg() { command dpkg --log /dev/null --force-unsafe-io --force-bad-path "$@"; }
eval "$1""#;

/// A `systemctl` for which every service is active. It records its arguments.
const FAKE_SYSTEMCTL: &str = "#!/bin/sh\necho \"$*\" >>/run/systemctl.log\n";
const MAINTAINER_SCRIPTS: [(&str, &str); 3] = [
    ("postinst", include_str!("../../../packaging/forest-agent/postinst")),
    ("prerm", include_str!("../../../packaging/forest-agent/prerm")),
    ("postrm", include_str!("../../../packaging/forest-agent/postrm")),
];
pub(crate) const CONFIG: &str = "etc/morpheus/agent.yaml";
pub(crate) const UNIT: &str = "etc/systemd/system/forest-agent.service";
pub(crate) const STORE: &str = "var/lib/nimsforest/jetstream";
pub(crate) const VALID_CONFIG: &str =
    "forest_id: grove\nnode_id: n1\nfirewall: { manage: false }\nengine: { user: root }\n";

/// A temporary root for installing the Debian package. The file `etc/format` holds the format version of the fake
/// agent's state.
pub(crate) struct DebianPackageInstallFixture(TempDir);

impl DebianPackageInstallFixture {
    /// Creates a node whose systemd unit runs the packaged agent.
    pub(crate) fn new() -> Self {
        let node = Self(tempfile::tempdir().unwrap());
        let system_dirs =
            ["etc/morpheus", "etc/systemd/system", "mnt", "opt", "run/systemd/system", "usr/sbin"];
        let package_dirs = ["var/cache/debconf", "var/lib/dpkg", "package/DEBIAN", "package/usr/sbin"];
        for dir in system_dirs.into_iter().chain(package_dirs).chain([STORE]) {
            fs::create_dir_all(node.path(dir)).unwrap();
        }
        for file in ["etc/debconf.conf", "etc/passwd", "etc/group"] {
            fs::copy(format!("/{file}"), node.path(file)).unwrap();
        }
        for (name, script) in MAINTAINER_SCRIPTS {
            executables::write_script(&node.path(&format!("package/DEBIAN/{name}")), script);
        }
        executables::write_script(&node.path("usr/sbin/systemctl"), FAKE_SYSTEMCTL);
        node.write("package/DEBIAN/templates", include_str!("../../../packaging/forest-agent/templates"));
        node.write("var/lib/dpkg/status", "");
        node.write("etc/format", "1");
        node.write(CONFIG, VALID_CONFIG);
        node.write(UNIT, "ExecStart=/usr/sbin/forest-agent run\n");
        node
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Returns the contents of a file, or an empty string if it does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub(crate) fn sh(&self, line: &str) -> Output {
        let mut command = Command::new("unshare");
        command.args([
            "--mount",
            "--net",
            "--pid",
            "--fork",
            "--mount-proc",
            "sh",
            "-c",
            ISOLATED_SHELL,
            "sh",
            line,
        ]);
        command::run_with_timeout(command.current_dir(self.0.path()))
    }

    /// Runs a shell command that must succeed, and returns its standard error.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        let output = self.sh(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Builds and installs the package with the agent that is currently staged.
    fn install_staged(&self, version: u8) -> Output {
        let control = format!(
            "Package: forest-agent\nVersion: {version}\nArchitecture: all\nMaintainer: test\nDescription: test\n"
        );
        self.write("package/DEBIAN/control", &control);
        self.sh("dpkg-deb -Znone --build package package.deb && dpkg --install package.deb")
    }

    /// Installs a package whose fake agent reads only the state format `format`, and runs the shell code `prelude` first.
    pub(crate) fn install_fake(&self, version: u8, format: u8, prelude: &str) -> Output {
        let agent = format!(
            "#!/bin/sh\n{prelude}\n\
             [ \"$(cat /etc/format)\" = {format} ] || {{ echo 'state_format: unknown format' >&2; exit 78; }}\n\
             [ \"$1\" != uninstall ] || touch /etc/uninstalled\n"
        );
        executables::write_script(&self.path("package/usr/sbin/forest-agent"), &agent);
        self.install_staged(version)
    }

    /// Installs a package with a link to the real agent, and returns dpkg's standard error.
    #[track_caller]
    pub(crate) fn install_real(&self, version: u8) -> String {
        let link = self.path("package/usr/sbin/forest-agent");
        if !link.exists() {
            std::os::unix::fs::symlink(agent_binary(), link).unwrap();
        }
        let output = self.install_staged(version);
        assert!(output.status.success(), "{output:?}");
        self.assert_installed(version, &output);
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    #[track_caller]
    pub(crate) fn assert_installed(&self, version: u8, output: &Output) {
        let status = self.read("var/lib/dpkg/status");
        assert!(status.contains(&format!("\nVersion: {version}\n")), "{status}\n{output:?}");
        assert!(status.contains("Status: install ok installed"), "{status}\n{output:?}");
    }
}
