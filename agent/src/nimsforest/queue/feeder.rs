//! Feeds one NimsForest process: finds its trees, and runs a [`TreeFeeder`] for each.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::BUILT_IN_SUBJECTS;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::Value;
use tokio::sync::{RwLock, watch};

use super::conversion;
use super::tree::TreeFeeder;
use super::upkeep::QueueUpkeep;
use crate::context::NodeContext;
use crate::nimsforest::forest_yaml::ForestYaml;
use crate::nimsforest::installed_config;
use crate::nimsforest::internals::Sampler;
use crate::nimsforest::internals::wiring::Wiring;
use crate::nimsforest::streams::{self, RIVER};
use crate::node::nimsforest::queue::EventQueueHandle;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks for new trees, which NimsForest's management API can add, and between rounds of upkeep.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which the assumptions about NimsForest's internals may fail before events are fed without them.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which they are checked again after that. The cause may have been an overloaded machine.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The way in which the end of an event's work is found.
#[derive(Clone)]
pub(super) enum Completion {
    /// That is not known yet.
    Unknown,
    Observed(Arc<Sampler>),
    /// This build of NimsForest cannot be observed, so an event counts as finished once its tree has it.
    Acknowledged,
}

/// The state that the feeders of all trees share.
pub(super) struct FedProcess<'a> {
    pub(super) pid: u32,
    pub(super) context: &'a NodeContext,
    /// A connection to NimsForest's own server.
    pub(super) nats: NatsClient,
    pub(super) queue: EventQueueHandle,
    pub(super) completion: watch::Sender<Completion>,
    /// Shared by the open batches, and taken exclusively by an event that must be fed alone.
    pub(super) company: RwLock<()>,
}

/// Feeds the operational NimsForest process `pid`, whose client port is `address`.
pub(in crate::nimsforest) async fn feed(pid: u32, address: SocketAddr, context: &NodeContext) -> ! {
    let queue = context.observed.borrow().nimsforest.queue.clone();
    queue.begin_run(pid);

    let poller = Poller::without_timeout(RETRY_INTERVAL);
    let nats = loop {
        if let Ok(nats) = NatsClient::connect(address, QUICK_REQUEST_TIMEOUT).await {
            break nats;
        }
        poller.pause().await;
    };
    Box::pin(conversion::await_queue(&nats, context)).await;

    let completion = watch::Sender::new(Completion::Unknown);
    let process = FedProcess { pid, context, nats, queue, completion, company: RwLock::default() };
    tokio::select! {
        never = process.check_assumptions() => never,
        never = process.feed_trees() => never,
    }
}

impl FedProcess<'_> {
    /// Sets [`Self::completion`] whenever it is unknown, and keeps trying to observe a NimsForest that could not be.
    async fn check_assumptions(&self) -> ! {
        let connect = || Sampler::connect(&self.nats, self.context.settings.listen.monitor);
        loop {
            let mut result = Poller::new(FIRST_CHECK_TIMEOUT, RETRY_INTERVAL).until(connect).await;
            let sampler = loop {
                match result {
                    Ok(sampler) => break sampler,
                    Err(err) => {
                        self.queue.set_risk(Some(format!("the agent cannot follow its work: {err:#}")));
                    }
                }
                self.completion.send_replace(Completion::Acknowledged);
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

    async fn feed_trees(&self) -> ! {
        let share = self.context.observed.borrow().share.clone();
        let text = installed_config::read(Arc::clone(&self.context.settings), share).await;
        let config = text.as_deref().and_then(ForestYaml::parse);
        let wiring = Wiring::new(config.as_ref().unwrap_or(&ForestYaml::default()));
        let mut upkeep = QueueUpkeep::new(&self.nats, &self.queue, config.as_ref());

        let mut known_observers = BTreeSet::new();
        let mut trees = FuturesUnordered::new();
        loop {
            let find =
                Poller::without_timeout(RETRY_INTERVAL).until(|| self.find_new_trees(&known_observers));
            let found = tokio::select! {
                found = find => found.unwrap_or_default(),
                Some(_) = trees.next() => unreachable!("a tree's feeder never returns"),
            };

            // After a partial start, the trees of forest.yaml stay subscribed, but discard what they get.
            let is_partial = self.context.observed.borrow().nimsforest.runs.is_partial_start();
            for Observer { name, filter, inbox } in found {
                known_observers.insert(name);
                upkeep.keep(&filter);
                if !is_partial || BUILT_IN_SUBJECTS.contains(&filter.as_str()) {
                    trees.push(TreeFeeder::new(self, wiring.reach(&filter), filter, inbox).run());
                }
            }

            let keep_up = async {
                upkeep.run().await;
                Poller::without_timeout(UPKEEP_INTERVAL).pause().await;
            };
            tokio::select! {
                () = keep_up => {}
                Some(_) = trees.next() => unreachable!("a tree's feeder never returns"),
            }
        }
    }

    /// Returns the observers that are not among the `known` ones.
    async fn find_new_trees(&self, known: &BTreeSet<String>) -> NatsResult<Vec<Observer>> {
        let mut found = Vec::new();
        for name in hedge_request(|| streams::fetch_observer_names(&self.nats)).await? {
            if known.contains(&name) {
                continue;
            }
            let config = hedge_request(|| self.nats.consumer_info(RIVER, &name)).await?.config;
            let inbox = config.other.get("deliver_subject").and_then(Value::as_str).map(str::to_owned);
            found.extend(config.filter_subject.zip(inbox).map(|(filter, inbox)| Observer {
                name,
                filter,
                inbox,
            }));
        }
        Ok(found)
    }
}

/// The consumer of one tree.
struct Observer {
    name: String,
    /// The subjects that the tree watches.
    filter: String,
    /// The subject on which it takes events.
    inbox: String,
}
