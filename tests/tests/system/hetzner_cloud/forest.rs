//! Runs a cloud forest of real agents and engines from plant to teardown. The output becomes the transcript in
//! `docs/cloud.md`. Every disk, console and argument list is scanned for secrets.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use forest_tests::apache::PASSWORD;
use forest_tests::cloud::laptop::said;
use forest_tests::cloud::{Behind, Cloud, Laptop};
use forest_tests::hetzner::TOKEN;
use forest_tests::wait::{pause, until, until_value};
use forest_tests::{nats, programs, stand_in};
use serde_json::Value;

use crate::common::cloud::{behind, names, nothing_is_left};
use crate::common::schema::check as fits;

/// Path of the transcript, relative to `docs/`.
const TRANSCRIPT: &str = "transcripts/cloud.txt";

/// Records commands and their output as an operator would see them.
struct Session<'a> {
    laptop: &'a Laptop,
    text: String,
}

impl Session<'_> {
    /// Runs a command and returns its exit status and output. Stdout and stderr are interleaved, as on a terminal
    /// without colours.
    fn screen(&self, command: &mut Command) -> (ExitStatus, String) {
        let path = self.laptop.path("screen");
        let screen = fs::File::create(&path).unwrap();
        command.stdout(Stdio::from(screen.try_clone().unwrap())).stderr(Stdio::from(screen));
        let status = command.status().unwrap();
        let text = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        (status, text)
    }

    fn keep(&mut self, shown: &str, text: &str) {
        self.text.push_str(&format!("$ {shown}\n{}\n\n", text.trim_end()));
    }

    #[track_caller]
    fn run(&mut self, shown: &str, command: &mut Command) {
        let (status, text) = self.screen(command);
        assert!(status.success(), "{shown}: {status}\n{text}");
        self.keep(shown, &text);
    }

    #[track_caller]
    fn says(&mut self, shown: &str) {
        self.run(shown, &mut self.command(shown));
    }

    /// Reruns a command until it succeeds and records that run, because a healthy node may briefly warn under load.
    #[track_caller]
    fn comes_to_say(&mut self, shown: &str) {
        let text = until(shown, || {
            let (status, text) = self.screen(&mut self.command(shown));
            status.success().then_some(text)
        });
        self.keep(shown, &text);
    }

    fn command(&self, shown: &str) -> Command {
        let args: Vec<&str> = shown.split(' ').skip(1).collect();
        self.laptop.command(&args)
    }
}

/// Sets the flag when dropped, including during a panic.
struct Ends<'a>(&'a AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn a_forest_is_planted_grown_and_torn_down() {
    let (cloud, laptop) = behind(Behind::Machine);
    let mut session = Session { laptop: &laptop, text: String::new() };
    let (ended, shown) = (AtomicBool::new(false), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !ended.load(Ordering::SeqCst) {
                shown.fetch_or(in_an_argument_list(), Ordering::SeqCst);
                pause();
            }
        });
        let _ends = Ends(&ended);
        let plant = "morpheus plant cloud medium --name grove";
        session.run(plant, &mut laptop.plant(&nats::server(), &["medium", "--name", "grove"]));
        session.comes_to_say("morpheus status grove");
        session.says("morpheus grow grove");
        session.says("morpheus grow grove --nodes 2");
        session.says("morpheus list");
    });
    assert!(!shown.load(Ordering::SeqCst), "a secret appeared on a command line");
    // The witness leaves once there are enough nodes.
    let status = until_value(
        "the meta group has five members",
        || laptop.run(&["status", "grove", "--json"]).json(),
        |status| {
            let nodes = status["nodes"].as_array().unwrap();
            nodes.iter().all(|node| node["health"]["checks"]["nats:jetstream"][0]["observedValue"] == 5)
        },
    );
    fits("status", &status);
    assert_eq!(names(&status), [1, 2, 3, 4, 5].map(|n| format!("grove-node-{n}")));
    let grow = laptop.run(&["grow", "grove", "--json"]).exits(0).json();
    fits("grow", &grow);
    secrets_are_where_they_belong(&cloud, &laptop);

    session.says("morpheus teardown grove --yes");
    nothing_is_left(&cloud);
    until("all machines are destroyed", || (cloud.standing() == 0).then_some(()));
    session.says("morpheus list");
    write(&session.text);
}

/// The fake NimsForest and the nats-server for the witness are both distributed through the share.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn nimsforest_forest_also_gets_a_nats_server_for_its_witness() {
    let (cloud, laptop) = behind(Behind::Machine);
    let path = laptop.path("programs");
    fs::create_dir(&path).unwrap();
    programs::copy(&nats::oldest_supported(), &path.join("nats-server"));
    let plant = |more: &[&str]| {
        let arguments = [&["--name", "grove", "--json"], more].concat();
        let mut plant = laptop.plant_with("--forest-binary", &stand_in::binary(), &arguments);
        said(plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()))).exits(0).json()
    };
    let notes = |size| plant(&[size, "--dry-run"])["plan"]["notes"].to_string();
    let told = notes("medium");
    assert!(told.contains("one of the 3 nodes") && told.contains("in clear"), "{told}");
    assert_eq!(notes("small"), "[]");
    plant(&["small"]);
    let status = laptop.run(&["status", "grove", "--json"]).json();
    assert_eq!(status["nodes"][0]["health"]["engine"]["kind"], "nimsforest");
    let shelf: Vec<String> = files(&cloud.share().join("bin")).iter().map(|file| file_name(file)).collect();
    for name in ["forest-agent-x86_64-", "forest-x86_64-", "nats-server-x86_64-"] {
        assert!(shelf.iter().any(|file| file.starts_with(name)), "{name} of {shelf:?}");
    }
    laptop.run(&["teardown", "grove", "--yes"]).exits(0);
    nothing_is_left(&cloud);
}

/// `morpheus promote` moves NimsForest to another of three nodes.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn morpheus_promote_moves_nimsforest_to_a_standby_node() {
    let (cloud, laptop) = behind(Behind::Machine);
    let path = laptop.path("programs");
    fs::create_dir(&path).unwrap();
    programs::copy(&nats::oldest_supported(), &path.join("nats-server"));
    let args =
        ["medium", "--name", "grove", "--env", "STAND_IN_NATS_SERVER", "--env", "STAND_IN_TIMEOUT", "--json"];
    let mut plant = laptop.plant_with("--forest-binary", &stand_in::binary(), &args);
    plant.env("PATH", format!("{}:/usr/bin:/bin", path.display()));
    plant.env("STAND_IN_NATS_SERVER", nats::oldest_supported()).env("STAND_IN_TIMEOUT", "100000");
    said(&mut plant).exits(0);
    cloud.open_to(&laptop);
    let role = |role: &str| {
        let nodes = laptop.run(&["status", "grove", "--json"]).json()["nodes"].as_array().cloned()?;
        let node = nodes.iter().find(|node| {
            let health = &node["health"];
            health["role"] == role && health["checks"]["engine:process"][0]["status"] == "pass"
        })?;
        node["node_id"].as_str().map(str::to_owned)
    };
    until("a node is active", || role("active"));
    let node = until("another node is a standby", || role("standby"));
    // Retry, because right after planting the leader lease may not be recorded yet and the request is refused.
    let promote = || {
        let asked = || laptop.run(&["promote", "grove", &node, "--json"]);
        until_value("promote succeeds", asked, |said| said.code == Some(0)).json()
    };
    let told = promote();
    fits("action", &told);
    assert!(told["seconds"].is_number(), "{told}");
    // The first node that reports the active role must already be the promoted one.
    assert_eq!(until("status reports an active node", || role("active")), node, "the command should wait until NimsForest is operational");
    assert!(promote()["seconds"].is_null(), "promoting the active node should do nothing");
    let refused = laptop.run(&["promote", "grove", "grove-node-9", "--json"]).exits(3).json();
    assert_eq!(refused["error"]["reason"], "node_unknown", "{refused}");
    laptop.run(&["teardown", "grove", "--yes"]).exits(0);
    nothing_is_left(&cloud);
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap().to_string_lossy().into_owned()
}

/// Returns whether any process has a secret in its argument list, where all users can read it.
fn in_an_argument_list() -> bool {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let lists = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    lists.into_iter().any(|list| [TOKEN, PASSWORD].iter().any(|secret| has(&list, secret)))
}

/// Asserts that the API token is on no disk, that the share's password is only in the two files per machine that need
/// it, and that files with the forest's credentials are accessible only to their owner.
fn secrets_are_where_they_belong(cloud: &Cloud, laptop: &Laptop) {
    let founding: Value =
        serde_json::from_slice(&fs::read(cloud.share().join("secrets/grove.json")).unwrap()).unwrap();
    let own = ["route", "sys"].map(|user| founding[user]["password"].as_str().unwrap().to_owned());
    let mut disks = vec![laptop.home.path().to_owned(), cloud.share()];
    cloud.each_machine(|machine| {
        assert!(!machine.console().contains(PASSWORD), "the console of {} shows the share's password", machine.name);
        disks.push(machine.disk().to_owned());
    });
    let mut found = 0;
    for path in disks.iter().flat_map(|disk| files(disk)) {
        let Ok(text) = fs::read(&path) else { continue };
        assert!(!has(&text, TOKEN), "{} contains the API token", path.display());
        let allowed = path.ends_with("etc/morpheus/storagebox.password") || path.ends_with("agent.curl");
        assert!(allowed || !has(&text, PASSWORD), "{} contains the share's password", path.display());
        if allowed || own.iter().any(|secret| has(&text, secret)) {
            let mode = path.metadata().unwrap().permissions().mode() & 0o777;
            assert_eq!(mode & 0o177, 0, "{} is 0{mode:o}", path.display());
            assert!(!path.to_string_lossy().contains("console"), "{}", path.display());
            found += 1;
        }
    }
    assert!(found > 5 * 3, "the scan found only {found} files with secrets");
}

/// Returns all files under `dir`, skipping those that disappear during the walk.
fn files(dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths
        .flat_map(|path| if path.is_dir() && !path.is_symlink() { files(&path) } else { vec![path] })
        .collect()
}

/// Returns whether `bytes` contains `secret`. It uses the standard library's search, which is fast in debug builds too.
fn has(bytes: &[u8], secret: &str) -> bool {
    String::from_utf8_lossy(bytes).contains(secret)
}

/// Writes the transcript into the docs if `FOREST_WRITE_DOCS` is set.
fn write(text: &str) {
    if std::env::var_os("FOREST_WRITE_DOCS").is_some() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(TRANSCRIPT);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{}\n", text.trim_end())).unwrap();
    }
}
