//! The operator's view of a forest from a computer that is not one of its nodes.

use std::fs;

use forest_core::signed_document::OperatorKey;
use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::http;
use forest_tests::wait::wait_for_value;
use serde_json::json;

use crate::common::ssh::{
    machines_with_share, morpheus_command, retry_until_success, run_morpheus, run_plant,
};
use crate::common::status_page::OpenedStatusPage;

#[test]
#[ignore = "slow: make test-slow"]
fn operator_gets_the_full_view_without_ssh_until_its_key_is_removed() {
    let machines = machines_with_share(1);
    let _ = run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);
    let address = machines.network.address(2);
    machines.network.in_namespace(2, || {
        BlockingJetStreamTestClient::connect(&[([127, 0, 0, 1], 4222).into()]).run(async |jetstream| {
            create_stream_with_retry(&jetstream, "CANARY".into()).await;
        });
    });
    let key = OperatorKey::generate().unwrap();
    let _ =
        run_morpheus(&machines, &format!("auth operator add grove {}", key.public_key())).assert_exit_code(0);
    let _ = retry_until_success(&machines, "status grove");
    let command = |line: &str| {
        let mut command = morpheus_command(&machines, line);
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
    for line in ["stream list grove", "status grove -o wide"] {
        wait_for_value(line, || run(line), |output| output.stdout.contains("CANARY"));
    }
    assert_eq!(machines.login_count(1), logins);
    let bundle = machines.path("bundle.json");
    let _ = run(&format!("doctor grove --bundle {}", bundle.display()));
    let bundle: serde_json::Value = serde_json::from_slice(&fs::read(bundle).unwrap()).unwrap();
    assert_eq!(bundle["nodes"][0]["health"]["address"], address.to_string());
    let page = OpenedStatusPage::start(&mut command("open grove --json"));
    machines.network.in_namespace(1, || page.wait_for(&["CANARY", &message]));
    page.stop();

    // The key is trusted, and not the computer.
    let anonymous =
        |path| machines.network.in_namespace(1, || http::get((address, 8223).into(), path)).unwrap();
    assert_eq!(anonymous("/streams").code, 403);
    assert_eq!(anonymous("/events").json()["events"][0]["message"], "");
    let _ = retry_until_success(&machines, &format!("auth operator remove grove {} --yes", key.public_key()));
    let _ = retry_until_success(&machines, "status grove");
    assert_eq!(first_message(), "");
    assert_eq!(run("stream list grove --json").json()["error"]["reason"], "streams_hidden");
}

#[test]
#[ignore = "slow: make test-slow"]
fn doctor_fails_for_a_blocked_client_url_and_only_notes_a_hidden_one() {
    let machines = machines_with_share(1);
    let _ = run_plant(&machines, "plant ssh root@m1 --name grove --yes").assert_exit_code(0);
    let _ = run_morpheus(&machines, "user add grove shop --publish orders").assert_exit_code(0);
    let url = format!("tls://[{}]:4224", machines.network.address(2));
    let admit = |source: &str| {
        drop(run_morpheus(&machines, &format!("user from grove {source}")).assert_exit_code(0));
    };
    let notes = || retry_until_success(&machines, "doctor grove --json").json()["notes"].take();
    let block = |port: &str| {
        machines
            .network
            .run(1, &["ip", "-6", "rule", "add", "ipproto", "tcp", "dport", port, "prohibit"])
            .unwrap();
    };
    assert_eq!(notes(), json!([]));

    admit("192.0.2.0/24");
    let expected =
        json!([format!("could not check {url}, because clients.from does not admit this machine")]);
    wait_for_value("the firewall hides the URL", notes, |notes| *notes == expected);

    admit(&machines.network.address(1).to_string());
    block("4224");
    let result = run_morpheus(&machines, "doctor grove --json").assert_exit_code(4).json();
    assert_eq!(result["findings"][0]["reason"], "client_url_failed", "{result:#}");
    assert!(result["findings"][0]["message"].as_str().unwrap().contains(&url), "{result:#}");

    // The node is now reached only through ssh, as it would be behind a jump host.
    block("8223");
    assert_eq!(
        notes(),
        json!([format!("could not check {url}, because this machine is outside that private network")])
    );
}
