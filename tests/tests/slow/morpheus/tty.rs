//! Behaviour on a terminal: Ctrl-C, the final screen contents, and colours.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use forest_tests::node::{agent_binary, built_binary};
use forest_tests::process::signal;
use forest_tests::screen;
use forest_tests::terminal::PtySession;
use rustix::process::Signal;

use crate::common::cli_host::{LocalForestCliFixture, numbered_node_ids};

const GREEN_PASS: &str = "\u{1b}[32mpass\u{1b}[0m";

/// Wraps `command` so that the test terminal is its controlling terminal and Ctrl-C sends a signal.
fn with_controlling_terminal(command: &Command) -> Command {
    let mut wrapped = Command::new("setsid");
    wrapped.arg("-c").arg(command.get_program()).args(command.get_args()).env("TERM", "xterm");
    wrapped.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    wrapped
}

/// Asserts that no spinner is left on the screen.
#[track_caller]
fn assert_no_spinner(lines: &[String]) {
    let is_spinner = |c: char| ('\u{2800}'..='\u{28ff}').contains(&c);
    assert!(!lines.iter().any(|line| line.contains(is_spinner)), "{lines:#?}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn ctrl_c_in_cluster_creation_prints_resume_and_undo_commands_and_a_rerun_leaves_no_spinner() {
    let cli = LocalForestCliFixture::new();
    let engine = cli.engine.to_str().unwrap().to_owned();
    let args = [
        "plant",
        "local",
        "medium",
        "--name",
        "grove",
        "--timeout",
        "5m",
        "--yes",
        "--engine-binary",
        &engine,
    ];
    // On a terminal, suggested commands name morpheus by its path unless it is in PATH.
    let morpheus = built_binary("morpheus");
    let path = format!("{}:{}", morpheus.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut plant = PtySession::start(with_controlling_terminal(&cli.raw_command(&args)).env("PATH", path));
    plant.wait_for_text("starting");
    plant.press_ctrl_c();
    let (status, rendered) = plant.wait_with_output();
    assert_eq!(status.signal(), Some(2), "{rendered}");
    // The echoed `^C` may have moved the cursor so that a spinner line could not be erased.
    let lines = screen::render_screen(&rendered);
    let has_line = |text: &str| lines.iter().any(|line| line == text);
    assert!(has_line("interrupted: the nodes of forest grove keep running"), "{lines:#?}");
    assert!(has_line("to resume: morpheus node repair grove"), "{lines:#?}");
    assert!(has_line("to undo:   morpheus teardown grove"), "{lines:#?}");

    let plant = PtySession::start(&mut with_controlling_terminal(&cli.raw_command(&args)));
    let (status, rendered) = plant.wait_with_output();
    assert_eq!(status.code(), Some(0), "{rendered}");
    let lines = screen::render_screen(&rendered);
    assert_no_spinner(&lines);
    for node in numbered_node_ids("grove", 1..=3) {
        let count = lines.iter().filter(|line| **line == format!("{node}  ready")).count();
        assert_eq!(count, 1, "{lines:#?}");
    }
    assert_eq!(cli.wait_for_members("grove"), numbered_node_ids("grove", 1..=3));
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn status_watch_shows_changes_until_ctrl_c() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let mut watch =
        PtySession::start(&mut with_controlling_terminal(&cli.raw_command(&["status", "grove", "--watch"])));
    watch.wait_for_text("grove-node-1");
    let node = cli.processes().into_iter().filter(|(_, command)| command.contains("grove-node-1"));
    node.for_each(|(pid, _)| signal(pid, Signal::KILL));
    watch.wait_for_text("crashed");
    let (code, result) = cli.run(&["events", "grove"]);
    assert_eq!((code, &result["unreachable"][0]), (Some(1), &"grove-node-1".into()), "{result:#}");
    watch.press_ctrl_c();
    let (status, rendered) = watch.wait_with_output();
    assert_eq!(status.code(), Some(0), "{rendered}");
    cli.run_ok(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn terminal_output_is_coloured_unless_no_color_is_set() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let config = cli.state.path().join("morpheus/local/forests/grove/grove-node-1/agent.yaml");
    let mut agent = Command::new(agent_binary());
    agent.arg("status").arg("--config").arg(config);
    let rendered = |command: &Command, no_colour: &str| {
        let (status, rendered) =
            PtySession::start(with_controlling_terminal(command).env("NO_COLOR", no_colour))
                .wait_with_output();
        assert_eq!(status.code(), Some(0), "{rendered}");
        rendered
    };
    let status = cli.raw_command(&["status", "grove"]);
    assert!(rendered(&status, "").contains(GREEN_PASS));
    assert!(rendered(&agent, "").contains("\u{1b}["));
    for command in [&status, &agent] {
        let plain = rendered(command, "1");
        assert!(plain.contains("pass") && !plain.contains('\u{1b}'), "{plain}");
    }
    let mut unknown = Command::new(built_binary("morpheus"));
    unknown.args(["status", "elm"]).env("XDG_STATE_HOME", cli.state.path());
    let (_, output) = PtySession::start(&mut with_controlling_terminal(&unknown)).wait_with_output();
    assert!(output.starts_with("\u{1b}[1;31merror:\u{1b}[0m forest `elm` not found"), "{output}");
    cli.run_ok(&["teardown", "grove"]);
}
