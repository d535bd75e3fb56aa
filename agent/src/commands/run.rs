//! `forest-agent run`: the daemon. It takes the instance lock and runs until it is stopped or execs a newer agent.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use forest_core::health::{AgentStep, NimsforestRole};
use forest_core::output::{EventStatus, EventSubject};
use forest_core::reason::Reason;
use forest_core::registry::{SingleInstanceLock, SingleInstanceLockError};
use forest_core::server_config::ConfiguredServer;
use forest_core::wait::Poller;
use futures::FutureExt;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use super::{AgentCliCommandError, CommandResult, ProcessEnv};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::{self, DaemonHandles};
use crate::data::replica_restore::ReplicaCountRestorer;
use crate::data::schedule::Scheduler;
use crate::data::stream_inventory::{StreamHealthReceiver, StreamInventoryGatherer, run_stream_monitor};
use crate::fault::{format_chain, state_dir_fault};
use crate::health::fanout::NatsHealthReportExchange;
use crate::health::notifier::Notifier;
use crate::health::{self, TlsAcceptorCache};
use crate::host::atomic_file::{allow_traversal, create_trusted_dir};
use crate::host::signals::{BlockedSignals, SignalListener, StopOrReloadSignal, exec_replace};
use crate::host::state_file::{StateFileKind, format};
use crate::logging;
use crate::membership::first_joins::expedite_first_joins;
use crate::membership::gate::NodeGate;
use crate::membership::planned_restart::PlannedRestartCoordinator;
use crate::membership::{client_gate, store_identity};
use crate::nimsforest::controller;
use crate::nimsforest::holding::relay;
use crate::nimsforest::output_leaders;
use crate::nimsforest::proxy::{NimsforestClientTcpProxy, ProxyPortReleaseHandle};
use crate::nimsforest::shutdown::ShutdownHandover;
use crate::nimsforest::store_sync::{run_store_sync, sync_after_shutdown};
use crate::nimsforest::webhooks::NimsforestWebhookRelay;
use crate::node::nimsforest::role::{FailoverStatusReceiver, NimsforestFailoverStatus};
use crate::node::{
    AgentInstanceInfo, BackgroundStatus, BinaryDigests, CheckResults, ClusterStatusSnapshot,
    EngineStatusSnapshot, HealthCheckResult, NodeStatusSnapshot, ObservedNetwork, ObservedNodeState,
    ObservedShare, PendingGate, ReconcileStatsByStep, RegistrySnapshot,
};
use crate::poll_schedule::idle_poll_interval;
use crate::reconciler::probe::binaries::publish_digests;
use crate::reconciler::registry_watcher::{RegistryChangeReceiver, RegistryWatcher};
use crate::reconciler::steps::{self, BuiltInShare, RegistryCache};
use crate::reconciler::{
    ChildSupervisors, Reconciler, ReconcilerInbox, ReconcilerOutputs, ReloadCheck, ShutdownRequests,
    event_log, probe, systemd,
};
use crate::servers::engine::nats_server::supported_version_hook;
use crate::servers::engine::nimsforest::log_patterns;
use crate::servers::engine::store::downgrade_guard;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{EngineProperties, launch_options, staged_config};
use crate::servers::supervisor::{
    ChildLogFilter, PreStartHook, Redactor, SupervisorFactory, SupervisorLimits,
};
use crate::servers::witness;

/// Timeout for a new agent binary to print its version. Ten seconds proved too short on a machine with a slow disk and
/// a busy CPU, where the old agent then kept running permanently.
const VERSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Delay between attempts to execute a file that is still open for writing.
const EXEC_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum size of the pool for local disk I/O, of which about half is normally started. The rest keeps the supervisors
/// working while a stalled disk blocks one thread for each step and monitor that uses it.
const MAX_DISK_THREADS: usize = 20;

/// Maximum wait at shutdown for a registry update in progress, which holds the registry's write lease.
const REGISTRY_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn run(
    settings: &Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
) -> CommandResult {
    // Block signals before any other thread exists and before any slow work.
    let signals = BlockedSignals::block().map_err(|err| AgentCliCommandError::new(Reason::NoSignals, err))?;
    logging::init(&environment.log);
    for dir in [&settings.state_dir, &settings.runtime_dir] {
        create_trusted_dir(dir)?;
        if settings.engine.user.is_some() || settings.ingress.user.is_some() {
            allow_traversal(dir)?;
        }
    }
    witness::allow_store_traversal(settings)?;
    let lock = acquire_instance_lock(&StateFileKind::InstanceLock.path(settings))?;
    // Check again under the lock: another agent may have migrated the state since the first check.
    super::require_readable_state(&settings.state_dir)?;
    if let Err(err) = format::record(&settings.state_dir) {
        // A full disk must not keep the agent from starting.
        tracing::warn!(err = format_chain(&err), "failed to write the state directory's format version");
    }
    loop {
        let runtime = build_runtime().map_err(|err| AgentCliCommandError::new(Reason::NoRuntime, err))?;
        let shutdown_mode = runtime.block_on(serve(Arc::clone(settings), common, environment, &signals));
        // A thread that is blocked on the share must not delay the shutdown.
        runtime.shutdown_background();
        match shutdown_mode? {
            StopOrReloadSignal::Stop => {
                sync_after_shutdown(settings);
                return Ok(ExitCode::SUCCESS);
            }
            // A stop request arrived too late for the reconciler. Loop again to adopt the children and stop them.
            StopOrReloadSignal::Reload if signals.is_stop_requested() => {}
            // The exec returns only on failure. This agent then continues with the same children.
            StopOrReloadSignal::Reload => tracing::error!(
                err = reexec(&lock, environment),
                "failed to re-exec the agent; the current agent keeps running"
            ),
        }
    }
}

/// Builds the daemon's runtime. All tasks share the main thread, so none of them may block. The threads for disk I/O
/// start when they are first needed and never exit, because starting a thread costs more than most of their jobs.
fn build_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .thread_name("disk-io")
        .max_blocking_threads(MAX_DISK_THREADS)
        .thread_keep_alive(Duration::MAX)
        .enable_all()
        .build()
}

fn acquire_instance_lock(path: &Path) -> Result<SingleInstanceLock, AgentCliCommandError> {
    let result = match SingleInstanceLock::from_inherited(path) {
        Ok(Some(lock)) => {
            tracing::info!(
                version = env!("CARGO_PKG_VERSION"),
                "inherited the instance lock from the previous agent"
            );
            return Ok(lock);
        }
        Ok(None) => SingleInstanceLock::acquire(path),
        Err(err) => Err(err),
    };
    result.map_err(|err| {
        if let SingleInstanceLockError::Io { source, .. } = &err {
            return state_dir_fault(format_chain(&err), source).into();
        }
        let error = anyhow!("another agent is already running with this state_dir: {}", format_chain(&err));
        AgentCliCommandError::new(Reason::AlreadyRunning, error)
    })
}

/// Execs the binary that is now at this executable's path, passing on the instance lock. Returns an error message if
/// that fails.
fn reexec(lock: &SingleInstanceLock, environment: &ProcessEnv) -> String {
    let Some(executable) = &environment.executable else {
        return "failed to determine the path of this executable".to_owned();
    };
    let stdin = match lock.duplicate_for_exec() {
        Ok(stdin) => stdin,
        Err(err) => return format_chain(&err),
    };
    let err = exec_replace(executable, std::env::args_os().skip(1), stdin);
    format!("failed to execute {}: {err}", executable.display())
}

async fn serve(
    settings: Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
    signals: &BlockedSignals,
) -> Result<StopOrReloadSignal, AgentCliCommandError> {
    let (signal_tx, signal_requests) = mpsc::unbounded_channel();
    let weak_signal_tx = signal_tx.downgrade();
    let listener = forward_signals(signals, signal_tx)?;
    let mut tasks = JoinSet::new();
    let stop = CancellationToken::new();
    let factory = open_supervisor_factory(&settings, environment)?;
    let (gate_tx, gate_rx) = watch::channel(None);
    let (digests_tx, digests_rx) = watch::channel(BinaryDigests::default());
    let (background_tx, background_rx) = watch::channel(BackgroundStatus::default());
    let (snapshots, snapshot_rx) =
        watch::channel(Arc::new(initial_snapshot(&settings, background_rx, gate_rx, digests_rx)));
    let proxy = start_client_proxy(&settings, &snapshot_rx, &stop)?;
    let versions = BinaryVersionCache::default();
    let (webhooks, webhook_port) = NimsforestWebhookRelay::new();
    let children = start_supervisors(&settings, &factory, &versions, proxy.as_ref(), webhook_port);
    let cache = RegistryCache::new(&settings);
    let (failover_tx, failover_rx) = watch::channel(NimsforestFailoverStatus::default());
    let observed = initial_observed_state(&settings, &cache, failover_rx, &webhooks);
    let (observed_tx, observed_rx) = watch::channel(observed);
    tokio::spawn(publish_digests(Arc::clone(&settings), observed_rx.clone(), digests_tx));
    tokio::spawn(webhooks.run(Arc::clone(&settings), observed_rx.clone(), snapshot_rx.clone()));
    let event_writer =
        event_log::run_event_writer(settings.state_dir.clone(), snapshot_rx.clone(), stop.clone());
    let event_log_task = tokio::spawn(event_writer);
    let (events, background_events) = mpsc::unbounded_channel();
    let streams =
        StreamInventoryGatherer::new(Arc::clone(&settings), observed_rx.clone(), snapshot_rx.clone());
    let stream_health = watch_streams(&streams, events.clone(), &mut tasks);
    let (forest_health, restarts) = coordinate_restarts(&streams, gate_tx, &mut tasks);
    let scheduler = Scheduler {
        settings: Arc::clone(&settings),
        config: common.config.clone(),
        observed: observed_rx.clone(),
        snapshots: snapshot_rx.clone(),
        forest_health: forest_health.clone(),
        status: background_tx,
        events: events.clone(),
        stop: stop.clone(),
    };
    let scheduler_task = start_shared_work(scheduler, &mut tasks);
    let router = health::router(snapshot_rx.clone(), forest_health.clone(), streams.clone());
    let tls = health_port_tls(&settings, observed_rx.clone());
    tasks.spawn(health::serve(settings.listen.health, router, tls));
    let (engine_pid_tx, engine_pid_rx) = watch::channel(None);
    let (probe_tx, probe_results) = mpsc::channel(4);

    tasks.spawn(probe::run(
        Arc::clone(&settings),
        engine_pid_rx,
        children.engine.status(),
        observed_rx.clone(),
        probe_tx,
        proxy.as_ref().map(NimsforestClientTcpProxy::listen_error),
        (streams.clone(), stream_health),
    ));
    let (desired_tx, desired_runs) = mpsc::unbounded_channel();
    let step_deps = environment.step_deps(cache, &versions);
    let (steps, registrar) = steps::build_steps(&settings, step_deps, &desired_tx, Some(restarts.clone()));
    let (_registry_watcher, registry_changes) = watch_registry(&settings, registrar.built_in_share.clone())?;
    tasks.spawn(client_gate::run_client_gate(Arc::clone(&settings), observed_rx.clone()));
    tasks.spawn(expedite_first_joins(Arc::clone(&settings), observed_rx.clone()));
    let handover = ShutdownHandover::new(&settings);
    tasks.spawn(controller::run_failover_controller(
        Arc::clone(&settings),
        observed_rx.clone(),
        desired_tx,
        failover_tx,
        handover.clone(),
        restarts.clone(),
        events,
    ));
    let reconcile_requests = Arc::new(Notify::new());
    tasks.spawn(steps::fetch_documents_from_peers(
        Arc::clone(&settings),
        observed_rx.clone(),
        snapshot_rx.clone(),
        Arc::clone(&reconcile_requests),
    ));
    let control_task = tokio::spawn(control::serve(DaemonHandles {
        settings: Arc::clone(&settings),
        process_id: crate::host::instance_id::process_instance_id(),
        snapshots: snapshot_rx,
        observed: observed_rx,
        reconcile_requests: Arc::clone(&reconcile_requests),
        signal_requests: weak_signal_tx,
        registrar: registrar.clone(),
        forest_health,
        streams,
        restarts,
    }));
    let reload_check = reload_check(common.config.clone(), environment.executable.clone());
    let shutdown_requests = ShutdownRequests::new(signal_requests, reload_check)
        .with_stop_preparation(prepare_stop(Arc::clone(&settings), handover, observed_tx.subscribe()));
    let inbox = ReconcilerInbox {
        probe_results,
        registry_changes,
        desired_runs,
        reconcile_requests,
        background_events,
        shutdown_requests,
    };
    let outputs = ReconcilerOutputs { observed: observed_tx, snapshots, engine_pid: engine_pid_tx };
    let reconciler =
        Reconciler::new(settings, steps, children, outputs, systemd::SystemdNotifier::from_env());
    let shutdown_mode = reconciler.run(inbox).await;
    control_task.abort();
    tasks.abort_all();
    stop.cancel();
    // These tasks exit by themselves after the cancellation.
    let _ = tokio::join!(event_log_task, scheduler_task);
    if let Some(proxy) = proxy {
        proxy.join().await;
    }
    if !registrar.wait_until_idle(REGISTRY_UPDATE_TIMEOUT).await {
        tracing::warn!("stopping with a registry update unfinished; the next writer will break its lease");
    }
    listener.close().await;
    Ok(shutdown_mode)
}

/// Starts the notifier and `scheduler`, and returns the task of the latter.
fn start_shared_work(scheduler: Scheduler, tasks: &mut JoinSet<()>) -> JoinHandle<()> {
    let notifier = Notifier {
        settings: Arc::clone(&scheduler.settings),
        observed: scheduler.observed.clone(),
        snapshots: scheduler.snapshots.clone(),
        status: scheduler.status.clone(),
    };
    tasks.spawn(notifier.run());
    tokio::spawn(scheduler.run())
}

fn watch_registry(
    settings: &AgentSettings,
    share: BuiltInShare,
) -> Result<(RegistryWatcher, RegistryChangeReceiver), AgentCliCommandError> {
    let started = match settings.has_built_in_share {
        true => RegistryWatcher::poll_stamp(move || share.stamp().ok()),
        false => RegistryWatcher::start(settings),
    };
    started.map_err(|err| AgentCliCommandError::new(Reason::NoThread, err))
}

/// Starts the gate, and the exchange of health reports from which it learns about the other nodes' gates.
fn coordinate_restarts(
    streams: &StreamInventoryGatherer,
    gate_tx: watch::Sender<PendingGate>,
    tasks: &mut JoinSet<()>,
) -> (Arc<NatsHealthReportExchange>, PlannedRestartCoordinator) {
    let StreamInventoryGatherer { settings, observed, snapshots, .. } = streams.clone();
    let health = NatsHealthReportExchange::new(settings, observed, snapshots);
    tasks.spawn(health.clone().serve_requests());
    let health = Arc::new(health);
    let gate = NodeGate::load(streams.clone(), health.clone(), gate_tx);
    tasks.spawn(gate.clone().run());
    (health, PlannedRestartCoordinator { streams: streams.clone(), gate })
}

/// Sends stop and reload signals to `requests`, starting with a stop that is already pending.
fn forward_signals(
    signals: &BlockedSignals,
    requests: mpsc::UnboundedSender<StopOrReloadSignal>,
) -> Result<SignalListener, AgentCliCommandError> {
    if signals.is_stop_requested() {
        // The send cannot fail, because the caller holds the receiver.
        let _ = requests.send(StopOrReloadSignal::Stop);
    }
    signals.listen(requests).map_err(|err| AgentCliCommandError::new(Reason::NoSignals, err))
}

/// Opens the factory of supervisors. This also creates the instance id, which identifies the installation to other nodes
/// and to local commands.
fn open_supervisor_factory(
    settings: &AgentSettings,
    environment: &ProcessEnv,
) -> Result<SupervisorFactory, AgentCliCommandError> {
    let factory =
        SupervisorFactory::open(&settings.state_dir, &settings.runtime_dir, environment.child_env.clone())?;
    Ok(factory.with_log_filter(build_log_filter(settings)))
}

/// Hands NimsForest over to another node, or else lets it finish its work, before the agent stops. A standby node hands
/// over the leaders of the streams that NimsForest writes to.
async fn prepare_stop(
    settings: Arc<AgentSettings>,
    handover: ShutdownHandover,
    observed: watch::Receiver<ObservedNodeState>,
) {
    output_leaders::hand_over_before_stop(&settings, &observed).await;
    handover.run().await;
    let nimsforest = observed.borrow().nimsforest.clone();
    if let Some(pid) = nimsforest.runs.pid() {
        nimsforest.relay.drain(pid).await;
    }
}

/// Starts the task that monitors the forest's streams, restores their replica counts, relays held messages and syncs
/// NimsForest's store. Returns the results of the monitor.
fn watch_streams(
    gatherer: &StreamInventoryGatherer,
    events: mpsc::UnboundedSender<String>,
    tasks: &mut JoinSet<()>,
) -> StreamHealthReceiver {
    let StreamInventoryGatherer { settings, observed, snapshots, .. } = gatherer.clone();
    let (health_tx, health_rx) = watch::channel(None);
    let monitor = run_stream_monitor(gatherer.clone(), health_tx, events.clone());
    let relay = relay::run_relay(Arc::clone(&settings), observed.clone(), snapshots, events.clone());
    let restorer = ReplicaCountRestorer { gatherer: gatherer.clone(), events };
    let store_sync = run_store_sync(settings, observed);
    tasks.spawn(futures::future::join4(monitor, restorer.run(), relay, store_sync).map(drop));
    health_rx
}

/// Starts the supervisors of the child processes, each with its checks before a start.
fn start_supervisors(
    settings: &Arc<AgentSettings>,
    factory: &SupervisorFactory,
    versions: &BinaryVersionCache,
    proxy: Option<&NimsforestClientTcpProxy>,
    webhook_port: ProxyPortReleaseHandle,
) -> ChildSupervisors {
    let mut engine_hook = store_identity::engine_pre_start_hook(settings, versions)
        .preceded_by(move || webhook_port.release_blocking());
    if let Some(proxy) = proxy {
        // The new engine may need to listen on the proxy's port itself.
        let release = proxy.release_handle();
        engine_hook = engine_hook.preceded_by(move || release.release_blocking());
    }
    let supervise = |name, server, hook: PreStartHook| {
        let hook = hook.followed_by(staged_config::pre_start_hook(settings, server));
        factory.supervise_with_hook(Some(hook), name, SupervisorLimits::default())
    };
    ChildSupervisors {
        engine: supervise("engine", ConfiguredServer::Engine, engine_hook),
        witness: supervise(
            "witness",
            ConfiguredServer::Witness,
            downgrade_guard::witness_downgrade_hook(settings, versions),
        ),
        admin_server: factory.supervise_with_hook(
            Some(supported_version_hook(versions)),
            "admin-server",
            SupervisorLimits::default(),
        ),
        ingress: supervise("ingress", ConfiguredServer::Ingress, supported_version_hook(versions)),
    }
}

/// Returns the state from which the reconciler starts: what the previous run cached, and the channels of other tasks.
fn initial_observed_state(
    settings: &AgentSettings,
    cache: &RegistryCache,
    failover_status: watch::Receiver<NimsforestFailoverStatus>,
    webhooks: &NimsforestWebhookRelay,
) -> ObservedNodeState {
    let mut observed =
        ObservedNodeState { share: restore_cached_share(settings, cache), ..ObservedNodeState::default() };
    observed.network.firewall_start_blocker = steps::initial_firewall_start_blocker(settings);
    observed.nimsforest.failover_status = FailoverStatusReceiver(failover_status);
    observed.nimsforest.webhook_fault = Some(webhooks.fault());
    observed
}

/// Starts the client proxy if the engine does not listen on `listen.client` itself.
fn start_client_proxy(
    settings: &AgentSettings,
    snapshot_rx: &watch::Receiver<Arc<NodeStatusSnapshot>>,
    stop: &CancellationToken,
) -> Result<Option<NimsforestClientTcpProxy>, AgentCliCommandError> {
    if EngineProperties::of(settings).has_fixed_client_port {
        return Ok(None);
    }
    let result = NimsforestClientTcpProxy::start(settings.listen.client, snapshot_rx.clone(), stop.clone());
    result.map(Some).map_err(|err| AgentCliCommandError::new(Reason::NoThread, err))
}

/// Builds the log filter. The redactions are set up before any line is read, so that secrets passed to an adopted
/// engine are hidden too.
fn build_log_filter(settings: &AgentSettings) -> ChildLogFilter {
    let redactor = Redactor::default();
    let secrets = steps::cached_secrets(settings);
    // An error here is reported later, when the engine is started.
    let variables =
        launch_options::resolve_env(settings, secrets.as_ref().map(|cached| &cached.env)).unwrap_or_default();
    redactor.add_secrets(variables.iter().map(|(_, value)| value));
    let document = steps::accepted_document(settings);
    redactor.add_secrets(&document.map(|document| document.content().secret_values()).unwrap_or_default());
    ChildLogFilter { redactor, classify: log_patterns::classify_line }
}

/// Restores what a previous run cached from the share: the registry, the cluster secrets and the marker that says that
/// this node was removed.
fn restore_cached_share(settings: &AgentSettings, cache: &RegistryCache) -> ObservedShare {
    let mut share = ObservedShare {
        registry: cache
            .registry()
            .map(|registry| Arc::new(RegistrySnapshot::new(settings, (*registry).clone(), None))),
        removed_at: cache.cached_removal_time().map(Into::into),
        ..ObservedShare::default()
    };
    steps::restore_cached_secrets(settings, &mut share);
    share
}

fn initial_snapshot(
    settings: &AgentSettings,
    background: watch::Receiver<BackgroundStatus>,
    gate: watch::Receiver<PendingGate>,
    binaries: watch::Receiver<BinaryDigests>,
) -> NodeStatusSnapshot {
    let now = Instant::now();
    let mut events = event_log::load_events(&settings.state_dir);
    events.push(
        EventSubject::Agent,
        EventStatus::Info,
        None,
        &format!("forest-agent {} started", env!("CARGO_PKG_VERSION")),
    );
    NodeStatusSnapshot {
        agent: AgentInstanceInfo {
            forest: settings.forest.clone(),
            node: settings.node.clone(),
            instance: steps::instance_digest(&settings.state_dir).into(),
            started_at: now,
            poll_interval: idle_poll_interval(settings.poll_interval).max(Duration::from_secs(1)),
            certificate_lifetime: settings.certificate_lifetime,
            client_listen: settings.listen.client,
        },
        last_heartbeat: now,
        network: ObservedNetwork::default(),
        step: AgentStep::Starting,
        engine: EngineStatusSnapshot {
            properties: EngineProperties::of(settings),
            ..EngineStatusSnapshot::default()
        },
        role: NimsforestRole::None,
        proxy_target: None,
        checks: CheckResults::new(|_| HealthCheckResult::starting()),
        cluster: ClusterStatusSnapshot::default(),
        boot: None,
        background,
        binaries,
        gate,
        events,
        step_stats: ReconcileStatsByStep::default(),
    }
}

/// Returns the check that precedes an agent reload (re-exec): the config must load, and the new binary must run and be
/// able to read the node's state. Otherwise this agent keeps running.
fn reload_check(config: PathBuf, executable: Option<PathBuf>) -> Arc<ReloadCheck> {
    Arc::new(move || {
        let config = config.clone();
        let executable = executable.clone();
        async move {
            let settings = AgentSettings::load(&config)?;
            let executable = executable.context("failed to determine the path of this executable")?;
            let path = executable.display();
            match tokio::time::timeout(VERSION_TIMEOUT, run_version_command(&executable)).await {
                Ok(Ok(output)) if output.stdout.starts_with(b"forest-agent ") => {
                    Ok(format::check_with(&executable, &settings.state_dir).await?)
                }
                Ok(Ok(output)) if output.status.success() => {
                    Err(anyhow!("{path} is not a forest-agent binary: unexpected --version output"))
                }
                Ok(Ok(output)) => Err(anyhow!("`{path} --version` failed ({})", output.status)),
                Ok(Err(err)) => Err(anyhow!("failed to execute {path}: {err}")),
                Err(_) => Err(anyhow!("`{path} --version` timed out after {} s", VERSION_TIMEOUT.as_secs())),
            }
        }
        .boxed()
    })
}

/// Runs `executable --version`. Retries while the file is busy, because a process that is just being spawned may
/// briefly hold a newly installed file open for writing.
async fn run_version_command(executable: &Path) -> std::io::Result<std::process::Output> {
    let poller = Poller::without_timeout(EXEC_RETRY_DELAY);
    loop {
        let command = tokio::process::Command::new(executable)
            .arg("--version")
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true)
            .output();
        match command.await {
            Err(err) if err.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                poller.pause().await;
            }
            result => return result,
        }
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
