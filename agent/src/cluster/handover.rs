//! Who leads the meta group while servers are upgraded one by one. A leader before 2.12 answers success to whoever makes
//! a stream with settings that it does not know, and leaves them out: so a newer server leads as soon as there is one.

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
/// So long a server that has just been started may take to have all that the leader has.
const LIMIT: Duration = Duration::from_secs(20);
/// Leaders from here on let the one follow that they are asked for; older ones anybody, after seconds of voting.
const CHOOSES: Version = Version::new(2, 11, 0);

/// Who leads the group of a server that has just been upgraded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lead {
    /// One that is at least as new.
    New,
    /// The same, in place of this older one.
    TakenFrom(String),
    /// This older one, until more nodes are upgraded: as old a one might follow it.
    Older(String),
}

/// Lets the server of this node lead the group where an older one does.
///
/// # Errors
/// An older one leads still, or nobody tells. The next node that is upgraded tries it too.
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
        // While they vote nobody answers.
        if let Some(group) = sys::group(&api, ANSWER).await? {
            let leader = version(&api, &group.leader).await?;
            if group.leader == me || leader >= mine {
                return Ok(older.map_or(Lead::New, Lead::TakenFrom));
            }
            let mut others = Vec::new();
            for member in
                group.members.iter().filter(|member| member.name != me && member.name != group.leader)
            {
                others.push(version(&api, &member.name).await?);
            }
            if !is_worth_a_vote(mine, leader, &others) {
                return Ok(Lead::Older(group.leader));
            }
            if group.has_current(me) {
                sys::step_down_for(&api, &node_tag(me), ORDER).await?;
                older = Some(group.leader);
            }
        }
        sleep(PAUSE).await;
    }
    let why = format!("it did not let another lead within {} s", LIMIT.as_secs());
    Err(Unanswered { what: "the meta leader".to_owned(), why })
}

/// Will a newer one follow, where the `leader` lets go? Each vote keeps everybody's JetStream waiting.
fn is_worth_a_vote(mine: Option<Version>, leader: Option<Version>, others: &[Option<Version>]) -> bool {
    leader >= Some(CHOOSES) || others.iter().all(|other| *other >= mine)
}

async fn version(api: &Api, name: &str) -> Result<Option<Version>, Unanswered> {
    Ok(sys::told(api, name, ORDER).await?.ver.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_that_chooses_by_chance_is_left_alone_until_any_choice_is_a_good_one() {
        let version = |text: &str| text.parse().ok();
        let (new, old) = (version("2.15.1"), version("2.9.10"));
        // One of three is upgraded, then two of them.
        assert!(!is_worth_a_vote(new, old, &[old]));
        assert!(is_worth_a_vote(new, old, &[new]));
        assert!(is_worth_a_vote(new, version("2.12.8"), &[version("2.12.8")]), "it lets the new one follow");
    }
}
