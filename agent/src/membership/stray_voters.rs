//! Finds and peer-removes the voters of the meta group whose names are not node IDs.
//!
//! An attacker with a node's credentials can add a server of any name. The cluster record cannot mark such a server as
//! dead, so it is removed directly. The witnesses that an unfinished departure leaves behind go the same way.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::cluster_record::SharedClusterRecord;
use forest_jetstream::meta_leader::MetaLeaderClient;
use forest_jetstream::peer_remove::PeerRemover;
use forest_jetstream::system;

use super::rescue::{fetch_meta_group, system_client};
use crate::config::AgentSettings;
use crate::servers::engine::EngineProperties;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Maximum wait for the removal of all stray voters, which may include an election.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Returns the stray voters, given the names of the forest's `nodes`. Finds none without a user of the system account.
///
/// # Errors
/// Fails if the local server does not respond, or if no meta leader lists the voters in time.
pub async fn find(
    settings: &AgentSettings,
    record: &SharedClusterRecord,
    nodes: &[String],
) -> Result<Vec<String>, Fault> {
    if !EngineProperties::of(settings).has_system_user {
        return Ok(Vec::new());
    }
    let nats = system_client(settings).await?;
    let poller = Poller::new(ELECTION_TIMEOUT, POLL_INTERVAL);
    let group = loop {
        if let Some(group) = fetch_meta_group(&nats).await? {
            break group;
        }
        let message = "failed to list the voters of the meta group, because it has no leader";
        poller.pause_or(Fault::new(Reason::QuorumLost, message)).await?;
    };

    let witnesses = record.witness.iter().chain(record.leaving.iter().flat_map(|leaving| &leaving.witness));
    let known = nodes.iter().chain(witnesses.map(|witness| &witness.name));
    let known_ids = known.map(|name| system::peer_id(name)).collect();
    let voters = group.members.into_iter().map(|member| member.name);
    Ok(voters.filter(|name| is_stray(name, &known_ids)).collect())
}

fn is_stray(name: &str, known_ids: &BTreeSet<String>) -> bool {
    name.parse::<NodeId>().is_err() && !known_ids.contains(&system::voter_peer_id(name))
}

/// Peer-removes `voters`, one at a time.
///
/// # Errors
/// Fails if the local server does not respond, or if one of them is still a voter after the timeout.
pub async fn remove(settings: &AgentSettings, voters: &[String]) -> Result<(), Fault> {
    let remover = PeerRemover::default();
    let poller = Poller::new(REMOVAL_TIMEOUT, POLL_INTERVAL);
    for voter in voters {
        let nats = system_client(settings).await?;
        let leader = MetaLeaderClient::Login(nats.clone());
        let id = system::voter_peer_id(voter);
        loop {
            let cause = match fetch_meta_group(&nats).await? {
                None => "the meta group has no leader".to_owned(),
                Some(group)
                    if group.members.iter().all(|member| system::voter_peer_id(&member.name) != id) =>
                {
                    break;
                }
                Some(group) => {
                    match remover.remove(&leader, voter, &group.leader, OPERATION_REQUEST_TIMEOUT).await {
                        Ok(()) => "the meta leader still lists it".to_owned(),
                        Err(err) => err.to_string(),
                    }
                }
            };

            let message = format!("failed to peer-remove the server {voter:?}: {cause}");
            poller.pause_or(Fault::new(Reason::RevocationUnfinished, message)).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_without_a_node_id_is_stray_unless_it_has_the_peer_id_of_a_member() {
        let known_ids = BTreeSet::from([system::peer_id("n1")]);
        let unnamed = |name| format!("Server name unknown at this time (peerID: {})", system::peer_id(name));
        assert!(is_stray("Not_An_Id", &known_ids) && is_stray(&unnamed("canary"), &known_ids));
        assert!(!is_stray("n2", &known_ids) && !is_stray(&unnamed("n1"), &known_ids));
    }
}
