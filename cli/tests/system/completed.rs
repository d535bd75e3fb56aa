//! Tests of the script from `morpheus config completions bash`, sourced by a real bash.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::kit::TempHome;

/// Returns the shell completions for the last of the command line `words`, excluding options.
fn completions(home: &TempHome, words: &[&str]) -> Vec<String> {
    let dir = Path::new(env!("CARGO_BIN_EXE_morpheus"))
        .parent()
        .expect("the morpheus binary has no parent directory");
    let script = format!(
        "source <(morpheus config completions bash); COMP_WORDS=({words}); COMP_CWORD={last}; COMP_TYPE=9
         _clap_complete_morpheus morpheus {current:?} {before:?} 2>/dev/null; printf '%s\\n' \"${{COMPREPLY[@]}}\"",
        words = words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(" "),
        last = words.len() - 1,
        current = words[words.len() - 1],
        before = words[words.len() - 2],
    );
    let mut bash = Command::new("/bin/bash");
    bash.args(["--norc", "-c", &script]).env_clear().env("HOME", home.path()).stdin(Stdio::null());
    let output =
        bash.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("failed to run bash");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.trim().to_owned())
        .filter(|line| !line.is_empty() && !line.starts_with("--"))
        .collect()
}

#[test]
#[ignore = "needs bash: make test-system"]
fn bash_completes_commands_forests_and_nodes_but_not_hidden_commands() {
    let home = TempHome::new();
    assert_eq!(completions(&home, &["morpheus", "status", "g"]), [""; 0]);
    assert!(!home.state_dir().exists(), "completion must not create the state directory");
    home.run_plant(&["medium", "--name", "grove"]).assert_exit_code(0);
    home.run_plant(&["--name", "elm"]).assert_exit_code(0);
    assert_eq!(completions(&home, &["morpheus", "status", ""]), ["grove", "elm"]);
    assert_eq!(completions(&home, &["morpheus", "teardown", "g"]), ["grove"]);
    let nodes = |words: &[&str]| completions(&home, &[&["morpheus", "shrink", "grove"], words].concat());
    assert_eq!(nodes(&[""]), ["grove-node-1", "grove-node-2", "grove-node-3"]);
    assert_eq!(nodes(&["grove-node-2", "grove-n"]), ["grove-node-1", "grove-node-3"]);
    assert_eq!(completions(&home, &["morpheus", "env", "g"]), ["grove"]);
    assert_eq!(completions(&home, &["morpheus", "node", "restart", "g"]), ["grove"]);
    assert_eq!(completions(&home, &["morpheus", "node", "repair", "elm", "--lost", ""]), ["elm-node-1"]);
    assert_eq!(completions(&home, &["morpheus", "te"]), ["teardown"]);
    assert_eq!(completions(&home, &["morpheus", "det"]), [""; 0]);
}

#[test]
#[ignore = "needs bash: make test-system"]
fn bash_completes_forest_and_user_names_for_the_user_subcommands() {
    let home = TempHome::new();
    home.run_plant(&["--name", "grove"]).assert_exit_code(0);
    let keys = home.path().join(".config/morpheus/clients/grove");
    std::fs::create_dir_all(&keys).unwrap();
    std::fs::write(keys.join("shop.nk"), "").unwrap();
    assert_eq!(completions(&home, &["morpheus", "user", "sh"]), ["show"]);
    for command in ["add", "show", "remove"] {
        assert_eq!(completions(&home, &["morpheus", "user", command, "g"]), ["grove"]);
        assert_eq!(completions(&home, &["morpheus", "user", command, "grove", ""]), ["shop"]);
    }
}
