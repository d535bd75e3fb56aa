//! The backup repository, its schedule and its commands, under faults and on every provider.

mod bucket;
mod faults;
mod newest_data;
mod outdated;
mod overwrite;
mod recreate;
mod remote;
mod schedule;
mod second_writer;
mod tampering;

use std::path::{Path, PathBuf};

use forest_basics::binary::Sha256;
use forest_core::backup::FileDigest;
use forest_tests::client::BlockingJetStreamTestClient;
use serde_json::Value;

use crate::common::cli_host::LocalForestCliFixture;

/// Plants the local forest `grove`, and connects to it.
fn plant(spec: &str) -> (LocalForestCliFixture, BlockingJetStreamTestClient) {
    let cli = LocalForestCliFixture::new();
    cli.apply_expecting("applied", spec, &[]);
    let client = BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222));
    (cli, client)
}

/// Deletes the stream `orders` and all backups, so that the next case can count its own.
fn delete_orders_and_backups(cli: &LocalForestCliFixture, client: &BlockingJetStreamTestClient) {
    client.request("STREAM.DELETE.orders", &Value::Null);
    for backup in listed_backups(cli) {
        cli.run_ok(&["backup", "delete", "grove", backup["id"].as_str().unwrap()]);
    }
}

/// Returns the backups of the forest `grove` on the share, newest first.
fn listed_backups(cli: &LocalForestCliFixture) -> Vec<Value> {
    cli.run_ok(&["backup", "list", "grove"])["backups"].as_array().unwrap().clone()
}

/// Returns the directory of those backups, which need not exist yet.
fn repository_path(cli: &LocalForestCliFixture) -> PathBuf {
    cli.run_ok(&["backup", "list", "grove"])["path"].as_str().unwrap().into()
}

/// Returns the directory of the local forests' registry.
fn share_path(cli: &LocalForestCliFixture) -> PathBuf {
    repository_path(cli).ancestors().nth(2).unwrap().to_owned()
}

/// Replaces a file of a backup, and returns its new digest.
fn replace_file(path: &Path, content: &[u8]) -> FileDigest {
    std::fs::write(path, content).unwrap();
    FileDigest { bytes: content.len() as u64, sha256: Sha256::digest(content) }
}
