//! Fills streams for backup tests, and finds the files of a backup.

use std::path::{Path, PathBuf};

use forest_core::backup::{BackupManifest, READ_BACK_TURNS, SnapshotFileKind};
use forest_tests::client::{
    BlockingJetStreamTestClient, create_stream_with_retry, get_stream_with_retry, publish_with_retry,
};
use forest_tests::error::error_text;
use serde_json::Value;

use super::streams::replicated_stream_config;

/// Creates the stream if needed, and adds `count` messages of 500 kB that do not compress.
pub(crate) fn add_large_messages(
    client: &BlockingJetStreamTestClient,
    stream: &str,
    replicas: usize,
    count: usize,
) {
    client.run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config(stream, replicas)).await;
        for _ in 0..count {
            let mut payload = vec![0_u8; 500_000];
            rand::fill(&mut payload[..]);
            js.publish(format!("{stream}.large"), payload.into()).await.unwrap().await.unwrap();
        }
    });
}

/// Creates the stream if needed, and adds one message.
pub(crate) fn add_message(client: &BlockingJetStreamTestClient, stream: &str, replicas: usize, text: &str) {
    client.run(async |js| {
        create_stream_with_retry(&js, replicated_stream_config(stream, replicas)).await;
        publish_with_retry(&js, &format!("{stream}.new"), text).await;
    });
}

pub(crate) fn stored_message_count(client: &BlockingJetStreamTestClient, stream: &str) -> u64 {
    client.run(async |js| get_stream_with_retry(&js, stream).await.cached_info().state.messages)
}

/// Returns the repository and the manifest of a local backup, given the output of `backup create`.
pub(crate) fn read_manifest(created: &Value) -> (&Path, BackupManifest) {
    let path = Path::new(created["path"].as_str().unwrap());
    (path.parent().unwrap(), serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap())
}

/// Returns the path of a file of the snapshot of `stream`, given the output of `backup create`.
pub(crate) fn snapshot_file(created: &Value, stream: &str, kind: SnapshotFileKind) -> PathBuf {
    let (repository, manifest) = read_manifest(created);
    repository.join(manifest.streams.iter().find(|entry| entry.name == stream).unwrap().path(kind))
}

/// Repeats `backup create` until it has found a damaged file of `stream`, and returns that output.
pub(crate) fn back_up_until_recopied(stream: &str, back_up: impl Fn() -> Value) -> Value {
    let mut outputs = (0..READ_BACK_TURNS).map(|_| back_up());
    outputs
        .find(|created| created["backup"]["recopied"][0] == stream)
        .expect("ten backups did not find the damage")
}

/// Inverts one bit in the middle of a file. A second call repairs it.
pub(crate) fn flip_bit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

/// Asserts that a command has failed for this `reason`, and returns its message with its next step.
#[track_caller]
pub(crate) fn assert_failure((code, output): (Option<i32>, Value), reason: &str) -> String {
    assert!(code != Some(0) && output["error"]["reason"] == reason, "expected {reason}: {code:?} {output:#}");
    error_text(&output["error"])
}
