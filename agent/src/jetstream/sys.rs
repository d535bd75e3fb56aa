//! Asking and steering the servers of a cluster through its system account. Answers are read tolerantly; every
//! question has a deadline.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::jetstream::client::Api;
use crate::jetstream::hedge::hedged;
use crate::jetstream::monitor::{Jsz, Unanswered};

/// What the leader says of a server that is not in its group.
const NOT_A_MEMBER: &str = "not a member of the cluster";

const STEP_DOWN: &str = "$JS.API.META.LEADER.STEPDOWN";

/// The meta group, as its leader tells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Group {
    pub leader: String,
    /// Every voter, the leader among them.
    pub members: Vec<Member>,
}

/// A voter of the meta group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Member {
    pub name: String,
    /// Has it all that the leader has, and answers?
    pub current: bool,
}

impl Group {
    /// From the leader's own /jsz; `None` where it is of no leader.
    pub fn of(jsz: &Jsz) -> Option<Self> {
        let meta = jsz.meta_cluster.as_ref().filter(|meta| !meta.leader.is_empty())?;
        let others = meta.replicas.iter();
        let others = others.map(|replica| Member {
            name: replica.name.clone(),
            current: replica.current && !replica.offline,
        });
        let leader = Member { name: meta.leader.clone(), current: true };
        Some(Self { leader: meta.leader.clone(), members: std::iter::once(leader).chain(others).collect() })
    }

    /// The same, with the names of voters that the leader itself has not heard of since its start, and so knows by
    /// their ids alone, taken from `known`.
    pub fn named(mut self, known: &BTreeSet<String>) -> Self {
        for member in self.members.iter_mut().filter(|member| !known.contains(&member.name)) {
            if let Some(name) = known.iter().find(|name| member.name.contains(&peer_id(name))) {
                member.name.clone_from(name);
            }
        }
        self
    }

    pub fn has(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }

    pub fn has_current(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name && member.current)
    }
}

/// What a server of this name is called in the meta group: 8 characters of its digest.
pub fn peer_id(name: &str) -> String {
    const CHARACTERS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digest = Sha256::digest(name);
    digest.iter().take(8).map(|byte| char::from(CHARACTERS[usize::from(*byte) % CHARACTERS.len()])).collect()
}

/// The meta group, asked of its leader wherever that runs; `None`: nobody leads.
///
/// # Errors
/// The answer is none of a server.
pub async fn group(api: &Api, deadline: Duration) -> Result<Option<Group>, Unanswered> {
    let subject = "$SYS.REQ.SERVER.PING.JSZ";
    // Only the leader answers this; without one nobody does.
    let question = json!({"leader_only": true}).to_string();
    let heard = hedged(|| api.heard(subject, question.clone().into(), deadline));
    let Some(mut reply) = heard.await? else { return Ok(None) };
    let data = reply.get_mut("data").map(Value::take).unwrap_or_else(|| json!({}));
    let jsz = serde_json::from_value(data).map_err(|err| api.unanswered(subject, err.to_string()))?;
    Ok(Group::of(&jsz))
}

/// What a server tells the others of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Told {
    /// The tags by which streams are placed on it.
    pub tags: Vec<String>,
    pub ver: String,
}

/// What the server `name` tells of itself.
pub async fn told(api: &Api, name: &str, deadline: Duration) -> Result<Told, Unanswered> {
    let subject = "$SYS.REQ.SERVER.PING";
    let question = json!({"server_name": name}).to_string();
    let failed = |why: String| api.unanswered(&format!("{subject} of {name}"), why);
    let mut reply = api.answer(subject, question.into(), deadline).await.map_err(|err| failed(err.why))?;
    let server = reply.get_mut("server").map(Value::take).unwrap_or_default();
    serde_json::from_value(server).map_err(|err| failed(err.to_string()))
}

/// Asks the meta leader to let another lead.
pub async fn step_down(api: &Api, deadline: Duration) -> Result<(), Unanswered> {
    api.request(STEP_DOWN, "".into(), deadline).await.map(drop)
}

/// Asks the meta leader to let the server with this tag lead.
pub async fn step_down_for(api: &Api, tag: &str, deadline: Duration) -> Result<(), Unanswered> {
    let body = json!({"placement": {"tags": [tag]}}).to_string();
    api.request(STEP_DOWN, body.into(), deadline).await.map(drop)
}

/// Takes the server `name` out of the meta group. A live one's JetStream is disabled by it. One that is not in it
/// any more is as it should be.
pub(super) async fn remove(api: &Api, name: &str, deadline: Duration) -> Result<(), Unanswered> {
    let body = json!({"peer": "", "peer_id": peer_id(name)}).to_string();
    match api.request("$JS.API.SERVER.REMOVE", body.into(), deadline).await {
        Err(err) if err.why.contains(NOT_A_MEMBER) => Ok(()),
        done => done.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_known_by_its_id_alone_gets_its_name() {
        // These ids come from real servers.
        for (name, id) in [
            ("n1", "fjFyEjc1"),
            ("w-n1-1", "XuBCh9zr"),
            ("grove-node-1", "FElozitq"),
            ("grove-node-2", "MPz7l1p1"),
        ] {
            assert_eq!(peer_id(name), id);
        }
        let unknown = "Server name unknown at this time (peerID: XuBCh9zr)";
        let member = |name: &str| Member { name: name.to_owned(), current: false };
        let group = Group { leader: "n1".to_owned(), members: ["n1", unknown, "other"].map(member).to_vec() };
        let known = ["n1", "n2", "w-n1-1"].map(str::to_owned).into();
        let named = group.named(&known);
        assert_eq!(named.members, ["n1", "w-n1-1", "other"].map(member));
    }

    #[test]
    fn the_group_is_the_leader_and_its_replicas() {
        let jsz = r#"{"meta_cluster":{"leader":"n1","cluster_size":3,"replicas":[
            {"name":"n2","current":true},{"name":"w","current":true,"offline":true}]}}"#;
        let group = Group::of(&serde_json::from_str(jsz).unwrap()).unwrap();
        assert!(group.has_current("n1") && group.has_current("n2"));
        assert!(group.has("w") && !group.has_current("w") && !group.has("n3"));
        assert_eq!(Group::of(&serde_json::from_str(r#"{"meta_cluster":{"leader":""}}"#).unwrap()), None);
        assert_eq!(Group::of(&Jsz::default()), None);
    }
}
