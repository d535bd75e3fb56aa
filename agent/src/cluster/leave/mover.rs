//! Evacuates a node by requesting the next step for each stream until none has a replica on it. A stream's original
//! placement is persisted before the request that changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::secrets::Credentials;
use forest_core::version::Version;

use crate::cluster::leave::intent::{Intent, IntentFile, Pin};
use crate::fault::Fault;
use crate::jetstream::api::Listed;
use crate::jetstream::client::{Api, Link};
use crate::jetstream::monitor::{Unanswered, all_have_caught_up};
use crate::jetstream::streams::{Order, Stay, Stream, order};
use crate::jetstream::sys::{self, Group};
use crate::jetstream::untagged;
use crate::node::{Seen, SysAt};
use crate::settings::{EngineKind, Settings};

const CONNECT: Duration = Duration::from_secs(2);
const ORDER: Duration = Duration::from_secs(5);
/// Maximum duration of one apply, after which the step is checked again.
const ACT: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(100);
/// Minimum time that a stream must be unchanged before the next request. A request that overtakes the previous one can
/// leave the stream without a leader, or on the node that is leaving. A shorter wait has not been tested before 2.15.
const REST: Duration = Duration::from_secs(3);
/// The version from which a shorter settle time is used, if all servers run at least that version, and that time. With
/// 2.15.1, one second was enough in every test of `make test-full FILTER=cluster::leave`.
const SWIFT: (Version, Duration) = (Version::new(2, 15, 0), Duration::from_secs(1));
/// Delay before the same request is repeated. Replicas cannot catch up if the leader steps down every few seconds.
const AGAIN: Duration = Duration::from_secs(15);
/// Number of consecutive refusals after which a stream counts as unmovable.
const TRIES: usize = 6;
/// Time that a forced leave allows for streams that NimsForest's node moves itself. An unforced leave keeps waiting.
const OTHERS: Duration = Duration::from_secs(90);
const NOT_TAKEN: &str = "no remaining node runs NimsForest";
/// Time after which streams without a leader count as unmovable.
const LEADERLESS: Duration = Duration::from_secs(45);

/// The progress of an evacuation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Moved {
    /// No stream depends on this node any more.
    All,
    /// The evacuation is not finished, for the given reason.
    Waits(String),
    /// Streams that cannot be moved, as (stream, reason) pairs.
    Lost(Vec<(String, String)>),
}

/// A stream's leader, its other replicas, and whether its replica set is changing. The `current` flags are left out
/// because they change with every message.
type Look = (Option<String>, BTreeSet<String>, bool);

/// Evacuation state that is kept between applies.
#[derive(Debug, Default)]
pub struct Mover {
    refusals: BTreeMap<String, (usize, String)>,
    asked: BTreeMap<String, (Instant, Order)>,
    looks: BTreeMap<String, (Instant, Look)>,
    leaderless_since: Option<Instant>,
    /// Time for which a stream must be unchanged before the next request, or `None` if it is not determined yet.
    rest: Option<Duration>,
    link: Link,
    /// Names of NimsForest's streams, which are moved by the node that runs NimsForest.
    others: &'static [&'static str],
    begun: Option<Instant>,
}

impl Mover {
    /// Creates an evacuator that waits for the streams in `nimsforest_streams` to be moved instead of moving them
    /// itself.
    #[must_use]
    pub fn beside(others: &'static [&'static str]) -> Self {
        Self { others, ..Self::default() }
    }

    /// Continues the evacuation for about 20 seconds at most and returns its progress. `remaining` holds the remaining
    /// nodes.
    ///
    /// # Errors
    /// Fails if the servers cannot be queried or `state_dir` cannot be written.
    pub async fn run(
        &mut self,
        settings: &Settings,
        seen: &Seen,
        file: &IntentFile,
        intent: &mut Intent,
        stay: &BTreeSet<String>,
    ) -> Result<Moved, Fault> {
        if seen.engine.pid.is_none() {
            return Ok(if intent.force {
                Moved::All
            } else {
                Moved::Waits("waiting for the engine to start".to_owned())
            });
        }
        let begun = *self.begun.get_or_insert_with(Instant::now);
        let late = intent.force && begun.elapsed() >= OTHERS;
        if settings.engine.kind == EngineKind::Nimsforest
            && !stay.is_empty()
            && (seen.is_active(settings) || !seen.runs_server(settings))
        {
            let lost = self.others.iter().map(|name| ((*name).to_owned(), NOT_TAKEN.to_owned()));
            return Ok(match late {
                true => Moved::Lost(lost.collect()),
                false => Moved::Waits("waiting for NimsForest to move to another node".to_owned()),
            });
        }
        if settings.engine.kind == EngineKind::NatsServer && self.has_tags(settings, seen).await? {
            return Ok(Moved::Waits("waiting for the engine to drop its placement tag".to_owned()));
        }
        // The server versions may have changed since the last apply.
        self.rest = None;
        let api = Api::connect(settings.listen.client, CONNECT).await.map_err(|err| fault(&err))?;
        let until = Instant::now() + ACT;
        let mut settled_since = None;
        loop {
            let listed = api.list().await.map_err(|err| fault(&err))?;
            if stay.is_empty() {
                return Ok(lost_with_the_last(listed));
            }
            let group = self.group(settings, seen).await?;
            if self.rest.is_none() {
                self.rest = Some(self.rest_among(&group, settings, seen).await?);
            }
            let open = self.round(&api, settings, seen, file, intent, stay, &group, listed.streams).await?;
            self.leaderless_since = match (&listed.missing[..], self.leaderless_since) {
                ([], _) => None,
                (_, since) => since.or(Some(Instant::now())),
            };
            let mut lost = self.lost(&listed.missing);
            let not_taken = open.iter().filter(|name| late && self.others.contains(&name.as_str()));
            lost.extend(not_taken.map(|name| (name.clone(), NOT_TAKEN.to_owned())));
            if !lost.is_empty() && (!intent.force || lost.len() >= open.len() + listed.missing.len()) {
                return Ok(Moved::Lost(lost));
            }
            // Wait before reporting success. A stream created just before the tag was removed may not be listed yet,
            // and a moved stream may come back.
            let is_settled = open.is_empty() && listed.missing.is_empty();
            settled_since = is_settled.then(|| settled_since.unwrap_or_else(Instant::now));
            if settled_since.is_some_and(|since| since.elapsed() >= self.rest.unwrap_or(REST) / 2) {
                return Ok(Moved::All);
            }
            if Instant::now() >= until {
                let names: Vec<_> = open.into_iter().chain(listed.missing).collect();
                return Ok(Moved::Waits(format!("streams still to be moved: {}", names.join(", "))));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Requests the next step for each stream that is ready for one. Returns the streams that are not fully evacuated.
    #[expect(clippy::too_many_arguments, reason = "passes the state of one apply from its only caller")]
    async fn round(
        &mut self,
        api: &Api,
        settings: &Settings,
        seen: &Seen,
        file: &IntentFile,
        intent: &mut Intent,
        stay: &BTreeSet<String>,
        group: &Group,
        streams: Vec<Stream>,
    ) -> Result<Vec<String>, Fault> {
        let goes = settings.node.as_str();
        let current: Vec<String> = stay.iter().filter(|node| group.has_current(node)).cloned().collect();
        let mut open = Vec::new();
        for (index, stream) in streams.into_iter().enumerate() {
            let tries = self.refusals.get(&stream.name).map_or(0, |(tries, _)| *tries);
            let pinned = intent.pinned.contains_key(&stream.name);
            let turn = index + tries;
            let refused = tries > 0;
            let asked = Stay { goes, count: stay.len(), current: &current, pinned, refused, turn };
            let due = match &stream {
                stream if self.others.contains(&stream.name.as_str()) => match stream.is_on(goes) {
                    true => Order::Wait,
                    false => Order::Settled,
                },
                stream
                    if settings.engine.kind == EngineKind::Nimsforest && untagged::is_due(stream, asked) =>
                {
                    untagged::order(stream, asked)
                }
                stream => order(stream, asked),
            };
            if due == Order::Settled {
                self.refusals.remove(&stream.name);
                continue;
            }
            open.push(stream.name.clone());
            let stands = self.stands(&stream);
            let rest = self.rest.unwrap_or(REST);
            let rests = self
                .asked
                .get(&stream.name)
                .is_some_and(|(sent_at, last)| sent_at.elapsed() < if *last == due { AGAIN } else { rest });
            if due == Order::Wait || rests || !stands {
                continue;
            }
            if matches!(due, Order::Join(_))
                && let Err(err) = all_have_caught_up(seen.monitors(settings)).await
            {
                tracing::info!(stream = stream.name, %err, "postponing scale-up until all servers have caught up");
                continue;
            }
            let done = self.ask(api, goes, file, intent, &stream, &due).await?;
            // A refused request may be retried sooner.
            let last = if done.is_ok() { due.clone() } else { Order::Wait };
            self.asked.insert(stream.name.clone(), (Instant::now(), last));
            match done {
                Ok(()) => self.refusals.remove(&stream.name),
                Err(why) => {
                    tracing::info!(stream = stream.name, ?due, why, "evacuation step rejected");
                    self.refusals.insert(stream.name, (tries + 1, why))
                }
            };
        }
        Ok(open)
    }

    /// Returns whether the stream's leader and replica set have been unchanged for the settle time.
    fn stands(&mut self, stream: &Stream) -> bool {
        let look = (
            stream.leader.clone(),
            stream.others.iter().map(|(name, _)| name.clone()).collect(),
            stream.settling,
        );
        let (since, before) = self.looks.entry(stream.name.clone()).or_insert((Instant::now(), look.clone()));
        if *before != look {
            (*since, *before) = (Instant::now(), look);
        }
        since.elapsed() >= self.rest.unwrap_or(REST)
    }

    /// Returns the settle time between two requests, which depends on the oldest server version in the meta group.
    async fn rest_among(
        &mut self,
        group: &Group,
        settings: &Settings,
        seen: &Seen,
    ) -> Result<Duration, Fault> {
        let api = self.sys(settings, seen).await?;
        for member in &group.members {
            let told = sys::told(&api, &member.name, ORDER).await;
            let is_swift =
                told.is_ok_and(|told| told.ver.parse().is_ok_and(|version: Version| version >= SWIFT.0));
            if !is_swift {
                return Ok(REST);
            }
        }
        Ok(SWIFT.1)
    }

    /// Requests one step and persists its effect. The inner error is the reason why the step was refused.
    async fn ask(
        &mut self,
        api: &Api,
        goes: &str,
        file: &IntentFile,
        intent: &mut Intent,
        stream: &Stream,
        due: &Order,
    ) -> Result<Result<(), String>, Fault> {
        if matches!(due, Order::Pin(_) | Order::Join(_)) {
            // A retry with another target node keeps the original placement that was recorded first.
            let replicas = matches!(due, Order::Join(_)).then_some(stream.replicas);
            let pin = Pin { placement: stream.placement(), last_seq: stream.last_seq, replicas };
            intent.pinned.entry(stream.name.clone()).or_insert(pin);
            file.write(intent)?;
        }
        let pin = intent.pinned.get(&stream.name);
        let before = pin.map_or_else(|| stream.config.clone(), |pin| pin.undo(stream));
        if let (Order::Unpin, Some(pin)) = (due, pin)
            && stream.last_seq < pin.last_seq
        {
            return Ok(Err(format!(
                "the new replica ends at sequence {}, but the original ended at {}",
                stream.last_seq, pin.last_seq
            )));
        }
        tracing::info!(stream = stream.name, ?due, "requesting evacuation step");
        if let Err(err) = api.order(stream, due, goes, &before).await {
            return Ok(Err(err.why));
        }
        match due {
            Order::Unpin => {
                intent.pinned.remove(&stream.name);
                note(&mut intent.moved, &stream.name);
                file.write(intent)?;
            }
            Order::Lower(_) => {
                note(&mut intent.lowered, &stream.name);
                file.write(intent)?;
            }
            _ => {}
        }
        Ok(Ok(()))
    }

    fn lost(&self, missing: &[String]) -> Vec<(String, String)> {
        let refused = self.refusals.iter().filter(|(_, (tries, _))| *tries >= TRIES);
        let refused = refused.map(|(stream, (_, why))| (stream.clone(), why.clone()));
        let late = self.leaderless_since.is_some_and(|since| since.elapsed() >= LEADERLESS);
        let leaderless =
            missing.iter().filter(|_| late).map(|stream| (stream.clone(), "the stream has no leader".to_owned()));
        refused.chain(leaderless).collect()
    }

    /// Drops a connection that uses other credentials. See [`Link::forget_others`].
    pub fn forget_others(&mut self, sys: &Credentials) {
        self.link.forget_others(sys);
    }

    async fn group(&mut self, settings: &Settings, seen: &Seen) -> Result<Group, Fault> {
        let api = self.sys(settings, seen).await?;
        let group = sys::group(&api, ORDER).await.map_err(|err| fault(&err))?;
        group.ok_or_else(|| Fault::new(Reason::Leaving, "the meta group currently has no leader"))
    }

    async fn sys(&mut self, settings: &Settings, seen: &Seen) -> Result<Api, Fault> {
        let SysAt { at, sys, .. } = SysAt::of(settings, seen)
            .ok_or_else(|| Fault::new(Reason::SecretsMissing, "no local server accepts system requests"))?;
        self.link.to(at, Some(&sys), ORDER).await.map_err(|err| fault(&err))
    }

    async fn has_tags(&mut self, settings: &Settings, seen: &Seen) -> Result<bool, Fault> {
        let api = self.sys(settings, seen).await?;
        let told = sys::told(&api, settings.node.as_str(), ORDER).await.map_err(|err| fault(&err))?;
        Ok(!told.tags.is_empty())
    }

    /// Makes this node's server step down if it is still the meta leader. The leader is queried again first, because
    /// the observed state may be stale and a new leader must not step down too.
    ///
    /// # Errors
    /// Fails if a request times out or is refused.
    pub async fn step_down(&mut self, settings: &Settings, seen: &Seen) -> Result<(), Fault> {
        let group = self.group(settings, seen).await?;
        if group.leader != settings.node.as_str() {
            return Ok(());
        }
        let api = self.sys(settings, seen).await?;
        sys::step_down(&api, ORDER).await.map_err(|err| fault(&err))
    }

    /// Returns the names of all streams, or an empty list if the server cannot be queried.
    pub async fn names(settings: &Settings) -> Vec<String> {
        let Ok(api) = Api::connect(settings.listen.client, CONNECT).await else { return Vec::new() };
        api.names().await.unwrap_or_default()
    }
}

fn lost_with_the_last(listed: Listed) -> Moved {
    let names = listed.streams.into_iter().map(|stream| stream.name).chain(listed.missing);
    let lost: Vec<_> = names.map(|name| (name, "this is the last node".to_owned())).collect();
    if lost.is_empty() { Moved::All } else { Moved::Lost(lost) }
}

fn note(list: &mut Vec<String>, name: &str) {
    if !list.iter().any(|known| known == name) {
        list.push(name.to_owned());
    }
}

fn fault(err: &Unanswered) -> Fault {
    Fault::new(Reason::Leaving, err.to_string())
}
