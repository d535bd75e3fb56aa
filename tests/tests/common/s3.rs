//! A local forest whose backups go to a bucket, and its recovery after the loss of all nodes and the share.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::BlockingJetStreamTestClient;
use forest_tests::command::run_with_timeout;
use forest_tests::process::signal;
use forest_tests::s3_server::{BACKUP_URL, ROOT_KEY, S3Server};
use forest_tests::secret_scan::files_containing;
use forest_tests::signed;
use forest_tests::wait::{sleep_poll_interval, wait_until};
use rustix::process::Signal;
use serde_json::Value;

use super::backup::{add_large_messages, stored_message_count};
use super::cli_host::LocalForestCliFixture;

/// Returns a spec with an MQTT user, whose `backup` section has the bucket of `server` and the `schedule`.
pub(crate) fn spec_with_bucket(server: &S3Server, nodes: usize, schedule: &str) -> String {
    format!(
        "name: grove\nnodes: {nodes}\nclients: {{ mqtt: true }}\nusers: {{ app: {{ unrestricted: true }} }}\n\
         backup: {{ to: '{BACKUP_URL}', endpoint: '{}', access_key_id: '${{KEY_ID}}', secret_access_key: '${{KEY_SECRET}}', \
         {schedule} }}",
        server.endpoint()
    )
}

/// Applies `spec` with `key` as the nodes' credentials, and returns the exit code and the output.
pub(crate) fn apply_with_key(
    cli: &LocalForestCliFixture,
    spec: &str,
    [id, secret]: [&str; 2],
) -> (Option<i32>, Value) {
    run_json(cli.apply_command(spec, &[]).envs([("KEY_ID", id), ("KEY_SECRET", secret)]))
}

/// Runs morpheus with the operator's credentials for `server` in its environment.
pub(crate) fn run_as_operator(cli: &LocalForestCliFixture, server: &S3Server, args: &[&str]) -> Value {
    expect_success(run_json(cli.command(args).envs(server.operator_env())))
}

#[track_caller]
pub(crate) fn expect_success((code, output): (Option<i32>, Value)) -> Value {
    assert_eq!(code, Some(0), "{output:#}");
    output
}

fn run_json(command: &mut Command) -> (Option<i32>, Value) {
    let output = run_with_timeout(command);
    assert!(!format!("{output:?}").contains("secret-canary"), "{output:?}");
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default())
}

/// Publishes over MQTT, with a new connection each time, for as long as the counter of the successes exists.
fn keep_publishing_over_mqtt(login: ExternalLogin, published: Weak<AtomicUsize>) {
    std::thread::spawn(move || {
        while let Some(published) = published.upgrade() {
            published.fetch_add(login.publish_over_mqtt("site.a", "1").is_ok().into(), Ordering::Relaxed);
            sleep_poll_interval();
        }
    });
}

/// Loses everything but the operator key and the bucket, and recreates the forest under clients that keep retrying.
pub(crate) fn recover_from_total_loss(server: &S3Server, nodes: usize) {
    let cli = LocalForestCliFixture::new();
    expect_success(apply_with_key(&cli, &spec_with_bucket(server, nodes, "every: 6h"), ROOT_KEY));
    add_large_messages(
        &BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222)),
        "orders",
        nodes,
        2,
    );
    // The application has its own copies of its files.
    let keyring = cli.state.path().join("config/morpheus/clients/grove");
    let app_dir = cli.state.path().join("app");
    let login = cli.run_ok(&["user", "add", "grove", "app"])["details"].to_string();
    fs::rename(&keyring, &app_dir).unwrap();
    fs::create_dir(&keyring).unwrap();
    fs::write(keyring.join("ca.pem"), "outdated").unwrap();
    let login: ExternalLogin =
        serde_json::from_str(&login.replace(keyring.to_str().unwrap(), app_dir.to_str().unwrap())).unwrap();
    let nats_client = BlockingJetStreamTestClient::connect_as(&login);
    let published = Arc::new(AtomicUsize::new(0));
    keep_publishing_over_mqtt(login, Arc::downgrade(&published));
    let wait_for_mqtt = || {
        let before = published.load(Ordering::Relaxed);
        wait_until("the MQTT client publishes", || {
            (published.load(Ordering::Relaxed) > before).then_some(())
        });
    };
    wait_for_mqtt();
    let created = wait_until("the backup is complete", || {
        Some(cli.run(&["backup", "create", "grove"])).filter(|(code, _)| *code == Some(0))
    })
    .1;
    assert!(created["path"].as_str().unwrap().starts_with(BACKUP_URL), "{created:#}");
    assert_eq!(files_containing(&cli.share_dir().join("secrets"), &[ROOT_KEY[1]]), [""; 0]);
    let before = signed::read_document(&cli.share_dir(), "grove");

    wait_until("all nodes are gone", || {
        let processes = cli.processes();
        processes.iter().for_each(|(pid, _)| signal(*pid, Signal::KILL));
        processes.is_empty().then_some(())
    });
    fs::remove_dir_all(cli.state.path().join("morpheus")).unwrap();
    let engine = cli.engine.to_str().unwrap();
    let restore =
        ["backup", "restore", "grove", "--from", BACKUP_URL, "--engine-binary", engine, "--timeout", "5m"];
    let restored = run_as_operator(&cli, server, &restore);

    assert_eq!(restored["details"]["backup"], created["backup"]);
    assert!(restored["notes"].to_string().contains("revoked none of them since: app"), "{restored:#}");
    assert_eq!(fs::read(keyring.join("ca.pem")).unwrap(), fs::read(app_dir.join("ca.pem")).unwrap());
    let after = signed::read_document(&cli.share_dir(), "grove");
    assert!(after.admitted_keys().all(|key| before.admitted_keys().all(|old| old != key)));
    let backups = cli.run_ok(&["backup", "list", "grove"])["backups"].take();
    let mut own =
        backups.as_array().unwrap().iter().filter(|backup| backup["instance"] == after.instance.as_str());
    assert!(
        own.clone().count() > 0 && own.all(|backup| backup["streams"] == created["backup"]["streams"]),
        "{backups:#}"
    );
    wait_for_mqtt();
    nats_client.publish_numbered("orders.new", 1);
    assert_eq!(stored_message_count(&nats_client, "orders"), 3);
}
