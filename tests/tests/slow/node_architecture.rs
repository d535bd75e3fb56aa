//! An installed morpheus chooses the agent and nats-server for its nodes, without an option that names a file.
//!
//! The nodes that run have this machine's architecture. The binaries for the other one consist of an ELF header.

use std::env::consts::ARCH;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use forest_basics::binary::Sha256;
use forest_basics::version::RECOMMENDED_VERSION;
use forest_tests::cloud::cli_host::{
    OperatorMachineFixture, run_command, stripped_agent_binary, wait_for_output,
};
use forest_tests::cloud::{CapturedCommandOutput, CloudServerSimulationMode, SimulatedCloud};
use forest_tests::command::RunningCommand;
use forest_tests::executables::{built_binary, copy_executable};
use forest_tests::nats::{self, PREVIOUS_VERSION};
use forest_tests::release::ReleaseFixture;
use forest_tests::wait::wait_until;

use crate::common::cloud::{cloud_with_backing, healthy_cloud};
use crate::common::ssh::{dir_entry_names, machines_with_share};

/// The offset of `e_machine` in an ELF header.
const ELF_MACHINE_OFFSET: usize = 18;
/// Each architecture with its ELF machine number and a Hetzner server type.
const ARCHITECTURES: [(&str, u8, &str); 2] = [("x86_64", 62, "cx23"), ("aarch64", 183, "cax11")];

/// Returns the contents of the local binary `source` as a build for each architecture.
fn builds_by_architecture(source: &Path) -> [(&'static str, Vec<u8>); 2] {
    ARCHITECTURES.map(|(architecture, machine, _)| {
        let mut contents = fs::read(source).unwrap();
        if architecture != ARCH {
            // Without segments and sections, not even an emulator starts the file.
            contents.truncate(64);
            contents[ELF_MACHINE_OFFSET] = machine;
            contents[32..48].fill(0);
        }
        (architecture, contents)
    })
}

/// Builds this machine's release archive from the programs under test.
fn build_release() -> ReleaseFixture {
    let target = format!("{ARCH}-unknown-linux-musl");
    let morpheus = fs::read(built_binary("morpheus")).unwrap();
    let builds = builds_by_architecture(&stripped_agent_binary());
    let agents = builds.each_ref().map(|(architecture, contents)| (*architecture, contents.as_slice()));
    ReleaseFixture::build(&[target.as_str()], &morpheus, &agents)
}

/// morpheus as the install script of a release leaves it, and with nats-servers in its cache of downloads.
struct InstalledRelease {
    home: PathBuf,
}

impl InstalledRelease {
    /// Installs a release from the files next to its install script.
    fn from_files(home: &Path) -> Self {
        let release = build_release();
        Self::install(home, Command::new("sh").arg(release.write_install_script("")))
    }

    /// Publishes a release on the cloud's web server, and installs it from there as the release notes describe.
    fn from_server(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) -> Self {
        let release = build_release();
        for name in dir_entry_names(&release.dir()) {
            cloud.storage.publish_release(&name, &fs::read(release.dir().join(&name)).unwrap());
        }
        let script = release.write_install_script(&cloud.storage.url("releases"));
        let script_url = cloud.storage.publish_release("install.sh", &fs::read(script).unwrap());

        run_command(cli.command_with_binary(Path::new("curl"), &["-fsSLO"]).arg(script_url))
            .assert_exit_code(0);
        Self::install(cli.home.path(), &mut cli.command_with_binary(Path::new("sh"), &["install.sh"]))
    }

    fn install(home: &Path, install_script: &mut Command) -> Self {
        run_command(install_script.arg("--prefix").arg(home.join("release"))).assert_exit_code(0);
        symlink("release/bin/morpheus", home.join("morpheus")).unwrap();

        let cache = home.join(".cache/morpheus");
        fs::create_dir_all(&cache).unwrap();
        for (version, source) in
            [(nats::NEWEST_VERSION, nats::server()), (PREVIOUS_VERSION, nats::previous())]
        {
            for (architecture, contents) in builds_by_architecture(&source) {
                let path = cache.join(format!("nats-server-{version}-{architecture}"));
                copy_executable(&source, &path);
                if architecture != ARCH {
                    fs::write(path, contents).unwrap();
                }
            }
        }

        Self { home: home.to_owned() }
    }

    fn morpheus(&self) -> PathBuf {
        self.home.join("morpheus")
    }

    fn agent_path(&self) -> PathBuf {
        self.home.join(format!("release/lib/morpheus/forest-agent-{ARCH}"))
    }

    /// Changes the bundled agent, as the installation of a newer release would.
    fn update_agent(&self) {
        let contents = [fs::read(self.agent_path()).unwrap(), b"newer".to_vec()].concat();
        fs::write(self.agent_path(), contents).unwrap();
    }

    /// Upgrades the agent and the engine with the morpheus commands that `run` executes. Returns the contents of the
    /// agent that the forest must have afterwards.
    fn upgrade(&self, run: impl Fn(&str) -> CapturedCommandOutput) -> Vec<u8> {
        let dry_run = run("upgrade grove --bundled-agent --engine-version 2.15.99 --dry-run");
        let go_architecture = if ARCH == "aarch64" { "arm64" } else { "amd64" };
        assert!(dry_run.stderr.contains(&format!("v2.15.99-linux-{go_architecture}.tar.gz")), "{dry_run:?}");
        assert!(dry_run.stderr.contains(&format!("forest-agent-{ARCH}")), "{dry_run:?}");
        self.update_agent();
        let line = format!("upgrade grove --bundled-agent --engine-version {} --yes", nats::NEWEST_VERSION);
        run(&line);
        assert_eq!(
            run("status grove --json").json()["nodes"][0]["health"]["engine"]["version"],
            nats::NEWEST_VERSION
        );
        fs::read(self.agent_path()).unwrap()
    }

    /// Writes `spec.yaml`, with the older nats-server and the given keys.
    fn write_spec(&self, keys: &str) {
        let spec = format!("name: grove\nengine: {{ version: {PREVIOUS_VERSION} }}\n{keys}\n");
        fs::write(self.home.join("spec.yaml"), spec).unwrap();
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloud_forest_of_another_architecture_gets_its_binaries_and_keeps_that_architecture() {
    let (architecture, _, server_type) = ARCHITECTURES.into_iter().find(|(name, ..)| *name != ARCH).unwrap();
    let (_, _, other_type) = ARCHITECTURES.into_iter().find(|(name, ..)| *name == ARCH).unwrap();
    let (cloud, cli) = healthy_cloud();
    cloud.api.project().capacity.clear();
    let release = InstalledRelease::from_files(cli.home.path());
    let run =
        |line: &str| run_command(cli.command_with_binary(&release.morpheus(), &[]).args(line.split(' ')));

    // morpheus cannot run this file to ask for its version, so it can stand for the release that it would download.
    let cached = |version: &str| cli.path(&format!(".cache/morpheus/nats-server-{version}-{architecture}"));
    fs::rename(cached(nats::NEWEST_VERSION), cached(&RECOMMENDED_VERSION.to_string())).unwrap();

    run(&format!("plant cloud small --name grove --server-type {server_type} --yes")).assert_exit_code(0);
    run("grow grove --nodes 1 --yes").assert_exit_code(0);
    let spec = format!("name: grove\nnodes: 2\nhetzner: {{ server_type: {other_type} }}");
    fs::write(cli.path("spec.yaml"), spec).unwrap();
    let refused = run("apply -f spec.yaml --yes --prune").assert_exit_code(78);

    assert!(refused.stderr.contains("architectures"), "{refused:?}");
    let project = cloud.api.project();
    let types: Vec<_> =
        project.resources("servers").iter().map(|server| server["server_type"]["name"].clone()).collect();
    assert_eq!(types, [server_type; 2]);
    let files = dir_entry_names(&cloud.share_dir().join("bin"));
    assert_eq!(files.iter().filter(|file| file.contains(architecture)).count(), 2, "{files:?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn cloud_forest_is_applied_upgraded_and_replaced_with_the_binaries_of_a_release() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let release = InstalledRelease::from_server(&cloud, &cli);
    let run = |line: &str| {
        run_command(cli.command_with_binary(&release.morpheus(), &[]).args(line.split(' ')))
            .assert_exit_code(0)
    };
    let (_, _, server_type) = ARCHITECTURES.into_iter().find(|(name, ..)| *name == ARCH).unwrap();
    release.write_spec(&format!("nodes: 1\nhetzner: {{ server_type: {server_type} }}"));
    cloud.api.project().capacity.clear();
    run("apply -f spec.yaml --yes");
    cloud.grant_ssh_access(&cli);

    let bin = cloud.share_dir().join("bin");
    let is_on_share = |agent: &[u8]| {
        let suffix = format!("-{}.gz", Sha256::digest(agent).hex_prefix(8));
        dir_entry_names(&bin).iter().any(|file| file.ends_with(&suffix))
    };
    assert!(is_on_share(&fs::read(release.agent_path()).unwrap()));
    let files = dir_entry_names(&bin);
    assert_eq!(files.iter().filter(|file| file.contains(ARCH)).count(), 2, "{files:?}");

    let (_, _, other_type) = ARCHITECTURES.into_iter().find(|(name, ..)| *name != ARCH).unwrap();
    release.write_spec(&format!("nodes: 1\nhetzner: {{ server_type: {other_type} }}"));
    let args = ["apply", "-f", "spec.yaml", "--yes", "--prune"];
    let refused = run_command(&mut cli.command_with_binary(&release.morpheus(), &args)).assert_exit_code(78);
    assert!(refused.stderr.contains("architectures"), "{refused:?}");

    let newer_agent = release.upgrade(run);
    assert!(is_on_share(&newer_agent));

    let args = ["node", "replace", "grove", "grove-node-1", "--yes"];
    let replace = RunningCommand::new(&mut cli.command_with_binary(&release.morpheus(), &args));
    wait_until("the new server runs", || (cloud.server_hosts().len() == 2).then_some(()));
    cloud.grant_ssh_access(&cli);
    wait_for_output(replace).assert_exit_code(0);
    assert_eq!(cloud.api.project().resources("servers")[0]["server_type"]["name"], server_type);
}

#[test]
#[ignore = "slow: make test-slow"]
fn ssh_forest_is_applied_upgraded_and_grown_with_the_binaries_of_a_release() {
    let machines = machines_with_share(2);
    let release = InstalledRelease::from_files(machines.home.path());
    let run = |line: &str| {
        run_command(machines.command(release.morpheus().to_str().unwrap()).args(line.split(' ')))
            .assert_exit_code(0)
    };
    release.write_spec("machines: [root@m1]");
    run("apply -f spec.yaml --yes");

    let agent = release.upgrade(run);
    let has_new_agent = |n| fs::read(machines.disk_path(n, "usr-local-bin/forest-agent")).unwrap() == agent;
    assert!(has_new_agent(1));

    // New nodes get the forest's own agent, even after another release has been installed.
    release.update_agent();
    run("grow grove --nodes 1 --machine root@m2 --yes");
    assert!(has_new_agent(2));
}
