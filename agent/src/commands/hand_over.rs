//! Switchover: moves NimsForest to another node before this node's engine is restarted. It uses the same mechanism as
//! [`super::promote`], started from the active node. A new standby nats-server then replaces NimsForest here, which
//! serves as the restart.

use std::time::Duration;

use forest_core::health::Role;
use tokio::time::{Instant, sleep};

use super::output::explain;
use super::promote::works;
use super::status;
use crate::health::client;
use crate::jetstream::client::Api;
use crate::nimsforest::claim::ledger::{Ledger, Wish};
use crate::nimsforest::streams::{self, Contents, KEPT};
use crate::settings::Settings;

const PAUSE: Duration = Duration::from_millis(250);
const CONNECT: Duration = Duration::from_secs(2);
/// Timeout for the switchover, which normally takes five to six seconds. If it fails, NimsForest is restarted on this
/// node.
const PATIENCE: Duration = Duration::from_secs(45);
/// Maximum wait for a successor. A replica is briefly not current after it has moved or its server was busy.
const CATCHES_UP: Duration = Duration::from_secs(10);

/// Moves NimsForest to another node. Returns `true` if it has left this node, and `false` if no other node took it
/// over.
pub(super) async fn hand_over(settings: &Settings, limit: Duration) -> bool {
    let asked = Instant::now();
    let (ledger, heir) = loop {
        match heir(settings).await {
            Heir::Ready(ledger, heir) => break (ledger, heir),
            Heir::NotNow if asked.elapsed() < limit.min(CATCHES_UP) => sleep(PAUSE).await,
            Heir::NotNow | Heir::Nobody => return false,
        }
    };
    explain(&format!("moving NimsForest to {heir} first; it will be unavailable for a few seconds"));
    let (begun, mut wish) = (Instant::now(), Wish::of(&ledger, &heir));
    while begun.elapsed() < limit.min(PATIENCE) {
        let is_away = status::ask(settings).await.is_ok_and(|report| report.role != Role::Active);
        if !is_away {
            wish.keep_up().await;
        } else if works_at(settings, &heir).await {
            return true;
        }
        sleep(PAUSE).await;
    }
    wish.take_back().await;
    let is_here = status::ask(settings).await.is_ok_and(|report| report.role == Role::Active);
    if is_here {
        explain(&format!("switchover to {heir} failed; restarting NimsForest on this node"));
    }
    !is_here
}

enum Heir {
    /// The named node can take over.
    Ready(Box<Ledger>, String),
    /// No node has a current replica of every NimsForest stream, or the streams do not respond.
    NotNow,
    /// NimsForest does not run on this node, or this is the only node.
    Nobody,
}

async fn heir(settings: &Settings) -> Heir {
    let Ok(api) = Api::connect(settings.listen.client, CONNECT).await else { return Heir::NotNow };
    let ledger = Ledger::of(api.clone());
    match ledger.read().await {
        Err(_) => return Heir::NotNow,
        Ok(Some(known)) if known.claim.holder == settings.node.as_str() && !known.claim.alone => {}
        Ok(_) => return Heir::Nobody,
    }
    let contents = streams::look(&api, &KEPT).await;
    let heir = contents.ok().and_then(|contents| heir_in(&contents, settings.node.as_str()));
    heir.map_or(Heir::NotNow, |heir| Heir::Ready(Box::new(ledger), heir))
}

/// Returns the first other node that has a current replica of every NimsForest stream.
fn heir_in(contents: &Contents, me: &str) -> Option<String> {
    let has_all = |node: &String| {
        let has = |stream: &&_| streams::is_current_on(stream, node);
        contents.streams.len() == KEPT.len() && contents.streams.iter().filter(has).count() == KEPT.len()
    };
    let first = contents.streams.first()?;
    let nodes = first.leader.iter().chain(first.others.iter().map(|(node, _)| node));
    nodes.filter(|node| *node != me).find(|node| has_all(node)).cloned()
}

async fn works_at(settings: &Settings, node: &str) -> bool {
    let all = client::forest(client::local(settings.listen.health)).await.unwrap_or_default();
    all.iter().any(|report| report.node_id == node && works(report))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jetstream::streams::Stream;

    #[test]
    fn successor_is_the_first_node_with_current_replicas_of_all_streams() {
        let contents = |others: [(&str, bool); 2]| {
            let stream = |name: &str| Stream {
                name: name.to_owned(),
                leader: Some("n1".to_owned()),
                others: others.iter().map(|(node, current)| ((*node).to_owned(), *current)).collect(),
                ..Stream::default()
            };
            Contents { streams: KEPT.map(stream).to_vec(), ..Contents::default() }
        };
        assert_eq!(heir_in(&contents([("n2", true), ("n3", true)]), "n1").as_deref(), Some("n2"));
        assert_eq!(heir_in(&contents([("n2", false), ("n3", true)]), "n1").as_deref(), Some("n3"));
        assert_eq!(heir_in(&contents([("n2", false), ("n3", false)]), "n1"), None);
        assert_eq!(heir_in(&Contents::default(), "n1"), None);
    }
}
