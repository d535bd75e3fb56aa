//! Keeps an evacuated node registered while `forest-agent leave` compares the streams with their state before.
//!
//! The other agents reveal streams only to registered nodes. They remove a node within a second after it has reported
//! that its engine has stopped, which is too little for the comparison.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::time::timeout;

/// Maximum delay. It is longer than a comparison, and keeps a suspended command from blocking the leave.
const MAX_REMOVAL_DELAY: Duration = Duration::from_secs(60);

/// The delay of this node's removal. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct NodeRemovalDelay(Arc<RwLock<()>>);

impl NodeRemovalDelay {
    /// Delays the removal until the returned future is dropped. It never finishes.
    pub async fn hold<T>(&self) -> T {
        let _guard = self.0.read().await;
        std::future::pending().await
    }

    /// Waits until no command delays the removal, or for a minute.
    pub async fn wait(&self) {
        if timeout(MAX_REMOVAL_DELAY, self.0.write()).await.is_err() {
            tracing::warn!("leaving although the command has not finished comparing the streams");
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn removal_waits_until_the_command_lets_go() {
        let delay = NodeRemovalDelay::default();
        let mut command = Box::pin(delay.hold::<()>());
        assert_eq!(command.as_mut().now_or_never(), None);
        assert_eq!(delay.wait().now_or_never(), None);
        drop(command);
        assert_eq!(delay.wait().now_or_never(), Some(()));
    }
}
