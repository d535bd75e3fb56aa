//! Observes the cluster: the meta group, and whether any member reports a meta leader. All requests are read-only.

use std::time::Duration;

use forest_core::registry::Node;
use futures::future::join_all;

use crate::jetstream::client::Link;
use crate::jetstream::monitor::{Jsz, Monitor};
use crate::jetstream::strays::{self, Stray};
use crate::jetstream::sys::{self, Group};
use crate::node::{EngineObservation, Limits, SysAt, View};

/// Probes the cluster. `engine` is the latest probe result of the local engine, with its pid at that time.
pub async fn look(
    link: &mut Link,
    monitor: &Monitor,
    engine: Option<(&EngineObservation, u32)>,
    sys: Option<SysAt>,
    peers: &[Node],
) -> View {
    let ours = engine
        .filter(|(seen, _)| seen.varz.as_ref().is_ok_and(|varz| varz.server_name == seen.node.as_str()));
    let varz = ours.and_then(|(seen, _)| seen.varz.as_ref().ok());
    let cluster = varz.map(|varz| varz.cluster.name.clone());
    let loaded = varz.and_then(|varz| varz.config_load_time.parse().ok());
    let jsz = ours.and_then(|(seen, _)| seen.jsz.as_ref().ok());
    let own_leader = jsz.and_then(leader);
    let enabled = jsz.filter(|jsz| !jsz.disabled && jsz.config.max_storage > 0);
    let limits =
        enabled.map(|jsz| Limits { max_memory: jsz.config.max_memory, max_file: jsz.config.max_storage });
    let size = jsz.and_then(|jsz| jsz.meta_cluster.as_ref()).map_or(0, |meta| meta.cluster_size);
    let (mut member, mut group, mut strays) = (None, None, Vec::new());
    match (&own_leader, sys) {
        (None, _) => member = ask_members(monitor, peers).await,
        (Some(_), Some(sys)) => (group, strays) = ask_as_sys(link, sys, monitor.deadline()).await,
        (Some(leader), None) => {
            let own = ours.filter(|(seen, _)| seen.node.as_str() == leader).and(jsz);
            group = match own {
                Some(jsz) => Group::of(jsz),
                None => ask_leader(monitor, peers, leader).await,
            };
        }
    }
    View {
        answers: ours.map(|(_, pid)| pid),
        version: varz.and_then(|varz| varz.version.parse().ok()),
        loaded,
        cluster: cluster.unwrap_or_default(),
        own_leader,
        limits,
        size,
        member,
        group,
        strays,
    }
}

fn leader(jsz: &Jsz) -> Option<String> {
    let leader = &jsz.meta_cluster.as_ref()?.leader;
    (!leader.is_empty()).then(|| leader.clone())
}

async fn ask_members(monitor: &Monitor, peers: &[Node]) -> Option<(String, String)> {
    let asked = peers.iter().map(|peer| async move {
        let at = peer.monitor();
        let leader = leader(&monitor.jsz(at).await.ok()?)?;
        // Check the server name, because the address may now belong to an unrelated server.
        let varz = monitor.varz(at).await.ok()?;
        (varz.server_name == peer.id.as_str()).then(|| (peer.id.to_string(), leader))
    });
    join_all(asked).await.into_iter().flatten().next()
}

/// Fetches the meta group from the leader's monitoring port, for nodes without a system account user. Returns `None` if
/// the witness leads, because it has no monitoring port.
async fn ask_leader(monitor: &Monitor, peers: &[Node], leader: &str) -> Option<Group> {
    let peer = peers.iter().find(|peer| peer.id.as_str() == leader)?;
    let jsz = monitor.jsz(peer.monitor()).await.ok()?;
    Group::of(&jsz).filter(|group| group.leader == leader)
}

async fn ask_as_sys(link: &mut Link, at: SysAt, deadline: Duration) -> (Option<Group>, Vec<Stray>) {
    let SysAt { at, sys, witness } = at;
    let unknown = |err| tracing::debug!(%err, "system account query failed");
    let api = match link.to(at, Some(&sys), deadline).await {
        Ok(api) => api,
        Err(err) => {
            unknown(err);
            return (None, Vec::new());
        }
    };
    let on_witness = async {
        match &witness {
            Some(name) => strays::on(&api, name, deadline).await,
            None => Ok(Vec::new()),
        }
    };
    let (group, strays) = futures::join!(sys::group(&api, deadline), on_witness);
    (group.map_err(unknown).unwrap_or_default(), strays.map_err(unknown).unwrap_or_default())
}
