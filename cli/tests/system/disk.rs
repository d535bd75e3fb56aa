//! Commands on a full disk fail promptly, and a teardown still works.

use std::process::{Command, Output, Stdio};

use crate::kit::TempHome;

/// Runs `script` in a private mount namespace in which the state directory is a tmpfs of `size`. The script can call
/// `morpheus`, `plant`, and `fill`, which uses up all free space.
fn run_on_small_disk(home: &TempHome, size: &str, script: &str) -> Output {
    let plant = home.plant_command(&[]);
    let args: Vec<String> =
        std::iter::once(plant.get_program()).chain(plant.get_args()).map(|arg| format!("{arg:?}")).collect();
    let full_script = format!(
        "set -e; export HOME={home:?} PATH=/usr/sbin:/usr/bin:/sbin:/bin; state=$HOME/.local/state; mkdir -p $state
         mount -t tmpfs -o size={size} tmpfs $state
         fill() {{ dd if=/dev/zero of=$state/filled bs=4k 2>/dev/null || true; }}
         morpheus() {{ timeout 300 {morpheus:?} \"$@\"; }}
         plant() {{ timeout 300 {plant} \"$@\"; }}
         {script}",
        home = home.path(),
        morpheus = env!("CARGO_BIN_EXE_morpheus"),
        plant = args.join(" "),
    );
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", &full_script])
        .env_clear()
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.stdin(Stdio::null()).output().expect("failed to run a shell in a private mount namespace")
}

#[test]
#[ignore = "needs root to mount a file system: make test-system"]
fn cluster_creation_on_a_full_disk_reports_the_lack_of_space() {
    let home = TempHome::new();
    let output = run_on_small_disk(&home, "1m", "fill; plant --name grove");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("No space left on device") && stderr.contains(".local/state/morpheus"),
        "{stderr}"
    );
    assert_eq!(home.pids_using("forests/"), [0; 0]);
}

#[test]
#[ignore = "needs root to mount a file system: make test-system"]
fn teardown_succeeds_on_a_full_disk_where_other_commands_do_not_skip_the_lock() {
    let home = TempHome::new();
    let script = "plant medium --name grove >&2; fill; morpheus node stop grove --yes || true; \
                  morpheus teardown grove --yes; rm $state/filled; morpheus list --json";
    let output = run_on_small_disk(&home, "64m", script);
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert!(stderr.contains("next: free up space on the share"), "{stderr}");
    assert!(
        stdout.contains("grove has been torn down") && stdout.contains("\"forests\": []"),
        "{stdout}{stderr}"
    );
    assert_eq!(home.pids_using("forests/"), [0; 0]);
}
