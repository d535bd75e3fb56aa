//! `packaging/install.sh --prefix`, with an archive of fake binaries.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use forest_core::binary::Sha256;
use forest_tests::{command, executables};

/// Installs fake morpheus and forest-agent binaries into `root/bin`. Their `check-state` exits with `check_status`.
fn install(root: &Path, check_status: u8) -> Output {
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let name = format!("forest-9.0.0-{architecture}");
    let archive = format!("{name}.tar.gz");
    let dist = tempfile::tempdir().unwrap();
    let dist = dist.path();
    fs::create_dir(dist.join(&name)).unwrap();
    let fake_binary = format!("#!/bin/sh\n[ \"$1\" != check-state ] || exit {check_status}\n");
    for binary in ["forest-agent", "morpheus"] {
        executables::write_script(&dist.join(&name).join(binary), &fake_binary);
    }
    let packed =
        command::run_with_timeout(Command::new("tar").current_dir(dist).args(["-czf", &archive, &name]));
    assert!(packed.status.success(), "{packed:?}");
    let digests = format!("{}  {archive}", Sha256::digest(fs::read(dist.join(&archive)).unwrap()));
    let script = dist.join("install.sh");
    fs::write(&script, include_str!("../../../packaging/install.sh").replace("@DIGESTS@", &digests)).unwrap();

    let mut command = Command::new("sh");
    command.arg(script).arg("--prefix").arg(root).args(["morpheus", "forest-agent"]);
    command::run_with_timeout(command.env("FOREST_AGENT_CONFIG", root.join("agent.yaml")))
}

#[test]
fn install_script_replaces_the_agent_binary_only_if_the_new_one_can_read_the_node_state() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let agent = root.join("bin/forest-agent");
    fs::create_dir(root.join("bin")).unwrap();
    fs::write(&agent, "installed").unwrap();
    fs::write(root.join("agent.yaml"), "").unwrap();

    let refused = install(root, 78);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("nothing was installed"), "{refused:?}");
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(fs::read_to_string(&agent).unwrap(), "installed");
    assert_eq!(fs::read_dir(root.join("bin")).unwrap().count(), 1);

    let accepted = install(root, 0);
    assert!(accepted.status.success(), "{accepted:?}");
    assert_ne!(fs::read_to_string(&agent).unwrap(), "installed");
}

#[test]
fn install_script_skips_the_state_compatibility_check_if_no_agent_config_exists() {
    let root = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let output = install(root.path(), 78);
        assert!(output.status.success(), "{output:?}");
    }
}
