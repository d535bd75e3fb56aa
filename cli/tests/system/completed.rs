//! Tests of the script from `morpheus completions bash`, sourced by a real bash.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::kit::Home;

/// Returns the completions for the last of these words, excluding options.
fn offered(home: &Home, words: &[&str]) -> Vec<String> {
    let dir = Path::new(env!("CARGO_BIN_EXE_morpheus")).parent().expect("the morpheus binary has no parent directory");
    let script = format!(
        "source <(morpheus completions bash); COMP_WORDS=({words}); COMP_CWORD={last}; COMP_TYPE=9
         _clap_complete_morpheus morpheus {current:?} {before:?} 2>/dev/null; printf '%s\\n' \"${{COMPREPLY[@]}}\"",
        words = words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(" "),
        last = words.len() - 1,
        current = words[words.len() - 1],
        before = words[words.len() - 2],
    );
    let mut bash = Command::new("/bin/bash");
    bash.args(["--norc", "-c", &script]).env_clear().env("HOME", home.path()).stdin(Stdio::null());
    let said = bash.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).output().expect("failed to run bash");
    assert!(said.status.success(), "{said:?}");
    String::from_utf8_lossy(&said.stdout)
        .lines()
        .map(|line| line.trim().to_owned())
        .filter(|line| !line.is_empty() && !line.starts_with("--"))
        .collect()
}

#[test]
#[ignore = "needs bash: make test-system"]
fn bash_completes_commands_forests_and_nodes_but_not_hidden_commands() {
    let home = Home::new();
    assert_eq!(offered(&home, &["morpheus", "status", "g"]), [""; 0]);
    assert!(!home.state().exists(), "completion must not create the state directory");
    home.planted(&["medium", "--name", "grove"]).exits(0);
    home.planted(&["--name", "elm"]).exits(0);
    assert_eq!(offered(&home, &["morpheus", "status", ""]), ["grove", "elm"]);
    assert_eq!(offered(&home, &["morpheus", "teardown", "g"]), ["grove"]);
    let nodes = |words: &[&str]| offered(&home, &[&["morpheus", "shrink", "grove"], words].concat());
    assert_eq!(nodes(&[""]), ["grove-node-1", "grove-node-2", "grove-node-3"]);
    assert_eq!(nodes(&["grove-node-2", "grove-n"]), ["grove-node-1", "grove-node-3"]);
    assert_eq!(offered(&home, &["morpheus", "env", "g"]), ["grove"]);
    assert_eq!(offered(&home, &["morpheus", "te"]), ["teardown"]);
    assert_eq!(offered(&home, &["morpheus", "det"]), [""; 0]);
}

#[test]
#[ignore = "needs bash: make test-system"]
fn user_commands_complete_forests_and_users() {
    let home = Home::new();
    home.planted(&["--name", "grove"]).exits(0);
    let keys = home.path().join(".config/morpheus/clients/grove");
    std::fs::create_dir_all(&keys).unwrap();
    std::fs::write(keys.join("shop.nk"), "").unwrap();
    assert_eq!(offered(&home, &["morpheus", "user", "sh"]), ["show"]);
    for command in ["add", "show", "remove"] {
        assert_eq!(offered(&home, &["morpheus", "user", command, "g"]), ["grove"]);
        assert_eq!(offered(&home, &["morpheus", "user", command, "grove", ""]), ["shop"]);
    }
}
