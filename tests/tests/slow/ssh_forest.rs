//! Upgrades and interrupted commands on forests that were planted over ssh.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use forest_tests::bounded::Started;
use forest_tests::cloud::laptop::{agent, said};
use forest_tests::nats;
use forest_tests::process::signal;
use forest_tests::terminal::Terminal;
use forest_tests::wait::until;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::ssh::{
    comes_to, is_given_back, names, plant, planting, registry, run, with_a_share, words,
};

#[test]
#[ignore = "slow: make test-full"]
fn ssh_forest_supports_logs_connect_upgrade_and_teardown() {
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
    assert!(asked.contains("GET https://") && !in_clear, "status should query the agents over TLS: {asked}");
    let _ = run(&machines, "teardown grove --yes").exits(0);
    is_given_back(&machines, 2);

    // The data that teardown left behind does not block a new forest.
    let _ = plant(&machines, "plant ssh root@m1 --name elm --json --yes").exits(0);
    let _ = run(&machines, "teardown elm --data --yes --json").exits(0);
    is_given_back(&machines, 1);
    assert_eq!(machines.run(1, "find /var/lib -mindepth 1").out, "");
}

#[test]
#[ignore = "slow: make test-full"]
fn plant_resumes_after_a_kill_and_refuses_machines_of_another_forest() {
    let mut machines = with_a_share(2);
    let line = "plant ssh root@m1 root@m2 --name grove --json --yes";
    // Nothing is sent to a host whose key is not in `known_hosts`.
    let known = machines.path(".ssh/known_hosts");
    let keys = fs::read_to_string(&known).unwrap();
    fs::write(&known, "").unwrap();
    assert_eq!(plant(&machines, line).exits(1).json()["error"]["reason"], "ssh_failed");
    fs::write(&known, keys).unwrap();
    machines.power_off(2);
    assert_eq!(plant(&machines, line).exits(1).json()["error"]["reason"], "ssh_failed");
    assert_eq!(registry(&machines), Value::Null, "a failed plant should not create the registry");
    machines.power_on(2);
    until("sshd responds", || (machines.run(2, "true").code == Some(0)).then_some(()));

    let mut killed = Started::new(&mut planting(&machines, line));
    let shelf = machines.disk(1, "opt/nimsforest/programs");
    until("a binary upload has started", || (!names(&shelf).is_empty()).then_some(()));
    killed.kill();
    let planted = plant(&machines, line).exits(0).json();
    assert_eq!(planted["nodes"].as_array().unwrap().len(), 2, "{planted:#}");

    // A machine in use is detected from the local inventory or, without that, on the machine itself.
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
    until("sshd responds", || (machines.run(2, "true").code == Some(0)).then_some(()));
    // Run the commands that the error message suggested.
    let _ = machines.run(2, "forest-agent uninstall && rm /etc/morpheus/agent.yaml").exits(0);
    let _ = plant(&machines, &format!("{elm} --dry-run")).exits(0);
}

#[test]
#[ignore = "slow: make test-full"]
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
