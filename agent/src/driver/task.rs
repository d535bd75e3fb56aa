//! The reconciler task: runs checks and applies, tracks the child processes and probe results, and publishes the state.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::calm::Calm;
use crate::child::{ChildPhase, ChildStatus, SupervisorHandle, Want};
use crate::driver::complaint::Complaints;
use crate::driver::diagnosis::diagnose;
use crate::driver::findings::Sources;
use crate::driver::machine::{Action, Event, Machine};
use crate::driver::publish::Publisher;
use crate::driver::telling::Telling;
use crate::driver::vigil::{Room, Vigil};
use crate::fault::Fault;
use crate::follow::Changes;
use crate::node::{ChildName, ChildView, Observation, Seen, Snapshot};
use crate::settings::Settings;
use crate::signals::Request;
use crate::state::Requests;
use crate::steps::{Look, Looked, Step, StepName};
use crate::systemd;

mod ailing;
mod bell;
mod ending;
mod lives;
mod rest;

/// Heartbeat interval. The reconciler signals liveness at least this often, regardless of `poll_interval`.
const BEAT: Duration = Duration::from_secs(1);
/// Timeout of a check. It exceeds every check's own timeouts and ensures that a pass ends even if one is missing.
const LOOK_DEADLINE: Duration = Duration::from_secs(20);
/// Timeout of an apply. It is long because a registry update may wait minutes for another lease holder or on corrupt
/// contents.
const ACT_DEADLINE: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub struct Supervisors {
    pub engine: SupervisorHandle,
    pub witness: SupervisorHandle,
    /// Supervisor of the admin server, which runs only while a request needs it.
    pub companion: SupervisorHandle,
    /// Supervisor of the ingress server, which accepts external clients.
    pub front: SupervisorHandle,
}

/// The way in which the reconciler exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The child processes are stopped.
    Stop,
    /// The child processes keep running and are adopted by the next agent.
    Reload,
}

pub struct Parts {
    pub settings: Arc<Settings>,
    pub steps: Vec<(StepName, Arc<dyn Step>)>,
    /// Initial observed state, such as the cached registry and a removal marker.
    pub seen: Seen,
    pub children: Supervisors,
    /// Probe results from the prober.
    pub observations: mpsc::Receiver<Observation>,
    /// Notifications of writes to the registry or the secrets.
    pub changes: Changes,
    /// Sends the observed state to the prober, which takes its targets from it.
    pub targets: watch::Sender<Seen>,
    /// Channel on which snapshots are published.
    pub snapshots: watch::Sender<Arc<Snapshot>>,
    /// Channel on which the engine's pid is published.
    pub running: watch::Sender<Option<u32>>,
    /// Desired states of the child processes, sent by the steps.
    pub wants: mpsc::UnboundedReceiver<(ChildName, Want)>,
    /// Stop and reload requests from signals.
    pub requests: mpsc::UnboundedReceiver<Request>,
    /// Check that must pass before a reload.
    pub reload_allowed: Arc<ReloadCheck>,
}

/// Checks whether a reload may proceed. The error gives the reason for a refusal.
pub type ReloadCheck = dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync;

enum Done {
    Looked(StepName, Looked),
    Acted(StepName, Result<String, Fault>, Duration),
    Diagnosed(Option<Fault>),
    PortSeen { free: bool },
    DisksSeen { engine: Room, witness: Room, mute: bool, asked: Requests },
    ReloadChecked(Result<(), String>),
}

/// The reconciler. [`Driver::run`] is its main loop.
pub struct Driver {
    settings: Arc<Settings>,
    children: Supervisors,
    observations: mpsc::Receiver<Observation>,
    changes: Changes,
    targets: watch::Sender<Seen>,
    running: watch::Sender<Option<u32>>,
    wants: mpsc::UnboundedReceiver<(ChildName, Want)>,
    requests: mpsc::UnboundedReceiver<Request>,
    reload_allowed: Arc<ReloadCheck>,
    steps: HashMap<StepName, Arc<dyn Step>>,
    machine: Machine,
    seen: Seen,
    engine: watch::Receiver<ChildStatus>,
    witness: watch::Receiver<ChildStatus>,
    front: watch::Receiver<ChildStatus>,
    observation: Option<Observation>,
    diagnosis: Option<Fault>,
    telling: Telling,
    complaints: Complaints,
    engine_vigil: Vigil,
    witness_vigil: Vigil,
    /// Whether a disk check is in progress.
    disks_are_seen: bool,
    /// Whether the file systems of both the engine's log and its store are completely full.
    engine_is_mute: bool,
    /// Last error of each step whose apply has not succeeded since, used to avoid logging the same error twice.
    failed: HashMap<StepName, String>,
    jobs: FuturesUnordered<BoxFuture<'static, Done>>,
    publisher: Publisher,
    systemd: systemd::Notifier,
    calm: Calm,
    /// Start time of the last scheduled pass that read the share.
    share_read: Instant,
    /// Whether the current pass assumes that the share is unchanged and skips reading it.
    spares_share: bool,
    /// Identities of the request files and the store at the last disk check.
    asked: Requests,
}

impl Driver {
    /// Creates a reconciler that has not checked any step yet.
    pub fn new(parts: Parts, systemd: systemd::Notifier) -> Self {
        let Parts { settings, steps, seen, children, observations, changes, targets, .. } = parts;
        let Parts { snapshots, running, wants, requests, reload_allowed, .. } = parts;
        let names: Vec<StepName> = steps.iter().map(|(name, _)| *name).collect();
        Self {
            machine: Machine::new(&names, settings.poll_interval.max(Duration::from_secs(1))),
            engine: children.engine.status(),
            witness: children.witness.status(),
            front: children.front.status(),
            steps: steps.into_iter().collect(),
            publisher: Publisher::new(snapshots, systemd),
            engine_vigil: Vigil::new(settings.hung_after),
            witness_vigil: Vigil::new(settings.hung_after),
            disks_are_seen: false,
            engine_is_mute: false,
            settings,
            children,
            observations,
            changes,
            targets,
            running,
            wants,
            requests,
            reload_allowed,
            seen,
            observation: None,
            diagnosis: None,
            telling: Telling::default(),
            complaints: Complaints::default(),
            failed: HashMap::new(),
            jobs: FuturesUnordered::new(),
            systemd,
            calm: Calm::new(Instant::now()),
            share_read: Instant::now(),
            spares_share: false,
            asked: Requests::default(),
        }
    }

    /// Reconciles the node until a stop or reload is requested, then stops the child processes or detaches from them.
    ///
    /// Cancel safety: every `select!` branch awaits only a receiver, a timer or the job set, none of which loses data
    /// when another branch completes first.
    pub async fn run(mut self) -> Ending {
        let mut passes = tokio::time::interval(self.settings.poll_interval);
        passes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut beats = tokio::time::interval(BEAT.min(self.settings.poll_interval));
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let bell = bell::Bell::at(&self.settings.state_dir);
        self.systemd.ready();
        self.heed_removal();
        loop {
            let (mut ending, mut goes_on) = (None, false);
            tokio::select! {
                _ = passes.tick() => goes_on = !self.pass_by_the_clock(),
                _ = beats.tick() => {
                    self.systemd.alive();
                    // The state is published when the disk check finishes.
                    goes_on = self.look_at_disks();
                }
                Some(()) = bell.rings(), if !self.disks_are_seen => goes_on = self.look_at_disks(),
                Some(done) = self.jobs.next() => {
                    // Do not publish in the middle of a pass. The next check starts at once, and the heartbeat
                    // publishes if one hangs.
                    let is_look = matches!(done, Done::Looked(..));
                    ending = self.done(done);
                    goes_on = is_look && self.machine.in_pass();
                }
                Ok(()) = self.engine.changed() => self.engine_changed(),
                Ok(()) = self.witness.changed() => self.witness_changed(),
                Ok(()) = self.front.changed() => self.front_changed(),
                Some(()) = self.changes.next() => self.pass_at_once(),
                Ok(()) = self.seen.rulings.0.changed() => self.pass_at_once(),
                Some(observation) = self.observations.recv() => self.observed(observation),
                Some((child, want)) = self.wants.recv() => self.tell(child, want),
                request = self.requests.recv() => match request {
                    Some(Request::Reload) => self.check_reload(),
                    Some(Request::Stop) | None => ending = Some(Ending::Stop),
                },
            }
            if let Some(ending) = ending {
                return self.end(ending).await;
            }
            if !goes_on {
                self.publish();
            }
        }
    }

    fn feed(&mut self, event: Event) {
        let actions = self.machine.step(event, Instant::now(), rand::random());
        for action in actions {
            match action {
                Action::Look(name) => self.look(name),
                Action::Act(name) => self.act(name),
            }
        }
    }

    fn look(&mut self, name: StepName) {
        let Some(step) = self.steps.get(&name) else { return };
        let look = match self.unchanged(name) {
            Some(looked) => std::future::ready(looked).boxed(),
            None => step.look(self.seen.clone()),
        };
        self.jobs.push(Box::pin(async move {
            let looked = tokio::time::timeout(LOOK_DEADLINE, look.then(Looked::noted)).await;
            Done::Looked(name, looked.unwrap_or_else(|_| Err(overdue(name, LOOK_DEADLINE)).into()))
        }));
    }

    fn act(&mut self, name: StepName) {
        let Some(step) = self.steps.get(&name) else { return };
        tracing::debug!(step = name.as_str(), "applying step");
        let act = step.act(self.seen.clone());
        self.jobs.push(Box::pin(async move {
            let begun = Instant::now();
            let acted = tokio::time::timeout(ACT_DEADLINE, act).await;
            let acted = acted.unwrap_or_else(|_| Err(overdue(name, ACT_DEADLINE)));
            Done::Acted(name, acted, begun.elapsed())
        }));
    }

    fn done(&mut self, done: Done) -> Option<Ending> {
        match done {
            Done::Looked(name, looked) => self.looked(name, looked),
            Done::Acted(name, result, took) => {
                self.publisher.acted(name, result.is_ok(), took);
                self.acted(name, result);
            }
            Done::Diagnosed(fault) => {
                let looped = self.engine.borrow().crash_loop;
                self.diagnosis = fault.map(|fault| self.telling.heed(fault, looped, Instant::now()));
            }
            Done::PortSeen { free: true } => self.children.engine.retry(),
            Done::PortSeen { free: false } => {}
            Done::DisksSeen { engine, witness, mute, asked } => {
                self.disks_seen(engine, witness, mute);
                self.heed_requests(asked);
            }
            Done::ReloadChecked(allowed) => return self.reload_checked(allowed),
        }
        None
    }

    fn looked(&mut self, name: StepName, looked: Looked) {
        let (binary, place) = (self.seen.binary, self.seen.place());
        for fact in looked.facts {
            self.seen.learn(fact);
        }
        // If the node's addresses changed, its registry entry must be updated.
        self.spares_share &= self.seen.place() == place;
        if binary.is_some() && self.seen.binary != binary {
            // The binary changed, so the previous one's crashes are no reason to back off.
            self.children.engine.retry();
        }
        let withheld = |fault: &Fault| [Reason::StoreMissing, Reason::StoreOther].contains(&fault.reason);
        if name == StepName::DataDir
            && matches!(looked.result, Ok(Look::Stands(_)))
            && self.diagnosis.as_ref().is_some_and(withheld)
        {
            // The store is available again.
            self.children.engine.retry();
        }
        self.heed_removal();
        self.targets.send_replace(self.seen.clone());
        self.feed(Event::Looked(name, looked.result));
    }

    fn acted(&mut self, name: StepName, result: Result<String, Fault>) {
        let step = name.as_str();
        match &result {
            Ok(what) => {
                self.failed.remove(&name);
                tracing::info!(step, "{what}");
            }
            Err(fault) => {
                let said = self.failed.insert(name, fault.message.clone());
                if said.as_ref() != Some(&fault.message) {
                    tracing::warn!(step, reason = fault.reason.code(), "{fault}");
                }
            }
        }
        self.spares_share = false;
        self.feed(Event::Acted(name, result));
    }

    /// Stops the engine if the node was removed on purpose, regardless of the state of the other steps.
    fn heed_removal(&self) {
        if let Some(since) = &self.seen.removed {
            let reason = format!("the node was removed from the forest at {since}");
            self.children.engine.want(Want::Stop { reason });
        }
    }

    fn engine_changed(&mut self) {
        let status = self.engine.borrow_and_update().clone();
        let before = std::mem::replace(&mut self.seen.engine, ChildView::from(&status));
        let ran = self.seen.runs;
        self.follow_lives(&status);
        let pid = status.pid();
        self.running.send_if_modified(|known| std::mem::replace(known, pid) != pid);
        if before != self.seen.engine || ran != self.seen.runs {
            // Notify the prober immediately.
            self.targets.send_replace(self.seen.clone());
            self.pass_at_once();
        }
        self.heed_children();
        // Probe results of an exited engine do not apply to the next one. The results for the peers remain valid.
        if let Some(observation) = self.observation.as_mut().filter(|_| pid.is_none() || pid != before.pid) {
            (observation.engine, observation.jetstream) = (None, None);
        }
        if pid.is_some() {
            self.diagnosis = None;
            return;
        }
        let kind = self.running_kind();
        if status.phase == ChildPhase::Starting {
            // The process is being replaced, or its exit was already diagnosed. One that cannot be restarted enters
            // backoff instead.
            return;
        }
        // The diagnosis may scan `/proc` for the owner of a port, which blocks.
        let diagnosis = tokio::task::spawn_blocking(move || diagnose(kind, &status));
        self.jobs.push(Box::pin(async move { Done::Diagnosed(diagnosis.await.unwrap_or_default()) }));
    }

    fn witness_changed(&mut self) {
        let view = ChildView::from(&*self.witness.borrow_and_update());
        self.heed_children();
        if std::mem::replace(&mut self.seen.witness, view) != view {
            self.pass_at_once();
        }
    }

    fn front_changed(&mut self) {
        let view = ChildView::from(&*self.front.borrow_and_update());
        if std::mem::replace(&mut self.seen.front, view) != view {
            self.pass_at_once();
        }
    }

    fn observed(&mut self, observation: Observation) {
        if self.of_unknown_kind().is_some() {
            // Determine the kind of process before any step learns that it responds.
            self.engine_changed();
        }
        let is_well = self.heed_application(&observation);
        // A leaving engine exits before its supervisor is asked to stop it, and must not be restarted in that window.
        let leaving = self.seen.record().and_then(|record| record.leaving.as_ref());
        let stays = leaving.is_none_or(|leaving| leaving.node != self.settings.node.as_str());
        self.children.engine.healthy(is_well && stays);
        self.heed_signs(&observation);
        // Steps wait for changes such as a new leader or a member becoming current.
        let changed = self.seen.observed(&observation);
        self.observation = Some(observation);
        if changed {
            self.pass_at_once();
        } else if !is_well || self.observation.as_ref().is_some_and(Observation::lacks_anything) {
            self.calm.ends(Instant::now());
        }
    }

    fn tell(&self, child: ChildName, want: Want) {
        if let Want::Once { reason, .. } = &want {
            self.publisher.event(StepName::Engine.as_str(), reason);
        }
        match child {
            // Ignore a request that was made before the node was removed.
            ChildName::Engine if self.seen.removed.is_some() && !matches!(want, Want::Stop { .. }) => {}
            ChildName::Engine => self.children.engine.want(want),
            ChildName::Witness => self.children.witness.want(want),
            ChildName::Companion => self.children.companion.want(want),
            ChildName::Front => self.children.front.want(want),
        }
    }

    fn publish(&mut self) {
        let complaint = self.complaint();
        let sources = Sources {
            settings: &self.settings,
            machine: &self.machine,
            seen: &self.seen,
            engine: &self.engine.borrow().clone(),
            witness: &self.witness.borrow().clone(),
            diagnosis: self.diagnosis.as_ref(),
            complaint: complaint.as_ref(),
            observation: self.observation.as_ref(),
            now: Instant::now(),
        };
        self.publisher.publish(&sources, None);
    }
}

fn overdue(name: StepName, deadline: Duration) -> Fault {
    let message = format!("step {} timed out after {} s", name.as_str(), deadline.as_secs());
    Fault::new(Reason::Stale, message)
}
