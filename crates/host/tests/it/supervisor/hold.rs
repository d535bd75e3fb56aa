//! A child that is held at a line of its output.

use std::time::Duration;

use forest_host::supervisor::{
    ChildCommand, ChildProcessControlRequest, ChildProcessSupervisorHandle, HoldState,
};
use rustix::process::Signal;

use super::kit::{ChildProcessFixture, eventually, send_signal, wait_for};

/// Each time that the file `go` appears, it prints more lines than a pipe holds, and then removes the file.
const SCRIPT: &str = "echo early; echo wait here; echo late; touch released
while sleep 0.01; do
    if [ -e go ]; then for n in $(seq 100); do echo line $n; done; rm go; fi
done";

fn held_command(fixture: &ChildProcessFixture) -> ChildProcessControlRequest {
    ChildProcessControlRequest::Run(ChildCommand { hold_line: Some("wait here"), ..fixture.command() })
}

/// Starts a supervisor, and returns it once the hold of its child is in `state`.
async fn supervise_until(
    fixture: &ChildProcessFixture,
    state: HoldState,
) -> (ChildProcessSupervisorHandle, u32) {
    let handle = fixture.supervise();
    handle.set_desired(held_command(fixture));
    let status = wait_for(&handle, "the state of the hold", |status| status.hold == Some(state)).await;
    (handle, status.pid().unwrap())
}

fn release(pid: u32, expires_at: Option<Duration>) -> ChildProcessControlRequest {
    ChildProcessControlRequest::Release { pid, expires_at, reason: String::new() }
}

fn has_continued(fixture: &ChildProcessFixture) -> bool {
    fixture.dir.path().join("released").exists()
}

fn log_of(fixture: &ChildProcessFixture) -> String {
    std::fs::read_to_string(fixture.dir.path().join("log/engine.log")).unwrap()
}

/// Returns the processes that have the standard output of the child `pid` as their standard input.
fn drainers(pid: u32) -> Vec<i32> {
    let pipe = std::fs::read_link(format!("/proc/{pid}/fd/1")).unwrap();
    let entries = std::fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| std::fs::read_link(format!("/proc/{pid}/fd/0")).is_ok_and(|input| input == pipe))
        .collect()
}

#[tokio::test]
async fn child_stays_held_without_an_agent_and_through_requests_that_are_outdated() {
    let fixture = ChildProcessFixture::new(SCRIPT);
    let (handle, pid) = supervise_until(&fixture, HoldState::Held).await;

    handle.set_desired(release(pid + 1, None));
    handle.set_desired(release(pid, Some(Duration::ZERO)));
    handle.detach().await;
    let (handle, adopted_pid) = supervise_until(&fixture, HoldState::Held).await;

    assert_eq!(adopted_pid, pid);
    assert!(!has_continued(&fixture));
    handle.set_desired(release(pid, None));
    eventually("the child to continue", || has_continued(&fixture)).await;
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn released_child_keeps_its_log_without_an_agent_and_is_followed_by_a_held_one() {
    let fixture = ChildProcessFixture::new(SCRIPT);
    let (handle, pid) = supervise_until(&fixture, HoldState::Held).await;
    handle.set_desired(release(pid, None));
    handle.detach().await;

    std::fs::write(fixture.dir.path().join("go"), "").unwrap();

    eventually("the last line", || log_of(&fixture).ends_with("line 100\n")).await;
    let numbered: String = (1..=100).map(|n| format!("line {n}\n")).collect();
    assert_eq!(log_of(&fixture), format!("early\nwait here\nlate\n{numbered}"));

    let (handle, _) = supervise_until(&fixture, HoldState::Released).await;
    handle.set_desired(ChildProcessControlRequest::Replace { pid });
    let status = wait_for(&handle, "the next child", |status| status.hold == Some(HoldState::Held)).await;
    assert_eq!(status.last_released_pid, Some(pid));
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn killed_drainer_is_replaced() {
    let fixture = ChildProcessFixture::new(SCRIPT);
    let (handle, pid) = supervise_until(&fixture, HoldState::Held).await;
    handle.set_desired(release(pid, None));
    eventually("the shell and its cat", || drainers(pid).len() == 2).await;

    drainers(pid).into_iter().for_each(|drainer| send_signal(drainer, Signal::KILL));
    std::fs::write(fixture.dir.path().join("go"), "").unwrap();

    eventually("the last line", || {
        handle.report_health(true);
        log_of(&fixture).ends_with("line 100\n")
    })
    .await;
    handle.shutdown().await.unwrap();
}
