//! The operator's view of a forest from a computer that is not one of its nodes.

use std::fs;
use std::net::Ipv6Addr;

use forest_core::keys::OperatorKey;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::http;
use forest_tests::ssh::SimulatedSshMachines;
use forest_tests::wait::wait_for_value;
use serde_json::{Value, json};

use crate::common::backup::add_message;
use crate::common::built_in_share::connect_to_node;
use crate::common::ssh::{
    machines_with_share, morpheus_command, retry_until_success, run_morpheus, run_plant,
};
use crate::common::status_page::OpenedStatusPage;

#[test]
#[ignore = "slow: make test-slow"]
fn view_from_outside_depends_on_the_operator_key_and_the_admitted_networks() {
    let machines = machines_with_share(2);
    run_plant(&machines, "plant ssh root@m1 --name grove --monitoring operator --yes").assert_exit_code(0);
    add_message(&connect_to_node(&machines, 1), "CANARY", 1, "secret");

    operator_gets_the_full_view_without_ssh_until_its_key_is_removed(&machines);
    morpheus_queries_an_open_monitoring_port_and_does_without_it_by_default(&machines);
    stream_names_and_targets_are_served_only_to_the_monitoring_networks(&machines);
    doctor_fails_for_a_blocked_client_url_and_only_notes_a_hidden_one(&machines);
}

fn operator_gets_the_full_view_without_ssh_until_its_key_is_removed(machines: &SimulatedSshMachines) {
    let address = machines.network.address(2);
    let key = OperatorKey::generate().unwrap();
    let _ =
        run_morpheus(machines, &format!("auth operator add grove {}", key.public_key())).assert_exit_code(0);
    let _ = retry_until_success(machines, "status grove");
    let command = |line: &str| {
        let mut command = morpheus_command(machines, line);
        command.env("MORPHEUS_OPERATOR_KEY", key.seed().expose());
        command
    };
    let run = |line: &str| run_command(&mut command(line));
    let first_message =
        || run("events grove --json").json()["events"][0]["message"].as_str().unwrap().to_owned();

    let logins = machines.login_count(1);
    let message = first_message();
    assert_ne!(message, "");
    assert_eq!(run("status grove --json").json()["nodes"][0]["health"]["address"], address.to_string());
    wait_for_value(
        "the stream is listed",
        || run("stream list grove"),
        |output| output.stdout.contains("CANARY"),
    );
    assert_eq!(machines.login_count(1), logins);
    let bundle = machines.path("bundle.json");
    let _ = run(&format!("doctor grove --bundle {}", bundle.display()));
    let bundle: Value = serde_json::from_slice(&fs::read(bundle).unwrap()).unwrap();
    assert_eq!(bundle["nodes"][0]["health"]["address"], address.to_string());
    let page = OpenedStatusPage::start(&mut command("open grove --json"));
    machines.network.in_namespace(1, || page.wait_for(&["CANARY", &message]));
    page.stop();

    // The key is trusted, and not the computer.
    let anonymous =
        |path| machines.network.in_namespace(1, || http::get((address, 8223).into(), path)).unwrap();
    assert_eq!(anonymous("/streams").code, 403);
    assert_eq!(anonymous("/events").json()["events"][0]["message"], "");
    let _ = retry_until_success(machines, &format!("auth operator remove grove {} --yes", key.public_key()));
    let _ = retry_until_success(machines, "status grove");
    assert_eq!(first_message(), "");
    assert_eq!(run("stream list grove --json").json()["error"]["reason"], "streams_hidden");
}

fn morpheus_queries_an_open_monitoring_port_and_does_without_it_by_default(machines: &SimulatedSshMachines) {
    let _ = run_plant(machines, "plant ssh root@m2 --name copse --yes").assert_exit_code(0);

    let grow =
        |forest: &str| run_morpheus(machines, &format!("grow {forest} --json -vv")).assert_exit_code(0);
    wait_for_value(
        "port 8222 responds",
        || grow("grove"),
        |output| output.stderr.contains(":8222/varz: 200"),
    );
    let closed = grow("copse");
    // A request is logged when it has a response or has timed out.
    assert!(!closed.stderr.contains(":8222/varz"), "grow waited for the closed port: {closed:?}");
    assert_eq!(closed.json()["nodes"][0]["load_authenticated"], true, "{closed:?}");
    assert!(closed.json()["nodes"][0]["mem_mb"].is_number(), "{closed:?}");
}

fn stream_names_and_targets_are_served_only_to_the_monitoring_networks(machines: &SimulatedSshMachines) {
    let agent = (machines.network.address(2), 8223).into();
    let get = |path| machines.network.in_namespace(1, || http::get(agent, path)).unwrap();
    let allow = |address: Ipv6Addr| {
        fs::write(machines.path("grove.yaml"), format!("name: grove\nmonitoring_from: ['{address}']"))
            .unwrap();
        run_morpheus(machines, "apply -f grove.yaml --yes").assert_exit_code(0);
    };

    allow(machines.network.address(0x99));
    let public = get("/metrics").body;
    assert!(public.contains("forest_agent_health_status") && !public.contains("CANARY"), "{public}");
    assert_eq!(get("/targets").code, 403);

    allow(machines.network.address(1));
    assert!(get("/metrics").body.contains(r#"stream_name="CANARY""#));
    assert_eq!(get("/targets").json().as_array().map(Vec::len), Some(1));
}

fn doctor_fails_for_a_blocked_client_url_and_only_notes_a_hidden_one(machines: &SimulatedSshMachines) {
    let _ = run_morpheus(machines, "user add grove shop --publish orders").assert_exit_code(0);
    let url = format!("tls://[{}]:4224", machines.network.address(2));
    let admit = |source: &str| {
        drop(run_morpheus(machines, &format!("user from grove {source}")).assert_exit_code(0));
    };
    let notes = || {
        let mut notes = retry_until_success(machines, "doctor grove --json").json()["notes"].take();
        // An earlier case has removed an operator, for which doctor advises a new root CA.
        notes.as_array_mut().unwrap().retain(|note| !note.to_string().contains("--ca"));
        notes.as_array_mut().unwrap().retain(|note| !note.to_string().contains("clients.local_users"));
        forest_tests::nats::without_upgrade_advice(notes)
    };
    let is_only_note = |notes: &Value, cause: &str| {
        notes[1].is_null()
            && notes[0].as_str().is_some_and(|note| note.contains(&url) && note.contains(cause))
    };
    let block = |port: &str| {
        machines
            .network
            .run(1, &["ip", "-6", "rule", "add", "ipproto", "tcp", "dport", port, "prohibit"])
            .unwrap();
    };
    assert_eq!(notes(), json!([]));

    admit("192.0.2.0/24");
    wait_for_value("the firewall hides the URL", notes, |notes| is_only_note(notes, "clients.from"));

    admit(&machines.network.address(1).to_string());
    block("4224");
    let result = run_morpheus(machines, "doctor grove --json").assert_exit_code(4).json();
    assert_eq!(result["findings"][0]["reason"], "client_url_failed", "{result:#}");
    assert!(result["findings"][0]["message"].as_str().unwrap().contains(&url), "{result:#}");

    // The node is now reached only through ssh, as it would be behind a jump host.
    block("8223");
    let notes = notes();
    assert!(is_only_note(&notes, "private network"), "{notes}");
}
