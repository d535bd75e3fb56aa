//! Runs a cloud forest of real agents and engines from plant to teardown. The output becomes the transcript in
//! `docs/guides/cloud.md`. Every disk, console and argument list is scanned for secrets.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use forest_tests::apache::PASSWORD;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{CLI_HOST, CloudServerSimulationMode, OperatorMachineFixture, SimulatedCloud};
use forest_tests::fake_hetzner::TOKEN;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::wait::{sleep_poll_interval, wait_for_value, wait_until};
use forest_tests::{executables, fake_nimsforest, nats};
use serde_json::json;

use crate::common::cloud::{assert_no_leftovers, cloud_with_backing, reported_node_ids};
use crate::common::schema::assert_matches_schema;

/// Path of the recorded CLI session transcript, relative to `docs/`.
const TRANSCRIPT_PATH: &str = "transcripts/cloud.txt";

/// Records commands and their output as an operator would see them.
struct CliTranscriptRecorder<'a> {
    cli: &'a OperatorMachineFixture,
    text: String,
}

impl CliTranscriptRecorder<'_> {
    /// Runs a command and returns its exit status and output. Stdout and stderr are interleaved, as on a terminal
    /// without colours.
    fn capture(&self, command: &mut Command) -> (ExitStatus, String) {
        let path = self.cli.path("screen");
        let screen = fs::File::create(&path).unwrap();
        command.stdout(Stdio::from(screen.try_clone().unwrap())).stderr(Stdio::from(screen));
        let status = command.status().unwrap();
        let text = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        (status, text)
    }

    fn append(&mut self, command_line: &str, text: &str) {
        self.text.push_str(&format!("$ {command_line}\n{}\n\n", text.trim_end()));
    }

    #[track_caller]
    fn run(&mut self, command_line: &str, command: &mut Command) {
        let (status, text) = self.capture(command);
        assert!(status.success(), "{command_line}: {status}\n{text}");
        self.append(command_line, &text);
    }

    #[track_caller]
    fn run_line(&mut self, command_line: &str) {
        self.run(command_line, &mut self.command(command_line));
    }

    /// Reruns a command until it succeeds and records that run, because a healthy node may briefly warn under load.
    #[track_caller]
    fn retry_line(&mut self, command_line: &str) {
        let text = wait_until(command_line, || {
            let (status, text) = self.capture(&mut self.command(command_line));
            status.success().then_some(text)
        });
        self.append(command_line, &text);
    }

    fn command(&self, command_line: &str) -> Command {
        let args: Vec<&str> = command_line.split(' ').skip(1).collect();
        self.cli.command(&args)
    }
}

/// Sets the flag when dropped, including during a panic.
struct SetFlagOnDrop<'a>(&'a AtomicBool);

impl Drop for SetFlagOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cloud_cluster_is_created_grown_and_torn_down_without_leaking_secrets() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let mut session = CliTranscriptRecorder { cli: &cli, text: String::new() };
    let finished = AtomicBool::new(false);
    let leaked = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !finished.load(Ordering::SeqCst) {
                leaked.fetch_or(is_secret_in_any_argv(), Ordering::SeqCst);
                sleep_poll_interval();
            }
        });
        let _stop_guard = SetFlagOnDrop(&finished);
        let plant = "morpheus plant cloud medium --name grove";
        session.run(plant, &mut cli.plant_command(&nats::server(), &["medium", "--name", "grove"]));
        session.retry_line("morpheus status grove");
        session.run_line("morpheus grow grove");
        session.run_line("morpheus grow grove --nodes 2");
        session.run_line("morpheus list");
    });
    assert!(!leaked.load(Ordering::SeqCst), "a secret appeared on a command line");
    // The witness leaves once there are enough nodes.
    let status = wait_for_value(
        "the meta group has five members",
        || cli.run(&["status", "grove", "--json"]).json(),
        |status| {
            let nodes = status["nodes"].as_array().unwrap();
            nodes.iter().all(|node| node["health"]["checks"]["nats:jetstream"][0]["observedValue"] == 5)
        },
    );
    assert_matches_schema("status", &status);
    assert_eq!(reported_node_ids(&status), [1, 2, 3, 4, 5].map(|n| format!("grove-node-{n}")));
    let grow = cli.run(&["grow", "grove", "--json"]).assert_exit_code(0).json();
    assert_matches_schema("grow", &grow);
    assert_secrets_do_not_leak(&cloud, &cli);
    assert_default_forest_is_backed_up_and_closed(&cloud, &cli);

    session.run_line("morpheus teardown grove --yes");
    assert_no_leftovers(&cloud);
    wait_until("all machines are destroyed", || (cloud.host_count() == 0).then_some(()));
    session.run_line("morpheus list");
    write_transcript(&session.text);
}

fn assert_default_forest_is_backed_up_and_closed(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    let run = |line: &str| cli.run(&Vec::from_iter(line.split(' '))).assert_exit_code(0).json();
    assert_eq!(run("export grove --json")["backup"], json!({"every": "1d", "keep": 7}));
    let list = || run("backup list grove --json")["backups"].take();
    wait_for_value("the first backup is taken", list, |backups| backups[0]["scheduled"] == true);

    let network = cloud.network();
    let (host, ip) = cloud.server_hosts()[0];
    assert_eq!(network.try_connect(CLI_HOST, (ip, 8222)), TcpConnectOutcome::Dropped);
    let has_access = ["root", "nobody"].map(|user| network.can_connect_as(host, user, "127.0.0.1", 4222));
    assert_eq!(has_access, [true, false]);
}

/// The fake NimsForest and the nats-server for the witness are both distributed through the share.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nimsforest_cloud_cluster_also_gets_a_nats_server_binary_for_its_quorum_witness() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let path = cli.path("binaries");
    fs::create_dir(&path).unwrap();
    executables::copy_executable(&nats::oldest_supported(), &path.join("nats-server"));
    let plant = |extra_args: &[&str]| {
        let arguments = [&["--name", "grove", "--json"], extra_args].concat();
        let mut plant =
            cli.plant_command_with_option("--forest-binary", &fake_nimsforest::binary(), &arguments);
        run_command(plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()))).assert_exit_code(0).json()
    };
    let notes = |size| plant(&[size, "--dry-run"])["notes"].to_string();
    let medium_notes = notes("medium");
    assert!(medium_notes.contains("one of the 3 nodes"), "{medium_notes}");
    assert!(!notes("small").contains("nodes at a time"));
    plant(&["small"]);
    let status = cli.run(&["status", "grove", "--json"]).json();
    assert_eq!(status["nodes"][0]["health"]["engine"]["kind"], "nimsforest");
    assert!(
        status["nodes"][0]["health"]["address"].is_string(),
        "the operator's view is redacted: {status:#}"
    );
    cli.run(&["stream", "list", "grove"]).assert_exit_code(0);
    let artifacts: Vec<String> =
        files(&cloud.share_dir().join("bin")).iter().map(|file| file_name(file)).collect();
    for name in ["forest-agent-x86_64-", "forest-x86_64-", "nats-server-x86_64-"] {
        assert!(artifacts.iter().any(|file| file.starts_with(name)), "{name} of {artifacts:?}");
    }
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(&cloud);
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

/// Returns whether any process has a secret in its argument list, where all users can read it.
fn is_secret_in_any_argv() -> bool {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let lists = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    lists.into_iter().any(|list| [TOKEN, PASSWORD].iter().any(|secret| contains_secret(&list, secret)))
}

/// Asserts that the API token is on no disk, that the share's password is only in the two files per machine that need
/// it, and that the nodes' keys are only on the machines, in files that are accessible only to their owner.
fn assert_secrets_do_not_leak(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    let mut disks = vec![cli.home.path().to_owned(), cloud.share_dir()];
    cloud.for_each_machine(|machine| {
        assert!(
            !machine.console_log().contains(PASSWORD),
            "the console of {} shows the share's password",
            machine.name
        );
        disks.push(machine.disk_dir().to_owned());
    });
    let paths: Vec<_> = disks.iter().flat_map(|disk| files(disk)).collect();
    let key_files = paths.iter().filter(|path| path.ends_with("node.key"));
    let keys: Vec<_> =
        key_files.map(|path| forest_tests::signed::read_node_key(path.parent().unwrap())).collect();
    let mut key_texts = Vec::new();
    for key in &keys {
        key_texts.extend(key.to_secret().expose().split('.').map(str::to_owned));
        key_texts.extend(key.route_key_pem().expose().lines().nth(1).map(str::to_owned));
    }
    let mut secret_files = 0;
    for path in paths {
        let Ok(text) = fs::read(&path) else { continue };
        assert!(!contains_secret(&text, TOKEN), "{} contains the API token", path.display());
        let allowed = path.ends_with("etc/morpheus/storagebox.password") || path.ends_with("agent.curl");
        assert!(
            allowed || !contains_secret(&text, PASSWORD),
            "{} contains the share's password",
            path.display()
        );
        // The binaries are large, and hold no key.
        if allowed || text.len() < 1 << 20 && key_texts.iter().any(|secret| contains_secret(&text, secret)) {
            assert!(disks[2..].iter().any(|disk| path.starts_with(disk)), "{} has a key", path.display());
            let mode = path.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(mode & 0o177, 0, "{} is 0{mode:o}", path.display());
            assert!(!path.to_string_lossy().contains("console"), "{}", path.display());
            secret_files += 1;
        }
    }
    assert!(
        keys.len() >= 3 && secret_files >= 3 * keys.len(),
        "the scan found only {secret_files} files with secrets"
    );
}

/// Returns all files under `dir`, skipping those that disappear during the walk.
fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths
        .flat_map(|path| if path.is_dir() && !path.is_symlink() { files(&path) } else { vec![path] })
        .collect()
}

fn contains_secret(bytes: &[u8], secret: &str) -> bool {
    memchr::memmem::find(bytes, secret.as_bytes()).is_some()
}

/// Writes the recorded CLI session transcript into the docs if `FOREST_WRITE_DOCS` is set.
fn write_transcript(text: &str) {
    if std::env::var_os("FOREST_WRITE_DOCS").is_some() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(TRANSCRIPT_PATH);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{}\n", text.trim_end())).unwrap();
    }
}
