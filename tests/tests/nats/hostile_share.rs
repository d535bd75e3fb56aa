//! An attacker with write access to the share replaces its files. The agent must report this without blocking, using
//! much memory or disturbing the engine. It must recover without a restart once the valid file is back.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;

use forest_tests::node::{Node, node_builder};
use forest_tests::statements;
use forest_tests::wait::wait_for_value;
use forest_tests::{nats, process};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Maximum growth of the agent's peak memory, in KiB.
const MAX_MEMORY_GROWTH_KIB: u64 = 64 << 10;

/// Creates a file system object at the path. Returns `false` if the system does not permit it.
type CreateFile = fn(&Path) -> bool;

const HOSTILE_FILES: [(&str, CreateFile); 6] = [
    ("found a pipe", |path| make_special_file(path, FileType::Fifo)),
    ("found a symbolic link", |path| symlink("/dev/zero", path).is_ok()),
    ("found a directory", |path| fs::create_dir_all(path.join("full")).is_ok()),
    ("found a socket", |path| UnixListener::bind(path).is_ok()),
    ("found a device", |path| {
        make_special_file(path, FileType::CharacterDevice) && fs::File::open(path).is_ok()
    }),
    ("too large: ", |path| write_oversized_registry(path).is_ok()),
];

/// Creates a FIFO, or a device node for `/dev/zero`.
fn make_special_file(path: &Path, kind: FileType) -> bool {
    mknodat(CWD, path, kind, Mode::from_raw_mode(0o600), makedev(1, 5)).is_ok()
}

/// Writes a valid registry of 60 MB.
fn write_oversized_registry(path: &Path) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(b"{\"forests\":{},\"nodes\":{},\"bulk\":[1")?;
    let part = b",1".repeat(1 << 20);
    (0..30).try_for_each(|_| file.write_all(&part))?;
    file.write_all(b"]}")
}

fn remove_path(path: &Path) {
    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path).unwrap(),
        Ok(_) => fs::remove_file(path).unwrap(),
        Err(_) => {}
    }
}

/// Starts a node, waits until it is healthy, and returns it with its engine's pid.
fn healthy_node() -> (Node, u32) {
    let grove = node_builder("grove-node-1", &nats::server()).start();
    grove.wait_until_healthy();
    let engine = grove.engine_pid();
    (grove, engine)
}

fn assert_hostile_files_are_reported(name: &str) {
    let (mut grove, engine) = healthy_node();
    let path = grove.path("share").join(name);
    let before = process::peak_memory(grove.agent_pid());
    for (expected_text, create) in HOSTILE_FILES {
        let good = fs::read(&path).unwrap();
        remove_path(&path);
        if create(&path) {
            wait_for_value(
                &format!("{name}: {expected_text}"),
                || grove.check("registry:entry"),
                |check| {
                    let output = check["output"].as_str().unwrap_or_default();
                    check["reason"] == "registry_corrupt"
                        && output.contains(expected_text)
                        && output.contains(name)
                },
            );
            grove.wait_for_status_code("/livez", 200);
            grove.wait_for_status_code("/readyz", 200);
        }
        remove_path(&path);
        fs::write(&path, &good).unwrap();
        grove.wait_until_healthy();
        assert_eq!(grove.engine_pid(), engine, "{expected_text}");
    }
    let growth = process::peak_memory(grove.agent_pid()).saturating_sub(before);
    assert!(growth < MAX_MEMORY_GROWTH_KIB, "the agent's peak memory grew by {growth} KiB");
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn special_or_oversized_file_in_place_of_the_registry_is_reported() {
    assert_hostile_files_are_reported("registry.json");
}

#[test]
#[ignore = "slow: make test-slow"]
fn special_or_oversized_file_in_place_of_the_cluster_secrets_file_is_reported() {
    assert_hostile_files_are_reported("secrets/grove.json");
}

/// The engine restarts from cached state, and keeps running when the share is restored.
#[test]
#[ignore = "needs nats-server: make test"]
fn nats_server_restarts_from_cached_state_while_registry_and_secrets_files_are_fifos() {
    let (mut grove, engine) = healthy_node();
    let files = ["registry.json", "secrets/grove.json"].map(|name| grove.path("share").join(name));
    let good = files.each_ref().map(|path| fs::read(path).unwrap());
    for path in &files {
        remove_path(path);
        assert!(make_special_file(path, FileType::Fifo));
    }
    grove.wait_for_reason("registry:entry", "registry_corrupt");
    process::signal(engine, Signal::KILL);
    wait_for_value("a new engine is running", || grove.engine_pid(), |pid| *pid != engine);
    grove.wait_for_status_code("/readyz", 200);
    for (path, good) in files.iter().zip(good) {
        remove_path(path);
        fs::write(path, good).unwrap();
    }
    let engine = grove.engine_pid();
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), engine);
    assert_eq!(grove.stop(), Some(0));
}

#[test]
#[ignore = "slow: make test-slow"]
fn thousands_of_unsigned_entries_are_reported_and_get_no_route() {
    let (mut grove, engine) = healthy_node();
    // This node is never started, so nothing listens on its address.
    let other = node_builder("other", &nats::server()).prepare();
    let good = fs::read(&grove.registry).unwrap();
    let mut registry: Value = serde_json::from_slice(&good).unwrap();
    let entry = |id: String, port: usize| json!({"id": id, "ip": other.ip.to_string(), "metadata": {"cluster_port": port.to_string()}});
    let entries = registry["nodes"]["grove"].as_array_mut().unwrap();
    entries.extend((1..=3000).map(|n| entry(format!("x-{n}"), 10_000 + n)));
    fs::write(&grove.registry, registry.to_string()).unwrap();
    let check = grove.wait_for_reason("registry:entry", "entry_unsigned");
    assert!(check["output"].as_str().unwrap().contains("lists x-1,"), "{check:#}");
    // This route shows that the configuration was rendered from the same file.
    statements::add_member(&grove.registry, "grove-node-2", "127.0.0.9");
    let config = wait_for_value(
        "the engine has a route to the member",
        || fs::read_to_string(grove.path("run/nats-server.conf")).unwrap(),
        |config| config.contains("127.0.0.9:"),
    );
    assert!(!config.contains(&format!("{}:", other.ip)), "{config}");

    fs::write(&grove.registry, &good).unwrap();
    statements::add_tombstone(&grove.registry, "grove-node-2");
    grove.wait_until_healthy();
    assert_eq!(grove.engine_pid(), engine);
    assert_eq!(grove.stop(), Some(0));
}
