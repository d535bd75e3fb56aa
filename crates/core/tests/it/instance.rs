//! Tests passing the agent's instance lock to another process, as happens in an exec.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use forest_shared_file::{Clock, SingleInstanceLock, SingleInstanceLockError, SystemClock};

const LOCK_PATH_VAR: &str = "FOREST_TEST_INSTANCE_LOCK";

#[test]
fn single_instance_lock_is_inherited_through_stdin_but_not_by_spawned_children() {
    if let Some(path) = env::var_os(LOCK_PATH_VAR) {
        return run_as_exec_successor(Path::new(&path));
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.lock");
    let lock = SingleInstanceLock::acquire(&path).unwrap();
    assert!(SingleInstanceLock::from_inherited(&path).unwrap().is_none());

    let mut successor = Command::new(env::current_exe().unwrap());
    successor.args([
        "--exact",
        "instance::single_instance_lock_is_inherited_through_stdin_but_not_by_spawned_children",
    ]);
    successor.env(LOCK_PATH_VAR, &path).stdin(lock.duplicate_for_exec().unwrap()).stdout(Stdio::null());
    let mut child = successor.spawn().unwrap();
    drop((successor, lock));
    assert!(child.wait().unwrap().success());
    assert!(wait_until_released(&path));
}

/// Plays the role of the program after an exec that passes on the single-instance lock.
fn run_as_exec_successor(path: &Path) {
    let lock = SingleInstanceLock::from_inherited(path).unwrap().expect("standard input is the lock");
    let error = SingleInstanceLock::acquire(path).unwrap_err();
    assert!(
        matches!(error, SingleInstanceLockError::Held { pid: Some(pid), .. } if pid == std::process::id()),
        "{error}"
    );
    assert!(SingleInstanceLock::from_inherited(path).unwrap().is_none(), "standard input is /dev/null again");

    let mut child = Command::new("sleep").arg("600").spawn().unwrap();
    drop(lock);
    // The parent closes its own descriptor at about this time.
    let is_free = wait_until_released(path);
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(is_free, "a spawned child inherited the lock");
}

/// Waits until the single-instance lock is free, because a child that another test is spawning has a copy of every
/// descriptor until its exec. The timeout only detects a hang.
fn wait_until_released(path: &Path) -> bool {
    (0..6000).any(|_| {
        let is_free = SingleInstanceLock::acquire(path).is_ok();
        if !is_free {
            SystemClock.sleep(Duration::from_millis(10));
        }
        is_free
    })
}
