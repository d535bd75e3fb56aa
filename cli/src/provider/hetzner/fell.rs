//! Executes the deletion steps that [`super::removal`] plans. A failed step does not stop the other steps of its round,
//! and is reported after them.

use std::time::Duration;

use forest_core::registry::Registry;
use futures::future::join_all;
use tokio::time::Instant;

use super::api::wire::Action;
use super::api::{ApiError, Code, Hetzner, calls};
use super::labels::{MANAGED, Mark};
use super::raise::late;
use super::record::Plan;
use super::removal::{self, Removal};
use super::seen::Seen;
use crate::failure::Failure;
use crate::forest::teardown::{Fate, traces};

/// Poll interval while waiting for a resource to be deleted or released.
const PAUSE: Duration = Duration::from_secs(1);

/// Deletes the servers, the firewall and the placement groups of a forest instance.
///
/// # Errors
/// Returns the first [`Failure`] after the other steps of the same round have been attempted, or a timeout error
/// after `timeout`.
pub async fn fell(api: &Hetzner, mark: &Mark, limit: Duration) -> Result<(), Failure> {
    let until = Instant::now() + limit;
    loop {
        let seen = Seen::look(api, mark).await?;
        let steps = removal::steps(mark, &seen);
        if steps.is_empty() {
            return Ok(());
        }
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(late(mark, limit));
        }
        let results = join_all(steps.iter().map(|step| remove(api, mark, *step))).await;
        let (mut actions, mut failure) = (Vec::new(), None);
        for result in results {
            match result {
                Ok(begun) => actions.extend(begun),
                // The firewall stays attached for a moment after its last server is deleted.
                Err(err) if err.is(&Code::InUse) => tokio::time::sleep(PAUSE).await,
                Err(err) => failure = failure.or(Some(err)),
            }
        }
        let ended = api.ended(actions, left).await?;
        failure = failure.or_else(|| ended.values().find_map(Action::failure));
        if let Some(err) = failure {
            return Err(err.into());
        }
    }
}

async fn remove(api: &Hetzner, mark: &Mark, step: Removal) -> Result<Vec<Action>, ApiError> {
    match step {
        Removal::Server(id) => Ok(api.delete_server(id).await?.into_iter().collect()),
        Removal::Detach(id) => api.detach_firewall(id, &mark.firewall_selector()).await,
        Removal::Firewall(id) => api.delete_firewall(id).await.map(|()| Vec::new()),
        Removal::Group(id) => api.delete_placement_group(id).await.map(|()| Vec::new()),
        Removal::Wait => {
            tokio::time::sleep(PAUSE).await;
            Ok(Vec::new())
        }
    }
}

/// Destroys all of a forest's servers and their supporting resources. Returns the outcome for each node.
pub async fn fell_all(
    api: &Hetzner,
    registry: &Registry,
    plan: &Plan,
    limit: Duration,
) -> Result<Vec<Fate>, Failure> {
    fell(api, &plan.mark(), limit).await?;
    drop_keys(api).await?;
    Ok(traces(registry, plan).into_iter().map(|(node, ip)| (node, ip, Ok(()))).collect())
}

/// Deletes these servers.
///
/// # Errors
/// Returns the first [`ApiError`] after all deletions have been attempted.
pub async fn discard(api: &Hetzner, servers: &[u64], limit: Duration) -> Result<(), ApiError> {
    let results = join_all(servers.iter().map(|server| api.delete_server(*server))).await;
    let (mut actions, mut failure) = (Vec::new(), None);
    for result in results {
        match result {
            Ok(action) => actions.extend(action),
            Err(err) => failure = failure.or(Some(err)),
        }
    }
    let ended = api.ended(actions, limit).await?;
    let failure = failure.or_else(|| ended.values().find_map(Action::failure));
    failure.map_or(Ok(()), Err)
}

/// Deletes the SSH keys that morpheus uploaded, if the project has no managed servers left.
pub async fn drop_keys(api: &Hetzner) -> Result<(), ApiError> {
    if !api.servers(&calls::selector(&[MANAGED])).await?.is_empty() {
        return Ok(());
    }
    for key in removal::our_keys(&api.ssh_keys().await?) {
        api.delete_ssh_key(key).await?;
    }
    Ok(())
}
