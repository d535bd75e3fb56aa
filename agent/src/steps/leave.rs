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
                None => Due::Nothing("the node is out of the forest"),
            };
        }
        let record = seen.secrets.as_ref().and_then(|read| read.secrets.record().cloned());
        let (Some(record), Some(read)) = (record, &seen.registry) else {
            return Due::Nothing("no forest is known to leave");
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
                return Ok(Look::Differs(leaving("the node is out of the forest; its store makes way")));
            }
            Due::SettleLater => return Err(leaving("the node is out of the forest, and its engine ends")),
            Due::Go(go) => (go.next, go.record),
        };
        let node =
            record.leaving.as_ref().map_or(self.settings.node.as_str(), |leaving| leaving.node.as_str());
        match next {
            Next::Nothing => Ok(Look::Stands(match &record.leaving {
                Some(leaving) => format!("{} leaves the forest", leaving.node),
                None => "nobody leaves the forest".to_owned(),
            })),
            Next::Wait(wait) => Err(leaving(waits(&wait))),
            Next::Refuse(refusal) => {
                let (reason, message) = refused(&refusal, self.settings.node.as_str());
                Ok(Look::Differs(Fault::new(reason, message)))
            }
            Next::Begin => Ok(Look::Differs(leaving("the node is to leave the forest"))),
            Next::Move => Ok(Look::Differs(leaving("what lies on this node alone is moved to others"))),
            Next::NoteStopped => Ok(Look::Differs(leaving("the engine has ended"))),
            Next::RemovePeer(name) => {
                Ok(Look::Differs(leaving(format!("{name} is to go out of the meta group"))))
            }
            Next::Bury(_) => {
                Ok(Look::Differs(leaving(format!("the entry of {node} makes way for a tombstone"))))
            }
            Next::Clear(_) => Ok(Look::Differs(leaving(format!("{node} has left")))),
        }
    }

    async fn make_so(self, seen: Seen) -> Result<String, Fault> {
        let (step, known) = (self.clone(), seen.clone());
        let due = off_thread(move || Ok(step.due(&known))).await?;
        let (next, intent, record) = match due {
            Due::Nothing(why) => return Ok(why.to_owned()),
            Due::SettleLater => return Ok("the engine ends".to_owned()),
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
                Ok("it is recorded that this node leaves".to_owned())
            }
            Next::Move => self.empty(&seen, intent, &record).await,
            Next::NoteStopped => {
                self.change(&seen, move |secrets| secrets.advance_leaving(&node, Stage::Stopped)).await?;
                Ok("it is recorded that this node's engine has ended".to_owned())
            }
            Next::RemovePeer(name) => {
                let SysAt { at, sys, .. } = SysAt::of(&self.settings, &seen)
                    .ok_or_else(|| Fault::new(Reason::SecretsMissing, "no server here takes orders"))?;
                let failed = |err: Unanswered| Fault::new(Reason::Leaving, err.to_string());
                let api = self.link.lock().await.to(at, Some(&sys), ORDER).await.map_err(failed)?;
                let leader = seen.view.group.as_ref().map_or("", |group| &group.leader);
                self.remover.remove(&api, &name, leader, ORDER).await.map_err(failed)?;
                Ok(format!("{name} is taken out of the meta group"))
            }
            Next::Bury(gone) => {
                let (forest, id) = (self.settings.forest.clone(), node_id(&gone)?);
                let take_out =
                    move |registry: &_| registry::take_out(registry, &forest, &id, Timestamp::now());
                self.registrar.change(dir(&seen)?, take_out).await?;
                Ok(format!("{gone} is out of the registry"))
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
        let Some(mut intent) = intent else { return Ok("nobody asked to leave".to_owned()) };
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
        Ok(format!("this node stays: {message}"))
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
                    format!("these streams cannot be moved to a node that stays, and would be lost: {list}");
                self.change(seen, move |secrets| secrets.stay(&node)).await?;
                (intent.state, intent.message) = (State::Refused, message.clone());
                intent.reason = Some(Reason::LeaveStreams.code().to_owned());
                intent.lost = lost.into_iter().map(|(stream, _)| stream).collect();
                self.keep(intent).await?;
                Ok(format!("this node stays: {message}"))
            }
            Moved::Lost(lost) => {
                intent.lost = lost.into_iter().map(|(stream, _)| stream).collect();
                intent.emptied = true;
                let message = format!("streams are lost by force: {}", intent.lost.join(", "));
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
                Ok("this node gives up leading the meta group".to_owned())
            }
            Moved::All => {
                intent.emptied = true;
                self.keep(intent).await?;
                self.change(seen, move |secrets| secrets.advance_leaving(&node, Stage::Stopping)).await?;
                Ok("nothing is left on this node that has to be kept".to_owned())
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
        let place = aside.map_or(String::new(), |path| format!("; its store lies in {}", path.display()));
        intent.state = State::Left;
        intent.message = format!("{} has left forest {}{place}", self.settings.node, self.settings.forest);
        self.file.write(&intent)?;
        Ok(intent.message)
    }
}

/// Turns a quorum refusal into a wait until it has lasted for the timeout. `too_few` tracks when it began. Pure.
fn patiently(next: Next, too_few: &mut Option<Instant>, now: Instant) -> Next {
    if !matches!(next, Next::Refuse(Refusal::Quorum { .. })) {
        *too_few = None;
        return next;
    }
    let since = *too_few.get_or_insert(now);
    if now.saturating_duration_since(since) < PATIENCE { Next::Wait(Wait::Votes) } else { next }
}

fn dir(seen: &Seen) -> Result<&ShareDir, Fault> {
    seen.dir.as_deref().ok_or_else(|| leaving("the share's directory went away"))
}

fn node_id(text: &str) -> Result<NodeId, Fault> {
    text.parse().map_err(|err| Fault::new(Reason::Leaving, format!("{text} is no node id: {err}")))
}

fn leaving(message: impl Into<String>) -> Fault {
    Fault::new(Reason::Leaving, message)
}

fn waits(wait: &Wait) -> String {
    match wait {
        Wait::Registry => "to leave, registry and secrets have to be read".to_owned(),
        Wait::Turn(node) => format!("{node} joins or leaves first"),
        Wait::Votes => "those who stay have too few votes for now".to_owned(),
        Wait::Leader => "the meta group has no leader for now".to_owned(),
        Wait::Witness => "a node that stays is to have a witness in the group first".to_owned(),
        Wait::OwnWitness(name) => format!("the witness {name} is to be out of the group first"),
        Wait::Engine => "the engine lets its clients go and ends".to_owned(),
        Wait::Removal => {
            "a node that stays is to take this one out of the group and of the registry".to_owned()
        }
    }
}

fn refused(refusal: &Refusal, node: &str) -> (Reason, String) {
    match refusal {
        Refusal::LastNode => (Reason::LeaveLastNode, format!("{node} is the forest's only node")),
        Refusal::Quorum { alive, of, away } => {
            let away = if away.is_empty() { String::new() } else { format!("; away: {}", away.join(", ")) };
            let message =
                format!("without {node}, {alive} of {of} votes would answer, too few to go on{away}");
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
