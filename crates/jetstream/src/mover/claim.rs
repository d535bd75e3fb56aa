//! Lets one mover at a time drive a stream, using only core NATS messages in the default account.
//!
//! Each mover announces its claims every second, and at once when it hears of a rival. Of two claims, the earlier one
//! wins. Both sides compare the same two values, so they agree even if their clocks do not. A claim lapses four
//! seconds after its last announcement.
//!
//! Movers that cannot hear each other may both drive. In a partition, only one of them reaches the meta leader. If a
//! message is merely late, the overlap ends when it arrives, and each update first checks the count that it replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use forest_basics::wait::Poller;
use futures::StreamExt as _;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::client::NatsClient;

const CLAIM_SUBJECT: &str = "$FOREST.MOVER.CLAIM";
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
const CLAIM_TTL: Duration = Duration::from_secs(4);
/// Time that a rival has to object to a new claim. It is short, because it delays the failover of an application.
const OBJECTION_DELAY: Duration = Duration::from_millis(150);
/// Time without a round after which a mover counts as hung and gives up its claims.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The precedence of a claim. The lowest wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ClaimRank {
    is_background: bool,
    since: Timestamp,
    mover: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct ClaimAnnouncement {
    stream: String,
    rank: ClaimRank,
    is_released: bool,
}

impl ClaimAnnouncement {
    fn claiming(stream: &str, rank: ClaimRank) -> Self {
        Self { stream: stream.to_owned(), rank, is_released: false }
    }

    fn parse(message: &Message) -> Option<Self> {
        serde_json::from_slice(&message.payload).ok()
    }
}

#[derive(Debug)]
struct StreamClaim {
    rank: ClaimRank,
    /// The first and the last time at which the server echoed the claim, which proves that rivals can hear it.
    echoes: Option<(Instant, Instant)>,
    /// The time at which each rival with precedence was last heard.
    rivals: BTreeMap<u64, Instant>,
}

impl StreamClaim {
    fn is_announced(&self) -> bool {
        self.echoes
            .is_some_and(|(first, last)| first.elapsed() >= OBJECTION_DELAY && last.elapsed() < CLAIM_TTL)
    }

    fn has_lapsed(&self) -> bool {
        self.echoes.is_some_and(|(_, last)| last.elapsed() >= CLAIM_TTL)
    }
}

/// The claims of one mover, by stream.
#[derive(Debug, Clone, Default)]
struct ClaimTable(Arc<Mutex<BTreeMap<String, StreamClaim>>>);

impl ClaimTable {
    /// Makes `wanted` the claimed streams, and returns the announcements of the changes. If a stream is new, or its claim
    /// has lapsed, as after a pause of the process, all claims start again at `rank`, behind those of any rival. With
    /// several ranks, two movers could each hold a stream for which the other waits.
    fn replace(&self, wanted: &BTreeSet<String>, rank: ClaimRank) -> Vec<ClaimAnnouncement> {
        let mut claims = self.0.lock();
        let keeps_rank =
            wanted.iter().all(|stream| claims.get(stream).is_some_and(|claim| !claim.has_lapsed()));
        let ended = claims.extract_if(.., |stream, _| !keeps_rank || !wanted.contains(stream));
        let mut announcements: Vec<_> = ended
            .map(|(stream, claim)| ClaimAnnouncement { stream, rank: claim.rank, is_released: true })
            .collect();
        for stream in wanted {
            if !claims.contains_key(stream) {
                claims.insert(stream.clone(), StreamClaim { rank, echoes: None, rivals: BTreeMap::new() });
                announcements.push(ClaimAnnouncement::claiming(stream, rank));
            }
        }
        announcements
    }

    fn renewals(&self) -> Vec<ClaimAnnouncement> {
        let claims = self.0.lock();
        let live = claims.iter().filter(|(_, claim)| !claim.has_lapsed());
        live.map(|(stream, claim)| ClaimAnnouncement::claiming(stream, claim.rank)).collect()
    }

    /// Takes an announcement, and returns the objection to it if there is one.
    fn hear(&self, heard: ClaimAnnouncement) -> Option<ClaimAnnouncement> {
        let mut claims = self.0.lock();
        let claim = claims.get_mut(&heard.stream).filter(|claim| !claim.has_lapsed())?;
        let now = Instant::now();
        if heard.is_released {
            claim.rivals.remove(&heard.rank.mover);
        } else if heard.rank == claim.rank {
            claim.echoes = Some((claim.echoes.map_or(now, |(first, _)| first), now));
        } else if heard.rank < claim.rank {
            claim.rivals.insert(heard.rank.mover, now);
        } else {
            return Some(ClaimAnnouncement { rank: claim.rank, ..heard });
        }
        None
    }
}

/// The claims of one mover. Dropping this releases them.
#[derive(Debug)]
pub(super) struct StreamClaims {
    wanted: watch::Sender<BTreeSet<String>>,
    table: ClaimTable,
}

impl StreamClaims {
    pub(super) fn start(nats: NatsClient, is_background: bool) -> Self {
        let claims = Self { wanted: watch::Sender::default(), table: ClaimTable::default() };
        tokio::spawn(announce_claims(nats, is_background, claims.wanted.subscribe(), claims.table.clone()));
        claims
    }

    /// Claims `streams`, releases all others, and returns those that this mover may drive.
    pub(super) async fn claim(&self, mut streams: BTreeSet<String>) -> BTreeSet<String> {
        self.wanted.send_replace(streams.clone());
        let is_announced =
            |stream: &String| self.table.0.lock().get(stream).is_some_and(StreamClaim::is_announced);
        let poller = Poller::new(ANNOUNCE_INTERVAL, OBJECTION_DELAY / 5);
        while !streams.iter().all(is_announced) && poller.pause().await {}
        streams.retain(|stream| self.holds(stream));
        streams
    }

    pub(super) fn holds(&self, stream: &str) -> bool {
        self.table.0.lock().get(stream).is_some_and(|claim| {
            claim.is_announced() && claim.rivals.values().all(|heard_at| heard_at.elapsed() >= CLAIM_TTL)
        })
    }
}

/// Keeps `table` and the other movers up to date until the sender of `wanted` is dropped.
async fn announce_claims(
    nats: NatsClient,
    is_background: bool,
    mut wanted: watch::Receiver<BTreeSet<String>>,
    table: ClaimTable,
) {
    let Ok(mut messages) = nats.client().subscribe(CLAIM_SUBJECT).await else { return };

    let mover = rand::random();
    let mut timer = interval(ANNOUNCE_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_round_at = Instant::now();
    let mut is_dropped = false;

    while !is_dropped {
        let announcements = tokio::select! {
            change = wanted.changed() => {
                is_dropped = change.is_err();
                last_round_at = Instant::now();
                let streams = if is_dropped { BTreeSet::new() } else { wanted.borrow().clone() };
                table.replace(&streams, ClaimRank { is_background, since: Timestamp::now(), mover })
            }
            _ = timer.tick(), if last_round_at.elapsed() < IDLE_TIMEOUT => table.renewals(),
            Some(message) = messages.next() => {
                Vec::from_iter(ClaimAnnouncement::parse(&message).and_then(|heard| table.hear(heard)))
            }
        };

        let publish = async {
            for announcement in &announcements {
                let payload = serde_json::to_vec(announcement).ok()?;
                nats.client().publish(CLAIM_SUBJECT, payload.into()).await.ok()?;
            }
            nats.client().flush().await.ok()
        };
        if !announcements.is_empty() {
            // A claim that cannot be announced lapses.
            let _ = timeout(CLAIM_TTL, publish).await;
        }
    }
}

/// Waits until a mover has gone that may have left work behind: one that has fallen silent, or a foreground mover that
/// has released its last claim. It sends nothing, and uses no timer while no mover is at work.
pub async fn wait_for_departed_mover(nats: &NatsClient) {
    let Ok(mut messages) = nats.client().subscribe(CLAIM_SUBJECT).await else { return };
    let mut last_heard = BTreeMap::<u64, Instant>::new();
    loop {
        let silence = last_heard.values().map(Instant::elapsed).max();
        let remaining = silence.map_or(Duration::MAX, |silence| CLAIM_TTL.saturating_sub(silence));
        let Ok(Some(message)) = timeout(remaining, messages.next()).await else { return };
        match ClaimAnnouncement::parse(&message) {
            // Background movers would otherwise wake each other indefinitely over a move that neither can finish.
            Some(heard) if heard.is_released && heard.rank.is_background => {
                last_heard.remove(&heard.rank.mover);
            }
            Some(heard) => _ = last_heard.insert(heard.rank.mover, Instant::now()),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use forest_basics::testing::{parse_losslessly, read_sample};

    use super::*;

    #[test]
    fn sample_announcement_claims_its_stream() {
        let claim: ClaimAnnouncement = parse_losslessly(&read_sample("0.1/wire/mover-claim.json"));
        assert!(claim.stream == "ORDERS" && !claim.is_released);
    }

    /// Lets `movers[mover]` claim `streams` at `second`, and delivers every announcement and objection to all movers.
    fn claim_at(movers: &[ClaimTable], mover: u8, streams: &[&str], second: i64) {
        let since = Timestamp::from_second(second).unwrap();
        let rank = ClaimRank { is_background: false, since, mover: mover.into() };
        let wanted = streams.iter().map(ToString::to_string).collect();

        let mut queue = VecDeque::from(movers[usize::from(mover)].replace(&wanted, rank));
        while let Some(sent) = queue.pop_front() {
            for table in movers {
                queue.extend(table.hear(ClaimAnnouncement { stream: sent.stream.clone(), ..sent }));
            }
        }
    }

    fn uncontested_streams(table: &ClaimTable) -> Vec<String> {
        let claims = table.0.lock();
        let uncontested = claims.iter().filter(|(_, claim)| claim.rivals.is_empty());
        uncontested.map(|(stream, _)| stream.clone()).collect()
    }

    #[test]
    fn mover_that_adds_a_stream_goes_behind_its_rival_with_all_of_its_streams() {
        let movers = [ClaimTable::default(), ClaimTable::default()];
        claim_at(&movers, 0, &["LOGS"], 1);
        claim_at(&movers, 1, &["LOGS", "ORDERS"], 2);

        claim_at(&movers, 0, &["LOGS", "ORDERS"], 3);

        assert_eq!(uncontested_streams(&movers[0]), [""; 0]);
        assert_eq!(uncontested_streams(&movers[1]), ["LOGS", "ORDERS"]);
    }

    #[test]
    fn mover_that_drops_a_stream_keeps_the_others() {
        let movers = [ClaimTable::default(), ClaimTable::default()];
        claim_at(&movers, 0, &["LOGS", "ORDERS"], 1);
        claim_at(&movers, 1, &["LOGS", "ORDERS"], 2);

        claim_at(&movers, 0, &["LOGS"], 3);

        assert_eq!(uncontested_streams(&movers[0]), ["LOGS"]);
        assert_eq!(uncontested_streams(&movers[1]), ["ORDERS"]);
    }
}
