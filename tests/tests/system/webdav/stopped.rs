//! WebDAV writers are killed at random times, or paused for longer than their lease, while other writers use both
//! backends.

use std::env;
use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use forest_shared_file::{ProcessIdentity, RegistryTimeouts, SystemClock};
use forest_tests::apache::{ApacheOptions, ApacheServer};
use forest_tests::process::signal;
use forest_tests::wait::sleep_random;
use forest_webdav::{WebDavBackend, WebDavClient, WebDavCredentials, WebDavRegistryUrl};
use rustix::process::Signal;

use crate::fixture::{RegistryFixture, has_marker, write_marker};
use crate::webdav_common::dav::WebDavFixture;

const URL_ENV_VAR: &str = "FOREST_TEST_DAV_URL";
const KILL_COUNT: usize = 6;
const PAUSE_COUNT: usize = 3;

/// Returns timeouts under which the registry's write lease goes stale after a few seconds, to keep the test short.
fn short_timeouts() -> RegistryTimeouts {
    RegistryTimeouts {
        lease_hold: Duration::from_secs(1),
        stale_after: Duration::from_secs(3),
        overall: Duration::from_secs(600),
        ..RegistryTimeouts::default()
    }
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn acknowledged_registry_updates_survive_killed_and_paused_webdav_writers() {
    if let Some(url) = env::var_os(URL_ENV_VAR) {
        run_writer(url.to_str().unwrap());
    }
    // Without effective conditional requests, a writer that is paused between its last read and its PUT would overwrite
    // other updates.
    let apache = ApacheServer::start(ApacheOptions { content_etags: true, ..ApacheOptions::default() });
    let fixture = WebDavFixture::new(&apache, &Arc::new(apache.client()));
    let url = apache.url(&fixture.registry_path());
    let acknowledged = Mutex::new(Vec::new());
    let record_acks = |names: Vec<String>| acknowledged.lock().unwrap().extend(names);
    thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..KILL_COUNT {
                let mut writer = RegistryWriterProcess::start(&url);
                let mut names = writer.take_acks(2);
                // Kill the writer at a random point of its next update.
                sleep_random(Duration::from_millis(50));
                signal(writer.child.id(), Signal::KILL);
                names.extend(writer.remaining_acks());
                record_acks(names);
            }
        });
        scope.spawn(|| {
            let mut writer = RegistryWriterProcess::start(&url);
            let mut names = writer.take_acks(1);
            for _ in 0..PAUSE_COUNT {
                sleep_random(Duration::from_millis(50));
                signal(writer.child.id(), Signal::STOP);
                // Other writers make progress, which proves that any lease of the paused writer was broken.
                let backend = fixture.other_backend();
                for n in 0..3 {
                    let name = format!("during-pause-{}-{n}", names.len());
                    write_marker(
                        &*backend,
                        &SystemClock,
                        &ProcessIdentity::current("other"),
                        &short_timeouts(),
                        &name,
                    )
                    .unwrap();
                    names.push(name);
                }
                signal(writer.child.id(), Signal::CONT);
                names.extend(writer.take_acks(2));
            }
            signal(writer.child.id(), Signal::KILL);
            names.extend(writer.remaining_acks());
            record_acks(names);
        });
    });
    let registry = fixture.registry();
    let acknowledged = acknowledged.into_inner().unwrap();
    let lost: Vec<_> = acknowledged.iter().filter(|name| !has_marker(&registry, name)).collect();
    assert!(lost.is_empty(), "lost: {lost:?}");
    assert!(acknowledged.len() >= 2 * KILL_COUNT + 5 * PAUSE_COUNT, "{acknowledged:?}");
}

/// A child process that updates the registry. It is killed when dropped.
struct RegistryWriterProcess {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl RegistryWriterProcess {
    fn start(url: &str) -> Self {
        let mut child = Command::new(env::current_exe().unwrap())
            .args([
                "--ignored",
                "--exact",
                "webdav::stopped::acknowledged_registry_updates_survive_killed_and_paused_webdav_writers",
                "--nocapture",
            ])
            .env(URL_ENV_VAR, url)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    /// Waits for the next `count` acknowledged registry updates of the writer process, and returns their names.
    fn take_acks(&mut self, count: usize) -> Vec<String> {
        let names: Vec<String> = self.names().take(count).collect();
        assert_eq!(names.len(), count, "the writer process exited early");
        names
    }

    /// Returns the remaining acknowledged registry updates, up to the exit of the writer process.
    fn remaining_acks(&mut self) -> Vec<String> {
        self.names().collect()
    }

    /// Iterates over the registry updates that the writer process printed as acknowledged. A line that was truncated
    /// when it was killed lacks the end marker and is skipped.
    fn names(&mut self) -> impl Iterator<Item = String> {
        let ack = |line: String| Some(line.strip_prefix("ack ")?.strip_suffix(" end")?.to_owned());
        self.lines.by_ref().map_while(Result::ok).filter_map(ack)
    }
}

impl Drop for RegistryWriterProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Updates the registry in a loop until the process is killed.
fn run_writer(url: &str) -> ! {
    let location = WebDavRegistryUrl::parse(url).unwrap();
    let credentials = WebDavCredentials {
        username: forest_tests::apache::USER.to_owned(),
        password: forest_tests::apache::PASSWORD.into(),
    };
    let client = WebDavClient::new(&location, credentials).unwrap();
    let backend = WebDavBackend::new(location, Box::new(client));
    let owner = ProcessIdentity::current("writer");
    let mut output = std::io::stdout();
    for number in 0..=u64::MAX {
        let name = format!("p{}-{}-{number}", owner.pid, owner.pid_start);
        write_marker(&backend, &SystemClock, &owner, &short_timeouts(), &name).unwrap();
        // This fails and ends the process once the parent has closed the pipe.
        writeln!(output, "ack {name} end").unwrap();
    }
    unreachable!("the update loop never returns")
}
