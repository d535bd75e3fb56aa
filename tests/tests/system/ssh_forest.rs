//! `morpheus plant ssh`: machines that somebody has become nodes, by a real sshd, and are given back.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use forest_tests::bounded::Started;
use forest_tests::cloud::Said;
use forest_tests::cloud::laptop::{agent, said};
use forest_tests::nats;
use forest_tests::process::signal;
use forest_tests::ssh::Machines;
use forest_tests::terminal::Terminal;
use forest_tests::wait::{until, until_value};
use rustix::process::Signal;
use serde_json::{Value, json};

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// Machines with a directory in common, which is configured.
fn with_a_share(count: usize) -> Machines {
    let machines = Machines::new(count);
    let share = machines.path("share");
    fs::create_dir(&share).unwrap();
    let registry = format!("{{ type: local, path: {}/registry.json }}", share.display());
    fs::write(machines.path("config.yaml"), format!("machine: {{ provider: ssh }}\nregistry: {registry}\n"))
        .unwrap();
    machines
}

fn words(machines: &Machines, line: &str) -> Command {
    machines.morpheus(&line.split(' ').collect::<Vec<_>>())
}

fn run(machines: &Machines, line: &str) -> Said {
    said(&mut words(machines, line))
}

/// With the agent of this build, and the older of the servers.
fn planting(machines: &Machines, line: &str) -> Command {
    let mut command = words(machines, line);
    command.arg("--agent-binary").arg(agent()).arg("--engine-binary").arg(nats::oldest_supported());
    command
}

fn plant(machines: &Machines, line: &str) -> Said {
    said(&mut planting(machines, line))
}

/// The registry; nothing, before there is one.
fn registry(machines: &Machines) -> Value {
    let text = fs::read(machines.path("share/registry.json")).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Nothing of a node is on this machine but its data, and nothing of it runs.
#[track_caller]
fn is_given_back(machines: &Machines, n: usize) {
    let left = ["etc/morpheus", "opt", "etc/systemd/system"].map(|dir| names(&machines.disk(n, dir)));
    assert_eq!(left.concat(), [""; 0]);
    assert!(!machines.disk(n, "usr-local-bin/forest-agent").exists());
    assert_eq!(machines.run(n, "pgrep -l 'nats|forest'").out, "");
}

/// What comes by itself on a busy machine, or is refused for a moment, is waited for.
#[track_caller]
fn comes_to(machines: &Machines, line: &str) -> Said {
    until_value(line, || run(machines, line), |said| said.code == Some(0))
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn machines_become_a_forest_and_are_given_back() {
    let mut machines = with_a_share(4);
    let planted =
        plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --json --yes").exits(0).json();
    let nodes = planted["nodes"].as_array().unwrap();
    assert!(nodes.len() == 3 && nodes.iter().all(|node| node["status"] == "pass"), "{planted:#}");

    machines.power_off(3);
    let status = run(&machines, "status grove").exits(4);
    assert!(status.err.contains("morpheus shrink grove grove-node-3 --force"), "{status:?}");
    let _ = comes_to(&machines, "shrink grove grove-node-3 --force --yes --json");
    let grown = plant(&machines, "grow grove --nodes 1 --machine root@m4 --json --yes").exits(0).json();
    assert_eq!(grown["added"], json!(["grove-node-4"]), "{grown:#}");
    let _ = comes_to(&machines, "shrink grove grove-node-2 --yes --json");
    is_given_back(&machines, 2);

    let _ = run(&machines, "teardown grove --yes --json").exits(0);
    for n in [1, 4] {
        is_given_back(&machines, n);
        assert!(machines.disk(n, "var-lib/nimsforest/jetstream/jetstream").exists(), "data is kept");
    }
    let registry = registry(&machines);
    let left = |part: &str| registry[part].get("grove").is_some();
    assert!(!left("forests") && !left("nodes"), "{registry:#}");
    let _ = run(&machines, "teardown grove --yes --json").exits(3);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn a_forest_of_such_machines_is_reached_read_and_upgraded() {
    let machines = with_a_share(2);
    let _ = plant(&machines, "plant ssh root@m1 root@m2 --name grove --json --yes").exits(0);

    let logs = run(&machines, "logs grove grove-node-2").exits(0).out;
    assert!(logs.contains("grove-node-2") && logs.contains("registry"), "{logs}");

    let connect = Terminal::start(&mut words(&machines, "connect grove grove-node-1 --port 4333"));
    connect.shows("grove-node-1 is at nats://127.0.0.1:4333 for as long as this runs");
    let greeting = said(machines.command("bash").args(["-c", "head -n 1 </dev/tcp/127.0.0.1/4333"])).out;
    assert!(greeting.starts_with("INFO {") && greeting.contains("grove-node-1"), "{greeting}");
    signal(connect.id(), Signal::INT);
    assert_eq!(connect.ended().0.code(), Some(0));

    let newest = nats::server();
    let line =
        format!("upgrade grove --engine {} --agent {} --yes --json", newest.display(), agent().display());
    let _ = run(&machines, &line).exits(0);
    let status = comes_to(&machines, "status grove --json").json();
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(node["health"]["engine"]["version"], "2.15.1", "{node:#}");
    }
    let asked = comes_to(&machines, "status grove -v").err;
    let in_clear = asked.lines().any(|line| line.contains("GET http://") && line.contains("/health"));
    assert!(asked.contains("GET https://") && !in_clear, "agents are asked by their certificates: {asked}");
    let _ = run(&machines, "teardown grove --yes").exits(0);
    is_given_back(&machines, 2);

    // What was left there is in nobody's way.
    let _ = plant(&machines, "plant ssh root@m1 --name elm --json --yes").exits(0);
    let _ = run(&machines, "teardown elm --data --yes --json").exits(0);
    is_given_back(&machines, 1);
    assert_eq!(machines.run(1, "find /var/lib -mindepth 1").out, "");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn a_planting_that_was_killed_goes_on_and_no_machine_is_taken_from_others() {
    let mut machines = with_a_share(2);
    let line = "plant ssh root@m1 root@m2 --name grove --json --yes";
    // Whoever answers with another key than the known one is told nothing.
    let known = machines.path(".ssh/known_hosts");
    let keys = fs::read_to_string(&known).unwrap();
    fs::write(&known, "").unwrap();
    assert_eq!(plant(&machines, line).exits(1).json()["error"]["reason"], "ssh_failed");
    fs::write(&known, keys).unwrap();
    machines.power_off(2);
    assert_eq!(plant(&machines, line).exits(1).json()["error"]["reason"], "ssh_failed");
    assert_eq!(registry(&machines), Value::Null, "nothing is begun");
    machines.power_on(2);
    until("sshd answers", || (machines.run(2, "true").code == Some(0)).then_some(()));

    let mut killed = Started::new(&mut planting(&machines, line));
    let shelf = machines.disk(1, "opt/nimsforest/programs");
    until("a program is on its way", || (!names(&shelf).is_empty()).then_some(()));
    killed.kill();
    let planted = plant(&machines, line).exits(0).json();
    assert_eq!(planted["nodes"].as_array().unwrap().len(), 2, "{planted:#}");

    // Whose they are is known here; and there, to whoever does not know it.
    let elm = "plant ssh root@m2 --name elm --yes";
    assert!(plant(&machines, elm).exits(2).err.contains("root@m2 is a node already"));
    let (own, other) = (machines.path(".local/state/morpheus/machines"), machines.path("other"));
    fs::rename(&own, &other).unwrap();
    let refused = plant(&machines, elm).exits(1).err;
    assert!(refused.contains("for grove grove-node-2"), "{refused}");
    fs::rename(&other, &own).unwrap();

    machines.power_off(2);
    assert!(run(&machines, "teardown grove --yes").exits(1).err.contains("--force"));
    let _ = run(&machines, "teardown grove --yes --force").exits(0);
    is_given_back(&machines, 1);
    machines.power_on(2);
    until("sshd answers", || (machines.run(2, "true").code == Some(0)).then_some(()));
    // By what the refusal said.
    let _ = machines.run(2, "forest-agent uninstall && rm /etc/morpheus/agent.yaml").exits(0);
    let _ = plant(&machines, &format!("{elm} --dry-run")).exits(0);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn upgrade_and_repair_keep_the_agent_if_the_new_one_is_refused() {
    let machines = with_a_share(1);
    let _ = plant(&machines, "plant ssh root@m1 --name grove --json --yes").exits(0);
    let programs = registry(&machines)["forests"]["grove"]["programs"].clone();
    let inodes = || {
        ["usr-local-bin/forest-agent", "etc/morpheus/agent.yaml"]
            .map(|path| machines.disk(1, path).metadata().unwrap().ino())
    };
    let installed = inodes();

    let refused = run(&machines, "upgrade grove --agent /bin/true --json --yes").exits(1).json();
    assert_eq!(refused["error"]["reason"], "agent_start", "{refused:#}");
    let record = &registry(&machines)["forests"]["grove"];
    assert_eq!(record["programs"], programs);
    assert_eq!(record["upgrading"], Value::Null);

    let _ = machines.run(1, "systemctl stop forest-agent").exits(0);
    let version_file = machines.disk(1, "var-lib/forest-agent/format.json");
    fs::write(&version_file, r#"{"format_version":2}"#).unwrap();
    let repair = "grow grove --repair --json --yes";
    let refused = plant(&machines, repair).exits(1).json();
    assert_eq!(refused["error"]["reason"], "state_format", "{refused:#}");
    assert_eq!(inodes(), installed);

    fs::write(&version_file, r#"{"format_version":1}"#).unwrap();
    let _ = plant(&machines, repair).exits(0);
}
