//! The daemon's services: the tasks that run beside the reconciler. A task that the node does not need simply returns.

use std::path::Path;
use std::sync::Arc;

use forest_basics::reason::Reason;
use forest_jetstream::leadership::LeaderMover;
use futures::FutureExt;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::acme::AcmeService;
use crate::application_ports::{ApplicationPorts, balancer_check};
use crate::commands::{AgentCliCommandError, CommandResult};
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::data::replica_restore::ReplicaCountRestorer;
use crate::data::schedule::Scheduler;
use crate::data::stream_inventory::{StreamInventoryGatherer, run_stream_monitor};
use crate::data::wish_executor::JetStreamWishExecutor;
use crate::health;
use crate::health::fanout::NatsHealthReportExchange;
use crate::health::notifier::Notifier;
use crate::listener::TlsAcceptorCache;
use crate::logging::tasks;
use crate::membership::client_gate::run_client_gate;
use crate::membership::first_joins::expedite_first_joins;
use crate::membership::gate::NodeGate;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::nimsforest::failover::controller;
use crate::nimsforest::failover::fence::LeaseFence;
use crate::nimsforest::failover::lease::keeper::LeaderLeaseKeeper;
use crate::nimsforest::failover::shutdown::ShutdownHandover;
use crate::nimsforest::process::store_sync::run_store_sync;
use crate::nimsforest::proxy::NimsforestClientTcpProxy;
use crate::nimsforest::queue::{self, exits, holding, logged_failures};
use crate::nimsforest::webhooks::WebhookService;
use crate::node::nimsforest::role::NimsforestFailoverStatus;
use crate::node::{
    BackgroundStatus, BinaryDigests, DesiredRunSender, ObservedNodeState, PendingGate, ProberReport,
};
use crate::placement::planner::PlacementPlanner;
use crate::reconciler::probe::binaries::publish_digests;
use crate::reconciler::{ChildSupervisors, ReconcilerOutputs, event_log, probe};
use crate::servers::engine::EngineProperties;
use crate::share::{BuiltInShare, fetch_documents_from_peers};

/// The parts of the node's state that services publish themselves.
#[derive(Default)]
pub(super) struct ServiceStatusSenders {
    pub(super) background: watch::Sender<BackgroundStatus>,
    pub(super) digests: watch::Sender<BinaryDigests>,
    pub(super) failover: watch::Sender<NimsforestFailoverStatus>,
    pub(super) gate: watch::Sender<PendingGate>,
}

/// The running services, and the inputs that they share.
pub(super) struct Services {
    context: NodeContext,
    streams: StreamInventoryGatherer,
    events: mpsc::UnboundedSender<String>,
    /// The tasks that can be aborted at any point.
    tasks: JoinSet<()>,
    /// The tasks that finish their work and return once `stop` is cancelled.
    graceful_tasks: JoinSet<()>,
    stop: CancellationToken,
}

impl Services {
    /// Starts the placement planner, for services that read the reconciler's `outputs`. Also returns their messages for the event log.
    pub(super) fn new(
        settings: &Arc<AgentSettings>,
        outputs: &ReconcilerOutputs,
    ) -> (Self, mpsc::UnboundedReceiver<String>) {
        let (events, event_rx) = mpsc::unbounded_channel();
        let (placement, planner_loop) = PlacementPlanner::new(events.clone());
        let context = NodeContext {
            settings: Arc::clone(settings),
            observed: outputs.observed.subscribe(),
            status_updates: outputs.status_updates.subscribe(),
            placement,
        };
        let mut services = Self {
            streams: StreamInventoryGatherer::new(context.clone()),
            context,
            events,
            tasks: JoinSet::new(),
            graceful_tasks: JoinSet::new(),
            stop: CancellationToken::new(),
        };

        let executor = JetStreamWishExecutor {
            context: services.context.clone(),
            gatherer: services.streams.clone(),
            leaders: LeaderMover::default(),
            events: services.events.clone(),
        };
        services.spawn("placement", planner_loop.run(executor));
        (services, event_rx)
    }

    /// Runs `task` until it returns or the services stop. Its log entries and panics show its `name`.
    pub(super) fn spawn<T: 'static>(
        &mut self,
        name: &'static str,
        task: impl Future<Output = T> + Send + 'static,
    ) {
        self.tasks.spawn(tasks::named(name, task.map(drop)));
    }

    /// Runs a `task` that returns by itself once `stop` is cancelled.
    fn spawn_graceful(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.graceful_tasks.spawn(tasks::named(name, task));
    }

    /// Starts to persist the node's events.
    pub(super) fn start_event_log(&mut self) {
        let state_dir = self.context.settings.state_dir.clone();
        let writer =
            event_log::run_event_writer(state_dir, self.context.status_updates.clone(), self.stop.clone());
        self.spawn_graceful("event-log", writer);
    }

    /// Starts the webhook service, and the client proxy unless the engine listens on `listen.client` itself.
    pub(super) fn start_proxies(
        &mut self,
        ports: &ApplicationPorts,
    ) -> CommandResult<Option<NimsforestClientTcpProxy>> {
        self.spawn("unclaimed-ports", ports.clone().close_unclaimed());

        let webhooks = WebhookService {
            ports: ports.clone(),
            settings: Arc::clone(&self.context.settings),
            observed: self.context.observed.clone(),
            status_updates: self.context.status_updates.clone(),
        };
        self.spawn("webhooks", webhooks.run());

        if EngineProperties::of(&self.context.settings).has_fixed_client_port {
            return Ok(None);
        }
        let address = self.context.settings.listen.client;
        let result =
            NimsforestClientTcpProxy::start(address, self.context.status_updates.clone(), self.stop.clone());
        result.map(Some).map_err(|err| AgentCliCommandError::new(Reason::NoThread, err))
    }

    /// Starts to probe the binaries, the streams, the servers and the peers. Returns the reports for the reconciler.
    pub(super) fn start_probes(
        &mut self,
        outputs: &ReconcilerOutputs,
        children: &ChildSupervisors,
        proxy: Option<&NimsforestClientTcpProxy>,
        digests: watch::Sender<BinaryDigests>,
    ) -> mpsc::Receiver<ProberReport> {
        self.spawn(
            "binary-digests",
            publish_digests(Arc::clone(&self.context.settings), self.context.observed.clone(), digests),
        );

        let (stream_health_tx, stream_health) = watch::channel(None);
        self.spawn(
            "stream-monitor",
            run_stream_monitor(self.streams.clone(), stream_health_tx, self.events.clone()),
        );

        let (report_tx, reports) = mpsc::channel(4);
        self.spawn(
            "prober",
            probe::run(
                Arc::clone(&self.context.settings),
                outputs.engine_pid.subscribe(),
                (children.engine.status(), children.ingress.status()),
                self.context.observed.clone(),
                report_tx,
                proxy.map(NimsforestClientTcpProxy::listen_error),
                (self.streams.clone(), stream_health),
            ),
        );
        reports
    }

    /// Serves this node's health over NATS and HTTP. Returns the source of the other nodes' reports.
    pub(super) fn start_health_endpoints(
        &mut self,
        ports: &ApplicationPorts,
    ) -> Arc<NatsHealthReportExchange> {
        let exchange = NatsHealthReportExchange::new(self.context.clone());
        self.spawn("health-exchange", exchange.clone().serve_requests());
        let exchange = Arc::new(exchange);

        let router =
            health::router(self.context.clone(), exchange.clone(), self.streams.clone(), ports.evictions())
                .merge(balancer_check::router(self.context.clone(), ports.clone()));
        let tls = health_port_tls(&self.context.settings, self.context.observed.clone());
        self.spawn(
            "health-port",
            health::serve(self.context.settings.listen.health, router, tls, ports.evictions()),
        );
        exchange
    }

    /// Starts the scheduled backups and verifications, and the notifications. `config` is the path of agent.yaml.
    pub(super) fn start_scheduler_and_notifier(
        &mut self,
        config: &Path,
        forest_health: &Arc<NatsHealthReportExchange>,
        status: watch::Sender<BackgroundStatus>,
    ) {
        let scheduler = Scheduler {
            settings: Arc::clone(&self.context.settings),
            config: config.to_owned(),
            observed: self.context.observed.clone(),
            status_updates: self.context.status_updates.clone(),
            forest_health: forest_health.clone(),
            streams: self.streams.clone(),
            status: status.clone(),
            events: self.events.clone(),
            stop: self.stop.clone(),
        };
        self.spawn_graceful("scheduler", scheduler.run());

        let notifier = Notifier { context: self.context.clone(), status };
        self.spawn("notifier", notifier.run());
    }

    /// Starts to keep the automatic certificate current. The stored one is available when this returns.
    pub(super) fn start_acme(
        &mut self,
        ports: &ApplicationPorts,
        reconcile_requests: &Arc<Notify>,
        status: watch::Sender<BackgroundStatus>,
    ) {
        let service = AcmeService {
            settings: Arc::clone(&self.context.settings),
            observed: self.context.observed.clone(),
            ports: ports.clone(),
            status,
            reconcile_requests: Arc::clone(reconcile_requests),
        };
        service.restore_certificate();
        self.spawn("acme", service.run());
    }

    /// Starts the tasks that help servers to join and to restart, and that restore replica counts afterwards.
    pub(super) fn start_membership(
        &mut self,
        forest_health: &Arc<NatsHealthReportExchange>,
        reconcile_requests: &Arc<Notify>,
        pending_gate: watch::Sender<PendingGate>,
    ) -> PlannedRestartCoordinator {
        self.spawn(
            "client-gate",
            run_client_gate(Arc::clone(&self.context.settings), self.context.observed.clone()),
        );
        self.spawn(
            "first-joins",
            expedite_first_joins(Arc::clone(&self.context.settings), self.context.observed.clone()),
        );
        self.spawn(
            "peer-documents",
            fetch_documents_from_peers(self.context.clone(), Arc::clone(reconcile_requests)),
        );

        let restorer = ReplicaCountRestorer { context: self.context.clone(), gatherer: self.streams.clone() };
        self.spawn("replica-restore", restorer.run());

        let gate =
            NodeGate::load(self.context.clone(), self.streams.clone(), forest_health.clone(), pending_gate);
        self.spawn("node-gate", gate.clone().run());
        PlannedRestartCoordinator { context: self.context.clone(), streams: self.streams.clone(), gate }
    }

    /// Starts the sync of NimsForest's store, and its failover, which also has it fed. Returns the fence,
    /// which outlasts [`Self::stop`], or `None` if the engine has no failover.
    pub(super) fn start_nimsforest(
        &mut self,
        children: &ChildSupervisors,
        supervisor_tx: &DesiredRunSender,
        handover: &ShutdownHandover,
        restarts: &PlannedRestartCoordinator,
        status: watch::Sender<NimsforestFailoverStatus>,
    ) -> Option<LeaseFence> {
        self.spawn(
            "store-sync",
            run_store_sync(Arc::clone(&self.context.settings), self.context.observed.clone()),
        );

        if !EngineProperties::of(&self.context.settings).has_standby_server {
            return None;
        }

        self.spawn("nimsforest-exits", exits::follow_exits(self.context.clone(), children.engine.status()));
        self.spawn(
            "nimsforest-failures",
            logged_failures::follow_logged_failures(self.context.clone(), children.engine.status()),
        );
        self.spawn("holding-stream", holding::drain(self.context.clone()));
        self.spawn("river-check", queue::await_stream(self.context.clone()));

        let keeper = Arc::new(LeaderLeaseKeeper::load(&self.context.settings));
        let fence =
            LeaseFence::start(keeper.subscribe(), self.context.observed.clone(), supervisor_tx.clone());
        self.spawn(
            "failover",
            controller::run_failover_controller(
                keeper,
                supervisor_tx.clone(),
                status,
                handover.clone(),
                restarts.clone(),
                self.events.clone(),
            ),
        );
        Some(fence)
    }

    /// Stops the services, and waits for those that have work to finish.
    pub(super) async fn stop(mut self) {
        self.tasks.abort_all();
        self.stop.cancel();
        while self.graceful_tasks.join_next().await.is_some() {}
    }
}

/// Returns the TLS settings of the health port, which follow the node's key in the observed state.
fn health_port_tls(
    settings: &Arc<AgentSettings>,
    observed: watch::Receiver<ObservedNodeState>,
) -> TlsAcceptorCache {
    TlsAcceptorCache::new(settings.node.clone(), move || {
        Some(observed.borrow().share.document.as_ref()?.key.clone())
    })
    .with_member_handler(BuiltInShare::new(Arc::clone(settings)).connection_handler())
}
