//! Behaviour on a terminal: Ctrl-C, the final screen contents, colours and prompts.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use forest_tests::node::{agent_binary, built_binary};
use forest_tests::screen;
use forest_tests::terminal::PtySession;

use crate::common::cli_host::{LocalForestCliFixture, kill_matching, numbered_node_ids};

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
fn forest_is_planted_grown_watched_and_torn_down_on_a_terminal() {
    let cli = LocalForestCliFixture::new();
    ctrl_c_in_cluster_creation_prints_resume_and_undo_commands_and_a_rerun_leaves_no_spinner(&cli);
    terminal_output_is_coloured_unless_no_color_is_set(&cli);
    grow_asks_for_confirmation(&cli);
    dumb_terminal_gets_progress_lines(&cli);
    status_watch_shows_changes_until_ctrl_c(&cli);
    teardown_asks_for_the_name_of_the_forest(&cli);
}

fn ctrl_c_in_cluster_creation_prints_resume_and_undo_commands_and_a_rerun_leaves_no_spinner(
    cli: &LocalForestCliFixture,
) {
    let engine = cli.engine.to_str().unwrap().to_owned();
    let args = [
        "plant",
        "local",
        "--nodes",
        "2",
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
    for command in ["morpheus node repair grove", "morpheus teardown grove"] {
        assert!(lines.iter().any(|line| line.ends_with(&format!(" {command}"))), "{lines:#?}");
    }

    let plant = PtySession::start(&mut with_controlling_terminal(&cli.raw_command(&args)));
    let (status, rendered) = plant.wait_with_output();
    assert_eq!(status.code(), Some(0), "{rendered}");
    let lines = screen::render_screen(&rendered);
    assert_no_spinner(&lines);
    for node in numbered_node_ids("grove", 1..=2) {
        let count = lines.iter().filter(|line| **line == format!("{node}  ready")).count();
        assert_eq!(count, 1, "{lines:#?}");
    }
    cli.wait_until_healthy("grove", 2);
}

fn terminal_output_is_coloured_unless_no_color_is_set(cli: &LocalForestCliFixture) {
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
    assert!(output.starts_with("\u{1b}[1;31merror:\u{1b}[0m"), "{output}");
}

fn grow_asks_for_confirmation(cli: &LocalForestCliFixture) {
    for (input, code, nodes) in [("n", 2, 2), ("y", 0, 3)] {
        let args = ["grow", "grove", "--nodes", "1", "--timeout", "5m"];
        let mut grow = PtySession::start(&mut cli.raw_command(&args));
        grow.wait_for_text("apply this plan? [y/N] ");
        grow.type_line(input);
        let (status, screen) = grow.wait_with_output();
        assert_eq!(status.code(), Some(code), "{screen}");
        cli.wait_until_healthy("grove", nodes);
    }
}

fn dumb_terminal_gets_progress_lines(cli: &LocalForestCliFixture) {
    let mut restart = cli.raw_command(&["node", "restart", "grove", "grove-node-3", "--yes"]);
    let (status, screen) = PtySession::start(restart.env("TERM", "dumb")).wait_with_output();
    assert_eq!(status.code(), Some(0), "{screen}");
    assert!(screen.contains("restarting the engine"), "{screen}");
}

fn status_watch_shows_changes_until_ctrl_c(cli: &LocalForestCliFixture) {
    let mut watch =
        PtySession::start(&mut with_controlling_terminal(&cli.raw_command(&["status", "grove", "--watch"])));
    watch.wait_for_text("grove-node-1");
    kill_matching(cli, "/grove-node-");
    watch.wait_for_text("crashed");
    let (code, result) = cli.run(&["events", "grove"]);
    assert_eq!((code, &result["unreachable"][0]), (Some(1), &"grove-node-1".into()), "{result:#}");
    watch.press_ctrl_c();
    let (status, rendered) = watch.wait_with_output();
    assert_eq!(status.code(), Some(0), "{rendered}");
}

fn teardown_asks_for_the_name_of_the_forest(cli: &LocalForestCliFixture) {
    for (input, code) in [("wood", 2), ("grove", 0)] {
        let mut teardown = PtySession::start(&mut cli.raw_command(&["teardown", "grove"]));
        teardown.wait_for_text("type grove to confirm: ");
        teardown.type_line(input);
        let (status, screen) = teardown.wait_with_output();
        assert_eq!(status.code(), Some(code), "{screen}");
        assert_eq!(cli.run(&["status", "grove"]).0 == Some(3), code == 0, "{screen}");
    }
}
