//! Commands on a full disk fail promptly, and a teardown still works.

use std::process::{Command, Output, Stdio};

use crate::kit::Home;

/// Runs `script` in a private mount namespace in which the state directory is a tmpfs of `size`. The script can call
/// `morpheus`, `plant`, and `fill`, which uses up all free space.
fn on_a_small_disk(home: &Home, size: &str, script: &str) -> Output {
    let plant = home.plant(&[]);
    let words: Vec<String> = std::iter::once(plant.get_program())
        .chain(plant.get_args())
        .map(|word| format!("{word:?}"))
        .collect();
    let setting = format!(
        "set -e; export HOME={home:?} PATH=/usr/sbin:/usr/bin:/sbin:/bin; state=$HOME/.local/state; mkdir -p $state
         mount -t tmpfs -o size={size} tmpfs $state
         fill() {{ dd if=/dev/zero of=$state/filled bs=4k 2>/dev/null || true; }}
         morpheus() {{ timeout 300 {morpheus:?} \"$@\"; }}
         plant() {{ timeout 300 {plant} \"$@\"; }}
         {script}",
        home = home.path(),
        morpheus = env!("CARGO_BIN_EXE_morpheus"),
        plant = words.join(" "),
    );
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &setting]).env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.stdin(Stdio::null()).output().expect("failed to run a shell in a private mount namespace")
}

#[test]
#[ignore = "needs root to mount a file system: make test-system"]
fn plant_on_a_full_disk_reports_the_lack_of_space() {
    let home = Home::new();
    let said = on_a_small_disk(&home, "1m", "fill; plant --name grove");
    let err = String::from_utf8_lossy(&said.stderr);
    assert_eq!(said.status.code(), Some(1), "{err}");
    assert!(err.contains("No space left on device") && err.contains(".local/state/morpheus"), "{err}");
    assert_eq!(home.pids("forests/"), [0; 0]);
}

#[test]
#[ignore = "needs root to mount a file system: make test-system"]
fn teardown_succeeds_on_a_full_disk() {
    let home = Home::new();
    let script = "plant medium --name grove >&2; fill; morpheus teardown grove --yes; rm $state/filled; morpheus list --json";
    let said = on_a_small_disk(&home, "64m", script);
    let (out, err) = (String::from_utf8_lossy(&said.stdout), String::from_utf8_lossy(&said.stderr));
    assert_eq!(said.status.code(), Some(0), "{err}");
    assert!(out.contains("grove is gone") && out.contains("\"forests\": []"), "{out}{err}");
    assert_eq!(home.pids("forests/"), [0; 0]);
}
