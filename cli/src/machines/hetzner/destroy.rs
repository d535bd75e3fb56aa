//! Executes the deletion steps that [`plan`] plans. A failed step does not stop the other steps of its round,
//! and is reported after them.

pub mod plan;

use std::time::Duration;

use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::registry::Registry;
use forest_hetzner::types::HetznerAction;
use forest_hetzner::{HetznerApiError, HetznerClient, HetznerErrorCode, endpoints};
use futures::future::join_all;

use self::plan::CloudTeardownStep;
use super::inventory::CloudInventory;
use super::labels::{ForestCloudLabels, MANAGED_BY_LABEL};
use crate::error::CliError;
use crate::machines::NodeOutcome;
use crate::record::{ForestRecord, known_nodes};
use crate::ui::pluralize;

/// Timeout for deleting servers.
pub(super) const SERVER_DELETE_TIMEOUT: Duration = Duration::from_secs(600);

/// Poll interval while waiting for a Hetzner resource to be deleted or released.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Deletes the servers, the firewall and the placement groups of a forest instance.
///
/// # Errors
/// Returns the first [`CliError`] after the other steps of the same round have been attempted, or a timeout error
/// after `timeout`.
pub async fn destroy_resources(
    api: &HetznerClient,
    forest_labels: &ForestCloudLabels,
    timeout: Duration,
) -> Result<(), CliError> {
    let poller = Poller::new(timeout, POLL_INTERVAL);
    loop {
        let inventory = CloudInventory::fetch(api, forest_labels).await?;
        let steps = plan::next_steps(forest_labels, &inventory);
        if steps.is_empty() {
            return Ok(());
        }

        let remaining = timeout.saturating_sub(poller.elapsed());
        if remaining.is_zero() {
            return Err(timeout_error(forest_labels, timeout));
        }

        let results =
            join_all(steps.iter().map(|step| run_destroy_step(api, forest_labels, *step, poller))).await;
        let mut actions = Vec::new();
        let mut failure = None;
        for result in results {
            match result {
                Ok(started) => actions.extend(started),
                // The firewall stays attached for a moment after its last server is deleted.
                Err(err) if err.has_code(&HetznerErrorCode::InUse) => _ = poller.pause().await,
                Err(err) => failure = failure.or(Some(err)),
            }
        }

        let finished = api.wait_for_actions(actions, remaining).await?;
        failure = failure.or_else(|| finished.values().find_map(HetznerAction::failure));
        if let Some(err) = failure {
            return Err(err.into());
        }
    }
}

async fn run_destroy_step(
    api: &HetznerClient,
    forest_labels: &ForestCloudLabels,
    step: CloudTeardownStep,
    poller: Poller,
) -> Result<Vec<HetznerAction>, HetznerApiError> {
    match step {
        CloudTeardownStep::DeleteServer(id) => Ok(api.delete_server(id).await?.into_iter().collect()),
        CloudTeardownStep::DetachFirewall(id) => {
            api.detach_firewall(id, &forest_labels.firewall_selector()).await
        }
        CloudTeardownStep::DeleteFirewall(id) => api.delete_firewall(id).await.map(|()| Vec::new()),
        CloudTeardownStep::DeletePlacementGroup(id) => {
            api.delete_placement_group(id).await.map(|()| Vec::new())
        }
        CloudTeardownStep::Wait => {
            poller.pause().await;
            Ok(Vec::new())
        }
    }
}

/// Destroys all of a forest's servers and their supporting resources. Returns the outcome for each node.
pub async fn destroy_forest(
    api: &HetznerClient,
    registry: &Registry,
    record: &ForestRecord,
    timeout: Duration,
) -> Result<Vec<NodeOutcome>, CliError> {
    destroy_resources(api, &record.forest_labels(), timeout).await?;
    delete_unused_ssh_keys(api).await?;
    Ok(known_nodes(registry, record)
        .into_iter()
        .map(|node| NodeOutcome { node: node.id, address: node.address, result: Ok(()) })
        .collect())
}

/// Deletes the given Hetzner servers.
///
/// # Errors
/// Returns the first [`HetznerApiError`] after all deletions have been attempted.
pub async fn delete_servers(
    api: &HetznerClient,
    servers: &[u64],
    timeout: Duration,
) -> Result<(), HetznerApiError> {
    let results = join_all(servers.iter().map(|server| api.delete_server(*server))).await;
    let finished = api.wait_for_actions(results.iter().flatten().flatten().cloned(), timeout).await?;
    let refusal = results.into_iter().find_map(Result::err);
    refusal.or_else(|| finished.values().find_map(HetznerAction::failure)).map_or(Ok(()), Err)
}

/// Deletes the SSH keys that morpheus uploaded, if the project has no managed servers left.
pub async fn delete_unused_ssh_keys(api: &HetznerClient) -> Result<(), HetznerApiError> {
    if !api.servers(&endpoints::label_selector(&[MANAGED_BY_LABEL])).await?.is_empty() {
        return Ok(());
    }
    for key in plan::managed_key_ids(&api.ssh_keys().await?) {
        api.delete_ssh_key(key).await?;
    }
    Ok(())
}

pub(super) fn timeout_error(forest_labels: &ForestCloudLabels, timeout: Duration) -> CliError {
    let seconds = pluralize(usize::try_from(timeout.as_secs()).unwrap_or(usize::MAX), "second");
    let message = format!("Hetzner operations for forest {} timed out after {seconds}", forest_labels.forest);
    CliError::with_remedy(Reason::HetznerSlow, message)
}
