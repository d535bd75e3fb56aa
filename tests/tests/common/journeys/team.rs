//! The steps of a team that shares a forest, and keeps its backups in a bucket.

use std::fs;
use std::io::{self, Write as _};
use std::net::TcpStream;

use forest_core::keys::OperatorKey;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::error::{advised_commands, next_step};
use forest_tests::nats;
use forest_tests::s3_server::{BACKUP_URL, ROOT_KEY};
use forest_tests::signed::OPERATOR_KEY;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use super::accounts::connect_as;
use super::agreement::Journey;
use super::commands::{replace_a_dead_node, revoke_a_node};
use super::forest::JourneyHosts;
use crate::common::backup::stored_message_count;
use crate::common::cli_host::LocalForestCliFixture;

/// The bucket for a forest's backups.
pub(super) struct BackupBucket {
    /// The URL of the server, which the operator and the nodes can reach.
    pub(super) endpoint: String,
    /// The id and the secret of the nodes' access key, which cannot delete.
    pub(super) node_key: [&'static str; 2],
}

impl BackupBucket {
    /// Returns the `backup` section of the spec.
    pub(super) fn spec_section(&self) -> String {
        format!(
            "backup: {{ every: 1h, keep: 72, to: '{BACKUP_URL}', endpoint: '{}', access_key_id: '${{BACKUP_KEY_ID}}', \
             secret_access_key: '${{BACKUP_SECRET}}' }}",
            self.endpoint
        )
    }

    /// Returns the variables that the spec refers to, and the operator's own credentials.
    pub(super) fn variables(&self) -> [(&'static str, &str); 5] {
        [
            ("BACKUP_KEY_ID", self.node_key[0]),
            ("BACKUP_SECRET", self.node_key[1]),
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_ACCESS_KEY_ID", ROOT_KEY[0]),
            ("AWS_SECRET_ACCESS_KEY", ROOT_KEY[1]),
        ]
    }
}

/// The command runs in a shell, which has neither the unit's variables nor the daemon's state.
pub(super) fn agent_check_finds_nothing_to_change(journey: &mut Journey) {
    let forest = &journey.forest;
    let JourneyHosts::Ssh(machines) = &forest.hosts else { panic!("this step needs ssh machines") };
    for node in forest.nodes() {
        wait_for_value(
            &format!("the check of {} finds nothing to change", node.id),
            || machines.run(forest.machine_of(&node), "forest-agent check --json").json(),
            |report| report["status"] == "ok",
        );
    }
}

/// One operator replaces a dead machine, and another then applies the spec that still lists it.
pub(super) fn outdated_file_is_told_of_a_replacement(journey: &mut Journey) {
    let machines_of = |spec: &Value| serde_json::from_value::<Vec<String>>(spec["machines"].clone()).unwrap();
    let mut spec = journey.forest.run_ok("export grove");
    let before = machines_of(&spec);

    replace_a_dead_node(journey);

    let forest = &journey.forest;
    let after = machines_of(&forest.run_ok("export grove"));
    let position = before.iter().position(|machine| !after.contains(machine)).unwrap();
    let old = &before[position];
    let new = after.iter().find(|machine| !before.contains(machine)).unwrap();
    let apply = |spec: &Value| {
        fs::write(forest.home().join("colleague.yaml"), spec.to_string()).unwrap();
        forest.run("apply -f colleague.yaml").json()
    };

    let error = apply(&spec)["error"].take();
    assert!(error["message"].as_str().unwrap().contains(&format!("replaced by {new}")), "{error:#}");
    assert!(next_step(&error).starts_with(&format!("replace {old} with {new} ")), "{error:#}");

    spec["machines"][position] = json!(new);
    let corrected = apply(&spec);
    assert_eq!(corrected["result"], "unchanged", "{corrected:#}");
}

/// The operator knows the machines as `m1`, `m2` and so on. Each command here looks a host up in another way.
pub(super) fn nodes_are_known_by_their_hosts(journey: &mut Journey) {
    let forest = &journey.forest;
    let node = forest.nodes().remove(1);
    let number = forest.machine_of(&node);
    let host = format!("m{number}");

    assert_eq!(forest.run("status grove").json()["nodes"][1]["host"], host);
    assert_eq!(forest.run_ok(&format!("connect grove {host}"))["node_id"], node.id);
    let revocation = forest.run(&format!("auth revoke grove {host} --dry-run")).json();
    assert_eq!(revocation["details"]["node_id"], node.id, "{revocation:#}");

    // An agent does not trust a request that is addressed to a domain name.
    let page_for = |domain: &str| {
        let connect = || TcpStream::connect(("::1", 8223));
        let mut stream = forest.network().in_namespace(number + 1, connect).unwrap();
        let request = format!("GET / HTTP/1.0\r\nHost: {domain}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        io::read_to_string(stream).unwrap()
    };
    let label = format!("{} ({host})", node.id);
    assert!(page_for("localhost").contains(&label));
    let redacted = page_for("example.org");
    assert!(redacted.contains(&node.id) && !redacted.contains(&label), "{redacted}");
}

/// The thief makes the revoked machine look unused, and CI then applies the spec that still lists it.
pub(super) fn stolen_machine_stays_out(journey: &mut Journey) {
    let forest = &journey.forest;
    let runner = forest.home().join("ci-runner");
    fs::create_dir(&runner).unwrap();
    fs::write(runner.join("grove.yaml"), forest.run_ok("export grove").to_string()).unwrap();
    let nodes = forest.nodes();

    revoke_a_node(journey);

    let forest = &mut journey.forest;
    let survivors = forest.nodes();
    let stolen = nodes.iter().find(|node| !survivors.contains(node)).unwrap();
    let number = forest.machine_of(stolen);
    forest.power_on(stolen);
    let JourneyHosts::Ssh(machines) = &forest.hosts else { panic!("this step needs ssh machines") };
    machines.run(number, "forest-agent uninstall --data && rm -r /etc/morpheus").assert_exit_code(0);

    let mut apply = forest.command("apply -f grove.yaml --timeout 5m");
    let applied = run_command(apply.current_dir(&runner).env("HOME", &runner)).json();

    assert_eq!(applied["error"]["reason"], "machine_revoked", "{applied:#}");
    assert!(!machines.disk_path(number, "etc/morpheus").exists());
    assert_eq!(forest.nodes(), survivors);

    // Under another name, only the host key identifies the machine.
    let grow = format!("grow grove --nodes 1 --machine ops@{}", stolen.ip);
    assert_eq!(forest.run(&grow).json()["error"]["reason"], "machine_revoked");
    assert_eq!(forest.run_ok(&format!("{grow} --accept-revoked-machine --dry-run"))["result"], "planned");
    forest.kill(stolen);
}

/// The second operator has only a key of their own, ssh access and the exported spec. The laptop of the first one
/// misses both the new key and the change.
pub(super) fn second_operator_applies_from_an_empty_home(journey: &mut Journey) {
    let forest = &journey.forest;
    let key = OperatorKey::generate().unwrap();
    let desktop = forest.home().join("desktop");
    fs::create_dir(&desktop).unwrap();
    fs::write(desktop.join("grove.yaml"), forest.run_ok("export grove").to_string()).unwrap();
    let on_desktop = |line: &str| {
        run_command(forest.command(line).current_dir(&desktop).env("HOME", &desktop))
            .assert_exit_code(0)
            .json()
    };
    on_desktop(&format!("auth operator add grove.yaml {}", key.public_key()));

    let mut spec = on_desktop("export grove");
    spec["accounts"]["production"]["streams"]["RETURNS"] = json!({"subjects": ["returns.>"]});
    spec["accounts"]["production"]["users"]["storefront"]["publish"] =
        json!(["orders.>", "prices.>", "returns.>"]);
    let home = forest.home().join("second-operator");
    fs::create_dir(&home).unwrap();
    fs::write(home.join("grove.yaml"), spec.to_string()).unwrap();
    let apply = |flags: &str| {
        let mut command = forest.command(&format!("apply -f grove.yaml --timeout 5m {flags}"));
        command.current_dir(&home).env("HOME", &home).env("MORPHEUS_OPERATOR_KEY", key.seed().expose());
        run_command(&mut command).assert_exit_code(0).json()["result"].take()
    };

    assert_eq!(apply(""), "applied");

    assert_eq!(apply("--check"), "unchanged");

    // The laptop has no spec that lists the key, so it must ask the members before it can sign.
    let signed = forest.run("auth operator sign grove").assert_exit_code(0);
    assert_eq!(signed.json()["details"]["keys"][1], key.public_key().to_string());
    connect_as(forest, "storefront").publish_numbered("returns.new", 1);
}

/// This follows the production guide on a computer that has only the operator key, the spec file and the bucket's variables.
pub(super) fn drill_on_a_new_computer(journey: &mut Journey) {
    let forest = &journey.forest;
    let backup = forest.create_backup("")["backup"].take();
    let orders = stored_message_count(&connect_as(forest, "billing"), "ORDERS");

    let computer = LocalForestCliFixture::new();
    let home = computer.state.path();
    fs::write(home.join("grove.yaml"), forest.run_ok("export grove").to_string()).unwrap();
    let [key_id, secret] = forest.bucket.as_ref().unwrap().node_key;
    let run_ok = |line: &str| {
        let mut command = computer.command(&Vec::from_iter(line.split(' ')));
        command.current_dir(home).env("MORPHEUS_OPERATOR_KEY", OPERATOR_KEY.seed().expose());
        command.env("BACKUP_KEY_ID", key_id).env("BACKUP_SECRET", secret);
        run_command(&mut command).assert_exit_code(0).json()
    };
    assert_eq!(run_ok("backup verify grove.yaml --checksums-only")["backup"], backup);

    run_ok("plant local --name drill");
    let restored = run_ok("backup restore drill --from grove.yaml/latest");

    assert_eq!(backup["streams"], restored["details"]["streams"].as_array().unwrap().len());
    let spec = run_ok("export drill");
    assert!(spec["backup"].is_null() && spec["accounts"]["production"]["users"].is_null(), "{spec:#}");
    assert_eq!(run_ok("backup list grove.yaml")["backups"][0], backup);

    let login = run_ok("user add drill reader --account production --unrestricted")["details"].take();
    let reader = BlockingJetStreamTestClient::connect_as(&serde_json::from_value(login).unwrap());
    reader.publish_numbered("orders.drill", 1);
    assert_eq!(stored_message_count(&reader, "ORDERS"), orders + 1);

    // Under its own name, the forest is found on its machines instead of being planted a second time.
    let mut restore = forest.command("backup restore grove.yaml --from latest --dry-run");
    let refusal = run_command(restore.current_dir(home).env("HOME", home)).json();
    assert_eq!(refusal["error"]["reason"], "restore_refused", "{refusal:#}");
}

/// This follows the runbook on a computer that has only its keys and the spec file.
/// The clients keep their keys, and get only new URLs.
pub(super) fn restore_after_the_loss_of_all_machines(journey: &mut Journey) {
    let forest = &mut journey.forest;
    forest.create_backup("");
    let mut spec = forest.run_ok("export grove");
    let lost = forest.nodes();
    lost.iter().for_each(|node| forest.destroy(node));

    let error = forest.run("backup restore grove --from latest").json()["error"].take();
    assert!(
        next_step(&error).contains("Everything is lost") && !error.to_string().contains("allow TCP"),
        "{error:#}"
    );
    let teardown = advised_commands(&error).pop().unwrap();
    assert!(teardown.starts_with("teardown grove"), "{error:#}");

    forest.run_ok(teardown);
    fs::remove_dir_all(forest.home().join(".local/state/morpheus")).unwrap();
    spec["machines"] = json!(forest.take_machines(lost.len()));
    spec["engine"] = json!({"binary": nats::server()});
    fs::write(forest.home().join("grove.yaml"), spec.to_string()).unwrap();

    let mut restore = forest.command("backup restore grove.yaml --from latest --timeout 5m");
    restore.arg("--agent-binary").arg(stripped_agent_binary());
    for name in ["AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"] {
        restore.env_remove(name);
    }
    run_command(&mut restore).assert_exit_code(0);

    let restored = forest.nodes();
    assert_eq!(restored.len(), lost.len());
    assert!(restored.iter().all(|node| lost.iter().all(|old| old.ip != node.ip)), "{restored:?}");
}
