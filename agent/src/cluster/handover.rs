//! Transfers meta leadership to an upgraded server during a rolling upgrade.
//!
//! An older leader does not know the stream settings of the newer version and cannot restore its snapshots.

use std::time::Duration;

use forest_core::secrets::Secrets;
use forest_core::version::Version;
use tokio::time::{Instant, sleep};

use crate::jetstream::api::node_tag;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::sys;
use crate::settings::{EngineKind, Settings};

const ORDER: Duration = Duration::from_secs(5);
const ANSWER: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(200);
/// Timeout for a newly started server to catch up with the meta leader and become the leader.
const LIMIT: Duration = Duration::from_secs(20);

/// The outcome of checking the meta leader's version after an upgrade.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lead {
    /// No transfer was needed.
    New,
    /// Leadership moved away from the named older server.
    TakenFrom(String),
}

/// Transfers meta leadership to this node's server if the current leader runs an older version.
///
/// # Errors
/// Fails if an older server is still the leader after the timeout, or if a request fails. The next upgraded node tries
/// again.
pub async fn take_over_from_older(
    settings: &Settings,
    secrets: Option<&Secrets>,
) -> Result<Lead, Unanswered> {
    if settings.engine.kind != EngineKind::NatsServer {
        return Ok(Lead::New);
    }
    let Some(record) = secrets.and_then(Secrets::record) else { return Ok(Lead::New) };
    let api = Api::connect_as(settings.listen.client, Some(record.in_force().sys), ORDER).await?;
    let me = settings.node.as_str();
    let mine = version(&api, me).await?;
    let (until, mut older) = (Instant::now() + LIMIT, None);
    while Instant::now() < until {
        // There is no response during an election.
        if let Some(group) = sys::group(&api, ANSWER).await? {
            let leader = version(&api, &group.leader).await?;
            if group.leader == me || leader >= mine {
                return Ok(older.map_or(Lead::New, Lead::TakenFrom));
            }
            if group.has_current(me) {
                sys::step_down_for(&api, &node_tag(me), ORDER).await?;
                older = Some(group.leader);
            }
        }
        sleep(PAUSE).await;
    }
    let why = format!("timed out after {} s", LIMIT.as_secs());
    Err(Unanswered { what: "meta leadership transfer to this node".to_owned(), why })
}

async fn version(api: &Api, name: &str) -> Result<Option<Version>, Unanswered> {
    Ok(sys::told(api, name, ORDER).await?.ver.parse().ok())
}
