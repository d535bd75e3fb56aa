//! Turns stop and reload signals into the decision to exit. A reload must pass a check first, and a stop request always
//! takes priority over it.

use std::sync::Arc;

use forest_host::signals::StopOrReloadSignal;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;

/// Checks whether an agent reload (re-exec) may proceed. The error gives the reason for a refusal.
pub type ReloadCheck = dyn Fn() -> BoxFuture<'static, anyhow::Result<()>> + Send + Sync;

/// The requests to stop or reload the agent.
pub struct ShutdownRequests {
    signals: mpsc::UnboundedReceiver<StopOrReloadSignal>,
    reload_check: Arc<ReloadCheck>,
    /// The checks run in the background, because the new binary may be slow.
    running_checks: FuturesUnordered<BoxFuture<'static, anyhow::Result<()>>>,
    /// Work that must finish before the agent stops. The reconciler keeps running in the meantime.
    stop_preparation: BoxFuture<'static, ()>,
    /// Work that must finish before the agent reloads.
    reload_preparation: BoxFuture<'static, ()>,
    /// The request whose preparation has started.
    accepted: Option<StopOrReloadSignal>,
}

impl ShutdownRequests {
    /// Takes requests from `signals`. `reload_check` must pass before the agent reloads by re-executing itself.
    pub fn new(signals: mpsc::UnboundedReceiver<StopOrReloadSignal>, reload_check: Arc<ReloadCheck>) -> Self {
        Self {
            signals,
            reload_check,
            running_checks: FuturesUnordered::new(),
            stop_preparation: std::future::ready(()).boxed(),
            reload_preparation: std::future::ready(()).boxed(),
            accepted: None,
        }
    }

    /// Delays a stop until `preparation` has finished. It starts when the stop is requested.
    pub fn with_stop_preparation(self, preparation: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stop_preparation: preparation.boxed(), ..self }
    }

    /// Delays a reload until `preparation` has finished. It starts when the reload has passed its check.
    pub fn with_reload_preparation(self, preparation: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { reload_preparation: preparation.boxed(), ..self }
    }

    /// Waits until the agent must exit. Cancel safe.
    ///
    /// # Errors
    /// Fails with the reason if a reload was refused. The agent then keeps running.
    pub(super) async fn next(&mut self) -> anyhow::Result<StopOrReloadSignal> {
        let request = match self.accepted {
            Some(request) => request,
            None => self.next_request().await?,
        };
        self.accepted = Some(request);

        match request {
            StopOrReloadSignal::Stop => (&mut self.stop_preparation).await,
            StopOrReloadSignal::Reload => (&mut self.reload_preparation).await,
        }
        Ok(request)
    }

    async fn next_request(&mut self) -> anyhow::Result<StopOrReloadSignal> {
        loop {
            tokio::select! {
                signal = self.signals.recv() => match signal {
                    Some(StopOrReloadSignal::Reload) => self.running_checks.push((self.reload_check)()),
                    Some(StopOrReloadSignal::Stop) | None => return Ok(StopOrReloadSignal::Stop),
                },
                Some(result) = self.running_checks.next() => {
                    while let Ok(signal) = self.signals.try_recv() {
                        if signal == StopOrReloadSignal::Stop {
                            return Ok(StopOrReloadSignal::Stop);
                        }
                    }
                    return result.map(|()| StopOrReloadSignal::Reload);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[tokio::test]
    async fn reload_proceeds_only_if_its_check_passes_and_no_stop_was_requested() {
        use StopOrReloadSignal::{Reload, Stop};
        for (signals, is_allowed, expected) in [
            (&[Reload][..], true, Some(Reload)),
            (&[Reload], false, None),
            (&[Reload, Stop], true, Some(Stop)),
        ] {
            let (sender, receiver) = mpsc::unbounded_channel();
            for signal in signals {
                sender.send(*signal).unwrap();
            }
            let check = move || {
                async move { is_allowed.then_some(()).context("the new binary does not run") }.boxed()
            };
            let mut requests = ShutdownRequests::new(receiver, Arc::new(check));
            assert_eq!(requests.next().await.ok(), expected, "{signals:?}");
        }
    }
}
