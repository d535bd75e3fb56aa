//! morpheus refuses a nats-server that is older than the supported range.

use forest_core::binary::Sha256;
use forest_tests::{command, nats};
use serde_json::{Value, json};

use crate::common::cli_host::LocalForestCliFixture;
use crate::common::incompatible::assert_explains_unsupported;

#[test]
#[ignore = "needs nats-server: make test"]
fn cluster_creation_refuses_an_outdated_nats_server_binary_before_creating_anything() {
    let mut cli = LocalForestCliFixture::new();
    cli.engine = cli.state.path().join("old-server");
    nats::write_unsupported(&cli.engine);

    let (code, result) = cli.run(&["plant", "local", "small", "--name", "grove"]);

    assert_eq!(code, Some(1), "{result:#}");
    assert_eq!(result["error"]["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&result["error"]["message"]);
    assert_eq!(cli.run_ok(&["list"])["forests"], json!([]));
    assert_eq!(cli.processes(), []);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn morpheus_check_reports_a_configured_nats_server_binary_that_is_too_old() {
    let cli = LocalForestCliFixture::new();
    let binary = cli.state.path().join("nats-server");
    let build_info = format!("mod\tgithub.com/nats-io/nats-server/v2\tv{}\t\n", nats::UNSUPPORTED_VERSION);
    std::fs::write(&binary, build_info).unwrap();
    std::fs::write(cli.config_path(), format!("engine: {{ binary: {} }}\n", binary.display())).unwrap();

    let (_, result) = cli.run(&["config", "check", "config", "--config", &cli.config_path()]);

    let checks = result["checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["name"] == "engine.binary").unwrap();
    assert_eq!(check["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&check["detail"]);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn cluster_creation_refuses_an_outdated_nats_server_download_before_creating_anything() {
    let cli = LocalForestCliFixture::new();
    let binary = cli.state.path().join("nats-server");
    let build_info = format!("mod\tgithub.com/nats-io/nats-server/v2\tv{}\t\n", nats::UNSUPPORTED_VERSION);
    let contents = [std::fs::read("/bin/true").unwrap(), format!("\n{build_info}").into_bytes()].concat();
    std::fs::write(&binary, &contents).unwrap();
    let sha256 = Sha256::digest(&contents);
    let config = format!("engine: {{ download_url: 'file://{}', sha256: '{sha256}' }}\n", binary.display());
    std::fs::write(cli.config_path(), config).unwrap();

    let mut plant = cli.raw_command(&["plant", "local", "small", "--name", "grove", "--json", "--yes"]);
    let output = command::run_with_timeout(plant.args(["--config", &cli.config_path()]));

    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["error"]["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&result["error"]["message"]);
    assert_eq!(cli.run_ok(&["list"])["forests"], json!([]));
    assert_eq!(cli.processes(), []);
}
