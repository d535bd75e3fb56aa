//! Tests that interrupt commands with a signal. They must exit promptly, and print what keeps running and how to
//! resume.

use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::kit::{Home, until};

fn start(command: &mut Command) -> Child {
    command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("failed to run morpheus")
}

/// Sends the signal, asserts that it terminated the process, and returns the process's stderr.
fn interrupted(child: Child, signal: Signal) -> String {
    let pid = Pid::from_raw(child.id().cast_signed()).expect("invalid pid");
    kill_process(pid, signal).expect("failed to send the signal");
    let said = child.wait_with_output().expect("failed to wait for morpheus");
    let err = String::from_utf8_lossy(&said.stderr).into_owned();
    assert_eq!(said.status.signal(), Some(signal.as_raw()), "{err}");
    err
}

/// Returns the rest of the output line that starts with `label`.
fn told<'a>(said: &'a str, label: &str) -> &'a str {
    said.lines()
        .find_map(|line| line.strip_prefix(label))
        .unwrap_or_else(|| panic!("no line starts with {label:?} in: {said}"))
        .trim()
}

#[test]
fn interrupted_plant_prints_working_resume_and_undo_commands() {
    let home = Home::new();
    let mut plant = home.plant(&["medium", "--timeout", "600s"]);
    let plant = start(&mut plant);
    until("plant has started a process", || !home.pids("forests/").is_empty());
    let said = interrupted(plant, Signal::INT);
    let (next, undo) = (told(&said, "to go on:"), told(&said, "to undo:"));
    let name = undo.strip_prefix("morpheus teardown ").expect(undo).to_owned();
    assert!(next.contains("medium") && next.ends_with(&format!("--name {name}")), "{next}");
    // Run the printed commands verbatim in a shell, as an operator would.
    let typed = |line: &str| {
        let dir = Path::new(env!("CARGO_BIN_EXE_morpheus")).parent().expect("the morpheus binary has no parent directory");
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).env_clear().env("HOME", home.path()).stdin(Stdio::null());
        shell.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("failed to run /bin/sh")
    };
    let again = typed(next);
    assert!(again.status.success(), "{again:?}");
    assert_eq!(home.agents(&name).len(), 3);
    assert!(typed(&format!("{undo} --yes")).status.success());
    home.has_nothing_of(&name);
}

#[test]
fn command_waiting_for_the_registry_lease_can_be_interrupted() {
    let home = Home::new();
    home.planted(&["--name", "grove"]).exits(0);
    // The holder of this lease cannot be checked for liveness, so morpheus would wait a minute for it.
    let lease = home.state().join(".registry.lease");
    until("the registry lease is free", || std::fs::create_dir(&lease).is_ok());
    std::fs::write(lease.join("0123456789abcdef0123456789abcdef"), "{}").unwrap();
    let teardown = start(&mut home.command(&["teardown", "grove", "--yes"]));
    let lock = home.state().join(".grove.lock");
    until("teardown holds the forest lock", || {
        std::fs::read_to_string(&lock).is_ok_and(|text| text.trim() == teardown.id().to_string())
    });
    let said = interrupted(teardown, Signal::TERM);
    assert!(said.contains("what is left of forest grove goes on running"), "{said}");
    assert_eq!(told(&said, "to go on:"), "morpheus teardown grove");
    assert_eq!(home.registry()["forests"]["grove"]["status"], "active", "the interrupted teardown must not have changed the registry");
}
