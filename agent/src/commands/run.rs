//! `forest-agent run`: the daemon. It takes the instance lock and runs until it is stopped or execs a newer agent.

mod services;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use forest_basics::error::format_chain;
use forest_basics::platform;
use forest_basics::reason::Reason;
use forest_basics::redact::Redactor;
use forest_core::health::{AgentStep, NimsforestRole};
use forest_core::output::{EventStatus, EventSubject};
use forest_core::spec::server_config::ConfiguredServer;
use forest_host::atomic_file::{allow_traversal, create_trusted_dir};
use forest_host::signals::{BlockedSignals, SignalListener, StopOrReloadSignal, exec_replace};
use forest_host::supervisor::{
    ChildLogFilter, ChildLogLineRetentionClass, PreStartHook, SupervisorFactory, SupervisorLimits,
};
use forest_shared_file::{SingleInstanceLock, SingleInstanceLockError};
use futures::FutureExt;
use tokio::sync::{Notify, mpsc, watch};

use self::services::{ServiceStatusSenders, Services};
use super::{AgentCliCommandError, CommandResult, ProcessEnv};
use crate::application_ports::{ApplicationPorts, SocketDisposal, inheritance};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::context::NodeContext;
use crate::control::{self, DaemonHandles};
use crate::fault::state_dir_fault;
use crate::host::agent_binary;
use crate::host::instance::instance_digest;
use crate::host::panics::{reload_after_panic, watch_panics};
use crate::host::state_file::{StateFileKind, format};
use crate::listener::DESIRED_DESCRIPTOR_LIMIT;
use crate::logging;
use crate::membership::store_identity;
use crate::nimsforest::failover::shutdown::ShutdownHandover;
use crate::nimsforest::process::planned_stop;
use crate::nimsforest::process::planned_stop::NextStart;
use crate::nimsforest::process::store_sync::sync_after_shutdown;
use crate::nimsforest::streams::output_leaders;
use crate::node::nimsforest::queue::{FeedPause, STOP_WAIT_LIMIT};
use crate::node::nimsforest::role::FailoverStatusReceiver;
use crate::node::nimsforest::webhooks::WebhookHandle;
use crate::node::{
    AgentInstanceInfo, CheckResults, ClusterStatus, EngineStatus, HealthCheckResult, NodeStatus,
    ObservedNetwork, ObservedNodeState, ObservedRegistry, ObservedShare, ReconcileStatsByStep,
};
use crate::poll_schedule::idle_poll_interval;
use crate::reconciler::registry_watcher::{RegistryChangeReceiver, RegistryWatcher};
use crate::reconciler::steps::{self};
use crate::reconciler::{
    ChildSupervisors, Reconciler, ReconcilerInbox, ReconcilerOutputs, ReloadCheck, ShutdownRequests,
    event_log, systemd,
};
use crate::servers::denied_inbox::DeniedInbox;
use crate::servers::engine::nats_server::supported_version_hook;
use crate::servers::engine::nimsforest::log_patterns;
use crate::servers::engine::server_options::overridden_limits;
use crate::servers::engine::version::BinaryVersionCache;
use crate::servers::engine::{EngineProperties, downgrade_guard, launch_options, staged_config};
use crate::servers::log_filter::server_log_filter;
use crate::servers::witness;
use crate::share::{self, BuiltInShare, RegistryCache};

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
    // The systemd unit sets this limit, but a shell gives a local node only 1,024.
    platform::raise_open_file_limit(DESIRED_DESCRIPTOR_LIMIT);
    // With a delay, only a later allocation would return the free pages, and a port that is quiet again makes none.
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);

    for dir in [&settings.state_dir, &settings.runtime_dir] {
        create_trusted_dir(dir)?;
        if settings.engine.user.is_some() || settings.ingress.user.is_some() {
            allow_traversal(dir)?;
        }
    }
    witness::allow_store_traversal(settings)?;

    let mut sockets =
        inheritance::unpack_stdin().map_err(|err| AgentCliCommandError::new(Reason::NoRuntime, err))?;
    let lock = acquire_instance_lock(&StateFileKind::InstanceLock.path(settings))?;
    // Check again under the lock: another agent may have migrated the state since the first check.
    super::require_readable_state(&settings.state_dir)?;
    if let Err(err) = format::record(&settings.state_dir) {
        // A full disk must not keep the agent from starting.
        tracing::warn!(err = format_chain(&err), "failed to write the state directory's format version");
    }

    loop {
        let runtime = build_runtime().map_err(|err| AgentCliCommandError::new(Reason::NoRuntime, err))?;
        let ports = ApplicationPorts::new(sockets);
        let shutdown_mode =
            runtime.block_on(serve(Arc::clone(settings), common, environment, &signals, &ports));
        // A thread that is blocked on the share must not delay the shutdown.
        runtime.shutdown_background();
        sockets = ports.take_sockets();

        match shutdown_mode? {
            StopOrReloadSignal::Stop => {
                sync_after_shutdown(settings);
                return Ok(ExitCode::SUCCESS);
            }
            // A stop request arrived too late for the reconciler. Loop again to adopt the children and stop them.
            StopOrReloadSignal::Reload if signals.is_stop_requested() => {}
            // The exec returns only on failure. This agent then continues with the same children.
            StopOrReloadSignal::Reload => tracing::error!(
                err = reexec(&lock, &sockets, environment),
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

fn acquire_instance_lock(path: &Path) -> CommandResult<SingleInstanceLock> {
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

/// Execs the binary that is now at this executable's path, passing on the instance lock and the listening `sockets`.
/// Returns an error message if that fails.
fn reexec(lock: &SingleInstanceLock, sockets: &[TcpListener], environment: &ProcessEnv) -> String {
    let Some(executable) = &environment.executable else {
        return "failed to determine the path of this executable".to_owned();
    };
    let stdin = match lock.duplicate_for_exec().map(|lock| inheritance::pack(lock, sockets)) {
        Ok(Ok(stdin)) => stdin,
        Ok(Err(err)) => return format!("failed to pass on the listening sockets: {err}"),
        Err(err) => return format_chain(&err),
    };

    let err = exec_replace(executable, std::env::args_os().skip(1), stdin);
    // The copies in standard input would keep a port open after this agent has closed it.
    drop(inheritance::unpack_stdin());
    format!("failed to execute {}: {err}", executable.display())
}

/// Starts the daemon's services, and runs the reconciler until the agent must stop or reload.
async fn serve(
    settings: Arc<AgentSettings>,
    common: &CommonArgs,
    environment: &ProcessEnv,
    signals: &BlockedSignals,
    ports: &ApplicationPorts,
) -> CommandResult<StopOrReloadSignal> {
    let panics = watch_panics();
    let (signal_tx, signal_requests) = mpsc::unbounded_channel();
    let weak_signal_tx = signal_tx.downgrade();
    let signal_listener = forward_signals(signals, signal_tx)?;
    let log_filter = build_log_filter(&settings);
    let factory = open_supervisor_factory(&settings, environment)?.with_log_filter(log_filter.clone());

    // The node's state. The reconciler publishes it, and every service reads it.
    let cache = RegistryCache::new(&settings);
    let status = ServiceStatusSenders::default();
    let outputs = ReconcilerOutputs {
        status_updates: watch::Sender::new(Arc::new(initial_node_status(&settings, &status))),
        observed: watch::Sender::new(initial_observed_state(&settings, &cache, &status, log_filter)),
        engine_pid: watch::Sender::new(None),
    };
    let (mut services, background_events) = Services::new(&settings, &outputs);
    services.start_event_log();

    // The recovery from a panic in any task or thread.
    services.spawn(
        "panic-reload",
        reload_after_panic(Arc::clone(&settings), panics.clone(), weak_signal_tx.clone()),
    );

    // The servers, and the proxies that hold their ports.
    let versions = BinaryVersionCache::default();
    let proxy = services.start_proxies(ports)?;
    let children = start_supervisors(&settings, &factory, &versions);

    // The monitoring of this node and its forest.
    let probe_results = services.start_probes(&outputs, &children, proxy.as_ref(), status.digests);
    let forest_health = services.start_health_endpoints(ports);
    services.start_scheduler_and_notifier(&common.config, &forest_health, status.background.clone());

    // The node's membership in the cluster.
    let reconcile_requests = Arc::new(Notify::new());
    let restarts = services.start_membership(&forest_health, &reconcile_requests, status.gate);

    // The certificate of the TLS ports.
    services.start_acme(ports, &reconcile_requests, status.background);

    // NimsForest's failover, which sends its requests to the supervisors like the reconciler's steps.
    let (desired_tx, desired_runs) = mpsc::unbounded_channel();
    let handover = ShutdownHandover::new(&settings);
    let fence = services.start_nimsforest(&children, &desired_tx, &handover, &restarts, status.failover);

    // The steps, and the watcher that tells the reconciler when to check them.
    let step_deps = environment.step_deps(cache, &versions, ports.clone());
    let (steps, share_client) = steps::build_steps(&settings, step_deps, &desired_tx, Some(restarts.clone()));
    let (_registry_watcher, registry_changes) =
        watch_registry(&settings, share_client.built_in_share.clone())?;

    let context = restarts.context.clone();

    // The control socket, through which commands reach the daemon.
    let full_disk_overrides = Arc::new(Notify::new());
    services.spawn(
        "control-socket",
        control::serve(DaemonHandles {
            settings: Arc::clone(&settings),
            process_id: forest_host::instance_id::process_instance_id(),
            status_updates: outputs.status_updates.subscribe(),
            observed: outputs.observed.subscribe(),
            reconcile_requests: Arc::clone(&reconcile_requests),
            full_disk_overrides: Arc::clone(&full_disk_overrides),
            signal_requests: weak_signal_tx,
            share_client: share_client.clone(),
            forest_health,
            streams: restarts.streams.clone(),
            restarts,
        }),
    );

    // The reconciler.
    let reload_check = reload_check(common.config.clone(), environment.executable.clone());
    let shutdown_requests = ShutdownRequests::new(signal_requests, reload_check)
        .with_reload_preparation(prepare_reload(context.clone(), ports.clone()))
        .with_stop_preparation(prepare_stop(context, handover, ports.clone()));
    let inbox = ReconcilerInbox {
        probe_results,
        registry_changes,
        desired_runs,
        reconcile_requests,
        full_disk_overrides,
        background_events,
        panics,
        shutdown_requests,
    };
    let reconciler =
        Reconciler::new(settings, steps, children, outputs, systemd::SystemdNotifier::from_env());
    let shutdown_mode = reconciler.run(inbox).await;

    services.stop().await;
    if let Some(proxy) = proxy {
        proxy.join().await;
    }
    if !share_client.wait_until_idle(REGISTRY_UPDATE_TIMEOUT).await {
        tracing::warn!("stopping with a registry update unfinished; the next writer will break its lease");
    }
    if let Some(fence) = fence
        && shutdown_mode == StopOrReloadSignal::Reload
    {
        fence.prepare_reload().await;
    }
    signal_listener.close().await;
    Ok(shutdown_mode)
}

fn watch_registry(
    settings: &AgentSettings,
    share: BuiltInShare,
) -> CommandResult<(RegistryWatcher, RegistryChangeReceiver)> {
    let started = match settings.has_built_in_share {
        true => RegistryWatcher::poll_stamp(move || share.stamp().ok()),
        false => RegistryWatcher::start(settings),
    };
    started.map_err(|err| AgentCliCommandError::new(Reason::NoThread, err))
}

/// Sends stop and reload signals to `requests`, starting with a stop that is already pending.
fn forward_signals(
    signals: &BlockedSignals,
    requests: mpsc::UnboundedSender<StopOrReloadSignal>,
) -> CommandResult<SignalListener> {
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
) -> CommandResult<SupervisorFactory> {
    Ok(SupervisorFactory::open(&settings.state_dir, &settings.runtime_dir, environment.child_env.clone())?)
}

/// Closes the ports once no load balancer sends connections to them, and NimsForest does not need this node.
async fn prepare_stop(context: NodeContext, handover: ShutdownHandover, ports: ApplicationPorts) {
    let ((), _pause) = tokio::join!(ports.announce_stop(&context), release_nimsforest(&context, handover));

    let webhooks = context.observed.borrow().nimsforest.webhooks.clone();
    finish_requests(ports, webhooks, SocketDisposal::Close).await;
}

/// Hands NimsForest over to another node, or else lets it finish its work. A standby node hands over the leaders of the
/// streams that NimsForest writes to.
async fn release_nimsforest(context: &NodeContext, handover: ShutdownHandover) -> FeedPause {
    output_leaders::hand_over_before_stop(&context.settings, &context.observed).await;

    let pause = context.observed.borrow().nimsforest.queue.pause();
    handover.run().await;

    let remaining_pid = context.observed.borrow().nimsforest.runs.pid();
    if let Some(pid) = remaining_pid {
        planned_stop::prepare_stop(context, pid, &NextStart::Unprepared).await;
    }
    pause
}

/// Lets NimsForest finish the events that it has, because the next agent would feed them again.
async fn prepare_reload(context: NodeContext, ports: ApplicationPorts) {
    let nimsforest = context.observed.borrow().nimsforest.clone();
    let _pause = nimsforest.queue.pause();
    nimsforest.queue.wait_for_open_batches(tokio::time::Instant::now() + STOP_WAIT_LIMIT).await;
    finish_requests(ports, nimsforest.webhooks, SocketDisposal::Keep).await;
    if let Some(pid) = nimsforest.queue.fed_pid() {
        // The pause ends before the feeder does.
        nimsforest.queue.begin_stop(pid);
    }
}

/// Lets the requests to this node's ports finish, and then the webhooks of other nodes that it is delivering.
async fn finish_requests(ports: ApplicationPorts, webhooks: WebhookHandle, disposal: SocketDisposal) {
    ports.stop_accepting(disposal).await;
    webhooks.hold_until_agent_exits().await;
}

/// Starts the supervisors of the child processes, each with its checks before a start.
fn start_supervisors(
    settings: &Arc<AgentSettings>,
    factory: &SupervisorFactory,
    versions: &BinaryVersionCache,
) -> ChildSupervisors {
    let supervise = |name, server, hook: PreStartHook| {
        let hook = hook.followed_by(staged_config::pre_start_hook(settings, server));
        let mut limits = SupervisorLimits::default();
        if server == ConfiguredServer::Ingress {
            // A drain leaves the server in lame duck mode, in which it ignores SIGTERM.
            limits.stop_signal = rustix::process::Signal::INT;
        }
        factory.supervise_with_hook(Some(hook), name, limits)
    };

    ChildSupervisors {
        engine: supervise(
            "engine",
            ConfiguredServer::Engine,
            store_identity::engine_pre_start_hook(settings, versions),
        ),
        witness: supervise(
            "witness",
            ConfiguredServer::Witness,
            downgrade_guard::witness_downgrade_hook(settings, versions),
        ),
        ingress: supervise("ingress", ConfiguredServer::Ingress, supported_version_hook(versions)),
    }
}

/// Returns the state from which the reconciler starts: what the previous run cached, and the channels of other tasks.
fn initial_observed_state(
    settings: &AgentSettings,
    cache: &RegistryCache,
    status: &ServiceStatusSenders,
    log_filter: ChildLogFilter,
) -> ObservedNodeState {
    let mut observed =
        ObservedNodeState { share: restore_cached_share(settings, cache), ..ObservedNodeState::default() };
    observed.network.firewall_start_blocker = steps::initial_firewall_start_blocker(settings);
    observed.network.tunnel = crate::node::ObservedTunnel::initial(settings);
    observed.nimsforest.failover_status = FailoverStatusReceiver(status.failover.subscribe());
    observed.nimsforest.log_filter = log_filter;
    observed
}

/// Builds the log filter. The redactions are set up before any line is read, so that secrets passed to an adopted
/// engine are hidden too.
fn build_log_filter(settings: &AgentSettings) -> ChildLogFilter {
    let redactor = Redactor::default();
    let cached = share::cached_forest_state(settings);
    // An error here is reported later, when the engine is started.
    let variables =
        launch_options::resolve_env(settings, cached.as_ref().map(|cached| &cached.env)).unwrap_or_default();
    redactor.add_secrets(variables.iter().map(|(_, value)| value));
    let document = share::accepted_document(settings);
    redactor.add_secrets(&document.map(|document| document.content().secret_values()).unwrap_or_default());
    // A burst of other lines, as after a start, must not push a denied inbox out before a probe has seen it.
    let classify = |line: &str| match DeniedInbox::parse(line) {
        Some(_) => ChildLogLineRetentionClass::Recurring("denied inbox"),
        None => log_patterns::classify_line(line),
    };
    ChildLogFilter { redactor, classify, ..server_log_filter() }
}

/// Restores what a previous run cached from the share: the registry, the cluster record and the marker that says that
/// this node was removed.
fn restore_cached_share(settings: &AgentSettings, cache: &RegistryCache) -> ObservedShare {
    let mut share = ObservedShare {
        registry: cache
            .registry()
            .map(|registry| Arc::new(ObservedRegistry::new(settings, (*registry).clone(), None))),
        removed_at: cache.cached_removal_time().map(Into::into),
        ..ObservedShare::default()
    };
    share::restore_cached_state(settings, &mut share);
    share
}

fn initial_node_status(settings: &AgentSettings, status: &ServiceStatusSenders) -> NodeStatus {
    let now = Instant::now();
    let mut events = event_log::load_events(&settings.state_dir);
    events.push(
        EventSubject::Agent,
        EventStatus::Info,
        None,
        &format!("forest-agent {} started", env!("CARGO_PKG_VERSION")),
    );

    NodeStatus {
        agent: AgentInstanceInfo {
            forest: settings.forest.clone(),
            node: settings.node.clone(),
            instance: instance_digest(&settings.state_dir).into(),
            started_at: now,
            poll_interval: idle_poll_interval(settings.poll_interval).max(Duration::from_secs(1)),
            certificate_lifetime: settings.certificate_lifetime,
            overridden_limits: overridden_limits(settings),
            client_listen: settings.listen.client,
        },
        last_heartbeat: now,
        network: ObservedNetwork::default(),
        step: AgentStep::Starting,
        engine: EngineStatus { properties: EngineProperties::of(settings), ..EngineStatus::default() },
        role: NimsforestRole::None,
        proxy_target: None,
        checks: CheckResults::new(|_| HealthCheckResult::starting()),
        cluster: ClusterStatus::default(),
        boot: None,
        background: status.background.subscribe(),
        binaries: status.digests.subscribe(),
        gate: status.gate.subscribe(),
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
            if let Err(cause) = agent_binary::check(&executable).await {
                let path = executable.display();
                return Err(anyhow!(
                    "{path} is not a forest-agent binary that runs on this machine ({cause})"
                ));
            }
            Ok(format::check_with(&executable, &settings.state_dir).await?)
        }
        .boxed()
    })
}
