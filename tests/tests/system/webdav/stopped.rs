//! WebDAV writers are killed at random times, or paused for longer than their lease, while other writers use both
//! backends.

use std::env;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use forest_core::registry::{Limits, Owner, SystemClock};
use forest_tests::apache::{Apache, Setup};
use forest_tests::process::signal;
use forest_tests::wait::random_moment;
use morpheus::testing::webdav::{Client, Login, Place, WebDav};
use rustix::process::Signal;

use crate::bench::{Bench, mark, marked};
use crate::webdav_common::dav::Dav;

const URL: &str = "FOREST_TEST_DAV_URL";
const LIVES: usize = 6;
const PAUSES: usize = 3;

/// Returns timeouts under which a lease goes stale after a few seconds, to keep the test short.
fn limits() -> Limits {
    Limits {
        hold: Duration::from_secs(1),
        stale: Duration::from_secs(3),
        give_up: Duration::from_secs(600),
        ..Limits::default()
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn acknowledged_updates_survive_killed_and_paused_writers() {
    if let Some(url) = env::var_os(URL) {
        write(url.to_str().unwrap());
    }
    // Without effective conditional requests, a writer that is paused between its last read and its PUT would overwrite
    // other updates.
    let apache = Apache::start(Setup { digests: true, ..Setup::default() });
    let bench = Dav::new(&apache, &Arc::new(apache.client()));
    let url = apache.url(&bench.path());
    let acknowledged = Mutex::new(Vec::new());
    let keep = |names: Vec<String>| acknowledged.lock().unwrap().extend(names);
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..LIVES {
                let mut writer = Writer::start(&url);
                let mut names = writer.acknowledged(2);
                // Kill the writer at a random point of its next update.
                random_moment(Duration::from_millis(50));
                signal(writer.child.id(), Signal::KILL);
                names.extend(writer.rest());
                keep(names);
            }
        });
        scope.spawn(|| {
            let mut writer = Writer::start(&url);
            let mut names = writer.acknowledged(1);
            for _ in 0..PAUSES {
                random_moment(Duration::from_millis(50));
                signal(writer.child.id(), Signal::STOP);
                // Other writers make progress, which proves that any lease of the paused writer was broken.
                let door = bench.other();
                for n in 0..3 {
                    let name = format!("meanwhile-{}-{n}", names.len());
                    mark(&*door, &SystemClock, &Owner::current("other"), &limits(), &name).unwrap();
                    names.push(name);
                }
                signal(writer.child.id(), Signal::CONT);
                names.extend(writer.acknowledged(2));
            }
            signal(writer.child.id(), Signal::KILL);
            names.extend(writer.rest());
            keep(names);
        });
    });
    let (registry, acknowledged) = (bench.registry(), acknowledged.into_inner().unwrap());
    let lost: Vec<_> = acknowledged.iter().filter(|name| !marked(&registry, name)).collect();
    assert!(lost.is_empty(), "lost: {lost:?}");
    assert!(acknowledged.len() >= 2 * LIVES + 5 * PAUSES, "{acknowledged:?}");
}

/// A child process that updates the registry. It is killed when dropped.
struct Writer {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Writer {
    fn start(url: &str) -> Self {
        let mut child = Command::new(env::current_exe().unwrap())
            .args([
                "--ignored",
                "--exact",
                "webdav::stopped::acknowledged_updates_survive_killed_and_paused_writers",
                "--nocapture",
            ])
            .env(URL, url)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    /// Waits for the next `count` acknowledged updates and returns their names.
    fn acknowledged(&mut self, count: usize) -> Vec<String> {
        let names: Vec<String> = self.names().take(count).collect();
        assert_eq!(names.len(), count, "the writer process exited early");
        names
    }

    /// Returns the remaining acknowledged updates, up to the writer's exit.
    fn rest(&mut self) -> Vec<String> {
        self.names().collect()
    }

    /// Iterates over acknowledged updates. A line that was truncated by the kill lacks the end marker and is skipped.
    fn names(&mut self) -> impl Iterator<Item = String> {
        let ack = |line: String| Some(line.strip_prefix("ack ")?.strip_suffix(" end")?.to_owned());
        self.lines.by_ref().map_while(Result::ok).filter_map(ack)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Updates the registry in a loop until the process is killed.
fn write(url: &str) -> ! {
    morpheus::install_tls();
    let place = Place::parse(url).unwrap();
    let login = Login {
        username: forest_tests::apache::USER.to_owned(),
        password: forest_tests::apache::PASSWORD.into(),
    };
    let client = Client::new(&place, login).unwrap();
    let door = WebDav::new(place, Box::new(client));
    let (owner, mut output) = (Owner::current("writer"), std::io::stdout());
    for number in 0.. {
        let name = format!("p{}-{}-{number}", owner.pid, owner.pid_start);
        mark(&door, &SystemClock, &owner, &limits(), &name).unwrap();
        // This fails and ends the process once the parent has closed the pipe.
        writeln!(output, "ack {name} end").unwrap();
    }
    unreachable!("the update loop never returns")
}
