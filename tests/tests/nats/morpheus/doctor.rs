//! `morpheus doctor` reports the root cause of an unhealthy forest first, with the command that fixes it. Its support
//! bundle contains no credentials.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;

use forest_tests::process::signal;
use forest_tests::wait::until_value;
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::laptop::Laptop;
use crate::common::schema;

/// Reruns `doctor` until it reports exactly `count` findings, and returns them.
#[track_caller]
fn found(laptop: &Laptop, count: usize) -> Vec<Value> {
    let told = until_value(
        &format!("doctor reports {count} findings"),
        || laptop.run(&["doctor", "grove"]).1,
        |told| told["findings"].as_array().is_some_and(|found| found.len() == count),
    );
    schema::check("doctor", &told);
    told["findings"].as_array().unwrap().clone()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn doctor_reports_the_root_cause_and_redacts_secrets_in_the_bundle() {
    let laptop = Laptop::new();
    laptop.done(&["plant", "local", "medium", "--name", "grove"]);
    assert_eq!(found(&laptop, 0), [Value::Null; 0]);

    let of = |node: &str| {
        let all = laptop.processes().into_iter();
        all.filter(|(_, command)| command.contains(node)).map(|(pid, _)| pid).collect::<Vec<_>>()
    };
    of("grove-node-2").into_iter().for_each(|pid| signal(pid, Signal::KILL));
    let gone = found(&laptop, 1);
    assert_eq!(
        (&gone[0]["nodes"][0], &gone[0]["reason"]),
        (&"grove-node-2".into(), &"agent_unreachable".into())
    );
    assert!(gone[0]["next"].as_str().unwrap().starts_with("morpheus grow grove --repair"), "{gone:#?}");

    // Simulate a log into which the passwords have leaked.
    let local = laptop.state.path().join("morpheus/local");
    let secrets: Value =
        serde_json::from_slice(&fs::read(local.join("secrets/grove.json")).unwrap()).unwrap();
    let passwords = ["route", "sys"].map(|user| secrets[user]["password"].as_str().unwrap());
    let log = local.join("forests/grove/grove-node-1/agent.log");
    let mut log = fs::File::options().append(true).open(log).unwrap();
    passwords.iter().for_each(|one| writeln!(log, "{}  INFO canary {one}", Timestamp::now()).unwrap());

    let path = laptop.state.path().join("bundle.json");
    let words = ["doctor", "grove", "--bundle", path.to_str().unwrap()];
    let (code, told) = laptop.run(&words);
    assert_eq!(code, Some(4), "doctor should use the same exit code as `status`: {told:#}");
    let text = fs::read_to_string(&path).unwrap();
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let bundle: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(bundle["nodes"].as_array().unwrap().len(), 3);
    assert!(bundle["logs"].as_array().unwrap().len() > 20, "{text}");
    assert_eq!(text.matches("canary ***").count(), passwords.len());
    assert!(passwords.iter().all(|one| !text.contains(one)));
    // An existing bundle file is not overwritten.
    assert_eq!(laptop.run(&words).1["error"]["reason"], "local_state");
    assert_eq!(fs::read_to_string(&path).unwrap(), text);

    laptop.done(&["grow", "grove", "--repair"]);
    found(&laptop, 0);
    // Events from before the node was killed are still reported.
    let told = laptop.done(&["events", "grove"]);
    let begins = |event: &&Value| event["node_id"] == "grove-node-2" && event["step"] == "agent";
    assert_eq!(told["events"].as_array().unwrap().iter().filter(begins).count(), 2, "{told:#}");
    laptop.done(&["teardown", "grove"]);
}
