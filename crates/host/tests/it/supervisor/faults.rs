//! Supervision of children that fail, hang, flood their log or leave processes behind.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use forest_basics::testing::write_script;
use forest_host::supervisor::{
    ChildProcessControlRequest, ChildProcessPhase, ChildProcessStatus, SpawnErrorKind,
};

use super::kit::{
    ChildProcessFixture, LONG_RUNNING_SCRIPT, eventually, is_alive, wait_for, wait_until_running,
};

fn stop_request() -> ChildProcessControlRequest {
    ChildProcessControlRequest::Stop { reason: "a test".to_owned() }
}

fn has_logged(status: &ChildProcessStatus, line: &str) -> bool {
    status.log_tail.iter().any(|logged| logged == line)
}

#[tokio::test]
async fn child_that_exits_immediately_is_in_a_crash_loop_until_fixed_and_healthy() {
    let fixture = ChildProcessFixture::new("echo boom >&2; exit 3");
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let status = wait_for(&handle, "the crash loop", |status| status.crash_loop).await;
    assert!(status.restarts >= 4, "{status:?}");
    let exit = status.last_exit.clone().unwrap();
    assert_eq!((exit.code, exit.signal), (Some(3), None));
    assert!(has_logged(&status, "boom"), "{status:?}");

    fixture.write_script(LONG_RUNNING_SCRIPT);
    let is_up = |status: &ChildProcessStatus| has_logged(status, "up") && status.pid().is_some();
    let status = wait_for(&handle, "the fixed script to run", is_up).await;
    assert!(status.crash_loop, "the flag stays set until the child is healthy");
    handle.report_health(true);
    wait_for(&handle, "the crash loop flag to clear", |status| !status.crash_loop).await;
    handle.shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

/// Each case has a way to break the binary, the expected error kind and part of the expected message.
#[tokio::test]
async fn spawn_failure_reports_its_cause_and_the_child_starts_once_fixed() {
    type BreakBinary = fn(&Path);
    let cases: [(BreakBinary, SpawnErrorKind, &str); 6] = [
        (|path| drop(std::fs::remove_file(path)), SpawnErrorKind::Missing, "does not exist"),
        (make_directory, SpawnErrorKind::Other, "is not a file"),
        (
            |path| std::fs::set_permissions(path, PermissionsExt::from_mode(0o644)).unwrap(),
            SpawnErrorKind::NotExecutable,
            "chmod +x",
        ),
        (
            |path| write_script(path, "\x7fELF, but not really"),
            SpawnErrorKind::Other,
            "not a valid executable for this machine",
        ),
        (
            |path| write_script(path, "echo no interpreter named"),
            SpawnErrorKind::Other,
            "not a valid executable for this machine",
        ),
        (|path| write_script(path, "#!/nonexistent/sh\n"), SpawnErrorKind::Other, "interpreter"),
    ];
    for (break_binary, kind, expected_text) in cases {
        let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
        break_binary(&fixture.script_path());
        let handle = fixture.supervise();
        handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
        let status = wait_for(&handle, expected_text, |status| status.spawn_error.is_some()).await;
        let err = status.spawn_error.unwrap();
        assert_eq!(err.kind, kind, "{err}");
        assert!(err.message.contains(expected_text), "{err}");
        assert!(err.message.contains(fixture.script_path().to_str().unwrap()), "{err}");

        let _ = std::fs::remove_dir(fixture.script_path());
        fixture.write_script(LONG_RUNNING_SCRIPT);
        wait_until_running(&handle).await;
        assert_eq!(handle.status().borrow().spawn_error, None);
        handle.shutdown().await.unwrap();
    }
}

fn make_directory(path: &Path) {
    std::fs::remove_file(path).expect("the script should exist");
    std::fs::create_dir(path).expect("creating the directory should succeed");
}

#[tokio::test]
async fn missing_working_directory_is_distinguished_from_a_missing_binary() {
    let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command().cwd("/nonexistent")));
    let status = wait_for(&handle, "the spawn error", |status| status.spawn_error.is_some()).await;
    let err = status.spawn_error.unwrap();
    assert!(err.message.starts_with("cannot enter working directory /nonexistent"), "{err}");
}

#[tokio::test]
async fn child_that_ignores_sigterm_is_flagged_then_killed_with_its_group() {
    let fixture =
        ChildProcessFixture::new("trap '' TERM; sleep 1000 & echo up; while :; do sleep 1000; done");
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    wait_for(&handle, "the first log line", |status| has_logged(status, "up")).await;
    eventually("the child and two grandchildren", || fixture.pids().len() == 3).await;
    handle.set_desired(stop_request());
    let status = wait_for(&handle, "the ignored SIGTERM flag", |status| status.ignores_sigterm).await;
    assert!(
        matches!(status.phase, ChildProcessPhase::Stopping { .. }),
        "reported before SIGKILL: {status:?}"
    );

    let stopped = |status: &ChildProcessStatus| matches!(status.phase, ChildProcessPhase::Stopped { .. });
    let status = wait_for(&handle, "the child to stop", stopped).await;
    assert_eq!(status.last_exit.unwrap().signal, Some(9));
    assert!(status.ignores_sigterm);
    fixture.wait_until_all_exited().await;

    fixture.write_script(LONG_RUNNING_SCRIPT);
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    wait_until_running(&handle).await;
    assert!(!handle.status().borrow().ignores_sigterm);
    handle.shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

#[tokio::test]
async fn orphaned_descendants_of_an_exited_child_process_are_killed_before_it_restarts() {
    let fixture = ChildProcessFixture::new("sleep 1000 & setsid sleep 1000 & echo up; exec sleep 1000");
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let leader = wait_until_running(&handle).await;
    eventually("the child and two grandchildren", || fixture.sleep_pids().len() == 3).await;
    let original_pids = fixture.pids();
    super::kit::send_signal(leader, rustix::process::Signal::KILL);
    wait_for(&handle, "the restart", |status| status.restarts == 1).await;
    assert!(original_pids.iter().all(|pid| !is_alive(*pid)), "{original_pids:?}");
    handle.shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

#[tokio::test]
async fn stop_request_terminates_the_child_process_and_its_status_shows_the_reason() {
    let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    handle.set_desired(stop_request());
    let stopped = |status: &ChildProcessStatus| matches!(&status.phase, ChildProcessPhase::Stopped { reason } if reason == "a test");
    let status = wait_for(&handle, "the child to stop", stopped).await;
    assert_eq!(status.last_exit.unwrap().signal, Some(15));
    assert!(!is_alive(pid));
    let records = std::fs::read_to_string(fixture.records_path()).unwrap();
    assert!(!records.contains("engine"), "{records}");
}

#[tokio::test]
async fn log_flood_of_100_mb_neither_fills_the_disk_nor_blocks_the_child() {
    let fixture =
        ChildProcessFixture::new("yes floooooood | head -c 104857600; echo; echo over; exec sleep 1000");
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    wait_for(&handle, "the flood", |status| status.log_flood).await;
    let status = wait_for(&handle, "the end of the flood", |status| has_logged(status, "over")).await;
    assert!(status.log_tail.len() <= 20);
    let logs = fixture.dir.path().join("log");
    let bytes_on_disk = || {
        let entries = std::fs::read_dir(&logs).unwrap().flatten();
        entries.map(|entry| entry.metadata().map_or(0, |file| file.len())).sum::<u64>()
    };
    eventually("the logs to be rotated", || bytes_on_disk() < 40 << 20).await;
    assert!(bytes_on_disk() > 0);
    handle.shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

#[tokio::test]
async fn configured_env_values_are_redacted_from_child_logs_in_every_run() {
    let fixture = ChildProcessFixture::new("echo \"value: $KEY\"; exec sleep 1000");
    let handle = fixture.supervise();
    let command_with_key = |value: &str| {
        let env = vec![("KEY".to_owned(), value.into())];
        let mut command = fixture.command();
        command.operator_env = env.into_boxed_slice();
        command
    };
    handle.set_desired(ChildProcessControlRequest::Run(command_with_key("first-canary")));
    let first = wait_until_running(&handle).await.cast_unsigned();
    let has_line_count = |count| {
        move |status: &ChildProcessStatus| {
            status.log_tail.iter().filter(|line| line.starts_with("value")).count() == count
        }
    };
    wait_for(&handle, "the first run's output", has_line_count(1)).await;
    handle.set_desired(ChildProcessControlRequest::Run(command_with_key("second-canary")));
    handle.set_desired(ChildProcessControlRequest::Replace { pid: first });
    let status = wait_for(&handle, "the second run's output", has_line_count(2)).await;
    assert!(status.log_tail.iter().all(|line| !line.contains("canary")), "{:?}", status.log_tail);
    handle.shutdown().await.unwrap();
}
