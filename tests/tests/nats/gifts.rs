//! Launch options: the engine receives its environment variables, and their values do not leak anywhere else.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use forest_tests::nats;
use forest_tests::node::{Node, node};
use forest_tests::programs;
use forest_tests::traces::files_with;
use forest_tests::wait::until;

const PLAIN: &str = "canary-of-agent.yaml";
const FILE: &str = "canary-of-a-file";
const SHARED: &str = "canary-of-the-share";
const ALL: [&str; 3] = [PLAIN, FILE, SHARED];

/// Writes a file in the node's directory with mode 0600.
fn write(node: &Node, name: &str, text: &str) {
    let path = node.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
}

/// Prepares a node whose engine prints its environment variables at startup.
fn grove() -> Node {
    let grove = node("grove-node-1", "/replaced".as_ref())
        .given(&format!("env: {{ PLAIN: {PLAIN} }}"))
        .given("env_file: /replaced/env")
        .given("secrets: [SHARED]")
        .given("args: [-D]")
        .prepare();
    let (server, env) = (grove.path("server"), grove.path("engine.env"));
    let text = format!(
        "#!/bin/sh\n[ \"$1\" = -c ] && echo \"given: $PLAIN $FILE $SHARED\"\nexec {} \"$@\"\n",
        nats::server().display()
    );
    programs::script(&server, &text);
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let config = config.replace("/replaced/env", &env.display().to_string());
    write(&grove, "agent.yaml", &config.replace("/replaced", &server.display().to_string()));
    write(&grove, "engine.env", &format!("# of this node\nFILE=\"{FILE}\"\n"));
    // morpheus writes this file before the first node starts.
    write(&grove, "share/secrets/grove.json", &format!("{{\"env\": {{\"SHARED\": \"{SHARED}\"}}}}"));
    grove
}

fn environment(pid: u32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/environ")).unwrap_or_default()).into_owned()
}

#[track_caller]
fn has_none(what: &str, text: &str) {
    assert!(!ALL.iter().any(|canary| text.contains(canary)), "{what}: {text}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn env_values_reach_the_engine_and_do_not_leak() {
    let mut grove = grove();
    has_none("check", &String::from_utf8_lossy(&grove.run(&["check", "--json"]).stdout));
    grove.start();
    grove.until_pass();
    let engine = grove.engine_pid();
    for (name, canary) in ["PLAIN", "FILE", "SHARED"].into_iter().zip(ALL) {
        assert!(environment(engine).contains(&format!("{name}={canary}\0")), "{name}");
    }
    for path in ["/health", "/events", "/metrics", "/forest", "/livez", "/readyz"] {
        has_none(path, &grove.get(path).unwrap().body);
    }
    for command in [&["status"][..], &["status", "--json"], &["check"], &["register", "--dry-run", "--json"]]
    {
        let output = grove.run(command);
        has_none(&format!("{command:?}"), &String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    }
    until("the agent logs the engine's output with secrets redacted", || grove.log().contains("given: *** *** ***").then_some(()));
    has_none("the agent's log", &grove.log());
    for (pid, command) in grove.processes() {
        has_none("a command line", &command);
        if pid != engine {
            has_none(&format!("the environment of {command}"), &environment(pid));
        }
    }
    for name in files_with(grove.dir.path(), &ALL) {
        let mode = fs::metadata(&name).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{name} is readable by other users");
    }
}

#[test]
#[ignore = "needs nats-server: make test"]
fn changed_env_needs_a_restart_and_a_world_readable_env_file_is_rejected() {
    let mut grove = grove();
    grove.start();
    grove.until_pass();
    let engine = grove.engine_pid();
    write(&grove, "engine.env", "FILE=another-canary\n");
    let check = grove.until_reason("engine:process", "engine_restart_needed");
    assert_eq!(check["observedValue"], engine, "{check:#}");
    assert!(!check.to_string().contains("another-canary"));
    grove.until_succeeds(&["restart"]);
    grove.until_pass();
    let newer = grove.engine_pid();
    assert!(newer != engine && environment(newer).contains("FILE=another-canary"));

    fs::set_permissions(grove.path("engine.env"), Permissions::from_mode(0o644)).unwrap();
    let check = grove.until_reason("engine:process", "engine_env");
    assert!(check["output"].as_str().unwrap().contains("chmod 600"), "{check:#}");
    assert_eq!((&check["status"], grove.engine_pid()), (&"warn".into(), newer), "the running engine should be kept");
    fs::set_permissions(grove.path("engine.env"), Permissions::from_mode(0o600)).unwrap();
    grove.until_pass();
    assert_eq!(grove.stop(), Some(0));
}
