//! The commands that only read need no share, and a guard that cannot read its source does not pass.

use std::fs;
use std::path::{Path, PathBuf};

use forest_tests::client::BlockingJetStreamTestClient;
use serde_json::Value;

use crate::common::backup::add_message;
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;

#[test]
#[ignore = "slow: make test-slow"]
fn status_doctor_and_streams_query_the_nodes_when_the_share_is_unreadable() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    guards_refuse_or_report_what_they_cannot_read(&cli);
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

/// Runs `work` while `path` is a link that leads to itself, which even root cannot read.
fn while_unreadable<T>(path: &Path, work: impl FnOnce() -> T) -> T {
    let aside = path.with_extension("aside");
    let existed = fs::rename(path, &aside).is_ok();
    std::os::unix::fs::symlink(path, path).unwrap();
    let result = work();
    fs::remove_file(path).unwrap();
    if existed {
        fs::rename(aside, path).unwrap();
    }
    result
}

fn guards_refuse_or_report_what_they_cannot_read(cli: &LocalForestCliFixture) {
    let spec = cli.state.path().join("grove.yaml");
    let text = "name: grove\nstreams: { REMOVED: {} }\nusers: { intern: { unrestricted: true } }";
    fs::write(&spec, text).unwrap();
    cli.apply_expecting("applied", text, &[]);
    cli.run_ok(&["backup", "create", "grove"]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    client.request("STREAM.DELETE.REMOVED", &Value::Null);

    let backups = cli.run_ok(&["backup", "list", "grove"])["path"].take();
    let backups = PathBuf::from(backups.as_str().unwrap().trim_end_matches('/'));
    let logins = cli.state.path().join("morpheus/removed-logins");
    let export = cli.state.path().join("export");
    let table = [
        (&backups, format!("apply -f {}", spec.display()), "created empty although a backup may have it"),
        (&backups, "doctor grove".to_owned(), "the state of the backups is unknown"),
        (&backups, "backup restore grove --from latest".to_owned(), "backup_storage"),
        (&logins, "user remove grove intern".to_owned(), "a restore could bring back the login"),
        (&export, format!("export grove --dir {}", export.display()), "failed to list"),
    ];
    for (source, line, expected) in table {
        let (code, output) = while_unreadable(source, || cli.run(&Vec::from_iter(line.split(' '))));

        assert!(output.to_string().contains(expected), "{line}: {output:#}");
        assert!(code != Some(0) || line.starts_with("doctor"), "{line}: {output:#}");
    }

    cli.apply_expecting("applied", text, &["--accept-data-loss"]);
}
