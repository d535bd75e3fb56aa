//! morpheus refuses a nats-server that is older than the supported range.

use forest_core::program::Sha256;
use forest_tests::{bounded, nats};
use serde_json::{Value, json};

use crate::common::incompatible::assert_explains_unsupported;
use crate::common::laptop::Laptop;

#[test]
#[ignore = "needs nats-server: make test"]
fn plant_refuses_an_unsupported_server_before_it_creates_anything() {
    let mut laptop = Laptop::new();
    laptop.engine = laptop.state.path().join("old-server");
    nats::write_unsupported(&laptop.engine);

    let (code, result) = laptop.run(&["plant", "local", "small", "--name", "grove"]);

    assert_eq!(code, Some(1), "{result:#}");
    assert_eq!(result["error"]["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&result["error"]["message"]);
    assert_eq!(laptop.done(&["list"])["forests"], json!([]));
    assert_eq!(laptop.processes(), []);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn check_reports_a_configured_server_that_is_unsupported() {
    let laptop = Laptop::new();
    let binary = laptop.state.path().join("nats-server");
    let build_info = format!("mod\tgithub.com/nats-io/nats-server/v2\tv{}\t\n", nats::UNSUPPORTED_VERSION);
    std::fs::write(&binary, build_info).unwrap();
    std::fs::write(laptop.config(), format!("engine: {{ binary: {} }}\n", binary.display())).unwrap();

    let (_, result) = laptop.run(&["check", "config", "--config", &laptop.config()]);

    let checks = result["checks"].as_array().unwrap();
    let check = checks.iter().find(|check| check["name"] == "engine.binary").unwrap();
    assert_eq!(check["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&check["detail"]);
}

#[test]
#[ignore = "needs nats-server: make test"]
fn plant_refuses_an_unsupported_download_before_it_creates_anything() {
    let laptop = Laptop::new();
    let binary = laptop.state.path().join("nats-server");
    let build_info = format!("mod\tgithub.com/nats-io/nats-server/v2\tv{}\t\n", nats::UNSUPPORTED_VERSION);
    std::fs::write(&binary, &build_info).unwrap();
    let sha256 = Sha256::of(&build_info);
    let config = format!("engine: {{ download_url: 'file://{}', sha256: '{sha256}' }}\n", binary.display());
    std::fs::write(laptop.config(), config).unwrap();

    let mut plant = laptop.plain(&["plant", "local", "small", "--name", "grove", "--json", "--yes"]);
    let output = bounded::output(plant.args(["--config", &laptop.config()]));

    let result: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(result["error"]["reason"], "engine_unsupported", "{result:#}");
    assert_explains_unsupported(&result["error"]["message"]);
    assert_eq!(laptop.done(&["list"])["forests"], json!([]));
    assert_eq!(laptop.processes(), []);
}
