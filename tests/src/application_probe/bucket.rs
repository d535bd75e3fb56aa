//! An application that writes to a KV bucket and watches it.

use anyhow::{Context as _, ensure};
use async_nats::jetstream::{Context, kv};
use futures::StreamExt as _;

use super::{STEP_TIMEOUT, unique_token};
use crate::client::retry;

const BUCKET: &str = "probe";

/// The keys whose writes were acknowledged. Each has itself as its value.
#[derive(Debug, Clone)]
pub(super) struct BucketRecord {
    keys: Vec<String>,
}

impl BucketRecord {
    pub(super) async fn create(js: &Context, num_replicas: usize) -> Self {
        let config = kv::Config { bucket: BUCKET.to_owned(), num_replicas, ..<_>::default() };
        retry("create the probe's bucket", || js.create_key_value(config.clone())).await;
        Self { keys: Vec::new() }
    }

    pub(super) async fn check(&mut self, js: &Context) -> anyhow::Result<()> {
        let bucket = js.get_key_value(BUCKET).await?;
        for key in &self.keys {
            let value = bucket.get(key).await?;
            ensure!(value.as_deref() == Some(key.as_bytes()), "the key {key} has the value {value:?}");
        }
        let key = unique_token();
        let mut watch = bucket.watch(&key).await?;
        let revision = bucket.put(&key, key.clone().into()).await?;
        self.keys.push(key);
        let update = tokio::time::timeout(STEP_TIMEOUT, watch.next()).await.ok().flatten();
        let update = update.context("the watch did not deliver a new key")??;
        ensure!(
            update.revision == revision,
            "the watch delivered revision {} for {revision}",
            update.revision
        );
        Ok(())
    }
}
