//! Runs the morpheus binary against a registry on a WebDAV server.

use forest_core::registry::{Registry, edit_forest};
use forest_shared_file::{
    DirectoryStorage as _, FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts,
    SystemClock, update,
};
use forest_tests::apache::{ApacheOptions, ApacheServer, PASSWORD};
use forest_tests::nats;
use forest_tests::node::node_builder;
use forest_tests::wait::wait_for_value;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::webdav_common::cli::WebDavCliFixture;

/// Writes a forest's record to the registry, as `plant` or a legacy tool would.
fn record_forest(apache: &ApacheServer) {
    let backend = FsRegistryBackend::open(&apache.root(), None).unwrap();
    let options = FileUpdateOptions { create_missing: true, ..FileUpdateOptions::default() };
    update(
        &backend,
        &SystemClock,
        &ProcessIdentity::current("test"),
        &RegistryTimeouts::default(),
        &options,
        |registry: &Registry| {
            let edit = |record: &mut serde_json::Map<String, Value>| {
                record.insert("provider".to_owned(), "hetzner".into());
                record.insert("size".to_owned(), "small".into());
            };
            Ok::<_, !>(edit_forest(registry, &"grove".parse().unwrap(), Timestamp::now(), edit))
        },
    )
    .unwrap();
    assert_eq!(backend.list("").unwrap().len(), 2);
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn list_command_reads_a_webdav_registry_over_tls_and_gives_a_reason_code_for_each_failure() {
    let apache = ApacheServer::start(ApacheOptions { tls: true, ..ApacheOptions::default() });
    let mut cli = WebDavCliFixture::new(&apache, "registry.json");
    assert_eq!(
        cli.list_failure_reason(PASSWORD),
        "registry_unreachable",
        "an untrusted certificate should be refused"
    );
    cli.certificate = Some(apache.certificate_path());
    assert_eq!(cli.list_failure_reason("wrong"), "registry_wrong_password");
    assert_eq!(cli.run_json(PASSWORD, &["list"]), (Some(0), json!({"forests": []})));
    record_forest(&apache);
    let expected = json!({"forests": [{
        "forest_id": "grove", "provider": "hetzner", "location": null, "size": "small", "status": null,
        "created_at": null, "nodes": 0, "running": null,
    }]});
    let (code, output) = cli.run_json(PASSWORD, &["list"]);
    assert_eq!((code, output.to_string()), (Some(0), expected.to_string()));
    let mut misconfigured = WebDavCliFixture::new(&apache, "no/such/directory/registry.json");
    misconfigured.certificate = Some(apache.certificate_path());
    assert_eq!(misconfigured.list_failure_reason(PASSWORD), "registry_unreadable");
}

/// The node registers through the file system backend, and the CLI finds it through WebDAV.
#[test]
#[ignore = "needs root and system packages: make test-system"]
fn status_command_finds_a_self_registered_node_in_the_webdav_registry_and_queries_it() {
    let apache = ApacheServer::start(ApacheOptions::default());
    record_forest(&apache);
    let mut grove =
        node_builder("grove-node-1", &nats::server()).registry(apache.root().join("registry.json")).start();
    grove.wait_until_healthy();
    let cli = WebDavCliFixture::new(&apache, "registry.json");
    // Retry, because an agent that does not respond for a few seconds is reported as unreachable.
    let (_, status) = wait_for_value(
        "status finds the node and reports it healthy",
        || cli.run_json(PASSWORD, &["status", "grove"]),
        |(code, status)| *code == Some(0) && status["status"] == "pass",
    );
    assert_eq!(status["provider"], "hetzner");
    assert_eq!(status["nodes"][0]["health"]["admission"], "open");
    assert_eq!(status["nodes"][0]["node_id"], "grove-node-1");
    grove.stop();
    let (code, status) = cli.run_json(PASSWORD, &["status", "grove"]);
    assert_eq!((code, &status["nodes"][0]["reachable"]), (Some(4), &json!(false)));
    let (code, unknown) = cli.run_json(PASSWORD, &["status", "grov"]);
    assert_eq!((code, &unknown["error"]["reason"]), (Some(3), &json!("forest_unknown")));
}

#[test]
#[ignore = "needs root and system packages: make test-system"]
fn malformed_ca_certificate_is_skipped_and_an_empty_trust_store_is_reported() {
    let apache = ApacheServer::start(ApacheOptions { tls: true, ..ApacheOptions::default() });
    let mut cli = WebDavCliFixture::new(&apache, "registry.json");
    let bundle = cli.home.path().join("roots.pem");
    cli.certificate = Some(bundle.clone());
    let malformed = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    std::fs::write(&bundle, malformed).unwrap();
    let (_, output) = cli.run_json(PASSWORD, &["list"]);
    assert!(output["error"]["message"].as_str().unwrap().contains("found no CA certificates"), "{output}");
    assert_eq!(output["error"]["next"], "install ca-certificates, or correct SSL_CERT_FILE");

    let root = std::fs::read_to_string(apache.certificate_path()).unwrap();
    std::fs::write(&bundle, format!("{malformed}{root}")).unwrap();
    let (code, output) = cli.run_json(PASSWORD, &["list"]);
    assert_eq!(code, Some(0), "{output}");
}
