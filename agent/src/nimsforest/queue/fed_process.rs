//! The NimsForest process that is being fed, and the way in which the end of its work is found.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_host::supervisor::ChildLogFilter;
use forest_jetstream::client::NatsClient;
use tokio::sync::watch;

use super::turns::Turns;
use crate::context::NodeContext;
use crate::nimsforest::internals::wiring::Wiring;
use crate::nimsforest::internals::{ConnectionLost, Sampler};
use crate::node::nimsforest::queue::EventQueueHandle;

/// Time for which the assumptions about NimsForest's internals may fail before events are fed without them.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which they are checked again after that. The cause may have been an overloaded machine.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The way in which the end of an event's work is found.
#[derive(Clone)]
pub(super) enum Completion {
    /// That is not known yet.
    Unknown,
    Observed(Arc<Sampler>),
    /// This build of NimsForest cannot be observed, so the work counts as ended once its log shows all outcomes.
    Logged,
}

/// The state that the feeders of all trees share.
pub(super) struct FedProcess<'a> {
    pub(super) pid: u32,
    pub(super) context: &'a NodeContext,
    /// A connection to NimsForest's own server.
    pub(super) nats: NatsClient,
    pub(super) queue: EventQueueHandle,
    pub(super) completion: watch::Sender<Completion>,
    pub(super) wiring: Wiring,
    pub(super) turns: Turns,
    /// Number of copies that are working on a leaf.
    pub(super) open_calls: AtomicUsize,
    pub(super) log_filter: ChildLogFilter,
    /// Whether the store has room for finished events.
    pub(super) has_room_for_history: AtomicBool,
}

impl FedProcess<'_> {
    pub(super) fn keeps_history(&self) -> bool {
        self.has_room_for_history.load(Ordering::Relaxed)
    }

    /// Returns how the end of NimsForest's work is found, once that is known.
    pub(super) async fn wait_for_completion(&self) -> anyhow::Result<Completion> {
        Ok(self.completion.subscribe().wait_for(|it| !matches!(it, Completion::Unknown)).await?.clone())
    }

    /// Has the assumptions about NimsForest checked again if `err` says that its connection is a new one.
    pub(super) fn check_connection(&self, err: &anyhow::Error) {
        if err.is::<ConnectionLost>() {
            self.completion.send_replace(Completion::Unknown);
        }
    }

    /// Sets [`Self::completion`] whenever it is unknown, and keeps trying to observe a NimsForest that could not be.
    pub(super) async fn check_assumptions(&self) -> ! {
        let connect = || Sampler::connect(&self.nats, self.context.settings.listen.monitor);
        loop {
            let mut result = Poller::new(FIRST_CHECK_TIMEOUT, CHECK_INTERVAL).until(connect).await;
            let sampler = loop {
                match result {
                    Ok(sampler) => break sampler,
                    Err(err) => {
                        self.queue.set_risk(Some(format!("the agent cannot follow its work: {err:#}")));
                    }
                }
                self.completion.send_replace(Completion::Logged);
                Poller::without_timeout(RECHECK_INTERVAL).pause().await;
                result = connect().await;
            };

            self.queue.set_risk(None);
            self.completion.send_replace(Completion::Observed(Arc::new(sampler)));
            // The wait cannot fail, because `self` keeps the channel open.
            let _ =
                self.completion.subscribe().wait_for(|it| matches!(it, Completion::Unknown)).await.map(drop);
        }
    }
}
