//! `forest-agent run`: the daemon. It takes the instance lock and runs until it is stopped or execs a newer agent.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::health::Role;
use forest_core::reason::Reason;
use forest_core::registry::{InstanceError, InstanceLock};
use futures::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{CommandResult, Environment, Failure};
use crate::calm::at_rest;
use crate::child::{Children, Ears, Limits as ChildLimits, Masks};
use crate::cli::Common;
use crate::cluster::gather::Gatherer;
use crate::cluster::{door, own_store, witness};
use crate::driver::{Driver, Ending, Parts, ReloadCheck, Supervisors};
use crate::engine::program::Versions;
use crate::engine::{certificate, diagnose, gifts, writer};
use crate::fault::{Fault, SUDO, chain};
use crate::files::{open_passage, own_dir};
use crate::follow::Follower;
use crate::forward::Forwarder;
use crate::health::Server;
use crate::history;
use crate::nimsforest::keeper;
use crate::node::{
    Acts, EngineView, Finding, Findings, LastRead, Rulings, SecretsRead, Seen, Snapshot, Told,
};
use crate::settings::{EngineKind, Settings};
use crate::signals::{Request, Signals, execute};
use crate::state::format;
use crate::steps::{self, Kept};
use crate::{logging, probe, systemd};

/// Timeout for a new agent binary to print its version. Ten seconds proved too short on a machine with a slow disk and
/// a busy CPU, where the old agent then kept running permanently.
const VERSION_DEADLINE: Duration = Duration::from_secs(60);

/// Delay between attempts to execute a file that is still open for writing.
const BUSY_PAUSE: Duration = Duration::from_millis(50);

/// Idle time after which a blocking thread exits. It is just long enough to keep one thread alive for the disk check
/// that runs every second.
const SPARE_THREAD: Duration = Duration::from_millis(1500);

/// Maximum wait at shutdown for a registry update in progress, which holds the lease.
const UPDATE_BOUND: Duration = Duration::from_secs(10);

pub(super) fn run(settings: &Arc<Settings>, common: &Common, environment: &Environment) -> CommandResult {
    // Block signals before any other thread exists and before any slow work.
    let signals = Signals::block().map_err(|err| Failure::new("no_signals", err))?;
    logging::init(&environment.log);
    for dir in [&settings.state_dir, &settings.runtime_dir] {
        own_dir(dir)?;
        if settings.engine.user.is_some() {
            open_passage(dir)?;
        }
    }
    witness::open(settings)?;
    let lock = lock(&settings.state_dir.join("agent.lock"))?;
    // Check again under the lock: another agent may have migrated the state since the first check.
    super::require_readable_state(&settings.state_dir)?;
    if let Err(err) = format::record(&settings.state_dir) {
        // A full disk must not keep the agent from starting.
        tracing::warn!(err = chain(&err), "failed to record the state format");
    }
    loop {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).thread_keep_alive(SPARE_THREAD).enable_all().build();
        let runtime = runtime.map_err(|err| Failure::new("no_runtime", err))?;
        let ending = runtime.block_on(serve(Arc::clone(settings), common, environment, &signals));
        // A thread that is blocked on the share must not delay the shutdown.
        runtime.shutdown_background();
        match ending? {
            Ending::Stop => return Ok(ExitCode::SUCCESS),
            // A stop request arrived too late for the reconciler. Loop again to adopt the children and stop them.
            Ending::Reload if signals.stop_was_asked() => {}
            // The exec returns only on failure. This agent then continues with the same children.
            Ending::Reload => tracing::error!(err = replace(&lock, environment), "failed to re-exec the agent; the current agent keeps running"),
        }
    }
}

fn lock(path: &Path) -> Result<InstanceLock, Failure> {
    let taken = match InstanceLock::from_inherited(path) {
        Ok(Some(lock)) => {
            tracing::info!(version = env!("CARGO_PKG_VERSION"), "inherited the instance lock from the previous agent");
            return Ok(lock);
        }
        Ok(None) => InstanceLock::acquire(path),
        Err(err) => Err(err),
    };
    taken.map_err(|err| {
        if let InstanceError::Io { source, .. } = &err {
            let fault = Fault::new(Reason::StateDir, chain(&err));
            let denied = source.kind() == std::io::ErrorKind::PermissionDenied;
            return if denied { fault.advise(SUDO).into() } else { fault.into() };
        }
        let error = anyhow::anyhow!("another agent is already running with this state_dir: {}", chain(&err));
        Failure::new("already_running", error)
    })
}

/// Execs the binary that is now at this executable's path, passing on the instance lock. Returns an error message if
/// that fails.
fn replace(lock: &InstanceLock, environment: &Environment) -> String {
    let Some(executable) = &environment.executable else {
        return "failed to determine the path of this executable".to_owned();
    };
    let stdin = match lock.hand_over() {
        Ok(stdin) => stdin,
        Err(err) => return chain(&err),
    };
    let err = execute(executable, std::env::args_os().skip(1), stdin);
    format!("failed to execute {}: {err}", executable.display())
}

async fn serve(
    settings: Arc<Settings>,
    common: &Common,
    environment: &Environment,
    signals: &Signals,
) -> Result<Ending, Failure> {
    let (requests, inbox) = mpsc::unbounded_channel();
    if signals.stop_was_asked() {
        // The send cannot fail, because the receiver is still in scope.
        let _ = requests.send(Request::Stop);
    }
    let listener = signals.listen(requests).map_err(|err| Failure::new("no_signals", err))?;
    let stop = CancellationToken::new();
    // This also creates the instance id, which identifies the installation to other nodes and to local commands.
    let children =
        Children::open(&settings.state_dir, &settings.runtime_dir, environment.for_children.clone())?;
    let children = children.heard_by(ears(&settings));
    let (snapshots, published) = watch::channel(Arc::new(first_snapshot(&settings)));
    let forwarder = forwarder(&settings, &published, &stop)?;
    let versions = Versions::default();
    let mut engines = own_store::engine_gate(&settings, &versions);
    if let Some(forwarder) = &forwarder {
        // The new engine may need to listen on the proxy's port itself.
        let release = forwarder.release();
        engines = engines.after(move || release.wait());
    }
    let supervise = |name, gate| children.supervise_behind(Some(gate), name, ChildLimits::default());
    let children = Supervisors {
        engine: supervise("engine", engines),
        witness: supervise("witness", writer::witness_gate(&settings, &versions)),
        companion: supervise("admin-server", versions.supported_gate()),
        front: supervise("ingress", versions.supported_gate()),
    };
    let kept = Kept::new(&settings);
    let (ruler, rulings) = watch::channel(Told::default());
    let seen = Seen { rulings: Rulings(rulings), ..seen_before(&settings, &kept) };
    let (targets, for_prober) = watch::channel(seen.clone());
    let keeping = tokio::spawn(history::keep(settings.state_dir.clone(), published.clone(), stop.clone()));
    let keeps = for_prober.clone();
    let gatherer = Gatherer::new(Arc::clone(&settings), for_prober.clone(), published.clone());
    let answering = tokio::spawn(gatherer.clone().answer());
    let shown = certificate::file(&settings);
    let server = Server::start(settings.listen.health, published, Arc::new(gatherer), shown, stop.clone());
    let (running, runs) = watch::channel(None);
    let (observer, observations) = mpsc::channel(4);
    let trouble = forwarder.as_ref().map(Forwarder::trouble);
    let status = children.engine.status();
    let prober = tokio::spawn(probe::run(Arc::clone(&settings), runs, status, for_prober, observer, trouble));
    let (_follower, changes) = Follower::start(&settings).map_err(|err| Failure::new("no_thread", err))?;
    let (wanter, wants) = mpsc::unbounded_channel();
    let means = environment.means(kept, &versions);
    let (steps, updates) = steps::all(&settings, means, &wanter);
    let letting_in = tokio::spawn(door::keep(Arc::clone(&settings), keeps.clone()));
    let claiming = tokio::spawn(keeper::run(Arc::clone(&settings), keeps, wanter, ruler));
    let parts = Parts {
        steps,
        seen,
        children,
        observations,
        changes,
        targets,
        running,
        wants,
        snapshots,
        requests: inbox,
        reload_allowed: reload_check(common.config.clone(), environment.executable.clone()),
        settings,
    };
    let ending = Driver::new(parts, systemd::Notifier::of_process()).run().await;
    prober.abort();
    letting_in.abort();
    claiming.abort();
    answering.abort();
    stop.cancel();
    server.stopped().await;
    // The task exits by itself after the cancellation.
    let _ = keeping.await;
    if let Some(forwarder) = forwarder {
        forwarder.stopped().await;
    }
    if !updates.idle(UPDATE_BOUND).await {
        tracing::warn!("stopping with a registry update unfinished; the next writer will break its lease");
    }
    listener.close().await;
    Ok(ending)
}

/// Starts the client proxy if the engine is NimsForest.
fn forwarder(
    settings: &Settings,
    published: &watch::Receiver<Arc<Snapshot>>,
    stop: &CancellationToken,
) -> Result<Option<Forwarder>, Failure> {
    if settings.engine.kind != EngineKind::Nimsforest {
        return Ok(None);
    }
    let started = Forwarder::start(settings.listen.client, published.clone(), stop.clone());
    started.map(Some).map_err(|err| Failure::new("no_thread", err))
}

/// Builds the log filter. The redactions are set up before any line is read, so that secrets passed to an adopted
/// engine are hidden too.
fn ears(settings: &Settings) -> Ears {
    let (masks, secrets) = (Masks::default(), steps::kept_secrets(&settings.state_dir));
    // An error here is reported later, when the engine is started.
    let given = gifts::variables(settings, secrets.as_ref()).unwrap_or_default();
    masks.hide(given.iter().map(|(_, value)| value));
    Ears { masks, hear: diagnose::hear }
}

/// Restores the observed state that a previous run cached: the registry, the cluster secrets and the removal marker.
fn seen_before(settings: &Settings, kept: &Kept) -> Seen {
    Seen {
        registry: kept.registry().map(|read| Arc::new(LastRead::new(settings, (*read).clone(), None))),
        secrets: steps::kept_secrets(&settings.state_dir)
            .map(|secrets| Arc::new(SecretsRead { secrets, at: None, kept: true })),
        removed: kept.marked().map(Into::into),
        ..Seen::default()
    }
}

fn first_snapshot(settings: &Settings) -> Snapshot {
    let now = Instant::now();
    let mut events = history::kept(&settings.state_dir);
    events.push("agent", "info", None, &format!("forest-agent {} started", env!("CARGO_PKG_VERSION")));
    Snapshot {
        forest: settings.forest.clone(),
        node: settings.node.clone(),
        instance: steps::instance(&settings.state_dir).into(),
        started: now,
        interval: at_rest(settings.poll_interval).max(Duration::from_secs(1)),
        beat: now,
        address: None,
        step: "starting",
        engine: EngineView { kind: settings.engine.kind.as_str(), ..EngineView::default() },
        role: Role::None,
        onward: None,
        findings: Findings::new(|_| Finding::starting()),
        peer_ips: Arc::default(),
        encrypted: None,
        leader: None,
        founder: false,
        witness: false,
        jetstream: None,
        certificate: None,
        certificate_lifetime: settings.certificate_lifetime,
        outside: None,
        rotation: None,
        events,
        acts: Acts::default(),
    }
}

/// Returns the check that precedes a reload: the config must load, and the new binary must run and be able to read
/// the node's state. Otherwise this agent keeps running.
fn reload_check(config: PathBuf, executable: Option<PathBuf>) -> Arc<ReloadCheck> {
    Arc::new(move || {
        let (config, executable) = (config.clone(), executable.clone());
        async move {
            let settings = Settings::load(&config).map_err(|err| err.to_string())?;
            let executable = executable.ok_or("failed to determine the path of this executable")?;
            let path = executable.display();
            match tokio::time::timeout(VERSION_DEADLINE, version(&executable)).await {
                Ok(Ok(output)) if output.stdout.starts_with(b"forest-agent ") => {
                    format::check_with(&executable, &settings.state_dir).await.map_err(|fault| fault.message)
                }
                Ok(Ok(output)) if output.status.success() => {
                    Err(format!("{path} is not a forest-agent binary: unexpected --version output"))
                }
                Ok(Ok(output)) => Err(format!("`{path} --version` failed ({})", output.status)),
                Ok(Err(err)) => Err(format!("failed to execute {path}: {err}")),
                Err(_) => {
                    Err(format!("`{path} --version` timed out after {} s", VERSION_DEADLINE.as_secs()))
                }
            }
        }
        .boxed()
    })
}

/// Runs `executable --version`. Retries while the file is busy, because a process that is just being spawned may
/// briefly hold a newly installed file open for writing.
async fn version(executable: &Path) -> std::io::Result<std::process::Output> {
    loop {
        let asked = tokio::process::Command::new(executable)
            .arg("--version")
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true)
            .output();
        match asked.await {
            Err(err) if err.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                tokio::time::sleep(BUSY_PAUSE).await;
            }
            answered => return answered,
        }
    }
}
