//! morpheus refuses a nats-server that is older than the supported range.

use forest_tests::error::error_text;
use forest_tests::nats;
use serde_json::json;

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
    assert_explains_unsupported(&error_text(&result["error"]).into());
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
    assert_explains_unsupported(&check.to_string().into());
}
