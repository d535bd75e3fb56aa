//! The failover controller: maintains the leader lease on each node of a forest that has or had three nodes, and
//! performs the actions that [`machine`](super::machine) chooses until NimsForest can replace the standby server. The
//! engine step makes that swap, based on the [`Ruling`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forest_core::registry::{Clock, Node, SystemClock};
use forest_core::secrets::{Record, Stage};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::claim::ledger::Ledger;
use super::claim::{Claim, Hold, RENEWAL, Standing, Tenure};
use super::due::Due;
use super::fence::{self, GRACE, end, nimsforest};
use super::machine::{ENOUGH, End, Inputs, Led, Next, Program, Wait, decide};
use super::streams::{self, Change, Contents};
use crate::cluster::situation::is_fresh;
use crate::files;
use crate::jetstream::client::{Api, Link};
use crate::jetstream::monitor::{Jsz, Monitor, Unanswered, all_have_caught_up};
use crate::jetstream::streams::Stream;
use crate::jetstream::sys::Group;
use crate::node::{Ruling, Seen, Told, View, Wants};
use crate::settings::{EngineKind, Settings};

const PAUSE: Duration = Duration::from_millis(500);
/// Poll interval while this node prepares a start, when the next action may be due immediately.
const SOON: Duration = Duration::from_millis(100);
const CONNECT: Duration = Duration::from_secs(1);
/// Timeout of an action. A slower one continues in the next iteration, so that it does not delay renewals.
const ACT: Duration = Duration::from_secs(3);
/// Time after which a server that is not current is presumed down. A restart takes less.
const AWAY: Duration = Duration::from_secs(5);
/// Time between deleting NimsForest's consumers and a planned stop, in which it finishes the messages that it has
/// received.
const DRAIN: Duration = Duration::from_secs(1);
/// Time that NimsForest gets to close its store if it will restart on this node.
const CLOSES: Duration = Duration::from_secs(10);
/// Maximum wait for meta leadership to move off a server that is about to stop.
const LEAD: Duration = Duration::from_secs(10);
/// Age at which a promote request expires. A waiting command repeats its request, so an older one was left by a killed
/// command.
const WISH: Duration = Duration::from_secs(20);
/// File in `runtime_dir` that persists the held lease for a later run of the agent during the same boot.
const FILE_NAME: &str = "lease.json";

struct Keeper {
    settings: Arc<Settings>,
    wants: Wants,
    rulings: watch::Sender<Told>,
    /// Sends the fence the time at which NimsForest must stop.
    lapses: watch::Sender<Option<Duration>>,
    tenure: Tenure,
    api: Link,
    sys: Link,
    renewed: Duration,
    /// Nodes that are down, each with the time since when and whether the local routes to it have been closed.
    away: BTreeMap<String, (Duration, bool)>,
    /// Sequence number of the last promote request, and the time at which it was first seen.
    wished: Option<(u64, Duration)>,
    /// Nodes that must become meta leader once. See [`Claim::lead`].
    due: Due,
    /// Whether every stream had three or more replicas at the last check.
    is_whole: bool,
    monitor: Option<Monitor>,
    /// Time since which a planned stop of NimsForest has been waiting for meta leadership to move away.
    lingers: Option<Duration>,
    said: Option<Next>,
}

/// The forest's membership, as seen in one iteration.
struct Nodes {
    /// All nodes except one that is leaving.
    stay: BTreeSet<String>,
    /// See [`Inputs::leaver`].
    leaver: Option<String>,
    /// Whether failover from this node is disabled, because it is one of fewer than three remaining nodes.
    alone: bool,
    /// Whether the founder runs NimsForest as long as no lease exists.
    by_founder: bool,
}

impl Nodes {
    fn of(settings: &Settings, mut stay: BTreeSet<String>, record: Option<&Record>) -> Self {
        let has_founder = record.is_none_or(|record| stay.is_empty() || stay.contains(&record.founder));
        let leaving = record.and_then(|record| record.leaving.as_ref());
        if let Some(leaving) = leaving {
            stay.remove(&leaving.node);
        }
        let few = stay.len() < ENOUGH;
        Self {
            leaver: leaving.filter(|it| it.stage == Stage::Moving).map(|leaving| leaving.node.clone()),
            alone: few && stay.contains(settings.node.as_str()),
            by_founder: few && leaving.is_none() && has_founder,
            stay,
        }
    }
}

/// Runs the controller and the fence for the lifetime of the agent. Returns immediately unless the engine is
/// NimsForest.
pub async fn run(
    settings: Arc<Settings>,
    seen: watch::Receiver<Seen>,
    wants: Wants,
    rulings: watch::Sender<Told>,
) {
    if settings.engine.kind != EngineKind::Nimsforest {
        return;
    }
    let hold = std::fs::read(settings.runtime_dir.join(FILE_NAME)).ok();
    let hold: Option<(String, Hold)> = hold.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let hold = hold.filter(|(boot, _)| *boot == boot_id()).map(|(_, hold)| hold);
    let tenure = Tenure::new(settings.node.as_str(), hold);
    let (api, sys, renewed) = (Link::default(), Link::default(), Duration::ZERO);
    let (away, due, wished, lingers, said) = (BTreeMap::new(), Due::default(), None, None, None);
    let monitor = Monitor::new(CONNECT).ok();
    let (lapses, lapse) = watch::channel(None);
    let fence = fence::stand(lapse, seen.clone(), wants.clone());
    let mut keeper = Keeper {
        settings,
        wants,
        rulings,
        lapses,
        tenure,
        api,
        sys,
        renewed,
        away,
        wished,
        due,
        is_whole: false,
        monitor,
        lingers,
        said,
    };
    let turns = async {
        loop {
            keeper.heed_lapse();
            let known = seen.borrow().clone();
            tokio::select! {
                () = keeper.turn(&known, &seen) => {}
                // Abandon the iteration if the engine exits, because each remaining request would time out.
                () = is_another(seen.clone(), known.engine.pid) => {}
            }
            let prepares = keeper.rulings.borrow().ruling == Ruling::Prepares;
            sleep(if prepares { SOON } else { PAUSE }).await;
        }
    };
    tokio::join!(fence, turns);
}

/// Waits until the engine's pid differs from `pid`.
async fn is_another(mut seen: watch::Receiver<Seen>, pid: Option<u32>) {
    if seen.wait_for(|seen| seen.engine.pid != pid).await.is_err() {
        // The agent is shutting down.
        std::future::pending::<()>().await;
    }
}

fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default()
}

fn program(settings: &Settings, seen: &Seen) -> Program {
    match nimsforest(seen) {
        Some(_) => Program::Nimsforest,
        None if seen.runs_server(settings) && seen.view.answers == seen.engine.pid => Program::Server,
        None => Program::Nothing,
    }
}

impl Keeper {
    fn heed_lapse(&self) {
        self.lapses.send_replace(self.tenure.hold().filter(|hold| !hold.alone).map(Hold::ends));
    }

    async fn turn(&mut self, seen: &Seen, latest: &watch::Receiver<Seen>) {
        if seen.registry.is_none() {
            return;
        }
        let record = seen.record();
        let me = self.settings.node.to_string();
        let nodes = Nodes::of(&self.settings, seen.followed().names(), record);
        let begun = self.tenure.hold().is_some() || self.tenure.last().is_some();
        if nodes.stay.len() < 2 && nodes.by_founder && !begun {
            return self.tell(Ruling::Founder);
        }
        let Some(record) = record else { return };
        let Ok(api) = self.api.to(self.settings.listen.client, None, CONNECT).await else {
            return self.rule(seen, &nodes, None, None);
        };
        let ledger = Ledger::of(api.clone());
        self.renew(&ledger, nodes.alone).await;
        if let Ok(found) = ledger.read().await {
            self.tenure.saw(found, SystemClock.boottime());
        }
        let standing = self.tenure.standing(SystemClock.boottime(), false);
        if nodes.by_founder && self.tenure.last().is_none() && standing == Standing::Free {
            return self.tell(Ruling::Founder);
        }
        let runs = nimsforest(seen).is_some();
        let holds = self.tenure.standing(SystemClock.boottime(), runs) == Standing::Mine;
        let contents = match holds {
            true => timeout(ACT, streams::look(&api, &streams::KEPT)).await.ok().and_then(Result::ok),
            false => None,
        };
        let is_whole = |contents: &Contents| contents.streams.iter().all(|stream| stream.replicas >= ENOUGH);
        self.is_whole = contents.as_ref().is_some_and(is_whole);
        // The first lease goes to the founder, which may already be running NimsForest.
        let unclaimed = self.tenure.last().is_none() && self.tenure.hold().is_none();
        let first = unclaimed.then(|| record.founder.clone());
        let wish = match first {
            Some(founder) => Some(founder),
            None => self.wish(&ledger, holds).await,
        };
        if wish.as_deref() == Some(&me) && holds && runs && self.tenure.last().is_some() {
            // The promote request is fulfilled, so withdraw it.
            let _ = ledger.wish_for("").await;
        }
        self.cut_from_the_dead(seen).await;
        match &contents {
            Some(contents) => self.tell_single(&nodes.stay, contents),
            // Only the lease holder reports under-replicated streams.
            None if !holds => self.tell_single(&nodes.stay, &Contents::default()),
            None => {}
        }
        // Refresh the observed state, because the requests above may have been slow.
        let mut seen = latest.borrow().clone();
        self.see_who_leads(&mut seen).await;
        let seen = &seen;
        self.rule(seen, &nodes, contents.as_ref(), wish.as_deref());
        if let Some(next) = self.said.clone()
            && let Ok(Err(err)) = timeout(ACT, self.act(seen, &api, &ledger, &next, nodes.alone)).await
        {
            tracing::info!(?next, %err, "failover action failed; retrying");
        }
        self.keep();
    }

    /// Returns the node named in an unexpired promote request. The lease holder withdraws an expired request.
    async fn wish(&mut self, ledger: &Ledger, holds: bool) -> Option<String> {
        let (node, sequence) = ledger.wish().await.ok().flatten()?;
        let now = SystemClock.boottime();
        let (_, since) = *self
            .wished
            .insert(self.wished.filter(|(known, _)| *known == sequence).unwrap_or((sequence, now)));
        if now.saturating_sub(since) < WISH {
            return Some(node);
        }
        if holds {
            tracing::info!(node, "withdrawing expired promote request");
            // A failed request is retried in the next iteration.
            let _ = ledger.wish_for("").await;
        }
        None
    }

    /// Refreshes the meta leader in `observed` if the next decision depends on it. The observed value may be a poll
    /// interval old.
    async fn see_who_leads(&self, seen: &mut Seen) {
        let (Some(group), Some(monitor)) = (&seen.view.group, &self.monitor) else { return };
        let claim = self.tenure.last().map(|found| &found.claim);
        let concerns = |claim: &Claim| claim.holder == group.leader || !claim.lead.is_empty();
        if (claim.is_some_and(concerns) || !self.due.is_empty())
            && let Ok(Jsz { meta_cluster: Some(now), .. }) = monitor.jsz(self.settings.listen.monitor).await
            && !now.leader.is_empty()
        {
            let group = Some(Group { leader: now.leader, ..group.clone() });
            seen.view = Arc::new(View { group, ..(*seen.view).clone() });
        }
    }

    /// Decides the next action and publishes the desired role for the engine step. Also stops NimsForest if it has lost
    /// the lease.
    fn rule(&mut self, seen: &Seen, nodes: &Nodes, contents: Option<&Contents>, wish: Option<&str>) {
        let program = program(&self.settings, seen);
        let runs = program == Program::Nimsforest;
        let standing = self.tenure.standing(SystemClock.boottime(), runs);
        if let Some(group) = &seen.view.group {
            self.due.saw(group, &nodes.stay);
        }
        let claim = self.tenure.last().map(|found| &found.claim);
        if standing == Standing::Unread && claim.is_none() && self.tenure.hold().is_none() {
            // It is not known yet whether a lease exists.
            self.said = None;
            if program != Program::Nimsforest {
                self.tell(Ruling::StandsBy);
            }
            return;
        }
        let next = decide(&Inputs {
            me: self.settings.node.as_str(),
            nodes: &nodes.stay,
            leaver: nodes.leaver.as_deref(),
            program,
            standing: &standing,
            claim,
            wish,
            group: seen.view.group.as_ref(),
            contents,
            tries: seen.lives.failures,
            cut: claim.and_then(|claim| self.away.get(&claim.before)).is_some_and(|(_, cut)| *cut),
            lingers: self.lingers.is_none_or(|since| SystemClock.boottime().saturating_sub(since) < LEAD),
        });
        self.lingers = match next {
            Next::Wait(Wait::Lead) => self.lingers.or(Some(SystemClock.boottime())),
            // Keep the timer if the streams could not be read, because the decision is then inconclusive.
            _ => self.lingers.filter(|_| contents.is_none() || matches!(next, Next::End(_))),
        };
        // Never remove replicas based on a registry that a previous run of the agent cached.
        let is_old = next == Next::End(End::Moving) && !is_fresh(&self.settings, seen);
        let next = if is_old { Next::Rest } else { next };
        let (before, pid) = (self.rulings.borrow().ruling, seen.engine.pid.unwrap_or_default());
        let ruling = match (&next, program) {
            (Next::End(End::Moving), _) => Ruling::Prepares,
            (Next::End(_) | Next::GiveUp(_), _) => Ruling::StandsBy,
            (Next::Start, _) => Ruling::Runs(pid),
            (_, Program::Nimsforest) if standing == Standing::Mine => Ruling::Runs(pid),
            // Keep the role while one process replaces the other.
            (_, Program::Nothing) if standing == Standing::Mine => before,
            (Next::Take | Next::Wait(_), Program::Nimsforest) => before,
            (_, Program::Server) if standing == Standing::Mine => Ruling::Prepares,
            _ => Ruling::StandsBy,
        };
        self.tell(ruling);
        if self.said.as_ref() != Some(&next) {
            tracing::info!(?next, ?ruling, "next NimsForest failover action");
        }
        if let (Next::End(why), Some(pid)) = (&next, nimsforest(seen))
            && !matches!(why, End::HandsOver(_) | End::Moving)
        {
            end(&self.wants, pid, GRACE);
        }
        self.said = Some(next);
    }

    fn tell(&self, ruling: Ruling) {
        self.rulings.send_if_modified(|told| std::mem::replace(&mut told.ruling, ruling) != ruling);
    }

    /// Publishes the streams that have a single replica although the forest has three or more nodes.
    fn tell_single(&self, nodes: &BTreeSet<String>, contents: &Contents) {
        let is_single = |stream: &&Stream| nodes.len() >= ENOUGH && stream.replicas < 2;
        let single = contents.streams.iter().filter(is_single);
        let single: Vec<_> =
            single.map(|stream| (stream.name.clone(), stream.leader.clone().unwrap_or_default())).collect();
        self.rulings.send_if_modified(|told| {
            let differs = told.single != single;
            told.single = single;
            differs
        });
    }

    async fn act(
        &mut self,
        seen: &Seen,
        api: &Api,
        ledger: &Ledger,
        next: &Next,
        alone: bool,
    ) -> Result<(), Unanswered> {
        if let Some((stream, change)) = next.change() {
            if matches!(change, Change::Raise(_)) {
                all_have_caught_up(seen.monitors(&self.settings)).await?;
            }
            if matches!(change, Change::Raise(ENOUGH..)) {
                let single = streams::stream(api, stream).await?.filter(|stream| stream.replicas == 1);
                // Record this before the request, which may take effect even if it times out.
                single.and_then(|stream| stream.leader).into_iter().for_each(|node| self.due.add(node));
            }
            return streams::change(api, stream, change).await;
        }
        match next {
            Next::Take => {
                if self.tenure.last().is_none() {
                    ledger.make(if alone { 1 } else { ENOUGH }).await?;
                }
                let written = self.tenure.take(alone);
                self.write(ledger, written).await
            }
            Next::GiveUp(heir) => match self.tenure.give_up(heir) {
                Some(written) => self.write(ledger, written).await,
                None => Ok(()),
            },
            Next::End(End::HandsOver(_) | End::Moving) => {
                if let Some(pid) = nimsforest(seen) {
                    // Stop NimsForest whatever the result, because without its consumers it would keep running but read
                    // nothing.
                    let _ = timeout(DRAIN, streams::sweep(api)).await;
                    sleep(DRAIN).await;
                    // No other node is waiting for the lease, so the server gets more time to flush its state.
                    let stays = *next == Next::End(End::Moving);
                    end(&self.wants, pid, if stays { CLOSES } else { GRACE });
                }
                Ok(())
            }
            Next::Make(copies) => streams::make(api, *copies).await,
            Next::Sweep => streams::sweep(api).await.map(drop),
            Next::Lead(Led::Decomposer, to) => streams::lead_decomposer(api, to).await,
            Next::Lead(Led::Meta, to) => {
                let Some(record) = seen.record() else {
                    return Ok(());
                };
                let at = self.settings.listen.client;
                let sys = self.sys.to(at, Some(record.in_force().sys), CONNECT).await?;
                streams::lead_meta(&sys, to).await
            }
            _ => Ok(()),
        }
    }

    async fn renew(&mut self, ledger: &Ledger, alone: bool) {
        let now = SystemClock.boottime();
        // Do not request a leader change while preparing a start, when this server must not lead anything.
        let rests = self.is_whole && self.said == Some(Next::Rest);
        let lead = self.due.next().filter(|_| rests).unwrap_or_default().to_owned();
        if self.tenure.last().is_some_and(|found| found.claim.lead != lead) {
            self.renewed = Duration::ZERO;
        }
        if self.tenure.standing(now, true) == Standing::Mine
            && now.saturating_sub(self.renewed) >= RENEWAL
            && let Some((claim, follows)) = self.tenure.renew(alone, now)
        {
            // A failed renewal is retried in the next iteration.
            let _ = self.write(ledger, (Claim { lead, ..claim }, follows)).await;
        }
    }

    async fn write(&mut self, ledger: &Ledger, (claim, follows): (Claim, u64)) -> Result<(), Unanswered> {
        let sent = SystemClock.boottime();
        let sequence = ledger.write(&claim, follows).await?;
        self.tenure.wrote(&claim, sequence, sent);
        self.renewed = sent;
        self.heed_lapse();
        Ok(())
    }

    /// Closes leftover routes to the current or previous lease holder if that node is down. They would keep it from
    /// reconnecting, and would keep its consumer bound for more than a minute.
    async fn cut_from_the_dead(&mut self, seen: &Seen) {
        let (Some(found), Some(group)) = (self.tenure.last(), &seen.view.group) else { return };
        let claim = &found.claim;
        let has_part =
            |node: &&Node| [&claim.holder, &claim.before].iter().any(|name| **name == node.id.as_str());
        for node in seen.followed().others.iter().filter(has_part) {
            if group.has_current(node.id.as_str()) {
                self.away.remove(node.id.as_str());
                continue;
            }
            let now = SystemClock.boottime();
            let (since, is_cut) = self.away.entry(node.id.to_string()).or_insert((now, false));
            if !*is_cut && now.saturating_sub(*since) >= AWAY {
                *is_cut = true;
                cut(node, self.settings.listen.cluster.port()).await;
            }
        }
    }

    fn keep(&self) {
        let path: PathBuf = self.settings.runtime_dir.join(FILE_NAME);
        let kept = match self.tenure.hold() {
            Some(hold) => serde_json::to_vec(&(boot_id(), hold)).map_err(|err| err.to_string()),
            None => {
                let _ = std::fs::remove_file(&path);
                return;
            }
        };
        let written = kept.and_then(|text| files::put(&path, &text, 0o600).map_err(|err| err.to_string()));
        if let Err(err) = written {
            tracing::warn!(path = %path.display(), %err, "failed to persist the leader lease");
        }
    }
}

/// Closes the route connections between this host and the node `node` with `ss -K`. `local_port` is the local cluster
/// port.
async fn cut(to: &Node, own: u16) {
    // Without brackets, `ss` takes the end of an IPv6 address for a port.
    let (ip, theirs) = (to.address.ip(), format!(":{}", to.ports.cluster));
    let (there, own) = (if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }, format!(":{own}"));
    let routes = ["-K", "dst", &there, "and", "(", "dport", "=", &theirs, "or", "sport", "=", &own, ")"];
    let ended = tokio::process::Command::new("ss").args(routes).kill_on_drop(true).output();
    match timeout(ACT, ended).await {
        Ok(Ok(_)) => tracing::info!(node = %to.id, "closed stale routes to unreachable node"),
        Ok(Err(err)) => tracing::warn!(node = %to.id, %err, "failed to run ss to close stale routes"),
        Err(_) => tracing::warn!(node = %to.id, "timed out closing stale routes"),
    }
}
