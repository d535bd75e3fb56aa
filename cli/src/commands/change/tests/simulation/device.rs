//! An operator's device, which runs commands against a simulated forest.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use async_trait::async_trait;
use clap::{Args as _, FromArgMatches as _};
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::health::HealthReport;
use forest_core::signed_document::SignedForestDocument;
use forest_core::spec::AuthorizedKey;
use forest_core::testing::ssh_key_of;
use tempfile::TempDir;
use tokio::time::Instant;

use super::load_balancer::SimulatedEntrance;
use super::machines::SimulatedMachines;
use super::{FOREST, OPERATOR, SimulatedForest};
use crate::args::GlobalArgs;
use crate::commands::change::Change;
use crate::commands::repair::RepairForestArgs;
use crate::error::CliError;
use crate::execute::revoke::lock_out;
use crate::execute::{ExecutionOptions, Executor};
use crate::host::environment::{EnvironmentVariables, OPERATOR_KEY_VARIABLE};
use crate::machines::Provider;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::services::ProviderServices;
use crate::observe::signed_document::SilentAgents;
use crate::plan::summary::PlanSummary;
use crate::plan::tests::model::{Power, TargetEdit};
use crate::record::ForestRecord;
use crate::runtime::COMMAND_STACK_SIZE;
use crate::share::operation_lock::OperationLock;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeError, NodeProbeHttpClient, SimulatedAgents};
use crate::ui::{CliCommandResult, Ui};

/// The time that a request to a machine takes if it is off or unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// A device that has the operator's key, and keeps its copies from one command to the next.
pub(crate) struct Device {
    home: TempDir,
    /// A command is killed as soon as the forest has one of these fingerprints.
    pub(crate) kill_points: Arc<BTreeSet<String>>,
    /// The nodes that die during a command, each after the given number of its effects.
    pub(crate) deaths: Vec<(usize, NodeId)>,
    /// The nodes from which a partition separates this device.
    pub(crate) unreachable: Vec<NodeId>,
    pub(crate) has_ssh: bool,
    pub(crate) ssh_key: AuthorizedKey,
    /// The options of [`Self::change`].
    pub(crate) options: ExecutionOptions,
}

/// What one command has done.
pub(crate) struct CommandRun {
    pub(crate) result: Result<(), CliError>,
    /// The forest after each effect of the command.
    pub(crate) stages: Vec<SimulatedForest>,
    pub(crate) forest: SimulatedForest,
    /// The time on the paused clock, which only waits advance.
    pub(crate) duration: Duration,
}

impl CommandRun {
    /// Asserts that the command has succeeded, and returns the forest.
    #[track_caller]
    pub(crate) fn unwrap(self) -> SimulatedForest {
        self.result.unwrap();
        self.forest
    }
}

impl Device {
    pub(crate) fn new() -> Self {
        // morpheus syncs its copies, which takes most of the time on a disk.
        let home = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self {
            home,
            kill_points: Arc::default(),
            deaths: Vec::new(),
            unreachable: Vec::new(),
            has_ssh: true,
            ssh_key: ssh_key_of("laptop"),
            options: ExecutionOptions::default(),
        }
    }

    /// Returns this device's copy of the signed document.
    pub(crate) fn own_copy(&self) -> SignedForestDocument {
        let mut copies = self.home.path().join(".local/state/morpheus/documents").read_dir().unwrap();
        serde_json::from_slice(&std::fs::read(copies.next().unwrap().unwrap().path()).unwrap()).unwrap()
    }

    /// Runs a command that makes `edit` to the target, and that plants the forest if there is none.
    pub(crate) fn change(&self, forest: &SimulatedForest, edit: &dyn TargetEdit) -> CommandRun {
        self.run(forest, async |provider, cx| {
            let mut change = Change::open_or_create(&provider, &FOREST, cx, self.options.clone()).await?;
            edit(&mut change.target, &change.observed)?;
            Ok(change.run().await?.into_result())
        })
    }

    /// Like [`Self::change`], and then verifies the automatic certificates as `morpheus apply` does.
    pub(crate) fn apply(&self, forest: &SimulatedForest, edit: &dyn TargetEdit) -> CommandRun {
        self.run(forest, async |provider, cx| {
            let mut change = Change::open_or_create(&provider, &FOREST, cx, self.options.clone()).await?;
            edit(&mut change.target, &change.observed)?;
            let plan = change.plan().await?;
            let mut report = change.execute(&plan, change.review(&plan)).await?;
            change.verify_certificates(&plan, &mut report).await;
            Ok(report.into_result())
        })
    }

    /// Applies a file that lists the ssh keys of `owners`.
    pub(crate) fn apply_ssh_keys(&self, forest: &SimulatedForest, owners: &[&str]) -> CommandRun {
        let keys: Vec<_> = owners.iter().copied().map(ssh_key_of).collect();
        self.run(forest, async |provider, cx| {
            let mut change = Change::open_or_create(&provider, &FOREST, cx, self.options.clone()).await?;
            change.set_ssh_keys(&keys).await?;
            Ok(change.run().await?.into_result())
        })
    }

    /// Runs `morpheus node repair` with these `options`.
    pub(crate) fn repair(&self, forest: &SimulatedForest, options: &str) -> CommandRun {
        let words = ["repair", FOREST.as_str()].into_iter().chain(options.split_whitespace());
        let matches =
            RepairForestArgs::augment_args(clap::Command::new("repair")).try_get_matches_from(words);
        let args = RepairForestArgs::from_arg_matches(&matches.unwrap()).unwrap();
        self.run(forest, async |provider, cx| args.run(open(provider)?, cx).await)
    }

    /// Does the work of `morpheus auth revoke`.
    pub(crate) fn revoke(&self, forest: &SimulatedForest, id: &NodeId) -> CommandRun {
        self.run(forest, async |provider, cx| {
            let mut opened = open(provider)?;
            opened.record.members.retain(|member| member != id);
            let others = opened.locate().await;
            let reading = others.read_document(SilentAgents::AskMachinesExcept(id)).await?;
            let document = opened.provider.registry_client().documents().read_unsealed(&FOREST)?;
            let mut executor = Executor::new(cx, others, document, ExecutionOptions::default());
            lock_out(&mut executor, id, &reading, &PlanSummary::default()).await?;
            Ok(CliCommandResult::new(&(), ""))
        })
    }

    /// Runs `command` on a thread with the stack that morpheus gives it. That of a test's thread is too small.
    fn run(
        &self,
        forest: &SimulatedForest,
        command: impl AsyncFnOnce(Provider, &CliCommandContext<'_>) -> Result<CliCommandResult, CliError> + Send,
    ) -> CommandRun {
        thread::scope(|scope| {
            let builder = thread::Builder::new().stack_size(COMMAND_STACK_SIZE);
            let running = builder.spawn_scoped(scope, || self.run_on_this_thread(forest, command)).unwrap();
            running.join().unwrap_or_else(|payload| resume_unwind(payload))
        })
    }

    fn run_on_this_thread(
        &self,
        forest: &SimulatedForest,
        command: impl AsyncFnOnce(Provider, &CliCommandContext<'_>) -> Result<CliCommandResult, CliError>,
    ) -> CommandRun {
        let home = self.home.path().to_str().unwrap();
        let env =
            EnvironmentVariables::from([("HOME", home), (OPERATOR_KEY_VARIABLE, OPERATOR.seed().expose())]);
        let connection = Connection {
            forest: Arc::new(Mutex::new(forest.clone())),
            stages: Arc::default(),
            kill_points: Arc::clone(&self.kill_points),
            deaths: self.deaths.clone(),
            unreachable: self.unreachable.clone(),
            has_ssh: self.has_ssh,
            ssh_key: self.ssh_key.clone(),
        };
        connection.forest().share.expire_lease();
        let share = RegistryClient::simulated(connection.clone(), false).with_operator(None, &env);
        let mut http = NodeProbeHttpClient::new().unwrap();
        http.simulated_agents = Some(Arc::new(connection.clone()));
        let entrance =
            Rc::new(SimulatedEntrance { connection: connection.clone(), published_at: Cell::new(None) });
        let machines = Rc::new(SimulatedMachines {
            connection: connection.clone(),
            share: share.clone(),
            entrance: entrance.clone(),
        });
        let services = ProviderServices {
            dns: Some(entrance.clone()),
            load_balancers: Some(entrance),
            ssh_keys: Some(Rc::new(connection.clone())),
            share_accounts: Some(machines.clone()),
            processes: Some(machines.clone()),
            ..ProviderServices::default()
        };
        let provider = Provider::simulated(machines, services, share, http, env.clone());
        let ui =
            Ui::new(&GlobalArgs { yes: true, quiet: true, json: true, ..GlobalArgs::default() }, &env, []);
        let lock = OperationLock::default();
        let cx =
            CliCommandContext { config_path: None, env: &env, ui: &ui, lock: &lock, ssh: <_>::default() };
        // Without the I/O driver, any attempt to use the network panics.
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let now = || runtime.block_on(async { Instant::now() });
        let started_at = now();
        let output =
            match catch_unwind(AssertUnwindSafe(|| runtime.block_on(Box::pin(command(provider, &cx))))) {
                Ok(output) => output,
                Err(payload) if payload.is::<Killed>() => Err(CliError::new(Reason::Interrupted, "killed")),
                Err(payload) => resume_unwind(payload),
            };
        CommandRun {
            result: output.and_then(|output| output.error.map_or(Ok(()), Err)),
            stages: std::mem::take(&mut connection.stages.lock().unwrap()),
            forest: connection.forest().clone(),
            duration: now() - started_at,
        }
    }
}

fn open(provider: Provider) -> Result<OpenedForest, CliError> {
    let registry = provider.registry_client().read(&FOREST)?;
    let record = ForestRecord::require_live(provider.registry_client(), &registry, &FOREST)?;
    Ok(OpenedForest { provider, registry, record })
}

/// Unwinds a command, which ends it even between two blocking calls.
struct Killed;

/// The access of one command to the forest.
#[derive(Debug, Clone)]
pub(super) struct Connection {
    forest: Arc<Mutex<SimulatedForest>>,
    stages: Arc<Mutex<Vec<SimulatedForest>>>,
    kill_points: Arc<BTreeSet<String>>,
    deaths: Vec<(usize, NodeId)>,
    unreachable: Vec<NodeId>,
    pub(super) has_ssh: bool,
    pub(super) ssh_key: AuthorizedKey,
}

impl Connection {
    pub(super) fn forest(&self) -> MutexGuard<'_, SimulatedForest> {
        self.forest.lock().unwrap()
    }

    /// Applies `effect`, and keeps the result as a stage.
    pub(super) fn apply<T>(&self, effect: impl FnOnce(&mut SimulatedForest) -> T) -> T {
        let result = effect(&mut self.forest());
        let stage = self.forest().clone();
        stage.assert_name_works();
        let is_killed = !self.kill_points.is_empty() && self.kill_points.contains(&stage.fingerprint());
        self.stages.lock().unwrap().push(stage);
        let effects = self.stages.lock().unwrap().len();
        for (_, id) in self.deaths.iter().filter(|(after, _)| *after == effects) {
            self.forest().node_mut(id).power = Power::Dead;
        }
        if is_killed {
            resume_unwind(Box::new(Killed));
        }
        result
    }

    /// Returns whether a request reaches `id`. Only then does the node read the share, so it lags as far as it can.
    pub(super) async fn reach(&self, id: &NodeId) -> bool {
        let is_running = self.forest().nodes.get(id).is_some_and(|node| node.power == Power::Running);
        let is_reached = is_running && !self.unreachable.contains(id);
        if is_reached {
            self.forest().reconcile(id);
        } else {
            Poller::without_timeout(CONNECT_TIMEOUT).pause().await;
        }
        is_reached
    }
}

#[async_trait]
impl SimulatedAgents for Connection {
    async fn health(&self, id: &NodeId) -> Result<HealthReport, NodeProbeError> {
        match self.reach(id).await {
            true => Ok(self.forest().report(id)),
            false => Err(NodeProbeError::TimedOut { url: id.to_string() }),
        }
    }
}
