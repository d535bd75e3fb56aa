//! Failures of `plant cloud`, with the message, reason code and exit code of each.

use std::path::Path;

use forest_basics::reason::Reason;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{
    CapturedCommandOutput, CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture,
    SimulatedCloud,
};
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, InjectedApiFault};
use forest_tests::nats;
use serde_json::{Value, json};

use crate::common::cloud::{
    assert_no_cloud_resources, assert_no_leftovers, cloud_with_backing, healthy_cloud,
};
use crate::common::schema::assert_matches_schema;

/// The health checks that a real agent reports when the share rejects its password.
const WRONG_PASSWORD_CHECKS: [[&str; 4]; 4] = [
    [
        "engine:process",
        "fail",
        "engine_waits_for_registry",
        "the registry has not been read yet and is not cached",
    ],
    ["nats:server", "fail", "nats_unreachable", "the engine is not running"],
    [
        "registry:entry",
        "warn",
        "share_wrong_password",
        "blocked by step share: the server rejected the user name or password",
    ],
    [
        "share:mounted",
        "warn",
        "share_wrong_password",
        "failed to mount //box.test/backup/morpheus: the server rejected the user name or password",
    ],
];
/// The health checks that an agent reports when its engine binary is missing.
const NO_ENGINE_CHECKS: [[&str; 4]; 2] = [
    ["engine:process", "fail", "download_failed", "file:///mnt/forest/bin/nats-server does not exist"],
    ["nats:server", "fail", "nats_unreachable", "the engine is not running"],
];

/// Runs `morpheus plant cloud small`, which creates a cloud forest.
fn plant(cli: &OperatorMachineFixture) -> CapturedCommandOutput {
    run_command(&mut cli.plant_command(&nats::server(), &["small", "--name", "grove", "--json"]))
}

/// Runs `morpheus plant cloud small`, which creates a cloud forest, with a timeout of `seconds`.
fn plant_with_timeout(cli: &OperatorMachineFixture, seconds: &str) -> CapturedCommandOutput {
    run_command(
        &mut cli
            .plant_command(&nats::server(), &["small", "--name", "grove", "--json", "--timeout", seconds]),
    )
}

/// Compares a command's result with the snapshot `name`, after masking values that vary between runs.
#[track_caller]
fn assert_output_snapshot(name: &str, output: &CapturedCommandOutput) {
    let json = output.json();
    let error = if json["error"].is_null() { &Value::Null } else { &json["error"] };
    assert_matches_schema(if json.get("forest_id").is_some() { "change" } else { "error" }, &json);
    if let Some(reason) = error["reason"].as_str() {
        assert!(Reason::from_code(reason).is_some(), "{reason} is not a known reason code");
    }
    let text = format!("exit {}\n{json:#}", output.code.unwrap_or(-1));
    let temp_dirs = ["cli", "machine", "apache"].map(|kind| format!(r"/[a-z/]+/{kind}\.[A-Za-z0-9]+"));
    let mut settings = insta::Settings::clone_current();
    settings.add_filter(r"http://127\.0\.0\.1:\d+", "http://API");
    // These requests run concurrently, so any of them can be the first to fail.
    settings.add_filter(r"v1/(server_types|locations|images|pricing) ", "v1/CATALOGUE ");
    settings.add_filter(r"(agent|server)-x86_64-[0-9a-f]{16}", "$1-x86_64-SHA");
    settings.add_filter(r"2001:db8:f0e5:[0-9a-f]+::1", "NODE");
    settings.add_filter(r"for (a few seconds|half a minute|a minute|\d+ minutes)", "for TIME");
    for dir in &temp_dirs {
        settings.add_filter(dir, "DIR");
    }
    settings.add_filter(r"/[^ ]*/target/[a-z]+/[^ ;]*", "BINARY");
    settings.bind(|| insta::assert_snapshot!(name, text));
}

/// Clears all injected faults, then asserts that `plant` succeeds and that teardown leaves nothing behind.
#[track_caller]
fn assert_plant_recovers(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    cloud.api.project().fault_rules.clear();
    assert_eq!(plant(cli).assert_exit_code(0).json()["nodes"][0]["status"], "pass");
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    assert_no_leftovers(cloud);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cloud_api_errors_during_preflight_checks_are_reported_and_nothing_is_created() {
    let (cloud, cli) = healthy_cloud();
    for (name, rule) in [
        (
            "unauthorized",
            ApiFaultInjectionRule::next_request(InjectedApiFault::Reject(401, "unauthorized")).always(),
        ),
        (
            "rate_limit",
            ApiFaultInjectionRule::next_request(InjectedApiFault::Reject(429, "rate_limit_exceeded"))
                .always(),
        ),
        ("fault", ApiFaultInjectionRule::next_request(InjectedApiFault::ProxyErrorPage(503)).always()),
    ] {
        cloud.api.inject(rule);
        assert_output_snapshot(name, &plant(&cli));
        cloud.api.project().fault_rules.clear();
        assert_no_cloud_resources(&cloud);
    }
    assert!(!cloud.share_dir().exists(), "a failed preflight wrote to the share");
    // A short burst of errors is retried transparently.
    cloud
        .api
        .inject(ApiFaultInjectionRule::next_request(InjectedApiFault::ProxyErrorPage(502)).after(3).times(4));
    assert_plant_recovers(&cloud, &cli);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cloud_api_errors_during_cluster_creation_are_reported_and_a_rerun_resumes() {
    let (cloud, cli) = healthy_cloud();
    for (name, rule) in [
        (
            "forbidden",
            ApiFaultInjectionRule::on("POST", "/firewalls", InjectedApiFault::Reject(403, "forbidden"))
                .always(),
        ),
        (
            "limit",
            ApiFaultInjectionRule::on(
                "POST",
                "/servers",
                InjectedApiFault::Reject(403, "resource_limit_exceeded"),
            )
            .always(),
        ),
        (
            "uniqueness",
            ApiFaultInjectionRule::on("POST", "/servers", InjectedApiFault::Reject(409, "uniqueness_error"))
                .always(),
        ),
    ] {
        cloud.api.inject(rule);
        assert_output_snapshot(name, &plant(&cli));
        cloud.api.project().fault_rules.clear();
    }
    assert_plant_recovers(&cloud, &cli);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cluster_creation_uses_another_location_or_fails_when_cloud_servers_are_sold_out() {
    let (cloud, cli) = healthy_cloud();
    cloud.api.project().sell_out_except("ash");
    assert_output_snapshot("sold_out", &plant(&cli));
    cloud.api.project().capacity.remove(&("cpx22".to_owned(), "hel1".to_owned()));
    cloud.api.project().sell_out_except("hel1");
    assert_output_snapshot("sold_out_but_in_one_location", &plant(&cli));
    let server = cloud.api.project().resources("servers")[0].clone();
    assert_eq!(
        (&server["location"]["name"], &server["server_type"]["name"]),
        (&json!("hel1"), &json!("cpx22"))
    );

    let output = run_command(&mut cli.plant_command(&nats::server(), &["small", "--name", "oak"]));
    let progress = output.assert_exit_code(0).stderr;
    assert!(progress.contains("got a cpx22 in hel1, because cx23 in fsn1 is sold out"), "{progress}");
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cloud_cluster_creation_reports_why_a_node_did_not_become_healthy() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::NeverBoots);
    assert_output_snapshot("never_boots", &plant_with_timeout(&cli, "1"));
    let unhealthy_cases = [
        ("wrong_password", FakeAgentResponses::at_step("share", &WRONG_PASSWORD_CHECKS)),
        ("missing_engine", FakeAgentResponses::at_step("binaries", &NO_ENGINE_CHECKS)),
    ];
    for (name, fake_agent) in unhealthy_cases {
        cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
        cloud.set_backing(CloudServerSimulationMode::FakeAgent(fake_agent));
        assert_output_snapshot(name, &plant_with_timeout(&cli, "5"));
        assert_eq!(
            cloud.api.project().resources("servers").len(),
            1,
            "the server should be kept for debugging"
        );
    }
    let status = cli.run(&["status", "grove", "--json"]).assert_exit_code(4).json();
    assert_matches_schema("status", &status);
    cli.run(&["teardown", "grove", "--yes"]).assert_exit_code(0);
    cloud.set_backing(CloudServerSimulationMode::FakeAgent(FakeAgentResponses::healthy()));
    assert_plant_recovers(&cloud, &cli);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn cluster_creation_that_fails_preflight_checks_creates_no_cloud_resources() {
    let (cloud, cli) = healthy_cloud();
    let config = std::fs::read_to_string(cli.path("config.yaml")).unwrap();
    let plant_with_config = |name: &str, from: &str, to: &str| {
        cli.replace_in_config(from, to);
        assert_output_snapshot(name, &plant(&cli));
        cli.write_config(&config);
        assert!(cloud.api.project().request_log.iter().all(|request| request.method == "GET"), "{name}");
        assert!(!cloud.share_dir().exists(), "{name}: a failed preflight wrote to the share");
    };
    plant_with_config("no_agent_for_the_architecture", "cx23", "cax11");
    plant_with_config("no_such_type", "cx23", "cx24");
    plant_with_config("token_not_exported", "${HETZNER_API_TOKEN}", "${MORPHEUS_TOKEN}");
    plant_with_config("storage_wrong_password", "${STORAGEBOX_PASSWORD}", "wrong");
    plant_with_config("storage_unreachable", "8480", "8481");
    cli.replace_in_config("${HETZNER_API_TOKEN}", "");
    let mut command = cli.plant_command(&nats::server(), &["small", "--name", "grove", "--json"]);
    assert_output_snapshot("no_token", &run_command(command.env_remove("HETZNER_API_TOKEN")));
    cli.write_config(&config);
    std::fs::remove_file(cli.path(".ssh/id_ed25519.pub")).unwrap();
    assert_output_snapshot("no_key", &plant(&cli));
    cloud.remove_ipv6_route().unwrap();
    assert_output_snapshot("no_ipv6", &plant(&cli));
    assert_no_cloud_resources(&cloud);
}

#[test]
#[ignore = "slow: make test-slow"]
fn cluster_creation_does_not_touch_an_unmanaged_cloud_server_with_the_same_name() {
    let (cloud, cli) = healthy_cloud();
    cloud.api.add_unmanaged_server("grove-node-1");
    assert_output_snapshot("name_taken", &plant(&cli));
    assert!(!cloud.share_dir().exists());
    assert_eq!(cloud.api.project().resources("servers").len(), 1);
}

/// The engine binary is validated locally, before anything is uploaded.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn invalid_engine_binary_is_refused_before_resources_are_created() {
    let (cloud, cli) = healthy_cloud();
    let planted = run_command(&mut cli.plant_command(Path::new("/etc/passwd"), &["small", "--json"]))
        .assert_exit_code(1)
        .json();
    assert_eq!(planted["error"]["reason"], "binary_architecture");
    assert_no_cloud_resources(&cloud);
}
