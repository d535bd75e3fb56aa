//! Adoption tests: the agent is killed or replaced at awkward moments, and the child must be found again and never
//! duplicated.

use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use forest_agent::testing::child::{ChildStatus, Want};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::helper::Agent;
use super::kit::{LIVES, Place, Stranger, alive, eventually, running, signal, wait_for};

/// A script that prints numbered lines, so that a lost line can be detected.
const COUNTS: &str = "n=0; while :; do n=$((n+1)); echo line $n; sleep 0.02; done";

/// Reads the environment of a process, retrying while it is empty during an exec.
async fn environ(pid: u32) -> String {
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
    let place = Place::new(COUNTS);
    let mut agent = Agent::start(&place, false);
    let pid: i32 = agent.says().parse().unwrap();
    drop(agent);
    assert!(alive(pid));

    let handle = place.supervise();
    assert_eq!(running(&handle).await, pid);
    handle.want(Want::Run(place.command()));
    let status = handle.status().borrow().clone();
    assert!(status.adopted && status.restarts == 0, "{status:?}");
    let before = status.log_tail.len();
    let goes_on = |status: &ChildStatus| status.log_tail.len() >= (before + 5).min(20);
    let status = wait_for(&handle, "new log lines", goes_on).await;
    assert!(!status.pending_change, "{status:?}");
    let numbers: Vec<u32> = status.log_tail.iter().map(|line| line[5..].parse().unwrap()).collect();
    assert!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{numbers:?}");
    assert_eq!(place.leaders(), [pid]);

    signal(pid, Signal::KILL);
    let status = wait_for(&handle, "the restart", |status| status.restarts == 1).await;
    assert_eq!(status.last_exit.unwrap().code, None, "an adopted child's exit status is unknown");
    assert!(!status.adopted);
    handle.shutdown().await.unwrap();
    place.nothing_left().await;
}

#[tokio::test]
async fn child_is_adopted_with_an_intact_incomplete_damaged_or_missing_record() {
    let place = Place::new(LIVES);
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    handle.detach().await;
    let without_pid = || {
        let mut records: Value = serde_json::from_slice(&std::fs::read(place.records()).unwrap()).unwrap();
        records["children"]["engine"]["process"] = Value::Null;
        std::fs::write(place.records(), records.to_string()).unwrap();
    };
    let spoilers: [&dyn Fn(); 4] = [
        &|| (),
        &without_pid,
        &|| std::fs::write(place.records(), "{\"version\":1,\"chil").unwrap(),
        &|| std::fs::remove_file(place.records()).unwrap(),
    ];
    for spoil in spoilers {
        spoil();
        let handle = place.supervise();
        assert_eq!(running(&handle).await, pid);
        assert_eq!(place.leaders(), [pid]);
        handle.detach().await;
    }
    place.supervise().shutdown().await.unwrap();
    place.nothing_left().await;
}

#[tokio::test]
async fn child_of_another_installation_at_the_same_path_is_left_alone() {
    let place = Place::new(LIVES);
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    handle.detach().await;
    // Simulate another mount namespace, which has its own files at the same path.
    std::fs::remove_file(place.dir.path().join("instance")).unwrap();
    std::fs::remove_file(place.records()).unwrap();

    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    assert_ne!(running(&handle).await, pid);
    assert!(alive(pid));
    handle.shutdown().await.unwrap();
    assert!(alive(pid));
}

#[tokio::test]
async fn leftovers_of_a_dead_child_are_killed_and_not_adopted() {
    let place = Place::new("setsid sleep 1000 & exec sleep 1000");
    let mut agent = Agent::start(&place, false);
    let pid: i32 = agent.says().parse().unwrap();
    eventually("the grandchild to start", || place.sleepers().len() == 2).await;
    let left: Vec<i32> = place.leaders().into_iter().filter(|leader| *leader != pid).collect();
    drop(agent);
    signal(pid, Signal::KILL);
    eventually("the child to exit", || !alive(pid)).await;

    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let new = running(&handle).await;
    assert!(!left.contains(&new) && !handle.status().borrow().adopted);
    assert!(!alive(left[0]));
    handle.shutdown().await.unwrap();
    place.nothing_left().await;
}

#[tokio::test]
async fn deleted_log_directory_is_recreated() {
    let place = Place::new("echo up; exec sleep 1000");
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    wait_for(&handle, "the first log line", |status| status.log_tail == ["up"]).await;
    std::fs::remove_dir_all(place.dir.path().join("log")).unwrap();
    signal(pid, Signal::KILL);
    wait_for(&handle, "the restart", |status| status.restarts == 1 && status.pid().is_some()).await;
    wait_for(&handle, "the second log line", |status| status.log_tail == ["up", "up"]).await;
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn changed_command_takes_effect_at_the_next_start() {
    let place = Place::new(LIVES);
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    handle.want(Want::Run(place.command().args(["--new"])));
    let status = wait_for(&handle, "the pending change", |status| status.pending_change).await;
    assert_eq!(status.pid(), Some(pid.unsigned_abs()));
    signal(pid, Signal::KILL);
    let taken = |status: &ChildStatus| status.restarts == 1 && !status.pending_change;
    let status = wait_for(&handle, "the new command to run", taken).await;
    let environ = environ(status.pid().unwrap()).await;
    assert!(environ.contains("FOREST_AGENT_CHILD=") && !environ.contains("CARGO"), "{environ}");
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn process_that_reused_the_recorded_pid_is_neither_adopted_nor_killed() {
    let place = Place::new(LIVES);
    let other = Stranger::start(Command::new("sleep").arg("1000"));
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let record = json!({
        "token": "0123456789abcdef.0123456789abcdef", "boot_id": boot_id.trim(), "command": "",
        "process": {"pid": other.pid(), "start_time": 1},
    });
    let records = json!({"version": 1, "children": {"engine": record}});
    std::fs::write(place.records(), records.to_string()).unwrap();

    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    assert_ne!(pid, other.pid());
    assert!(!handle.status().borrow().adopted);
    handle.shutdown().await.unwrap();
    assert!(alive(other.pid()));
}

#[tokio::test]
async fn unrecorded_duplicate_of_the_child_is_killed() {
    let place = Place::new(LIVES);
    let handle = place.supervise();
    handle.want(Want::Run(place.command()));
    let pid = running(&handle).await;
    handle.detach().await;
    let records: Value = serde_json::from_slice(&std::fs::read(place.records()).unwrap()).unwrap();
    let token = records["children"]["engine"]["token"].as_str().unwrap();
    let (prefix, _) = token.split_once('.').unwrap();
    let mut command = Command::new("sleep");
    command.arg("1000").process_group(0).env("FOREST_AGENT_CHILD", format!("{prefix}.other"));
    let double = Stranger::start(&mut command);

    let handle = place.supervise();
    assert_eq!(running(&handle).await, pid);
    assert!(!alive(double.pid()));
    handle.shutdown().await.unwrap();
}

#[tokio::test]
async fn killing_the_agent_during_a_spawn_never_duplicates_the_child() {
    for delay in 0..24 {
        let place = Place::new(LIVES);
        let agent = Agent::start(&place, false);
        // The delays cover the time from before the first record is written until after the last.
        let begun = || place.records().exists() || !place.pids().is_empty();
        if delay % 2 == 0 {
            eventually("the spawn to begin", begun).await;
        }
        tokio::time::sleep(Duration::from_micros(delay * 500)).await;
        drop(agent);

        let handle = place.supervise();
        handle.want(Want::Run(place.command()));
        let pid = running(&handle).await;
        assert_eq!(place.leaders(), [pid], "delay step {delay}");
        handle.shutdown().await.unwrap();
        place.nothing_left().await;
    }
}

#[tokio::test]
async fn agent_still_reaps_its_child_after_re_executing_itself() {
    let place = Place::new("trap 'exit 5' USR1; echo up; while :; do sleep 0.02; done");
    let mut agent = Agent::start(&place, true);
    let pid: i32 = agent.says().parse().unwrap();
    assert_eq!(agent.says().parse(), Ok(pid), "adopted after the exec");
    let log = place.dir.path().join("log/engine.log");
    eventually("the signal trap to be installed", || std::fs::read(&log).is_ok_and(|log| !log.is_empty())).await;
    signal(pid, Signal::USR1);
    assert_eq!(agent.says(), "Some(5)");
    drop(agent);
    place.supervise().shutdown().await.unwrap();
    place.nothing_left().await;
}
