//! `forest-agent forget NODE`: records that a node is permanently dead. The agents of the remaining nodes then
//! peer-remove it from the meta group and delete it from the registry. With `--rescue`, the command first restores the
//! quorum that was lost with the node.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::{Entry, Registry};
use forest_core::secrets::{Record, Stage};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::output::{print, print_json};
use super::{CommandResult, Environment, Failure, block_on, register, status};
use crate::cli::Common;
use crate::cluster::rescue;
use crate::fault::Fault;
use crate::files::own_dir;
use crate::health::client;
use crate::jetstream::api::Listed;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::{Monitor, Unanswered};
use crate::jetstream::streams::{Order, Stream};
use crate::nimsforest::streams::KEPT;
use crate::settings::{EngineKind, Settings};
use crate::share::ShareDir;
use crate::share::lane::Lane;
use crate::steps::{self, Registrar, SecretsKeeper};

/// Interval between progress polls.
const PAUSE: Duration = Duration::from_millis(300);
/// Timeout for the removal, longer than it normally takes. After it, the agents continue without this command.
const PATIENCE: Duration = Duration::from_secs(300);
/// Maximum wait for the streams after the node is removed. A stream whose only replica was on that node never gets a
/// leader.
const STREAMS: Duration = Duration::from_secs(20);
const ASK: Duration = Duration::from_secs(3);

pub(super) fn run(
    settings: &Arc<Settings>,
    common: &Common,
    environment: &Environment,
    node: &NodeId,
    rescue: bool,
) -> CommandResult {
    own_dir(&settings.runtime_dir)?;
    let lane = Arc::new(Lane::new("registry-read"));
    let registrar = Registrar::new(Arc::clone(settings), environment.limits.clone(), Arc::clone(&lane));
    let keeper = SecretsKeeper::new(registrar.clone());
    let command = Forget { settings, registrar, keeper, node, rescue };
    let told = block_on(command.run(lane))??;
    if common.json {
        print_json(&told.json(settings, node));
    } else {
        print(&told.text(settings, node));
    }
    Ok(ExitCode::SUCCESS)
}

struct Forget<'a> {
    settings: &'a Arc<Settings>,
    registrar: Registrar,
    keeper: SecretsKeeper,
    node: &'a NodeId,
    rescue: bool,
}

/// Result of the command.
#[derive(Default)]
struct Told {
    already: bool,
    rescued: bool,
    lowered: BTreeSet<String>,
    leaderless: Vec<String>,
}

impl Told {
    fn json(&self, settings: &Settings, node: &NodeId) -> Value {
        json!({
            "forest_id": settings.forest.as_str(), "node_id": node.as_str(), "status": "forgotten",
            "rescued": self.rescued, "scaled_down": self.lowered, "leaderless": self.leaderless, "error": null,
        })
    }

    fn text(&self, settings: &Settings, node: &NodeId) -> String {
        let forest = &settings.forest;
        if self.already {
            return format!("{node} has already been removed from forest {forest}");
        }
        let rescued = if self.rescued { "restored the quorum; " } else { "" };
        let leaderless = match &self.leaderless[..] {
            [] => String::new(),
            streams => format!(
                "\nstreams without a leader: {}. Their only replica was on that node, or too few replicas remain to elect a \
                 leader. The files of the remaining replicas are unchanged",
                streams.join(", ")
            ),
        };
        let lowered = match self.lowered.len() {
            0 => String::new(),
            _ => {
                let streams = self.lowered.iter().cloned().collect::<Vec<_>>().join(", ");
                format!("\nstreams scaled down to fit the remaining nodes: {streams}")
            }
        };
        format!("{rescued}removed {node} from the meta group and from forest {forest}{lowered}{leaderless}")
    }
}

impl Forget<'_> {
    async fn run(self, lane: Arc<Lane>) -> Result<Told, Failure> {
        let dir = register::open(self.settings, lane, false).await?;
        let dir =
            dir.ok_or_else(|| Fault::new(Reason::RegistryMissing, "the registry directory no longer exists"))?;
        let (registry, record) = self.read(&dir).await?;
        if self.is_out(&registry, &record) {
            return Ok(Told { already: true, ..Told::default() });
        }
        self.judge(&registry, &record).await?;
        status::ask(self.settings).await?;
        let leader = rescue::leader(self.settings, &record, self.node.as_str()).await?;
        if leader.is_none() && !self.rescue {
            let message = format!("cannot peer-remove {}: the meta group has no leader", self.node);
            let advice = match self.settings.engine.kind {
                EngineKind::NatsServer => {
                    format!("if the node is permanently lost, run `forest-agent forget {} --rescue`", self.node)
                }
                EngineKind::Nimsforest => "restart the dead node; --rescue is not supported with NimsForest".to_owned(),
            };
            return Err(Fault::new(Reason::QuorumLost, message).advise(advice).into());
        }
        // The rescue comes first. If it fails, the node must remain a member so that the operator can bring it back.
        let rescued = leader.is_none();
        if rescued {
            rescue::restore_quorum(self.settings, &record).await?;
        }
        let node = self.node.clone();
        self.keeper.update(&dir, move |secrets| Ok(secrets.forget(&node, Timestamp::now()))).await?;
        let lowered = self.follow(&dir).await?;
        Ok(Told { already: false, rescued, lowered, leaderless: self.leaderless().await })
    }

    async fn read(&self, dir: &ShareDir) -> Result<(Registry, Record), Failure> {
        let snapshot = self.registrar.read(dir).await?.0;
        let registry = snapshot.map_err(|err| steps::read_fault(self.settings, &err))?.doc;
        let secrets = self.keeper.current(dir).await?;
        let record = secrets.record().cloned().ok_or_else(|| {
            Fault::new(Reason::SecretsMissing, format!("forest {} has not been bootstrapped", self.settings.forest))
        })?;
        Ok((registry, record))
    }

    fn entry(&self, registry: &Registry) -> Option<Entry> {
        registry.entries(&self.settings.forest).into_iter().find(|entry| entry.id == self.node.as_str())
    }

    fn is_out(&self, registry: &Registry, record: &Record) -> bool {
        let leaves = record.leaving.as_ref().is_some_and(|leaving| leaving.node == self.node.as_str());
        let buried = registry.tombstone(&self.settings.forest, self.node).is_some();
        buried && !leaves && self.entry(registry).is_none()
    }

    /// Fails if the node must not be removed now.
    async fn judge(&self, registry: &Registry, record: &Record) -> Result<(), Failure> {
        let Self { settings, node, .. } = self;
        if **node == settings.node {
            let message = format!("cannot forget {node}: it is the node that this command is running on");
            return Err(Fault::new(Reason::NodeLives, message).into());
        }
        if let Some(leaving) = record.leaving.as_ref().filter(|leaving| leaving.node != node.as_str()) {
            let stage = if leaving.stage == Stage::Stopped { "is being removed" } else { "is leaving" };
            let error =
                anyhow!("{} {stage}, and only one node can be removed at a time; retry when it has finished", leaving.node);
            return Err(Failure::new(Reason::Busy.code(), error));
        }
        let Some(entry) = self.entry(registry) else {
            if record.leaving.is_some() {
                return Ok(());
            }
            let known: Vec<_> =
                registry.entries(&settings.forest).into_iter().map(|entry| entry.id).collect();
            let message =
                format!("forest {} has no node {node} (known nodes: {})", settings.forest, known.join(", "));
            return Err(Fault::new(Reason::NodeUnknown, message).into());
        };
        match self.answers(&entry).await {
            Some(what) => {
                Err(Fault::new(Reason::NodeLives, format!("{node} is not dead: its {what} responds at {}", entry.ip)).into())
            }
            None => Ok(()),
        }
    }

    /// Returns which of the node's processes still responds, if any: its agent or its server.
    async fn answers(&self, entry: &Entry) -> Option<&'static str> {
        let ip = entry.address()?.ip();
        let agent = client::identity((ip, entry.health_port()).into()).await;
        if agent
            .is_ok_and(|found| found.node_id == entry.id && found.forest_id == self.settings.forest.as_str())
        {
            return Some("agent");
        }
        let varz = Monitor::new(ASK).ok()?.varz((ip, entry.monitor_port()).into()).await;
        varz.is_ok_and(|varz| varz.server_name == entry.id).then_some("NATS server")
    }

    /// Waits until the agents have removed the node and no stream is configured with more replicas than there are
    /// nodes. Returns the streams that were scaled down.
    async fn follow(&self, dir: &ShareDir) -> Result<BTreeSet<String>, Failure> {
        let until = Instant::now() + PATIENCE;
        let (mut lowered, mut open, mut asked) = (BTreeSet::new(), true, Instant::now());
        while Instant::now() < until {
            let (registry, record) = self.read(dir).await?;
            if !open && self.is_out(&registry, &record) {
                return Ok(lowered);
            }
            let others = registry
                .entries(&self.settings.forest)
                .into_iter()
                .filter(|entry| entry.id != self.node.as_str());
            open = match self.lower(others.count().max(1), &mut lowered).await {
                Ok(open) => open && asked.elapsed() < STREAMS,
                Err(_) => true,
            };
            if record.leaving.is_some() {
                asked = Instant::now();
            }
            tokio::time::sleep(PAUSE).await;
        }
        let message = format!("timed out waiting for {} to be removed; the removal continues in the background", self.node);
        Err(Fault::new(Reason::Leaving, message).into())
    }

    async fn leaderless(&self) -> Vec<String> {
        let Ok(api) = Api::connect(self.settings.listen.client, ASK).await else { return Vec::new() };
        let Listed { streams, mut missing } = api.list().await.unwrap_or_default();
        missing
            .extend(streams.into_iter().filter(|stream| stream.leader.is_none()).map(|stream| stream.name));
        missing
    }

    /// Scales down the streams that have more than `max_replicas` replicas. Returns `true` if any such stream was found
    /// or a stream was missing from the listing. Leaderless streams are not updated, because the server could recreate
    /// them empty.
    async fn lower(&self, count: usize, lowered: &mut BTreeSet<String>) -> Result<bool, Unanswered> {
        let api = Api::connect(self.settings.listen.client, ASK).await?;
        let listed = api.list().await?;
        let mut open = !listed.missing.is_empty();
        // The node that runs NimsForest scales down these streams, and stops NimsForest to do so.
        let is_kept = |stream: &Stream| {
            self.settings.engine.kind == EngineKind::Nimsforest && KEPT.contains(&stream.name.as_str())
        };
        for stream in listed.streams.iter().filter(|stream| stream.replicas > count) {
            open = true;
            if stream.leader.is_none() || is_kept(stream) {
                continue;
            }
            let leads = stream.leader.as_deref() == Some(self.node.as_str());
            let order = if leads { Order::StepDown } else { Order::Lower(count) };
            // An old server may return an error and still apply the change. The next listing shows the real state.
            if api.order(stream, &order, self.node.as_str(), &Value::Null).await.is_ok() && !leads {
                lowered.insert(stream.name.clone());
            }
        }
        Ok(open)
    }
}
