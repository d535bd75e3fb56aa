//! Feeds one NimsForest process: finds its trees, and runs a [`TreeFeeder`] for each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use forest_basics::wait::Poller;
use forest_core::streams::BUILT_IN_SUBJECTS;
use forest_jetstream::client::NatsClient;
use forest_jetstream::error::NatsResult;
use forest_jetstream::hedge::hedge_request;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use serde_json::Value;
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use super::fed_process::{Completion, FedProcess};
use super::nim_relay::NimRelay;
use super::running_tree::RunningTree;
use super::tree::TreeFeeder;
use super::turns::Turns;
use super::upkeep::QueueUpkeep;
use super::{conversion, history};
use crate::context::NodeContext;
use crate::nimsforest::internals::wiring::Wiring;
use crate::nimsforest::process::forest_yaml::ForestYaml;
use crate::nimsforest::process::installed_config;
use crate::nimsforest::streams::{self, RIVER};
use crate::node::ObservedNodeState;
use crate::timeouts::QUICK_REQUEST_TIMEOUT;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks for new trees, which NimsForest's management API can add, and between rounds of upkeep.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time for which events wait for the stored ledger.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(5);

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

    let ObservedNodeState { share, nimsforest, .. } = context.observed.borrow().clone();
    let text = installed_config::read(Arc::clone(&context.settings), share).await;
    let config = text.as_deref().and_then(ForestYaml::parse);
    // After a partial start, no component of forest.yaml runs.
    let running = config.as_ref().filter(|_| !nimsforest.runs.is_partial_start());
    let wiring = Wiring::new(running.unwrap_or(&ForestYaml::default()));

    let mut relays = BTreeMap::new();
    for nim in running.map_or_default(|config| config.relayed_nims.as_slice()) {
        match NimRelay::start(&nats, nim).await {
            Ok(relay) => relays.extend([(nim.label(), relay)]),
            // Its events then lack an outcome, and are parked.
            Err(err) => tracing::warn!(nim = nim.name, "failed to subscribe for a nim: {err:#}"),
        }
    }

    let process = FedProcess {
        pid,
        context,
        nats,
        queue,
        completion: watch::Sender::new(Completion::Unknown),
        turns: Turns::new(&wiring),
        wiring,
        open_calls: AtomicUsize::new(0),
        log_filter: nimsforest.log_filter,
        has_room_for_history: AtomicBool::new(true),
    };
    let (loaded_tx, loaded) = tokio::sync::oneshot::channel();
    let keep_ledger = async {
        history::load_ledger(&process.nats, &process.queue).await;
        // The trees may have stopped waiting.
        let _ = loaded_tx.send(());
        history::keep_ledger_stored(&process.nats, &process.queue).await
    };
    let feed_trees = async {
        let _ = timeout(LEDGER_TIMEOUT, loaded).await;
        process.feed_trees(&relays, config.as_ref()).await
    };
    let mut foreign_leaves: FuturesUnordered<_> =
        relays.values().map(|relay| relay.serve_foreign_leaves(&process)).collect();
    tokio::select! {
        Some(never) = foreign_leaves.next() => never,
        never = process.check_assumptions() => never,
        never = keep_ledger => never,
        never = feed_trees => never,
    }
}

impl FedProcess<'_> {
    async fn feed_trees(&self, relays: &BTreeMap<String, NimRelay>, config: Option<&ForestYaml>) -> ! {
        let mut upkeep = QueueUpkeep::new(&self.nats, &self.queue, config);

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
                    let reach = self.wiring.reach(&filter);
                    let tree = RunningTree {
                        process: self,
                        relays,
                        reach,
                        filter: filter.clone(),
                        inbox,
                        notices: Mutex::default(),
                    };
                    trees.push(TreeFeeder::new(tree, filter, self.queue.clone()).run());
                }
            }

            let keep_up = async {
                upkeep.run().await;
                if let Some(has_room) = upkeep.make_room(self.context.settings.listen.monitor).await {
                    self.has_room_for_history.store(has_room, Ordering::Relaxed);
                }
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
