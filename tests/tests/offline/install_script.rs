//! `packaging/install.sh` with archives of fake binaries, on devices that are simulated by the commands in `PATH`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::executables::write_script;
use forest_tests::release::{ReleaseFixture, VERSION};
use tempfile::TempDir;

/// The output of `uname -s`, `uname -m` and `uname -o`.
type UnameOutput = [&'static str; 3];

const LINUX: UnameOutput = ["Linux", "x86_64", "GNU/Linux"];
const MACOS: UnameOutput = ["Darwin", "arm64", ""];
const TERMUX: UnameOutput = ["Linux", "aarch64", "Android"];
const LINUX_TARGET: &str = "x86_64-unknown-linux-musl";
const BOTH_AGENTS: [&str; 2] = ["forest-agent-aarch64", "forest-agent-x86_64"];

/// The commands that every supported system has.
const PORTABLE_COMMANDS: [&str; 13] =
    ["cat", "chmod", "cp", "dirname", "grep", "gzip", "mkdir", "mktemp", "mv", "readlink", "rm", "sh", "tar"];

/// The home directory of an ordinary user, whose `PATH` has only the subdirectory `commands`.
struct SimulatedDevice {
    home: TempDir,
}

impl SimulatedDevice {
    fn new([system, machine, os]: UnameOutput) -> Self {
        let device = Self { home: tempfile::Builder::new().prefix("my home.").tempdir().unwrap() };
        fs::create_dir(device.path("commands")).unwrap();
        for name in PORTABLE_COMMANDS {
            symlink(real_command(name), device.path("commands").join(name)).unwrap();
        }
        device.add_command(
            "uname",
            &format!("case $1 in -s) echo {system} ;; -m) echo {machine} ;; -o) echo {os} ;; esac"),
        );
        device.add_command("id", "echo 1000");
        let sha256sum = real_command("sha256sum").display().to_string();
        match system {
            "Darwin" => device.add_command("shasum", &format!("[ \"$*\" = '-a 256' ] && {sha256sum}")),
            _ => device.add_command("sha256sum", &sha256sum),
        }
        device
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn add_command(&self, name: &str, script: &str) {
        write_script(&self.path("commands").join(name), &format!("#!/bin/sh\n{script}\n"));
    }

    fn list(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(dir)).into_iter().flatten();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn shell(&self) -> Command {
        let mut command = Command::new("/bin/sh");
        command.env_clear().current_dir(self.home.path());
        command
            .env("HOME", self.home.path())
            .env("PATH", self.path("commands"))
            .env("PREFIX", self.path("usr"));
        command.env("FOREST_AGENT_CONFIG", self.path("agent.yaml"));
        command
    }

    fn install(&self, release: &ReleaseFixture, args: &[&str]) -> CapturedCommandOutput {
        run_command(self.shell().arg(release.write_install_script("")).args(args))
    }

    fn pipe_to_shell(&self, script: &Path) -> CapturedCommandOutput {
        run_command(self.shell().args(["-c", "cat \"$0\" | sh"]).arg(script))
    }
}

fn real_command(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap();
    std::env::split_paths(&path).map(|dir| dir.join(name)).find(|path| path.is_file()).expect(name)
}

/// Returns an agent whose `check-state` fails if the user has a file called `newer-state`.
fn fake_agent(architecture: &str) -> Vec<u8> {
    format!("#!/bin/sh\n# {architecture}\n[ \"$1\" != check-state ] || [ ! -e ~/newer-state ]\n").into_bytes()
}

fn release_for(targets: &[&str]) -> ReleaseFixture {
    let [x86, arm] = ["x86_64", "aarch64"].map(fake_agent);
    ReleaseFixture::build(targets, b"#!/bin/sh\n", &[("x86_64", &x86), ("aarch64", &arm)])
}

#[test]
fn install_script_gives_every_platform_its_own_archive_and_the_agents_for_both_architectures() {
    for (uname, target, prefix, local_agent) in [
        (LINUX, LINUX_TARGET, ".local", Some("x86_64")),
        (["Linux", "aarch64", "Linux"], "aarch64-unknown-linux-musl", ".local", Some("aarch64")),
        (MACOS, "aarch64-apple-darwin", ".local", None),
        (["Darwin", "x86_64", ""], "x86_64-apple-darwin", ".local", None),
        (TERMUX, "aarch64-linux-android", "usr", None),
    ] {
        let device = SimulatedDevice::new(uname);

        let output = device.install(&release_for(&[target]), &[]).assert_exit_code(0);

        assert!(device.path(prefix).join("bin/morpheus").is_file(), "{target}");
        assert_eq!(device.list(&format!("{prefix}/lib/morpheus")), BOTH_AGENTS, "{target}");
        assert_eq!(fs::read(device.path(prefix).join("bin/forest-agent")).ok(), local_agent.map(fake_agent));
        assert!(output.stderr.contains("export PATH="), "{output:?}");
    }
}

#[test]
fn install_script_refuses_what_does_not_run_on_the_device() {
    let release = release_for(&[LINUX_TARGET, "aarch64-unknown-linux-musl", "aarch64-apple-darwin"]);
    for (uname, binary, expected) in [
        (TERMUX, "morpheus", "no build for android on arm64"),
        (["Linux", "riscv64", "GNU/Linux"], "morpheus", "no build for linux on riscv64"),
        (["FreeBSD", "amd64", "FreeBSD"], "morpheus", "FreeBSD is not supported"),
        (MACOS, "forest-agent", "forest-agent runs only on Linux"),
    ] {
        let device = SimulatedDevice::new(uname);
        let output = device.install(&release, &[binary]).assert_exit_code(1);
        assert!(output.stderr.contains(expected), "{output:?}");
        assert_eq!(device.list(""), ["commands"]);
    }
}

#[test]
fn install_script_of_a_checkout_advises_a_build_from_source() {
    let device = SimulatedDevice::new(LINUX);
    let template = crate::repository::root().join("packaging/install.sh");

    let output = run_command(device.shell().arg(template)).assert_exit_code(1);

    assert!(output.stderr.contains("run: make install"), "{output:?}");
}

#[test]
fn install_script_rejects_a_changed_archive_with_either_checksum_command() {
    let release = release_for(&[LINUX_TARGET, "aarch64-apple-darwin"]);
    let script = release.write_install_script("");
    for (uname, platform) in [(LINUX, "linux-amd64"), (MACOS, "macos-arm64")] {
        let archive = release.dir().join(format!("forest-{VERSION}-{platform}.tar.gz"));
        fs::write(&archive, [fs::read(&archive).unwrap(), vec![0]].concat()).unwrap();
        let device = SimulatedDevice::new(uname);

        let output = run_command(device.shell().arg(&script)).assert_exit_code(1);

        assert!(output.stderr.contains("is damaged"), "{output:?}");
        assert_eq!(device.list(""), ["commands"]);
    }
}

#[test]
fn piped_install_script_downloads_from_the_published_release_with_curl_or_wget() {
    let release = release_for(&[LINUX_TARGET]);
    let script = release.write_install_script("https://example.org/v9");
    for (name, output_option) in [("curl", "-o"), ("wget", "-O")] {
        let device = SimulatedDevice::new(LINUX);
        assert!(device.pipe_to_shell(&script).assert_exit_code(1).stderr.contains("needs curl or wget"));
        let download = format!(
            "while [ \"$1\" != {output_option} ]; do shift || exit; done\ncp \"{}${{3#https://example.org/v9}}\" \"$2\"",
            release.dir().display()
        );
        device.add_command(name, &download);

        device.pipe_to_shell(&script).assert_exit_code(0);

        assert_eq!(device.list(".local/bin"), ["forest-agent", "morpheus"]);
    }
}

#[test]
fn install_script_uses_the_debian_packages_for_root_except_in_termux() {
    let release = release_for(&["aarch64-linux-android"]);
    for package in ["morpheus_9_amd64.deb", "morpheus_9_arm64.deb", "forest-agent_9_amd64.deb"] {
        fs::write(release.dir().join(package), package).unwrap();
    }
    for (uname, installed_packages) in [(LINUX, "morpheus_9_amd64.deb"), (TERMUX, "")] {
        let device = SimulatedDevice::new(uname);
        device.add_command("id", "echo 0");
        device.add_command("apt-get", "shift 2; cat \"$@\"");
        assert_eq!(device.install(&release, &["morpheus"]).assert_exit_code(0).stdout, installed_packages);
    }
}

#[test]
fn install_script_leaves_no_agent_of_an_earlier_release_for_morpheus_to_find() {
    let device = SimulatedDevice::new(LINUX);
    let args = ["--prefix=~/opt", "morpheus"];
    device.install(&release_for(&[LINUX_TARGET]), &args).assert_exit_code(0);
    let newer = ReleaseFixture::build(&[LINUX_TARGET], b"#!/bin/sh\n", &[("x86_64", b"newer")]);

    device.install(&newer, &args).assert_exit_code(0);

    assert_eq!(device.list("opt/bin"), ["morpheus"]);
    assert_eq!(device.list("opt/lib/morpheus"), ["forest-agent-x86_64"]);
    assert_eq!(fs::read(device.path("opt/lib/morpheus/forest-agent-x86_64")).unwrap(), b"newer");
}

#[test]
fn install_script_replaces_the_agent_binary_only_if_the_new_one_can_read_the_node_state() {
    let device = SimulatedDevice::new(LINUX);
    let release = release_for(&[LINUX_TARGET]);
    let agent = device.path(".local/bin/forest-agent");
    fs::create_dir_all(device.path(".local/bin")).unwrap();
    for file in [&agent, &device.path("agent.yaml"), &device.path("newer-state")] {
        fs::write(file, "installed").unwrap();
    }

    let refused = device.install(&release, &["morpheus", "forest-agent"]).assert_exit_code(1);
    assert!(refused.stderr.contains("nothing was installed"), "{refused:?}");
    assert_eq!(fs::read_to_string(&agent).unwrap(), "installed");
    assert_eq!([device.list(".local"), device.list(".local/bin")], [["bin"], ["forest-agent"]]);

    fs::remove_file(device.path("newer-state")).unwrap();
    device.install(&release, &[]).assert_exit_code(0);
    assert_eq!(fs::read(&agent).unwrap(), fake_agent("x86_64"));
}

#[test]
fn install_script_skips_the_state_compatibility_check_if_no_agent_config_exists() {
    let device = SimulatedDevice::new(LINUX);
    let release = release_for(&[LINUX_TARGET]);
    fs::write(device.path("newer-state"), "").unwrap();
    for _ in 0..2 {
        device.install(&release, &[]).assert_exit_code(0);
    }
}
