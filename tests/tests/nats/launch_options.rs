//! Launch options: the engine receives its environment variables, and their values do not leak anywhere else.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use forest_tests::executables;
use forest_tests::nats;
use forest_tests::node::{Node, node_builder};
use forest_tests::secret_scan::files_containing;
use forest_tests::signed;
use forest_tests::wait::wait_until;

const CONFIG_CANARY: &str = "canary-of-agent.yaml";
const ENV_FILE_CANARY: &str = "canary-of-a-file";
const SHARE_CANARY: &str = "canary-of-the-share";
const CANARIES: [&str; 3] = [CONFIG_CANARY, ENV_FILE_CANARY, SHARE_CANARY];

/// Writes a file in the node's directory with mode 0600.
fn write_private(node: &Node, name: &str, text: &str) {
    let path = node.path(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
}

/// Prepares a node whose engine prints its environment variables at startup.
fn node_with_env() -> Node {
    let mut document = signed::new_document("grove");
    document.env.insert("SHARED".to_owned(), SHARE_CANARY.into());
    let grove = node_builder("grove-node-1", "/replaced".as_ref())
        .config(document.pins().to_section().to_yaml_line().unwrap().trim_end())
        .engine_config(&format!("env: {{ PLAIN: {CONFIG_CANARY} }}"))
        .engine_config("env_file: /replaced/env")
        .engine_config("secrets: [SHARED]")
        .prepare();
    let server = grove.path("server");
    let env = grove.path("engine.env");
    let text = format!(
        "#!/bin/sh\n[ \"$1\" = -c ] && echo \"engine env: $PLAIN $FILE $SHARED\"\nexec {} \"$@\"\n",
        nats::server().display()
    );
    executables::write_script(&server, &text);
    let config = fs::read_to_string(grove.path("agent.yaml")).unwrap();
    let config = config.replace("/replaced/env", &env.display().to_string());
    write_private(&grove, "agent.yaml", &config.replace("/replaced", &server.display().to_string()));
    write_private(&grove, "engine.env", &format!("# a comment\nFILE=\"{ENV_FILE_CANARY}\"\n"));
    signed::admit(&mut document, "grove-node-1", &grove.path("state"));
    // morpheus writes this file before the first node starts.
    signed::write_document(&grove.path("share"), &document, &signed::OPERATOR_KEY);
    grove
}

fn environment(pid: u32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/environ")).unwrap_or_default()).into_owned()
}

#[track_caller]
fn assert_no_canary(source: &str, text: &str) {
    assert!(!CANARIES.iter().any(|canary| text.contains(canary)), "{source}: {text}");
}

#[test]
#[ignore = "needs nats-server: make test"]
fn configured_env_values_reach_the_nats_server_process_and_do_not_leak_elsewhere() {
    let mut grove = node_with_env();
    assert_no_canary("check", &String::from_utf8_lossy(&grove.run(&["check", "--json"]).stdout));
    grove.start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    for (name, canary) in ["PLAIN", "FILE", "SHARED"].into_iter().zip(CANARIES) {
        assert!(environment(engine).contains(&format!("{name}={canary}\0")), "{name}");
    }
    for path in ["/health", "/events", "/metrics", "/forest", "/livez", "/readyz"] {
        assert_no_canary(path, &grove.get(path).unwrap().body);
    }
    for command in [&["status"][..], &["status", "--json"], &["check"], &["register", "--dry-run", "--json"]]
    {
        let output = grove.run(command);
        assert_no_canary(
            &format!("{command:?}"),
            &String::from_utf8_lossy(&[output.stdout, output.stderr].concat()),
        );
    }
    wait_until("the agent logs the engine's output with secrets redacted", || {
        grove.log().contains("engine env: *** *** ***").then_some(())
    });
    assert_no_canary("the agent's log", &grove.log());
    for (pid, command) in grove.processes() {
        assert_no_canary("a command line", &command);
        if pid != engine {
            assert_no_canary(&format!("the environment of {command}"), &environment(pid));
        }
    }
    for name in files_containing(grove.dir.path(), &CANARIES) {
        let mode = fs::metadata(&name).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{name} is readable by other users");
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn changed_env_needs_a_restart_and_a_world_readable_env_file_is_rejected() {
    let mut grove = node_with_env();
    grove.start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    write_private(&grove, "engine.env", "FILE=another-canary\n");
    let check = grove.wait_for_reason("engine:process", "engine_restart_needed");
    assert_eq!(check["observedValue"], engine, "{check:#}");
    assert!(!check.to_string().contains("another-canary"));
    grove.retry_until_success(&["restart"]);
    grove.wait_until_healthy();
    let new_engine = grove.engine_pid();
    assert!(new_engine != engine && environment(new_engine).contains("FILE=another-canary"));

    fs::set_permissions(grove.path("engine.env"), Permissions::from_mode(0o644)).unwrap();
    let check = grove.wait_for_reason("engine:process", "engine_env");
    assert!(check["output"].as_str().unwrap().contains("chmod 600"), "{check:#}");
    assert_eq!(
        (&check["status"], grove.engine_pid()),
        (&"warn".into(), new_engine),
        "the running engine should be kept"
    );
    fs::set_permissions(grove.path("engine.env"), Permissions::from_mode(0o600)).unwrap();
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
}
