//! Behaviour on a terminal: Ctrl-C, the final screen contents, and colours.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use forest_tests::node::{agent_binary, built};
use forest_tests::process::signal;
use forest_tests::screen;
use forest_tests::terminal::Terminal;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::laptop::{Laptop, names};
use crate::common::schema::check;

const GREEN_PASS: &str = "\u{1b}[32mpass\u{1b}[0m";

/// Wraps `command` so that the test terminal is its controlling terminal and Ctrl-C sends a signal.
fn at_its_own(command: &Command) -> Command {
    let mut own = Command::new("setsid");
    own.arg("-c").arg(command.get_program()).args(command.get_args()).env("TERM", "xterm");
    own.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    own
}

/// Asserts that no spinner is left on the screen.
#[track_caller]
fn is_tidy(lines: &[String]) {
    let spins = |c: char| ('\u{2800}'..='\u{28ff}').contains(&c);
    assert!(!lines.iter().any(|line| line.contains(spins)), "{lines:#?}");
}

#[test]
#[ignore = "slow: make test-full"]
fn ctrl_c_prints_resume_and_undo_commands_and_resumed_plant_leaves_no_spinner() {
    let laptop = Laptop::new();
    let engine = laptop.engine.to_str().unwrap().to_owned();
    let words =
        ["plant", "local", "medium", "--name", "grove", "--timeout", "5m", "--engine-binary", &engine];
    let mut plant = Terminal::start(&mut at_its_own(&laptop.plain(&words)));
    plant.shows("grove-node-3");
    plant.interrupts();
    let (status, shown) = plant.ended();
    assert_eq!(status.signal(), Some(2), "{shown}");
    // The echoed `^C` may have moved the cursor so that a spinner line could not be erased.
    let lines = screen::left(&shown);
    let said = |text: &str| lines.iter().any(|line| line == text);
    assert!(said("interrupted: what was started of forest grove goes on by itself"), "{lines:#?}");
    // The line may wrap.
    assert!(lines.concat().contains(&format!("to go on:  morpheus {}", words.join(" "))), "{lines:#?}");
    assert!(said("to undo:   morpheus teardown grove"), "{lines:#?}");

    let plant = Terminal::start(&mut at_its_own(&laptop.plain(&words)));
    let (status, shown) = plant.ended();
    assert_eq!(status.code(), Some(0), "{shown}");
    let lines = screen::left(&shown);
    is_tidy(&lines);
    for node in names("grove", 1..=3) {
        let told = lines.iter().filter(|line| **line == format!("{node}  ready")).count();
        assert_eq!(told, 1, "{lines:#?}");
    }
    assert_eq!(laptop.members("grove"), names("grove", 1..=3));
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn status_watch_shows_changes_until_ctrl_c() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    let mut watch = Terminal::start(&mut at_its_own(&laptop.plain(&["status", "grove", "--watch"])));
    watch.shows("grove-node-1");
    let node = laptop.processes().into_iter().filter(|(_, command)| command.contains("grove-node-1"));
    node.for_each(|(pid, _)| signal(pid, Signal::KILL));
    watch.shows("unreachable");
    let (code, told) = laptop.run(&["events", "grove"]);
    assert_eq!((code, &told["silent"][0]), (Some(1), &"grove-node-1".into()), "{told:#}");
    watch.interrupts();
    let (status, shown) = watch.ended();
    assert_eq!(status.code(), Some(0), "{shown}");
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn watch_is_interactive_on_a_terminal_and_prints_json_lines_to_a_pipe() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    let mut watch = Terminal::start(&mut at_its_own(&laptop.plain(&["watch", "grove"])));
    watch.draws("1 of 1 are well");
    watch.presses("l");
    watch.draws("agent | ");
    let command = laptop.plain(&["watch", "grove", "--json"]).stdout(Stdio::piped()).spawn();
    let mut command = command.unwrap();
    let mut lines = BufReader::new(command.stdout.take().unwrap()).lines();
    let mut next = || -> Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    let well = next();
    check("watch", &well);
    assert_eq!((&well["node_id"], &well["status"]), (&"grove-node-1".into(), &"pass".into()));
    let node = laptop.processes().into_iter().filter(|(_, command)| command.contains("grove-node-1"));
    node.for_each(|(pid, _)| signal(pid, Signal::KILL));
    while next()["status"] != "unreachable" {}
    signal(command.id(), Signal::TERM);
    assert_eq!(command.wait().unwrap().code(), Some(0));
    watch.presses("\u{7f}");
    watch.draws("unreachable");
    watch.presses("q");
    let (status, shown) = watch.ended();
    assert_eq!(status.code(), Some(0), "{shown}");
    assert!(shown.contains("\u{1b}[?1049l"), "watch should leave the alternate screen: {shown:?}");
    laptop.done(&["teardown", "grove"]);
}

#[test]
#[ignore = "slow: make test-full"]
fn terminal_output_is_coloured_unless_no_color_is_set() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "small", "--name", "grove"]);
    let config = laptop.state.path().join("morpheus/local/forests/grove/grove-node-1/agent.yaml");
    let mut agent = Command::new(agent_binary());
    agent.arg("status").arg("--config").arg(config);
    let shown = |command: &Command, no_colour: &str| {
        let (status, shown) = Terminal::start(at_its_own(command).env("NO_COLOR", no_colour)).ended();
        assert_eq!(status.code(), Some(0), "{shown}");
        shown
    };
    let status = laptop.plain(&["status", "grove"]);
    assert!(shown(&status, "").contains(GREEN_PASS));
    assert!(shown(&agent, "").contains("\u{1b}["));
    for command in [&status, &agent] {
        let plain = shown(command, "1");
        assert!(plain.contains("pass") && !plain.contains('\u{1b}'), "{plain}");
    }
    let mut unknown = Command::new(built("morpheus"));
    unknown.args(["status", "elm"]).env("XDG_STATE_HOME", laptop.state.path());
    let (_, said) = Terminal::start(&mut at_its_own(&unknown)).ended();
    assert!(said.starts_with("\u{1b}[1;31merror:\u{1b}[0m no forest `elm`"), "{said}");
    laptop.done(&["teardown", "grove"]);
}
