//! Kills updaters with SIGKILL at random points. Acknowledged updates must be present, and the lease must not be stuck.

use std::env;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use forest_shared_file::{
    Clock as _, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, RegistryUpdateQueue, SystemClock,
};

use crate::fixture::{RegistryFixture, TempDirFixture, has_marker, write_marker};

const UPDATER_DIR_VAR: &str = "FOREST_TEST_KILLED_DIR";
const UPDATERS: usize = 4;
const KILLS_PER_UPDATER: usize = 25;

#[test]
fn acknowledged_registry_updates_survive_sigkill_of_the_writing_process() {
    if let Some(dir) = env::var_os(UPDATER_DIR_VAR) {
        run_updater(Path::new(&dir));
    }
    let fixture = TempDirFixture::on_disk();
    let acknowledged = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..UPDATERS {
            scope.spawn(|| {
                for _ in 0..KILLS_PER_UPDATER {
                    acknowledged.lock().unwrap().extend(run_and_kill_updater(&fixture.dir()));
                }
            });
        }
    });
    // Any remaining lease belongs to a dead local process, so it is broken without waiting for the stale timeout.
    let backend = fixture.backend();
    let owner = ProcessIdentity::current("last");
    let start = SystemClock.boottime();
    write_marker(&*backend, &SystemClock, &owner, &RegistryTimeouts::default(), "last").unwrap();
    assert!(SystemClock.boottime() - start < RegistryTimeouts::default().stale_after, "the lease was stuck");

    let registry = fixture.registry();
    let acknowledged = acknowledged.into_inner().unwrap();
    assert!(acknowledged.len() > KILLS_PER_UPDATER, "{} updates were acknowledged", acknowledged.len());
    let lost: Vec<_> = acknowledged.iter().filter(|name| !has_marker(&registry, name)).collect();
    assert!(lost.is_empty(), "lost updates: {lost:?}");
    assert!(!fixture.dir().join(".registry.lease").exists());
}

/// Starts a process that updates the registry, kills it after a few updates, and returns the updates that it
/// acknowledged.
fn run_and_kill_updater(dir: &Path) -> Vec<String> {
    let mut child = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            "killed::acknowledged_registry_updates_survive_sigkill_of_the_writing_process",
            "--nocapture",
        ])
        .env(UPDATER_DIR_VAR, dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    // A line truncated by the kill has no end marker.
    let ack = |line: String| Some(line.strip_prefix("ack ")?.strip_suffix(" end")?.to_owned());
    let mut acks = output.lines().map_while(Result::ok).filter_map(ack);
    let mut names: Vec<String> = acks.by_ref().take(rand::random_range(0..5)).collect();
    // Kill the updater at a random point in its next update.
    SystemClock.sleep(Duration::from_micros(rand::random_range(0..20_000)));
    kill_updater(&mut child);
    names.extend(acks);
    names
}

fn kill_updater(child: &mut Child) {
    child.kill().unwrap();
    // An updater that exited on its own proves nothing.
    assert_eq!(child.wait().unwrap().signal(), Some(9), "the updater exited before it was killed");
}

/// Runs registry updates until the process is killed.
fn run_updater(dir: &Path) -> ! {
    let backend =
        FsRegistryBackend::open(dir, Some(Arc::new(RegistryUpdateQueue::new(dir.join("queue.lock")))))
            .unwrap();
    let owner = ProcessIdentity::current("updater");
    let mut output = std::io::stdout();
    for number in 0..=u64::MAX {
        let name = format!("p{}-{}-{number}", owner.pid, owner.pid_start);
        write_marker(&backend, &SystemClock, &owner, &RegistryTimeouts::default(), &name).unwrap();
        // The write fails, and ends this process, once the parent has closed the pipe.
        writeln!(output, "ack {name} end").unwrap();
    }
    unreachable!("the process is killed first")
}
