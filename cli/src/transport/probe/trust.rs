//! The keys by which morpheus identifies the agents of a forest, and the key with which it identifies itself to them.
//!
//! They are read when the first request needs them. If they cannot be read, that request fails: nothing that a node
//! writes, and no failure, makes morpheus accept a response without TLS.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_core::keys::OperatorKey;
use forest_core::signed_document::{ForestDocument, ViewTokenAudience};
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::error::CliError;
use crate::share::registry_client::RegistryClient;

/// Minimum time between two reads, which limits the load on the share while a node keeps failing its handshakes.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The means by which morpheus and the agents of one forest authenticate each other.
#[derive(Debug)]
pub(super) struct ForestTrust {
    /// The document that lists the agents' keys.
    pub(super) document: ForestDocument,
    operator_key: Option<OperatorKey>,
}

impl ForestTrust {
    /// Reads the signed document of `forest`, and this machine's operator key if it has one. Blocks.
    pub(super) fn read(registry_client: &RegistryClient, forest: &ForestId) -> Result<Self, CliError> {
        let document = registry_client.documents().read_signed(forest)?;
        // The author of an open document chose its instance, and must not get a token that a closed forest accepts.
        let operator_key = match &document.open_key {
            Some(key) => Some(key.clone()),
            None => registry_client.keyring.own_key()?,
        };
        Ok(Self { document, operator_key })
    }

    /// Returns a new view token for `node`, or `None` without an operator key.
    pub(super) fn view_token(&self, node: &NodeId) -> Option<Secret> {
        let ForestDocument { forest, instance, .. } = &self.document;
        ViewTokenAudience { forest, instance, node }.issue(self.operator_key.as_ref()?, Timestamp::now())
    }
}

type TrustReadResult = Result<Arc<ForestTrust>, CliError>;

/// A lazily read [`ForestTrust`]. Its clones share one copy.
#[derive(Clone, Default)]
pub(super) struct ForestTrustCache(Arc<Mutex<Option<ForestTrustSource>>>);

#[derive(Clone)]
struct ForestTrustSource {
    read: Arc<dyn Fn() -> Result<ForestTrust, CliError> + Send + Sync>,
    last_read: Arc<tokio::sync::Mutex<Option<(Instant, TrustReadResult)>>>,
}

impl ForestTrustCache {
    /// Discards the copy, and takes the keys from the blocking function `read` from now on.
    pub(super) fn set_source(
        &self,
        read: impl Fn() -> Result<ForestTrust, CliError> + Send + Sync + 'static,
    ) {
        let source = ForestTrustSource { read: Arc::new(read), last_read: Arc::default() };
        *self.0.lock() = Some(source);
    }

    /// Returns the keys. A failed read is repeated after [`MIN_RELOAD_INTERVAL`].
    pub(super) async fn get(&self) -> TrustReadResult {
        self.get_not_older_than(Duration::MAX).await
    }

    /// Reads the keys again, because a node may have been admitted.
    pub(super) async fn reload(&self) -> TrustReadResult {
        self.get_not_older_than(MIN_RELOAD_INTERVAL).await
    }

    async fn get_not_older_than(&self, max_age: Duration) -> TrustReadResult {
        let unknown = |cause: String| CliError::new(Reason::SecretsMissing, cause);
        let source = self.0.lock().clone();
        let ForestTrustSource { read, last_read } =
            source.ok_or_else(|| unknown("no forest was selected".to_owned()))?;

        let mut last_read = last_read.lock().await;
        if let Some((read_at, result)) = last_read.as_ref() {
            let lifetime = if result.is_ok() { max_age } else { MIN_RELOAD_INTERVAL };
            if read_at.elapsed() < lifetime {
                return result.clone();
            }
        }

        // Blocking this thread would make the requests in progress time out.
        let result = tokio::task::spawn_blocking(move || read()).await;
        let result = result.unwrap_or_else(|err| Err(unknown(err.to_string()))).map(Arc::new);
        *last_read = Some((Instant::now(), result.clone()));
        result
    }
}

impl fmt::Debug for ForestTrustCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ForestTrustCache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn failed_read_of_the_keys_is_repeated_after_the_reload_interval() {
        let cache = ForestTrustCache::default();
        let reads = AtomicU32::new(1);
        cache.set_source(move || {
            Err(CliError::new(
                Reason::SecretsMissing,
                format!("read {}", reads.fetch_add(1, Ordering::Relaxed)),
            ))
        });
        assert_eq!(cache.get().await.unwrap_err().message, "read 1");

        let source = cache.0.lock().clone().unwrap();
        source.last_read.lock().await.as_mut().unwrap().0 -= MIN_RELOAD_INTERVAL;

        assert_eq!(cache.get().await.unwrap_err().message, "read 2");
    }
}
