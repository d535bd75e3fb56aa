//! Queries and controls the servers of a cluster through the system account. Responses are parsed tolerantly, and every
//! request has a timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::jetstream::client::Api;
use crate::jetstream::hedge::hedged;
use crate::jetstream::monitor::{Jsz, Unanswered};

/// Error text that the meta leader returns for a server that is not in the meta group.
const NOT_A_MEMBER: &str = "not a member of the cluster";

const STEP_DOWN: &str = "$JS.API.META.LEADER.STEPDOWN";

/// The meta group, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Group {
    pub leader: String,
    /// All voters, including the leader.
    pub members: Vec<Member>,
}

/// A voter of the meta group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Member {
    pub name: String,
    /// Whether the member is online and has caught up with the leader.
    pub current: bool,
}

impl Group {
    /// Builds the meta group from the leader's own `/jsz` response. Returns `None` if the response names no leader.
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

    /// Fills in member names from `known_names`. The leader reports a voter only by its peer id if it has had no
    /// contact with that voter since it started.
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

/// Returns the Raft peer id of the server `name`: 8 characters derived from the SHA-256 of the name.
pub fn peer_id(name: &str) -> String {
    const CHARACTERS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digest = Sha256::digest(name);
    digest.iter().take(8).map(|byte| char::from(CHARACTERS[usize::from(*byte) % CHARACTERS.len()])).collect()
}

/// Fetches the meta group from its leader, on whichever node that runs. Returns `None` if no leader responds.
///
/// # Errors
/// Fails if the connection fails or the response cannot be parsed.
pub async fn group(api: &Api, deadline: Duration) -> Result<Option<Group>, Unanswered> {
    let subject = "$SYS.REQ.SERVER.PING.JSZ";
    // Only the leader responds to this request, so it times out if there is none.
    let question = json!({"leader_only": true}).to_string();
    let heard = hedged(|| api.heard(subject, question.clone().into(), deadline));
    let Some(mut reply) = heard.await? else { return Ok(None) };
    let data = reply.get_mut("data").map(Value::take).unwrap_or_else(|| json!({}));
    let jsz = serde_json::from_value(data).map_err(|err| api.unanswered(subject, err.to_string()))?;
    Ok(Group::of(&jsz))
}

/// Server information from a `$SYS.REQ.SERVER.PING` response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Told {
    /// The server tags used for stream placement.
    pub tags: Vec<String>,
    pub ver: String,
}

/// Fetches the tags and version of the server `name`.
pub async fn told(api: &Api, name: &str, deadline: Duration) -> Result<Told, Unanswered> {
    let subject = "$SYS.REQ.SERVER.PING";
    let question = json!({"server_name": name}).to_string();
    let failed = |why: String| api.unanswered(&format!("{subject} for server {name}"), why);
    let mut reply = api.answer(subject, question.into(), deadline).await.map_err(|err| failed(err.why))?;
    let server = reply.get_mut("server").map(Value::take).unwrap_or_default();
    serde_json::from_value(server).map_err(|err| failed(err.to_string()))
}

/// Asks the meta leader to step down.
pub async fn step_down(api: &Api, deadline: Duration) -> Result<(), Unanswered> {
    api.request(STEP_DOWN, "".into(), deadline).await.map(drop)
}

/// Asks the meta leader to transfer leadership to the server that has `tag`.
pub async fn step_down_for(api: &Api, tag: &str, deadline: Duration) -> Result<(), Unanswered> {
    let body = json!({"placement": {"tags": [tag]}}).to_string();
    api.request(STEP_DOWN, body.into(), deadline).await.map(drop)
}

/// Peer-removes the server `name` from the meta group, which disables JetStream on it if it is running. Succeeds if the
/// server is no longer a member.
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
    fn voter_reported_only_by_peer_id_gets_its_name() {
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
    fn meta_group_is_built_from_the_leader_and_its_replicas() {
        let jsz = r#"{"meta_cluster":{"leader":"n1","cluster_size":3,"replicas":[
            {"name":"n2","current":true},{"name":"w","current":true,"offline":true}]}}"#;
        let group = Group::of(&serde_json::from_str(jsz).unwrap()).unwrap();
        assert!(group.has_current("n1") && group.has_current("n2"));
        assert!(group.has("w") && !group.has_current("w") && !group.has("n3"));
        assert_eq!(Group::of(&serde_json::from_str(r#"{"meta_cluster":{"leader":""}}"#).unwrap()), None);
        assert_eq!(Group::of(&Jsz::default()), None);
    }
}
