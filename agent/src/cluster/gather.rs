//! Collects the health of the whole forest with one request.
//!
//! Every agent subscribes to a subject in the system account through its local server. NimsForest's servers have no
//! user in that account, so there each agent is queried over HTTP. A node that does not respond in time is reported as
//! unreachable.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_core::registry::Node;
use forest_core::secrets::Credentials;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use jiff::Timestamp;
use serde::Deserialize;
use tokio::sync::{Mutex, watch};
use tokio::time::{timeout, timeout_at};

use crate::health::{Audience, Forest, Told, client, report};
use crate::jetstream::client::{Api, Link};
use crate::jetstream::monitor::Unanswered;
use crate::node::{EventRecord, Seen, Snapshot, SysAt};
use crate::settings::{EngineKind, Settings};

/// Timeout for collecting all responses.
const GATHER: Duration = Duration::from_secs(1);
const CONNECT: Duration = Duration::from_secs(1);
/// Number of recent events that each node includes in its response.
const EVENTS: usize = 30;
const RETRY: Duration = Duration::from_secs(1);

/// One agent's side of the health fan-out. It both sends and serves requests.
#[derive(Debug, Clone)]
pub struct Gatherer {
    settings: Arc<Settings>,
    seen: watch::Receiver<Seen>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    link: Arc<Mutex<Link>>,
}

impl Gatherer {
    pub fn new(
        settings: Arc<Settings>,
        seen: watch::Receiver<Seen>,
        snapshots: watch::Receiver<Arc<Snapshot>>,
    ) -> Self {
        Self { settings, seen, snapshots, link: Arc::default() }
    }

    fn subject(&self) -> String {
        format!("forest-agent.{}.health", self.settings.forest)
    }

    /// Serves health requests forever, reconnecting after the server has been down.
    pub async fn answer(self) {
        loop {
            let user = self.user();
            if let Ok(api) = self.api().await
                && let Ok(mut questions) = api.client().subscribe(self.subject()).await
            {
                let mut seen = self.seen.clone();
                // Reconnect when the credentials are rotated, because the old ones would be rejected forever.
                let mut others = pin!(seen.wait_for(|seen| user_of(&self.settings, seen) != user));
                while let Some(question) = tokio::select! {
                    question = questions.next() => question,
                    _ = &mut others => None,
                } {
                    let Some(reply) = question.reply else { continue };
                    let body = written(&self.own());
                    // The requester may have disconnected by now.
                    let _ = api.client().publish(reply, body.into()).await;
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    fn user(&self) -> Option<Credentials> {
        user_of(&self.settings, &self.seen.borrow())
    }

    fn own(&self) -> Told {
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let report = report(&snapshot, Audience::Trusted, Instant::now(), Timestamp::now());
        let known = snapshot.events.count().saturating_sub(EVENTS);
        Told { report, events: snapshot.events.after(known) }
    }

    async fn api(&self) -> Result<Api, Unanswered> {
        let sys = SysAt::of(&self.settings, &self.seen.borrow());
        let SysAt { at, sys, .. } = sys.ok_or_else(|| Unanswered {
            what: "failed to connect to the system account".to_owned(),
            why: "no local server accepts system requests yet".to_owned(),
        })?;
        self.link.lock().await.to(at, Some(&sys), CONNECT).await
    }

    async fn ask(&self, answers: &mut BTreeMap<String, Option<Told>>) -> Option<()> {
        let api = self.api().await.ok()?;
        let client = api.client();
        let inbox = client.new_inbox();
        let mut replies = client.subscribe(inbox.clone()).await.ok()?;
        client.publish_with_reply(self.subject(), inbox, "".into()).await.ok()?;
        let until = tokio::time::Instant::now() + GATHER;
        while answers.values().any(Option::is_none) {
            let reply = timeout_at(until, replies.next()).await.ok()??;
            if let Some(told) = read(&reply.payload) {
                answers.insert(told.report.node_id.clone(), Some(told));
            }
        }
        Some(())
    }

    async fn gather_all(self) -> BTreeMap<String, Option<Told>> {
        let others = self.seen.borrow().followed().others.clone().into_iter();
        let own = self.own();
        let mut answers: BTreeMap<_, _> = match self.settings.engine.kind {
            EngineKind::NatsServer => others.map(|node| (node.id.into(), None)).collect(),
            EngineKind::Nimsforest => join_all(others.map(ask_over_http)).await.into_iter().collect(),
        };
        answers.insert(own.report.node_id.clone(), Some(own));
        if self.settings.engine.kind == EngineKind::NatsServer {
            // If the request fails, the other nodes are reported as unreachable.
            let _ = self.ask(&mut answers).await;
        }
        answers
    }
}

fn user_of(settings: &Settings, seen: &Seen) -> Option<Credentials> {
    SysAt::of(settings, seen).map(|at| at.sys)
}

/// Serializes the health report with the recent events under the extra key `events`.
fn written(told: &Told) -> Vec<u8> {
    let mut body = serde_json::to_value(&told.report).unwrap_or_default();
    body["events"] = serde_json::to_value(&told.events).unwrap_or_default();
    serde_json::to_vec(&body).unwrap_or_default()
}

fn read(body: &[u8]) -> Option<Told> {
    #[derive(Deserialize)]
    struct Changed {
        events: Vec<EventRecord>,
    }
    let report = serde_json::from_slice(body).ok()?;
    let Changed { events } = serde_json::from_slice(body).ok()?;
    Some(Told { report, events })
}

/// Queries another node's agent over HTTP. A report with a different node id is discarded.
async fn ask_over_http(node: Node) -> (String, Option<Told>) {
    let asked = async { tokio::join!(client::health(node.agent()), client::events(node.agent())) };
    let (report, events) = match timeout(GATHER, asked).await {
        Ok((report, events)) => (report.ok(), events.unwrap_or_default()),
        Err(_) => (None, Vec::new()),
    };
    let report = report.filter(|report| report.node_id == node.id.as_str());
    let events = events[events.len().saturating_sub(EVENTS)..].to_vec();
    (node.id.into(), report.map(|report| Told { report, events }))
}

impl Forest for Gatherer {
    fn gather(&self) -> BoxFuture<'static, BTreeMap<String, Option<Told>>> {
        Box::pin(self.clone().gather_all())
    }
}
