//! Queries and controls the servers of a cluster through the system account. Responses are parsed tolerantly, and every
//! request has a timeout.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forest_core::nats::monitor::{Accstatz, Connz, ConnzEntry, Jsz, Routez, ServerPingInfo};
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::client::NatsClient;
use crate::error::{NatsRequestErrorCause, NatsResult};
use crate::hedge::hedge_request;

pub(crate) const META_STEP_DOWN_SUBJECT: &str = "$JS.API.META.LEADER.STEPDOWN";
pub(crate) const JSZ_SUBJECT: &str = "$SYS.REQ.SERVER.PING.JSZ";

/// The meta group, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MetaGroup {
    /// The server name of the leader.
    pub leader: String,
    /// All voters of the meta group, including the leader.
    pub members: Vec<MetaGroupMember>,
}

/// A voter of the meta group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MetaGroupMember {
    /// The server name, or a placeholder. See [`MetaGroup::resolve_names`].
    pub name: String,
    /// Whether the meta group member is online and has caught up with the leader.
    pub current: bool,
}

impl MetaGroup {
    /// Builds the meta group from the leader's own `/jsz` response. Returns `None` if the response names no leader.
    pub fn from_jsz(jsz: &Jsz) -> Option<Self> {
        let meta = jsz.meta_cluster.as_ref().filter(|meta| !meta.leader.is_empty())?;
        let others = meta.replicas.iter();
        let others = others
            .map(|replica| MetaGroupMember { name: replica.name.clone(), current: replica.is_in_sync() });
        let leader = MetaGroupMember { name: meta.leader.clone(), current: true };
        Some(Self { leader: meta.leader.clone(), members: std::iter::once(leader).chain(others).collect() })
    }

    /// Fills in member names from `known_names`. The leader reports a voter only by its peer id if it has had no
    /// contact with that voter since it started.
    pub fn resolve_names(mut self, known_names: &BTreeSet<String>) -> Self {
        for member in self.members.iter_mut().filter(|member| !known_names.contains(&member.name)) {
            if let Some(name) = known_names.iter().find(|name| member.name.contains(&peer_id(name))) {
                member.name.clone_from(name);
            }
        }
        self
    }

    /// Returns whether the leader lists a member by a placeholder. Unlike a server name, that contains spaces.
    pub fn has_unnamed_member(&self) -> bool {
        self.members.iter().any(|member| member.name.contains(' '))
    }

    /// Returns whether the server `name` is a voter.
    pub fn has_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name)
    }

    /// Returns whether the server `name` is a voter that is online and has caught up.
    pub fn has_current_member(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name && member.current)
    }
}

/// Fills in the names of replicas in `jsz` from `known_names`. Like the meta leader, a server that has started after the
/// death of a peer knows only that peer's id.
pub fn resolve_replica_names(jsz: &mut Jsz, known_names: &BTreeSet<String>) {
    for stream in jsz.account_details.iter_mut().flat_map(|account| &mut account.stream_detail) {
        let consumers = stream.consumer_detail.iter_mut().filter_map(|consumer| consumer.cluster.as_mut());
        let peers = consumers.chain(&mut stream.cluster).flat_map(|group| &mut group.replicas);

        // Unlike a server name, a placeholder contains spaces.
        for peer in peers.filter(|peer| peer.name.contains(' ')) {
            let id = voter_peer_id(&peer.name);
            if let Some(name) = known_names.iter().find(|name| peer_id(name) == id) {
                peer.name.clone_from(name);
            }
        }
    }
}

/// Returns the Raft peer id of the server `name`: 8 characters derived from the SHA-256 of the name.
pub fn peer_id(name: &str) -> String {
    const BASE62_ALPHABET: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digest = Sha256::digest(name);
    digest
        .iter()
        .take(8)
        .map(|byte| char::from(BASE62_ALPHABET[usize::from(*byte) % BASE62_ALPHABET.len()]))
        .collect()
}

/// Returns the Raft peer id of the voter that the meta leader lists as `name`. A leader that has had no contact with a
/// voter lists a placeholder that contains the id.
pub fn voter_peer_id(name: &str) -> String {
    let placeholder = name.strip_prefix("Server name unknown at this time (peerID: ");
    placeholder.and_then(|rest| rest.strip_suffix(')')).map_or_else(|| peer_id(name), str::to_owned)
}

/// Fetches the meta group from its leader, on whichever node that runs. Returns `None` if no leader responds.
///
/// # Errors
/// Fails if the connection fails or the response cannot be parsed.
pub async fn fetch_meta_group(nats: &NatsClient, request_timeout: Duration) -> NatsResult<Option<MetaGroup>> {
    fetch_meta_group_from(nats, None, request_timeout).await
}

/// Fetches the meta group like [`fetch_meta_group`], but first asks only the server with the id `leader_id`. A request
/// to all servers makes each of them work, although only the leader responds.
///
/// # Errors
/// Fails if a request is refused or times out.
pub async fn fetch_meta_group_from(
    nats: &NatsClient,
    leader_id: Option<&str>,
    request_timeout: Duration,
) -> NatsResult<Option<MetaGroup>> {
    let leader_subject = leader_id.map(|id| format!("$SYS.REQ.SERVER.{id}.JSZ"));
    let is_first_attempt = AtomicBool::new(true);

    // Only the leader responds to this request, so it times out if there is none.
    let request = json!({"leader_only": true}).to_string();
    let response = hedge_request(|| async {
        if let Some(direct) = leader_subject.as_deref()
            && is_first_attempt.swap(false, Ordering::Relaxed)
        {
            match nats.request_allowing_api_error(direct, request.clone().into(), request_timeout).await {
                // The server has exited, and another one may lead by now.
                Err(err) if err.cause == NatsRequestErrorCause::NoResponders => {}
                Err(err) if matches!(err.cause, NatsRequestErrorCause::TimedOut(_)) => return Ok(None),
                result => return result.map(Some),
            }
        }
        nats.try_request(JSZ_SUBJECT, request.clone().into(), request_timeout).await
    });

    let Some(mut reply) = response.await? else { return Ok(None) };
    let data = reply.get_mut("data").map(Value::take).unwrap_or_else(|| json!({}));
    Ok(MetaGroup::from_jsz(&nats.parse_response(JSZ_SUBJECT, data)?))
}

/// Fetches the tags and version of the server `name`.
///
/// # Errors
/// Fails if a request is refused or times out.
pub async fn fetch_server_info(
    nats: &NatsClient,
    name: &str,
    request_timeout: Duration,
) -> NatsResult<ServerPingInfo> {
    let subject = "$SYS.REQ.SERVER.PING";
    // Without `exact_match`, the name `node-1` would also select `node-10`.
    let request = json!({"server_name": name, "exact_match": true}).to_string();
    let to_error = |cause| nats.request_error(&format!("{subject} for server {name}"), cause);
    let mut reply = nats
        .request_allowing_api_error(subject, request.into(), request_timeout)
        .await
        .map_err(|err| to_error(err.cause))?;
    let server = reply.get_mut("server").map(Value::take).unwrap_or_default();
    serde_json::from_value(server).map_err(|err| to_error(err.to_string().into()))
}

/// Makes the server `name` broadcast its statistics, and waits until they have reached the meta leader.
///
/// A meta leader places no replica on a member whose statistics it lacks, and a server delays its own broadcast by up to
/// a second (`selectPeerGroup` and `limitStatsz` in nats-server 2.15). A ping without a reply subject lifts that limit.
/// The leader discards the statistics when it gets its first general route to the server (`addRoute`), which can be later
/// than the route of the system account.
///
/// # Errors
/// Fails if the leader has no such route yet or has changed, or if a request is refused or times out.
pub async fn announce_server(
    nats: &NatsClient,
    name: &str,
    leader: &str,
    request_timeout: Duration,
) -> NatsResult<()> {
    if name != leader {
        let subject = "$SYS.REQ.SERVER.PING.ROUTEZ";
        let filter = json!({"server_name": leader, "exact_match": true});
        let routez: Value = nats.request_monitoring(subject, &filter, request_timeout).await?;
        let mut routes = routez["routes"].as_array().into_iter().flatten();
        if !routes.any(|route| route["remote_name"] == name && route["account"].is_null()) {
            return Err(nats.request_error(subject, "the meta leader has no general route to the server yet"));
        }
    }

    let subject = "$SYS.REQ.SERVER.PING";
    let filter = json!({"server_name": name, "exact_match": true}).to_string();
    nats.client()
        .publish(subject, filter.into())
        .await
        .map_err(|err| nats.request_error(subject, err.to_string()))?;

    // The server handles its pings in order, and the leader has one queue for statistics and `JSZ` requests.
    fetch_server_info(nats, name, request_timeout).await?;
    match fetch_meta_group(nats, request_timeout).await? {
        Some(group) if group.leader == leader => Ok(()),
        _ => Err(nats.request_error(JSZ_SUBJECT, format!("{leader} has not responded as the meta leader"))),
    }
}

/// Fetches the routes of the server with the id `server_id`.
///
/// # Errors
/// Fails if a request is refused or times out.
pub async fn fetch_routes(
    nats: &NatsClient,
    server_id: &str,
    request_timeout: Duration,
) -> NatsResult<Routez> {
    nats.request_monitoring(&format!("$SYS.REQ.SERVER.{server_id}.ROUTEZ"), &json!({}), request_timeout).await
}

/// Fetches the number of client connections of the server with the id `server_id`, and the newest `limit` of them.
///
/// # Errors
/// Fails if a request is refused or times out.
pub async fn fetch_newest_connections(
    nats: &NatsClient,
    server_id: &str,
    limit: usize,
    request_timeout: Duration,
) -> NatsResult<Connz> {
    let subject = format!("$SYS.REQ.SERVER.{server_id}.CONNZ");
    nats.request_monitoring(
        &subject,
        &json!({"sort": "uptime", "limit": limit, "auth": true}),
        request_timeout,
    )
    .await
}

/// Fetches the connection `cid` from the server with `server_id`. Returns `None` unless it is open.
///
/// # Errors
/// Fails if the request is refused or times out.
pub async fn fetch_connection(
    nats: &NatsClient,
    server_id: &str,
    cid: u64,
    request_timeout: Duration,
) -> NatsResult<Option<ConnzEntry>> {
    let subject = format!("$SYS.REQ.SERVER.{server_id}.CONNZ");
    let connz: Connz = nats.request_monitoring(&subject, &json!({"cid": cid}), request_timeout).await?;
    Ok(connz.connections.into_iter().next())
}

/// Fetches the traffic in all accounts from the server called `server`.
///
/// # Errors
/// Fails if the request is refused or times out.
pub async fn fetch_account_traffic(
    nats: &NatsClient,
    server: &str,
    request_timeout: Duration,
) -> NatsResult<Accstatz> {
    let options = json!({"server_name": server, "exact_match": true, "include_unused": true});
    nats.request_monitoring("$SYS.REQ.ACCOUNT.PING.STATZ", &options, request_timeout).await
}

/// Asks the meta leader to transfer leadership to the server that has `tag`.
///
/// # Errors
/// Fails if a request is refused or times out.
pub async fn transfer_meta_leader_to_tag(
    nats: &NatsClient,
    tag: &str,
    request_timeout: Duration,
) -> NatsResult<()> {
    let body = json!({"placement": {"tags": [tag]}}).to_string();
    nats.request(META_STEP_DOWN_SUBJECT, body.into(), request_timeout).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_group_member_reported_only_by_peer_id_is_resolved_to_its_server_name() {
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
        let member = |name: &str| MetaGroupMember { name: name.to_owned(), current: false };
        let group =
            MetaGroup { leader: "n1".to_owned(), members: ["n1", unknown, "other"].map(member).to_vec() };
        let known_names = ["n1", "n2", "w-n1-1"].map(str::to_owned).into();
        let resolved = group.resolve_names(&known_names);
        assert_eq!(resolved.members, ["n1", "w-n1-1", "other"].map(member));
    }

    #[test]
    fn meta_group_members_are_parsed_from_the_leader_and_replicas_in_jsz() {
        let jsz = r#"{"meta_cluster":{"leader":"n1","cluster_size":3,"replicas":[
            {"name":"n2","current":true},{"name":"w","current":true,"offline":true}]}}"#;
        let group = MetaGroup::from_jsz(&serde_json::from_str(jsz).unwrap()).unwrap();
        assert!(group.has_current_member("n1") && group.has_current_member("n2"));
        assert!(group.has_member("w") && !group.has_current_member("w") && !group.has_member("n3"));
        assert_eq!(
            MetaGroup::from_jsz(&serde_json::from_str(r#"{"meta_cluster":{"leader":""}}"#).unwrap()),
            None
        );
        assert_eq!(MetaGroup::from_jsz(&Jsz::default()), None);
    }

    #[test]
    fn replica_on_a_dead_node_gets_its_name_from_its_peer_id() {
        let unnamed = format!("Server name unknown at this time (peerID: {})", peer_id("n3"));
        let stream = serde_json::json!({"cluster": {"leader": "n1", "replicas": [{"name": unnamed}]}});
        let jsz = serde_json::json!({"account_details": [{"stream_detail": [stream]}]});
        let mut jsz: Jsz = serde_json::from_value(jsz).unwrap();

        resolve_replica_names(&mut jsz, &["n2", "n3"].map(str::to_owned).into());

        let group = jsz.account_details[0].stream_detail[0].cluster.as_ref().unwrap();
        assert_eq!(group.replicas[0].name, "n3");
    }
}
