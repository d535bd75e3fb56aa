//! The agent's use of systemd and of the machine id. A mount namespace hides either from the agent.

use std::path::Path;
use std::process::Command;

use forest_tests::command;
use forest_tests::node::{agent_binary, node_builder};
use forest_tests::wait::wait_until;
use forest_tests::{executables, nats};

/// Containers often have no machine id. The first agent then generates a replacement.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn status_command_recognizes_the_local_agent_on_a_host_without_etc_machine_id() {
    let mut grove = node_builder("grove-node-1", &nats::server()).prepare();
    let binary = grove.path("without-machine-id");
    let agent = agent_binary().display().to_string();
    let text = format!(
        "#!/bin/sh\n[ -e /etc/machine-id ] || exec {agent} \"$@\"\n\
         exec unshare --mount sh -c 'mount --bind /dev/null /etc/machine-id && exec {agent} \"$@\"' sh \"$@\"\n"
    );
    executables::write_script(&binary, &text);
    grove.start_with_binary(&binary);
    grove.wait_until_healthy();
    wait_until("`forest-agent status` succeeds", || {
        command::run_with_timeout(&mut grove.command_with_binary(&binary, &["status"]))
            .status
            .success()
            .then_some(())
    });
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn install_fails_with_a_clear_error_without_systemd() {
    let grove = node_builder("grove-node-1", "/bin/true".as_ref()).prepare();
    let binary = grove.path("without-systemd");
    // systemd is detected by a directory in /run.
    let script = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount -t tmpfs tmpfs /run && exec {} \"$@\"' sh \"$@\"\n",
        agent_binary().display()
    );
    executables::write_script(&binary, &script);

    let output = command::run_with_timeout(&mut grove.command_with_binary(&binary, &["install"]));

    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("systemd"), "{output:?}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn systemd_analyze_security_gives_the_agent_unit_a_low_exposure_score() {
    /// The highest exposure score allowed for the agent's systemd unit, on the scale of `systemd-analyze security`,
    /// from 0 (fully sandboxed) to 10.
    const MAX_EXPOSURE: f32 = 3.0;
    let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join("../systemd/forest-agent.service");
    let mut analyze = Command::new("systemd-analyze");
    analyze.args(["security", "--offline=true", "--no-pager"]).arg(unit.canonicalize().unwrap());

    let output = command::run_with_timeout(&mut analyze);

    assert!(output.status.success(), "systemd 250 or newer is required: {output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    let summary = text.lines().find(|line| line.contains("Overall exposure level")).unwrap();
    let level = summary.split(": ").nth(1).and_then(|rest| rest.split(' ').next()).unwrap();
    assert!(level.parse::<f32>().unwrap() <= MAX_EXPOSURE, "{text}");
}
