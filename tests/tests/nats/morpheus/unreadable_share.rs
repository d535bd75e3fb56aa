//! The commands that only read need no share.

use std::fs;

use forest_tests::client::BlockingJetStreamTestClient;

use crate::common::backup::add_message;
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "slow: make test-slow"]
fn status_doctor_and_streams_query_the_nodes_when_the_share_is_unreadable() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    add_message(&BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)), "ORDERS", 1, "order");

    // Permissions would not stop root, and the agent would restore a missing file.
    for name in ["registry.json", ".registry.last-good.json", "secrets/grove.signed.json"] {
        let path = cli.share_dir().join(name);
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
    }

    let (code, status) = cli.run(&["status", "grove"]);
    assert_eq!(code, Some(4), "{status:#}");
    assert!(!status["share"]["findings"][0].is_null(), "{status:#}");
    assert!(status["nodes"][0]["health"]["engine"]["pid"].is_u64(), "{status:#}");
    let (code, doctor) = cli.run(&["doctor", "grove"]);
    assert_eq!(code, Some(4), "{doctor:#}");
    assert_matches_schema("doctor", &doctor);
    assert_eq!(cli.run_ok(&["stream", "list", "grove"])["streams"][0]["name"], "ORDERS");
}
