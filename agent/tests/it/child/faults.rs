//! Supervision of children that fail, hang, flood their log or leave processes behind.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use forest_agent::testing::child::{ChildPhase, ChildStatus, Gifts, SpawnErrorKind, Want};

use super::kit::{LIVES, Place, alive, eventually, put_program, running, wait_for};

fn stop() -> Want {
    Want::Stop { reason: "a test".to_owned() }
}

fn said(status: &ChildStatus, line: &str) -> bool {
    status.log_tail.iter().any(|said| said == line)
}

#[tokio::test]
async fn child_that_exits_immediately_is_in_a_crash_loop_until_fixed_and_healthy() {
    let place = Place::new("echo boom >&2; exit 3");
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let status = wait_for(&handle, "the crash loop", |status| status.crash_loop).await;
    assert!(status.restarts >= 4, "{status:?}");
    let exit = status.last_exit.clone().unwrap();
    assert_eq!((exit.code, exit.signal), (Some(3), None));
    assert!(said(&status, "boom"), "{status:?}");

    place.script(LIVES);
    let up = |status: &ChildStatus| said(status, "up") && status.pid().is_some();
    let status = wait_for(&handle, "the fixed script to run", up).await;
    assert!(status.crash_loop, "the flag stays set until the child is healthy");
    handle.healthy(true);
    wait_for(&handle, "the crash loop flag to clear", |status| !status.crash_loop).await;
    handle.shutdown().await.unwrap();
    place.nothing_left().await;
}

/// Each case has a way to break the program, the expected error kind and part of the expected message.
#[tokio::test]
async fn spawn_failure_reports_its_cause_and_the_child_starts_once_fixed() {
    type Break = fn(&Path);
    let faults: [(Break, SpawnErrorKind, &str); 6] = [
        (|path| drop(std::fs::remove_file(path)), SpawnErrorKind::Missing, "does not exist"),
        (make_directory, SpawnErrorKind::NotAFile, "is not a file"),
        (
            |path| std::fs::set_permissions(path, PermissionsExt::from_mode(0o644)).unwrap(),
            SpawnErrorKind::NotExecutable,
            "chmod +x",
        ),
        (
            |path| put_program(path, "\x7fELF, but not really"),
            SpawnErrorKind::WrongFormat,
            "not a valid executable for this machine",
        ),
        (
            |path| put_program(path, "echo no interpreter named"),
            SpawnErrorKind::WrongFormat,
            "not a valid executable for this machine",
        ),
        (|path| put_program(path, "#!/nonexistent/sh\n"), SpawnErrorKind::InterpreterMissing, "interpreter"),
    ];
    for (break_it, kind, words) in faults {
        let place = Place::new(LIVES);
        break_it(&place.program());
        let handle = place.supervise();
        handle.want(Want::Run(place.command()));
        let status = wait_for(&handle, words, |status| status.spawn_error.is_some()).await;
        let err = status.spawn_error.unwrap();
        assert_eq!(err.kind, kind, "{err}");
        assert!(err.message.contains(words), "{err}");
        assert!(err.message.contains(place.program().to_str().unwrap()), "{err}");

        let _ = std::fs::remove_dir(place.program());
        place.script(LIVES);
        running(&handle).await;
        assert_eq!(handle.status().borrow().spawn_error, None);
        handle.shutdown().await.unwrap();
    }
}

fn make_directory(path: &Path) {
    std::fs::remove_file(path).expect("the script should exist");
    std::fs::create_dir(path).expect("creating the directory should succeed");
}

#[tokio::test]
async fn missing_working_directory_is_distinguished_from_a_missing_program() {
    let place = Place::new(LIVES);
    let handle = place.supervise();
    handle.want(Want::Run(place.command().cwd("/nonexistent")));
    let status = wait_for(&handle, "the spawn error", |status| status.spawn_error.is_some()).await;
    assert_eq!(status.spawn_error.unwrap().kind, SpawnErrorKind::WorkingDirectory);
}

#[tokio::test]
async fn child_that_ignores_sigterm_is_flagged_then_killed_with_its_group() {
    let place = Place::new("trap '' TERM; sleep 1000 & echo up; while :; do sleep 1000; done");
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    wait_for(&handle, "the first log line", |status| said(status, "up")).await;
    eventually("the child and two grandchildren", || place.pids().len() == 3).await;
    handle.want(stop());
    let status = wait_for(&handle, "the ignored SIGTERM flag", |status| status.ignores_term).await;
    assert!(matches!(status.phase, ChildPhase::Stopping { .. }), "reported before SIGKILL: {status:?}");

    let stopped = |status: &ChildStatus| matches!(status.phase, ChildPhase::Stopped { .. });
    let status = wait_for(&handle, "the child to stop", stopped).await;
    assert_eq!(status.last_exit.unwrap().signal, Some(9));
    assert!(status.ignores_term);
    place.nothing_left().await;

    place.script(LIVES);
    handle.want(Want::Run(place.command()));
    running(&handle).await;
    assert!(!handle.status().borrow().ignores_term);
    handle.shutdown().await.unwrap();
    place.nothing_left().await;
}

#[tokio::test]
async fn leftovers_of_an_exited_child_are_killed_before_the_restart() {
    let place = Place::new("sleep 1000 & setsid sleep 1000 & echo up; exec sleep 1000");
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let leader = running(&handle).await;
    eventually("the child and two grandchildren", || place.sleepers().len() == 3).await;
    let first = place.pids();
    super::kit::signal(leader, rustix::process::Signal::KILL);
    wait_for(&handle, "the restart", |status| status.restarts == 1).await;
    assert!(first.iter().all(|pid| !alive(*pid)), "{first:?}");
    handle.shutdown().await.unwrap();
    place.nothing_left().await;
}

#[tokio::test]
async fn stop_terminates_the_child_and_reports_the_reason() {
    let place = Place::new(LIVES);
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    handle.want(stop());
    let stopped =
        |status: &ChildStatus| matches!(&status.phase, ChildPhase::Stopped { reason } if reason == "a test");
    let status = wait_for(&handle, "the child to stop", stopped).await;
    assert_eq!(status.last_exit.unwrap().signal, Some(15));
    assert!(!alive(pid));
    let records = std::fs::read_to_string(place.records()).unwrap();
    assert!(!records.contains("engine"), "{records}");
}

#[tokio::test]
async fn log_flood_of_100_mb_neither_fills_the_disk_nor_blocks_the_child() {
    let place = Place::new("yes floooooood | head -c 104857600; echo; echo over; exec sleep 1000");
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    wait_for(&handle, "the flood", |status| status.log_flood).await;
    let status = wait_for(&handle, "the end of the flood", |status| said(status, "over")).await;
    assert!(status.log_tail.len() <= 20);
    let logs = place.dir.path().join("log");
    let on_disk = || {
        let entries = std::fs::read_dir(&logs).unwrap().flatten();
        entries.map(|entry| entry.metadata().map_or(0, |file| file.len())).sum::<u64>()
    };
    eventually("the logs to be rotated", || on_disk() < 40 << 20).await;
    assert!(on_disk() > 0);
    handle.shutdown().await.unwrap();
    place.nothing_left().await;
}

#[tokio::test]
async fn launch_option_values_are_redacted_in_one_off_and_regular_runs() {
    let place = Place::new("echo \"given: $KEY\"; exec sleep 1000");
    let handle = place.supervise();
    let given = |value: &str| {
        let env = vec![("KEY".to_owned(), value.into())];
        place.command().given(Gifts { env, reads: Vec::new() })
    };
    let once = |instead_of, value| Want::Once { instead_of, command: given(value), reason: String::new() };
    handle.want(once(None, "first-canary"));
    let first = running(&handle).await.cast_unsigned();
    let said = |count| {
        move |status: &ChildStatus| {
            status.log_tail.iter().filter(|line| line.starts_with("given")).count() == count
        }
    };
    wait_for(&handle, "the first run's output", said(1)).await;
    handle.want(once(Some(first), "second-canary"));
    wait_for(&handle, "the second run's output", said(2)).await;
    handle.want(Want::Run(given("third-canary")));
    handle.want(Want::Replace { pid: running(&handle).await.cast_unsigned() });
    let status = wait_for(&handle, "the third run's output", said(3)).await;
    assert!(status.log_tail.iter().all(|line| !line.contains("canary")), "{:?}", status.log_tail);
    handle.shutdown().await.unwrap();
}
