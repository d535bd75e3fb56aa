//! The task that keeps the claim, on each node of a forest that has or had three of them, and carries out what
//! [`machine`](super::machine) says, until NimsForest can take the nats-server's place. That swap itself is the
//! engine's step's, which reads the [`Ruling`].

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
/// The same while a start is made ready here: the next thing may be due at once.
const SOON: Duration = Duration::from_millis(100);
const CONNECT: Duration = Duration::from_secs(1);
/// What takes longer goes on at the next turn: renewals must not wait for it.
const ACT: Duration = Duration::from_secs(3);
/// A server that has only been started again is back sooner.
const AWAY: Duration = Duration::from_secs(5);
/// One that is handed over reads nothing new for so long before it ends, and deals with what it has taken.
const DRAIN: Duration = Duration::from_secs(1);
/// So long the server of a NimsForest that comes back here may take to close its store.
const CLOSES: Duration = Duration::from_secs(10);
/// So long another server may take to lead the group in place of one that is to end.
const LEAD: Duration = Duration::from_secs(10);
/// Who waits for a wish to come true repeats it; one that is so old was left by somebody who was killed.
const WISH: Duration = Duration::from_secs(20);
/// The hold, for a later life of this agent since the same boot.
const FILE_NAME: &str = "claim.json";

struct Keeper {
    settings: Arc<Settings>,
    wants: Wants,
    rulings: watch::Sender<Told>,
    /// When NimsForest has to end here, for the fence.
    lapses: watch::Sender<Option<Duration>>,
    tenure: Tenure,
    api: Link,
    sys: Link,
    renewed: Duration,
    /// Nodes that are away, since when, and whether routes to them were cut here.
    away: BTreeMap<String, (Duration, bool)>,
    /// The number of the last wish that was read, and since when.
    wished: Option<(u64, Duration)>,
    /// Who is to lead the group once: see [`Claim::lead`].
    due: Due,
    /// Every stream had its copies at the last look.
    is_whole: bool,
    monitor: Option<Monitor>,
    /// Since when NimsForest is to end here, and its server leads the group.
    lingers: Option<Duration>,
    said: Option<Next>,
}

/// The forest's nodes, as one turn sees them.
struct Nodes {
    /// Without one that leaves.
    stay: BTreeSet<String>,
    /// See [`Inputs::leaver`].
    leaver: Option<String>,
    /// Nobody takes the claim over from this node: those who stay are too few, and it is one of them.
    alone: bool,
    /// Without claims the founder runs it.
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

/// Goes on for as long as the agent does. Only nodes of NimsForest have anything to keep.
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
                // Who has ended answers nothing more, and each question would wait in vain.
                () = is_another(seen.clone(), known.engine.pid) => {}
            }
            let prepares = keeper.rulings.borrow().ruling == Ruling::Prepares;
            sleep(if prepares { SOON } else { PAUSE }).await;
        }
    };
    tokio::join!(fence, turns);
}

/// Waits until the engine is not this process any more.
async fn is_another(mut seen: watch::Receiver<Seen>, pid: Option<u32>) {
    if seen.wait_for(|seen| seen.engine.pid != pid).await.is_err() {
        // The agent ends.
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
        // The first claim is the founder's, whose NimsForest may run already.
        let unclaimed = self.tenure.last().is_none() && self.tenure.hold().is_none();
        let first = unclaimed.then(|| record.founder.clone());
        let wish = match first {
            Some(founder) => Some(founder),
            None => self.wish(&ledger, holds).await,
        };
        if wish.as_deref() == Some(&me) && holds && runs && self.tenure.last().is_some() {
            // It has come true.
            let _ = ledger.wish_for("").await;
        }
        self.cut_from_the_dead(seen).await;
        match &contents {
            Some(contents) => self.tell_single(&nodes.stay, contents),
            // Who has the claim says it.
            None if !holds => self.tell_single(&nodes.stay, &Contents::default()),
            None => {}
        }
        // Answers may have taken their time.
        let mut seen = latest.borrow().clone();
        self.see_who_leads(&mut seen).await;
        let seen = &seen;
        self.rule(seen, &nodes, contents.as_ref(), wish.as_deref());
        if let Some(next) = self.said.clone()
            && let Ok(Err(err)) = timeout(ACT, self.act(seen, &api, &ledger, &next, nodes.alone)).await
        {
            tracing::info!(?next, %err, "not done yet");
        }
        self.keep();
    }

    /// The node that a person wants to run it, who still waits for that. An old wish is taken back by who has the claim.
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
            tracing::info!(node, "nobody waits any more for NimsForest to come there");
            // What is not answered is tried again at the next turn.
            let _ = ledger.wish_for("").await;
        }
        None
    }

    /// Who leads the group at this moment, where something is due for that: what was seen may be a poll interval old.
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

    /// Decides, and tells the engine's step.
    fn rule(&mut self, seen: &Seen, nodes: &Nodes, contents: Option<&Contents>, wish: Option<&str>) {
        let program = program(&self.settings, seen);
        let runs = program == Program::Nimsforest;
        let standing = self.tenure.standing(SystemClock.boottime(), runs);
        if let Some(group) = &seen.view.group {
            self.due.saw(group, &nodes.stay);
        }
        let claim = self.tenure.last().map(|found| &found.claim);
        if standing == Standing::Unread && claim.is_none() && self.tenure.hold().is_none() {
            // Nobody knows yet whether there are claims.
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
            // A look that was not answered says nothing.
            _ => self.lingers.filter(|_| contents.is_none() || matches!(next, Next::End(_))),
        };
        // By what an earlier life has kept of the registry no stream loses a copy.
        let is_old = next == Next::End(End::Moving) && !is_fresh(&self.settings, seen);
        let next = if is_old { Next::Rest } else { next };
        let (before, pid) = (self.rulings.borrow().ruling, seen.engine.pid.unwrap_or_default());
        let ruling = match (&next, program) {
            (Next::End(End::Moving), _) => Ruling::Prepares,
            (Next::End(_) | Next::GiveUp(_), _) => Ruling::StandsBy,
            (Next::Start, _) => Ruling::Runs(pid),
            (_, Program::Nimsforest) if standing == Standing::Mine => Ruling::Runs(pid),
            // One makes way for the other.
            (_, Program::Nothing) if standing == Standing::Mine => before,
            (Next::Take | Next::Wait(_), Program::Nimsforest) => before,
            (_, Program::Server) if standing == Standing::Mine => Ruling::Prepares,
            _ => Ruling::StandsBy,
        };
        self.tell(ruling);
        if self.said.as_ref() != Some(&next) {
            tracing::info!(?next, ?ruling, "NimsForest");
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

    /// Streams that one node alone has, though there are others.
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
                // What is not answered may have taken effect.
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
                    // Without its consumers it would live on and read nothing: it ends whatever came of this.
                    let _ = timeout(DRAIN, streams::sweep(api)).await;
                    sleep(DRAIN).await;
                    // Nobody else waits for the claim: its server may write down what it has to.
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
        // Not while a start is made ready, which this server leads nothing for.
        let rests = self.is_whole && self.said == Some(Next::Rest);
        let lead = self.due.next().filter(|_| rests).unwrap_or_default().to_owned();
        if self.tenure.last().is_some_and(|found| found.claim.lead != lead) {
            self.renewed = Duration::ZERO;
        }
        if self.tenure.standing(now, true) == Standing::Mine
            && now.saturating_sub(self.renewed) >= RENEWAL
            && let Some((claim, follows)) = self.tenure.renew(alone, now)
        {
            // What is not answered is tried again at the next turn.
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

    /// Closes what the server here has of routes to a node that has or had the claim and is away: it could not come
    /// back beside them, and what it was bound to stays so for more than a minute.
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
            tracing::warn!("the claim's hold cannot be kept in {}: {err}", path.display());
        }
    }
}

/// Closes the routes between this host, whose own cluster port is `own`, and the node's.
async fn cut(to: &Node, own: u16) {
    // Without brackets the end of an IPv6 address is taken for a port.
    let (ip, theirs) = (to.address.ip(), format!(":{}", to.ports.cluster));
    let (there, own) = (if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() }, format!(":{own}"));
    let routes = ["-K", "dst", &there, "and", "(", "dport", "=", &theirs, "or", "sport", "=", &own, ")"];
    let ended = tokio::process::Command::new("ss").args(routes).kill_on_drop(true).output();
    match timeout(ACT, ended).await {
        Ok(Ok(_)) => tracing::info!(node = %to.id, "is away: what was left of routes to it is closed"),
        Ok(Err(err)) => tracing::warn!(node = %to.id, %err, "routes to it cannot be closed by ss"),
        Err(_) => tracing::warn!(node = %to.id, "routes to it could not be closed in time"),
    }
}
