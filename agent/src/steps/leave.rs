//! Step `leave`: advances this node's own leave, or removes another node that has left.

use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry;
use forest_core::secrets::{Record, Secrets, Stage};
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use tokio::sync::Mutex;

use super::disk::off_thread;
use super::registry::Registrar;
use super::secrets::SecretsKeeper;
use crate::cluster::leave::intent::{Intent, IntentFile, State};
use crate::cluster::leave::machine::{Inputs, Next, Refusal, Wait, next};
use crate::cluster::leave::mover::{Moved, Mover};
use crate::cluster::machine::staying;
use crate::cluster::marker::MarkerFile;
use crate::cluster::own_store::OwnStore;
use crate::cluster::situation::is_fresh;
use crate::engine::store;
use crate::fault::Fault;
use crate::jetstream::client::Link;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::removal::Remover;
use crate::nimsforest::streams;
use crate::node::{Seen, SysAt};
use crate::settings::{EngineKind, Settings};
use crate::share::ShareDir;
use crate::steps::{Look, Looked, Step};

/// Timeout for a request to the meta leader.
const ORDER: Duration = Duration::from_secs(5);

/// Time for which voters must be missing before a leave is refused. A newly started agent has not probed them yet, and
/// an election may be in progress.
const PATIENCE: Duration = Duration::from_secs(20);

/// The `leave` step.
#[derive(Clone)]
pub struct LeaveStep {
    settings: Arc<Settings>,
    registrar: Registrar,
    keeper: SecretsKeeper,
    file: IntentFile,
    link: Arc<Mutex<Link>>,
    remover: Remover,
    mover: Arc<Mutex<Mover>>,
    /// The time since which too few voters would remain.
    too_few: Arc<std::sync::Mutex<Option<Instant>>>,
}

/// The pending work of this step.
enum Due {
    Nothing(&'static str),
    /// The node has been removed as requested. Move its store aside and record the result.
    Settle(Box<Intent>),
    /// The node has been removed as requested, but its engine must stop first.
    SettleLater,
    /// Follow the leave plan, which is derived from the cluster record.
    Go(Box<Go>),
}

/// The next action and the inputs that it was derived from.
struct Go {
    next: Next,
    intent: Option<Intent>,
    record: Record,
}

impl LeaveStep {
    /// Creates the step for this node.
    #[must_use]
    pub fn new(settings: Arc<Settings>, registrar: Registrar, keeper: SecretsKeeper) -> Self {
        let file = IntentFile::new(&settings);
        let (link, too_few) = (Arc::default(), Arc::default());
        let is_nimsforest = settings.engine.kind == EngineKind::Nimsforest;
        let mover = Mover::beside(if is_nimsforest { &streams::KEPT } else { &[] });
        let mover = Arc::new(Mutex::new(mover));
        Self { settings, registrar, keeper, file, link, remover: Remover::default(), mover, too_few }
    }

    fn due(&self, seen: &Seen) -> Due {
        let intent = self.file.read().filter(|intent| intent.state == State::Wanted);
        if seen.removed.is_some() {
            return match intent {
                Some(intent) if seen.engine.pid.is_none() && seen.engine.stopped => {
                    Due::Settle(Box::new(intent))
                }
                Some(_) => Due::SettleLater,
                None => Due::Nothing("the node has left the forest"),
            };
        }
        let record = seen.secrets.as_ref().and_then(|read| read.secrets.record().cloned());
        let (Some(record), Some(read)) = (record, &seen.registry) else {
            return Due::Nothing("nothing to do: the registry or the cluster record has not been read yet");
        };
        let nodes = seen.followed().names();
        let listed = record.leaving.as_ref().is_some_and(|leaving| {
            let id = leaving.node.parse::<NodeId>();
            let stands =
                read.registry.entries(&self.settings.forest).iter().any(|entry| entry.id == leaving.node);
            stands || id.is_ok_and(|id| read.registry.tombstone(&self.settings.forest, &id).is_none())
        });
        let inputs = Inputs {
            me: self.settings.node.as_str(),
            nodes: &nodes,
            record: &record,
            fresh: is_fresh(&self.settings, seen),
            wanted: intent.as_ref().map(|intent| intent.force),
            group: seen.view.group.as_ref(),
            engine_runs: seen.engine.active,
            listed,
            orders: (self.settings.engine.kind == EngineKind::Nimsforest)
                .then(|| SysAt::of(&self.settings, seen).is_some()),
        };
        let mut too_few = self.too_few.lock().unwrap_or_else(PoisonError::into_inner);
        let next = patiently(next(&inputs), &mut too_few, Instant::now());
        Due::Go(Box::new(Go { next, intent, record }))
    }

    fn compare(&self, seen: &Seen) -> Result<Look, Fault> {
        let (next, record) = match self.due(seen) {
            Due::Nothing(why) => return Ok(Look::Stands(why.to_owned())),
            Due::Settle(_) => {
                return Ok(Look::Differs(leaving("the node has left the forest; its store has not been moved aside yet")));
            }
            Due::SettleLater => return Err(leaving("the node has left the forest; waiting for its engine to stop")),
            Due::Go(go) => (go.next, go.record),
        };
        let node =
            record.leaving.as_ref().map_or(self.settings.node.as_str(), |leaving| leaving.node.as_str());
        match next {
            Next::Nothing => Ok(Look::Stands(match &record.leaving {
                Some(leaving) => format!("{} is leaving the forest", leaving.node),
                None => "no node is leaving the forest".to_owned(),
            })),
            Next::Wait(wait) => Err(leaving(waits(&wait))),
            Next::Refuse(refusal) => {
                let (reason, message) = refused(&refusal, self.settings.node.as_str());
                Ok(Look::Differs(Fault::new(reason, message)))
            }
            Next::Begin => Ok(Look::Differs(leaving("this node was asked to leave the forest"))),
            Next::Move => Ok(Look::Differs(leaving("evacuating this node's streams to other nodes"))),
            Next::NoteStopped => Ok(Look::Differs(leaving("the engine of the leaving node has stopped"))),
            Next::RemovePeer(name) => {
                Ok(Look::Differs(leaving(format!("peer-remove of {name} from the meta group is pending"))))
            }
            Next::Bury(_) => {
                Ok(Look::Differs(leaving(format!("replacing the registry entry of {node} with a tombstone"))))
            }
            Next::Clear(_) => Ok(Look::Differs(leaving(format!("{node} has left; its leave record has not been cleared yet")))),
        }
    }

    async fn make_so(self, seen: Seen) -> Result<String, Fault> {
        let (step, known) = (self.clone(), seen.clone());
        let due = off_thread(move || Ok(step.due(&known))).await?;
        let (next, intent, record) = match due {
            Due::Nothing(why) => return Ok(why.to_owned()),
            Due::SettleLater => return Ok("waiting for the engine to stop".to_owned()),
            Due::Settle(intent) => return off_thread(move || self.settle(*intent)).await,
            Due::Go(go) => (go.next, go.intent, go.record),
        };
        let node = self.settings.node.clone();
        match next {
            Next::Nothing => Ok("nothing to do".to_owned()),
            Next::Wait(wait) => Err(leaving(waits(&wait))),
            Next::Refuse(refusal) => self.refuse(&seen, intent, &record, &refusal).await,
            Next::Begin => {
                self.change(&seen, move |secrets| secrets.begin_leaving(&node, Timestamp::now())).await?;
                Ok("recorded that this node is leaving".to_owned())
            }
            Next::Move => self.empty(&seen, intent, &record).await,
            Next::NoteStopped => {
                self.change(&seen, move |secrets| secrets.advance_leaving(&node, Stage::Stopped)).await?;
                Ok("recorded that this node's engine has stopped".to_owned())
            }
            Next::RemovePeer(name) => {
                let SysAt { at, sys, .. } = SysAt::of(&self.settings, &seen)
                    .ok_or_else(|| Fault::new(Reason::SecretsMissing, "no local server accepts system account requests"))?;
                let failed = |err: Unanswered| Fault::new(Reason::Leaving, err.to_string());
                let api = self.link.lock().await.to(at, Some(&sys), ORDER).await.map_err(failed)?;
                let leader = seen.view.group.as_ref().map_or("", |group| &group.leader);
                self.remover.remove(&api, &name, leader, ORDER).await.map_err(failed)?;
                Ok(format!("peer-removed {name} from the meta group"))
            }
            Next::Bury(gone) => {
                let (forest, id) = (self.settings.forest.clone(), node_id(&gone)?);
                let take_out =
                    move |registry: &_| registry::take_out(registry, &forest, &id, Timestamp::now());
                self.registrar.change(dir(&seen)?, take_out).await?;
                Ok(format!("removed {gone} from the registry"))
            }
            Next::Clear(gone) => {
                let id = node_id(&gone)?;
                self.change(&seen, move |secrets| secrets.left(&id, &node)).await?;
                Ok(format!("{gone} has left the forest"))
            }
        }
    }

    async fn change(
        &self,
        seen: &Seen,
        change: impl Fn(&Secrets) -> Option<Secrets> + Send + 'static,
    ) -> Result<(), Fault> {
        self.keeper.update(dir(seen)?, move |secrets| Ok(change(secrets))).await.map(drop)
    }

    async fn refuse(
        &self,
        seen: &Seen,
        intent: Option<Intent>,
        record: &Record,
        refusal: &Refusal,
    ) -> Result<String, Fault> {
        let Some(mut intent) = intent else { return Ok("no leave was requested".to_owned()) };
        let (reason, mut message) = refused(refusal, self.settings.node.as_str());
        if *refusal == Refusal::LastNode {
            intent.lost = Mover::names(&self.settings).await;
            if !intent.lost.is_empty() {
                message = format!("{message}, and these streams would be lost: {}", intent.lost.join(", "));
            }
        }
        (intent.state, intent.reason, intent.message) =
            (State::Refused, Some(reason.code().to_owned()), message.clone());
        if record.leaving.is_some() {
            let node = self.settings.node.clone();
            self.change(seen, move |secrets| secrets.stay(&node)).await?;
        }
        let file = self.file.clone();
        off_thread(move || file.write(&intent)).await?;
        Ok(format!("refused to leave the forest: {message}"))
    }

    /// Evacuates this node. When that is done, it steps down as meta leader and records that its engine should stop.
    async fn empty(&self, seen: &Seen, intent: Option<Intent>, record: &Record) -> Result<String, Fault> {
        let mut intent = intent.unwrap_or_else(|| self.file.request(false));
        let stay = staying(&seen.followed().names(), record);
        let mut mover = self.mover.lock().await;
        let node = self.settings.node.clone();
        match mover.run(&self.settings, seen, &self.file, &mut intent, &stay).await? {
            Moved::Waits(why) => Ok(why),
            Moved::Lost(lost) if !intent.force => {
                let list = lost
                    .iter()
                    .map(|(stream, why)| format!("{stream} ({why})"))
                    .collect::<Vec<_>>()
                    .join(", ");
                let message =
                    format!("these streams cannot be moved to a remaining node and would be lost: {list}");
                self.change(seen, move |secrets| secrets.stay(&node)).await?;
                (intent.state, intent.message) = (State::Refused, message.clone());
                intent.reason = Some(Reason::LeaveStreams.code().to_owned());
                intent.lost = lost.into_iter().map(|(stream, _)| stream).collect();
                self.keep(intent).await?;
                Ok(format!("refused to leave the forest: {message}"))
            }
            Moved::Lost(lost) => {
                intent.lost = lost.into_iter().map(|(stream, _)| stream).collect();
                intent.emptied = true;
                let message = format!("forced leave: these streams will be lost: {}", intent.lost.join(", "));
                self.keep(intent).await?;
                self.change(seen, move |secrets| secrets.advance_leaving(&node, Stage::Stopping)).await?;
                Ok(message)
            }
            Moved::All
                if seen
                    .view
                    .group
                    .as_ref()
                    .is_some_and(|group| group.leader == self.settings.node.as_str()) =>
            {
                mover.step_down(&self.settings, seen).await?;
                Ok("this node stepped down as meta leader".to_owned())
            }
            Moved::All => {
                intent.emptied = true;
                self.keep(intent).await?;
                self.change(seen, move |secrets| secrets.advance_leaving(&node, Stage::Stopping)).await?;
                Ok("evacuation of this node is complete".to_owned())
            }
        }
    }

    async fn keep(&self, intent: Intent) -> Result<(), Fault> {
        let file = self.file.clone();
        off_thread(move || file.write(&intent)).await
    }

    /// Finishes the leave and moves the store aside. A returning node needs an empty store, because the meta group no
    /// longer knows this one.
    fn settle(&self, mut intent: Intent) -> Result<String, Fault> {
        OwnStore::new(&self.settings).forget()?;
        let aside = store::set_aside(&self.settings.engine.data_dir, "left")?;
        MarkerFile::new(&self.settings).remove()?;
        let place = aside.map_or(String::new(), |path| format!("; its store was moved to {}", path.display()));
        intent.state = State::Left;
        intent.message = format!("{} has left forest {}{place}", self.settings.node, self.settings.forest);
        self.file.write(&intent)?;
        Ok(intent.message)
    }
}

/// Turns a quorum refusal into a wait until it has lasted for the timeout. `quorum_short_since` tracks when it began. Pure.
fn patiently(next: Next, too_few: &mut Option<Instant>, now: Instant) -> Next {
    if !matches!(next, Next::Refuse(Refusal::Quorum { .. })) {
        *too_few = None;
        return next;
    }
    let since = *too_few.get_or_insert(now);
    if now.saturating_duration_since(since) < PATIENCE { Next::Wait(Wait::Votes) } else { next }
}

fn dir(seen: &Seen) -> Result<&ShareDir, Fault> {
    seen.dir.as_deref().ok_or_else(|| leaving("the share directory is no longer available"))
}

fn node_id(text: &str) -> Result<NodeId, Fault> {
    text.parse().map_err(|err| Fault::new(Reason::Leaving, format!("invalid node id {text}: {err}")))
}

fn leaving(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Leaving, message)
}

fn waits(wait: &Wait) -> String {
    match wait {
        Wait::Registry => "waiting to read the registry and the secrets before leaving".to_owned(),
        Wait::Turn(node) => format!("waiting for {node} to finish joining or leaving"),
        Wait::Votes => "waiting for the remaining servers to have a quorum".to_owned(),
        Wait::Leader => "waiting for a meta leader".to_owned(),
        Wait::Witness => "waiting for a remaining node to add a witness to the meta group".to_owned(),
        Wait::OwnWitness(name) => format!("waiting for witness {name} to be removed from the meta group"),
        Wait::Engine => "waiting for the engine to finish lame duck mode and stop".to_owned(),
        Wait::Removal => {
            "waiting for a remaining node to remove this node from the meta group and the registry".to_owned()
        }
    }
}

fn refused(refusal: &Refusal, node: &str) -> (Reason, String) {
    match refusal {
        Refusal::LastNode => (Reason::LeaveLastNode, format!("{node} is the forest's only node")),
        Refusal::Quorum { alive, of, away } => {
            let away = if away.is_empty() { String::new() } else { format!("; unreachable: {}", away.join(", ")) };
            let message =
                format!("without {node}, the meta group would lose its quorum: only {alive} of {of} voters \
                     would be reachable{away}");
            (Reason::LeaveQuorum, message)
        }
    }
}

impl Step for LeaveStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        let step = self.clone();
        if let Some(at) = SysAt::of(&self.settings, &seen) {
            if let Ok(mut link) = self.link.try_lock() {
                link.forget_others(&at.sys);
            }
            if let Ok(mut mover) = self.mover.try_lock() {
                mover.forget_others(&at.sys);
            }
        }
        off_thread(move || step.compare(&seen)).map(Looked::from).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().make_so(seen).boxed()
    }
}
