//! Adoption tests: the agent is killed or replaced at awkward moments, and the child must be found again and never
//! duplicated.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use forest_host::supervisor::{ChildProcessControlRequest, ChildProcessStatus};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::helper::AgentProcess;
use super::kit::{
    ChildProcessFixture, LONG_RUNNING_SCRIPT, UnrelatedProcess, eventually, is_alive, send_signal, wait_for,
    wait_until_running,
};

/// A script that prints numbered lines, so that a lost line can be detected.
const COUNTING_SCRIPT: &str = "n=0; while :; do n=$((n+1)); echo line $n; sleep 0.02; done";

/// Reads the environment of a process, retrying while it is empty during an exec.
async fn read_environ(pid: u32) -> String {
    let text = std::cell::RefCell::default();
    eventually("the process environment to be readable", || {
        text.replace(std::fs::read_to_string(format!("/proc/{pid}/environ")).unwrap());
        !text.borrow().is_empty()
    })
    .await;
    text.into_inner()
}

#[tokio::test]
async fn next_agent_adopts_the_child_of_a_killed_agent_and_resumes_its_log() {
    let fixture = ChildProcessFixture::new(COUNTING_SCRIPT);
    let mut agent = AgentProcess::start(&fixture, false);
    let pid: i32 = agent.next_message().parse().unwrap();
    drop(agent);
    assert!(is_alive(pid));

    let handle = fixture.supervise();
    assert_eq!(wait_until_running(&handle).await, pid);
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let status = handle.status().borrow().clone();
    assert!(status.adopted && status.restarts == 0, "{status:?}");
    let initial_lines = status.log_tail.len();
    let has_new_lines = |status: &ChildProcessStatus| status.log_tail.len() >= (initial_lines + 5).min(20);
    let status = wait_for(&handle, "new log lines", has_new_lines).await;
    assert_eq!(status.command_digest, Some(fixture.command().digest().parse().unwrap()));
    let numbers: Vec<u32> = status.log_tail.iter().map(|line| line[5..].parse().unwrap()).collect();
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{numbers:?}");
    assert_eq!(fixture.group_leaders(), [pid]);

    send_signal(pid, Signal::KILL);
    let status = wait_for(&handle, "the restart", |status| status.restarts == 1).await;
    assert_eq!(status.last_exit.unwrap().code, None, "an adopted child's exit status is unknown");
    assert!(!status.adopted);
    handle.shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

#[tokio::test]
async fn new_agent_adopts_a_running_child_with_an_intact_incomplete_damaged_or_missing_pid_file() {
    let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    handle.detach().await;
    let without_pid = || {
        let mut records: Value =
            serde_json::from_slice(&std::fs::read(fixture.records_path()).unwrap()).unwrap();
        records["children"]["engine"]["process"] = Value::Null;
        std::fs::write(fixture.records_path(), records.to_string()).unwrap();
    };
    let corruptions: [&dyn Fn(); 4] = [
        &|| (),
        &without_pid,
        &|| std::fs::write(fixture.records_path(), "{\"version\":1,\"chil").unwrap(),
        &|| std::fs::remove_file(fixture.records_path()).unwrap(),
    ];
    for corrupt in corruptions {
        corrupt();
        let handle = fixture.supervise();
        assert_eq!(wait_until_running(&handle).await, pid);
        assert_eq!(fixture.group_leaders(), [pid]);
        handle.detach().await;
    }
    fixture.supervise().shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

#[tokio::test]
async fn child_process_of_another_agent_installation_at_the_same_path_is_left_alone() {
    let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    handle.detach().await;
    // Simulate another mount namespace, which has its own files at the same path.
    std::fs::remove_file(fixture.dir.path().join("instance")).unwrap();
    std::fs::remove_file(fixture.records_path()).unwrap();

    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    assert_ne!(wait_until_running(&handle).await, pid);
    assert!(is_alive(pid));
    handle.shutdown().await.unwrap();
    assert!(is_alive(pid));
}

#[tokio::test]
async fn new_agent_kills_orphaned_descendants_of_a_dead_child_instead_of_adopting_them() {
    let fixture = ChildProcessFixture::new("setsid sleep 1000 & exec sleep 1000");
    let mut agent = AgentProcess::start(&fixture, false);
    let pid: i32 = agent.next_message().parse().unwrap();
    eventually("the grandchild to start", || fixture.sleep_pids().len() == 2).await;
    let leftovers: Vec<i32> = fixture.group_leaders().into_iter().filter(|leader| *leader != pid).collect();
    drop(agent);
    send_signal(pid, Signal::KILL);
    eventually("the child to exit", || !is_alive(pid)).await;

    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let new_pid = wait_until_running(&handle).await;
    assert!(!leftovers.contains(&new_pid) && !handle.status().borrow().adopted);
    assert!(!is_alive(leftovers[0]));
    handle.shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}

#[tokio::test]
async fn deleted_log_directory_is_recreated_when_the_child_process_restarts() {
    let fixture = ChildProcessFixture::new("echo up; exec sleep 1000");
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    wait_for(&handle, "the first log line", |status| status.log_tail == ["up"]).await;
    std::fs::remove_dir_all(fixture.dir.path().join("log")).unwrap();
    send_signal(pid, Signal::KILL);
    wait_for(&handle, "the restart", |status| status.restarts == 1 && status.pid().is_some()).await;
    wait_for(&handle, "the second log line", |status| status.log_tail == ["up", "up"]).await;
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn changed_command_line_takes_effect_only_at_the_next_start_of_the_child_process() {
    let fixture = ChildProcessFixture::new(COUNTING_SCRIPT);
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    let new_command = fixture.command().args(["--new"]);
    let new_digest = Some(new_command.digest().parse().unwrap());
    handle.set_desired(ChildProcessControlRequest::Run(new_command));
    let old_tail = handle.status().borrow().log_tail.clone();
    let status =
        wait_for(&handle, "more output of the old command", |status| status.log_tail != old_tail).await;
    assert_eq!(status.pid(), Some(pid.unsigned_abs()));
    send_signal(pid, Signal::KILL);
    let is_applied =
        |status: &ChildProcessStatus| status.restarts == 1 && status.command_digest == new_digest;
    let status = wait_for(&handle, "the new command to run", is_applied).await;
    let environ = read_environ(status.pid().unwrap()).await;
    assert!(environ.contains("FOREST_AGENT_CHILD=") && !environ.contains("CARGO"), "{environ}");
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn process_that_reused_the_recorded_pid_is_neither_adopted_nor_killed() {
    let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
    let other = UnrelatedProcess::start(Command::new("sleep").arg("1000"));
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let record = json!({
        "token": "0123456789abcdef.0123456789abcdef", "boot_id": boot_id.trim(), "command": "",
        "process": {"pid": other.pid(), "start_time": 1},
    });
    let records = json!({"version": 1, "children": {"engine": record}});
    std::fs::write(fixture.records_path(), records.to_string()).unwrap();

    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    assert_ne!(pid, other.pid());
    assert!(!handle.status().borrow().adopted);
    handle.shutdown().await.unwrap();
    assert!(is_alive(other.pid()));
}

#[tokio::test]
async fn new_agent_kills_a_duplicate_child_process_that_is_not_in_the_pid_file() {
    let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
    let handle = fixture.supervise();
    handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
    let pid = wait_until_running(&handle).await;
    handle.detach().await;
    let records: Value = serde_json::from_slice(&std::fs::read(fixture.records_path()).unwrap()).unwrap();
    let token = records["children"]["engine"]["token"].as_str().unwrap();
    let (prefix, _) = token.split_once('.').unwrap();
    let mut command = Command::new("sleep");
    command.arg("1000").process_group(0).env("FOREST_AGENT_CHILD", format!("{prefix}.other"));
    let duplicate = UnrelatedProcess::start(&mut command);

    let handle = fixture.supervise();
    assert_eq!(wait_until_running(&handle).await, pid);
    assert!(!is_alive(duplicate.pid()));
    handle.shutdown().await.unwrap();
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the delay times a fault")]
async fn killing_the_agent_during_a_spawn_never_duplicates_the_child() {
    for delay in 0..24 {
        let fixture = ChildProcessFixture::new(LONG_RUNNING_SCRIPT);
        let agent = AgentProcess::start(&fixture, false);
        // The delays cover the time from before the first record is written until after the last.
        let has_started = || fixture.records_path().exists() || !fixture.pids().is_empty();
        if delay % 2 == 0 {
            eventually("the spawn to begin", has_started).await;
        }
        tokio::time::sleep(Duration::from_micros(delay * 500)).await;
        drop(agent);

        let handle = fixture.supervise();
        handle.set_desired(ChildProcessControlRequest::Run(fixture.command()));
        let pid = wait_until_running(&handle).await;
        assert_eq!(fixture.group_leaders(), [pid], "delay step {delay}");
        handle.shutdown().await.unwrap();
        fixture.wait_until_all_exited().await;
    }
}

#[tokio::test]
async fn agent_still_reaps_its_child_after_re_executing_itself() {
    let fixture = ChildProcessFixture::new("trap 'exit 5' USR1; echo up; while :; do sleep 0.02; done");
    let mut agent = AgentProcess::start(&fixture, true);
    let pid: i32 = agent.next_message().parse().unwrap();
    assert_eq!(agent.next_message().parse(), Ok(pid), "adopted after the exec");
    let log = fixture.dir.path().join("log/engine.log");
    eventually("the signal trap to be installed", || std::fs::read(&log).is_ok_and(|log| !log.is_empty()))
        .await;
    send_signal(pid, Signal::USR1);
    assert_eq!(agent.next_message(), "Some(5)");
    drop(agent);
    fixture.supervise().shutdown().await.unwrap();
    fixture.wait_until_all_exited().await;
}
