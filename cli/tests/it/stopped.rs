//! Tests that interrupt commands with a signal. They must exit promptly, and print what keeps running and how to
//! resume.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::kit::{TempHome, wait_until};

fn spawn_with_stderr(command: &mut Command) -> Child {
    command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("failed to run morpheus")
}

/// Sends the signal, asserts that it terminated the process, and returns the process's stderr.
fn interrupt(child: Child, signal: Signal) -> String {
    let pid = Pid::from_raw(child.id().cast_signed()).expect("invalid pid");
    kill_process(pid, signal).expect("failed to send the signal");
    let output = child.wait_with_output().expect("failed to wait for morpheus");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.signal(), Some(signal.as_raw()), "{stderr}");
    stderr
}

/// Returns the rest of the output line that starts with `label`.
fn value_after<'a>(stderr: &'a str, label: &str) -> &'a str {
    stderr
        .lines()
        .find_map(|line| line.strip_prefix(label))
        .unwrap_or_else(|| panic!("no line starts with {label:?} in: {stderr}"))
        .trim()
}

#[test]
fn ctrl_c_during_cluster_creation_prints_working_resume_and_undo_commands() {
    let home = TempHome::new();
    let mut plant = home.plant_command(&["medium", "--timeout", "600s"]);
    let plant = spawn_with_stderr(&mut plant);
    wait_until("plant has started a process", || !home.pids_using("forests/").is_empty());
    let stderr = interrupt(plant, Signal::INT);
    let resume = value_after(&stderr, "to resume:");
    let undo = value_after(&stderr, "to undo:");
    let name = undo.strip_prefix("morpheus teardown ").expect(undo).to_owned();
    assert_eq!(resume, format!("morpheus node repair {name}"));
    // Run the printed commands verbatim in a shell, as an operator would.
    let run_in_shell = |line: &str| {
        let dir = Path::new(env!("CARGO_BIN_EXE_morpheus"))
            .parent()
            .expect("the morpheus binary has no parent directory");
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).env_clear().env("HOME", home.path()).stdin(Stdio::null());
        shell.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("failed to run /bin/sh")
    };
    let rerun = run_in_shell(resume);
    assert!(rerun.status.success(), "{rerun:?}");
    assert_eq!(home.agent_pids(&name).len(), 3);
    assert!(run_in_shell(&format!("{undo} --yes")).status.success());
    home.assert_forest_removed(&name);
}

#[test]
fn command_waiting_for_the_registry_write_lease_can_be_interrupted_by_a_signal() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    // The holder of this lease cannot be checked for liveness, so morpheus would wait a minute for it.
    let lease = home.state_dir().join(".registry.lease");
    wait_until("the registry lease is free", || std::fs::create_dir(&lease).is_ok());
    std::fs::write(lease.join("0123456789abcdef0123456789abcdef"), "{}").unwrap();
    let teardown = spawn_with_stderr(&mut home.command(&["teardown", "grove", "--yes"]));
    let is_locked = || {
        let mut entries = std::fs::read_dir(home.state_dir()).unwrap().flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with("grove.operation-"))
    };
    wait_until("teardown holds the operation lock", is_locked);
    let refused = home.command(&["node", "restart", "grove"]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("locked by `teardown`"), "{refused:?}");
    let stderr = interrupt(teardown, Signal::TERM);
    assert!(!is_locked(), "an interrupted command should release its lock");
    assert!(stderr.contains("the remaining nodes of forest grove keep running"), "{stderr}");
    assert_eq!(value_after(&stderr, "to resume:"), "morpheus teardown grove");
    assert_eq!(
        home.registry()["forests"]["grove"]["status"],
        "active",
        "the interrupted teardown must not have changed the registry"
    );
}
