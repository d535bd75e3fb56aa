//! The CA certificates with which morpheus verifies the agents of a forest.
//!
//! They are read when the first request needs them. If they cannot be read, that request fails: nothing that a node
//! writes, and no failure, makes morpheus accept a response without TLS.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use forest_core::cluster_record::ForestCredentials;
use forest_core::reason::Reason;

use crate::error::CliError;

/// Minimum time between two reads, which limits the load on the share while a node keeps failing its handshakes.
const MIN_RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The trusted CA certificates as PEM, or the reason that they are unknown.
type CaReadResult = Result<Arc<str>, CliError>;

/// A lazily read copy of a forest's CA certificates. Its clones share the copy.
#[derive(Clone, Default)]
pub(super) struct ForestCaCache(Arc<Mutex<Option<ForestCaSource>>>);

#[derive(Clone)]
struct ForestCaSource {
    read: Arc<dyn Fn() -> Result<ForestCredentials, CliError> + Send + Sync>,
    last_read: Arc<tokio::sync::Mutex<Option<(Instant, CaReadResult)>>>,
}

impl ForestCaCache {
    /// Discards the copy, and takes the certificates from the blocking function `read` from now on.
    pub(super) fn set_source(
        &self,
        read: impl Fn() -> Result<ForestCredentials, CliError> + Send + Sync + 'static,
    ) {
        let source = ForestCaSource { read: Arc::new(read), last_read: Arc::default() };
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(source);
    }

    /// Returns the certificates. A failed read is repeated after [`MIN_RELOAD_INTERVAL`].
    pub(super) async fn get(&self) -> CaReadResult {
        self.get_not_older_than(Duration::MAX).await
    }

    /// Reads the certificates again, because the CA may have been rotated.
    pub(super) async fn reload(&self) -> CaReadResult {
        self.get_not_older_than(MIN_RELOAD_INTERVAL).await
    }

    async fn get_not_older_than(&self, max_age: Duration) -> CaReadResult {
        let unknown = |cause: String| CliError::new(Reason::SecretsMissing, cause);
        let source = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let ForestCaSource { read, last_read } =
            source.ok_or_else(|| unknown("no forest was selected".to_owned()))?;
        let mut last_read = last_read.lock().await;
        if let Some((read_at, result)) = last_read.as_ref()
            && read_at.elapsed() < if result.is_ok() { max_age } else { MIN_RELOAD_INTERVAL }
        {
            return result.clone();
        }
        // Blocking this thread would make the requests in progress time out.
        let result = tokio::task::spawn_blocking(move || read()).await;
        let result = result.unwrap_or_else(|err| Err(unknown(err.to_string()))).and_then(|credentials| {
            let trusted =
                credentials.trusted_cas().ok_or_else(|| unknown("the forest has none".to_owned()))?;
            Ok(Arc::<str>::from(trusted.certificates()))
        });
        *last_read = Some((Instant::now(), result.clone()));
        result
    }
}

impl fmt::Debug for ForestCaCache {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ForestCaCache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn failed_read_of_the_ca_is_repeated_after_the_reload_interval() {
        let cache = ForestCaCache::default();
        let reads = AtomicU32::new(1);
        cache.set_source(move || {
            Err(CliError::new(
                Reason::SecretsMissing,
                format!("read {}", reads.fetch_add(1, Ordering::Relaxed)),
            ))
        });
        assert_eq!(cache.get().await.unwrap_err().message, "read 1");

        let source = cache.0.lock().unwrap().clone().unwrap();
        source.last_read.lock().await.as_mut().unwrap().0 -= MIN_RELOAD_INTERVAL;

        assert_eq!(cache.get().await.unwrap_err().message, "read 2");
    }
}
