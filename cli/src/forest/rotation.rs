//! Rotates a forest's route password and its system account user.
//!
//! The rotation is recorded in the signed document (`forest_core::cluster_record::rotation`). Agents apply it and report
//! their progress in `/health`. This module starts a rotation, advances it once every node has completed the current
//! stage, and waits for the last stage. If the command is killed, running it again resumes the same rotation.

use std::time::Duration;

use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::rotation::CredentialRotationStage;
use forest_core::cluster_record::{CredentialRotationProgress, ForestCredentials};
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::wait::Poller;
use futures::future::join_all;
use jiff::Timestamp;

use super::probe::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient};
use super::readiness::{describe_worst_check, undiscovered_peer_count};
use super::startup_phase::classify_wait;
use crate::error::CliError;
use crate::registry_client::RegistryClient;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Maximum wait for transient health problems, such as those right after a plant or grow, before a credential rotation
/// is refused.
const HEALTH_WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The suffix of error messages about a credential rotation that was not started.
const UNCHANGED_SUFFIX: &str = "; nothing was changed";
/// Interval between health probes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of probes between reads of the registry and the secrets. Nodes may join or leave, and another operator may
/// advance the credential rotation.
const PROBES_PER_READ: u32 = 8;

/// The health response of one node.
pub struct NodeHealth {
    pub node: NodeId,
    /// The health report, or the reason that the request failed.
    pub health: Result<HealthReport, NodeProbeError>,
}

#[derive(Debug, PartialEq, Eq)]
enum SecretRotationAction {
    /// No credential rotation is in progress. Start one if the forest is ready for it.
    Begin,
    /// All nodes have completed this stage of the credential rotation.
    Advance(CredentialRotationProgress),
    /// These nodes have not completed the current stage of the credential rotation, each for the given reason.
    Wait(Vec<(NodeId, String)>),
    /// The credential rotation is complete.
    Done,
}

/// Decides the next action of a credential rotation. `has_started` means that this command has started or resumed a
/// rotation.
fn next_action(
    credentials: &ForestCredentials,
    node_health: &[NodeHealth],
    has_started: bool,
) -> SecretRotationAction {
    let progress = credentials.rotation_progress();
    if !credentials.is_rotating {
        return if has_started { SecretRotationAction::Done } else { SecretRotationAction::Begin };
    }
    // An unreachable node makes the others unhealthy, so report only the unreachable ones.
    let any_unreachable = node_health.iter().any(|node| node.health.is_err());
    let lagging = node_health.iter().filter(|node| !any_unreachable || node.health.is_err());
    let lagging: Vec<_> = lagging
        .filter_map(|node_health| Some((node_health.node.clone(), lag_cause(node_health, progress)?)))
        .collect();
    if lagging.is_empty() {
        SecretRotationAction::Advance(progress)
    } else {
        SecretRotationAction::Wait(lagging)
    }
}

/// Returns why a node has not completed the credential rotation stage `progress`, or `None` if it has and is fully back
/// in the cluster.
fn lag_cause(node_health: &NodeHealth, progress: CredentialRotationProgress) -> Option<String> {
    let stage = progress.stage.as_str();
    match &node_health.health {
        Err(cause) => Some(cause.to_string()),
        Ok(report) if report.rotation == Some(progress) && is_fully_connected(report) => None,
        Ok(report) if report.status == HealthStatus::Pass => {
            Some(format!("the node has not reached rotation stage {stage} yet"))
        }
        Ok(report) => Some(describe_worst_check(report)),
    }
}

/// Shows the rotation stage on the line of each node, and records why the `lagging` ones have not completed it.
fn show_stage(
    progress: &mut ProgressReporter,
    stage: CredentialRotationStage,
    nodes: &[NodeHealth],
    lagging: &[(NodeId, String)],
) {
    let phase = match stage {
        CredentialRotationStage::Offered => "adding the new credentials",
        CredentialRotationStage::Accepted => "switching to the new credentials",
        CredentialRotationStage::Done => "removing the old credentials",
    };
    for NodeHealth { node, health } in nodes {
        progress.set_status(node.as_str(), phase);
        match lagging.iter().find(|(lagging_node, _)| lagging_node == node) {
            // A rotation never stops an agent.
            Some((_, cause)) if health.is_err() => progress.set_wait(node.as_str(), WaitKind::Fault, cause),
            Some((_, cause)) => {
                let (kind, cause) = classify_wait(health.as_ref(), cause);
                progress.set_wait(node.as_str(), kind, &cause);
            }
            None => progress.end_wait(node.as_str()),
        }
    }
}

/// Returns whether the node's server is up, has all its routes, and sees every meta group member as current.
fn is_fully_connected(report: &HealthReport) -> bool {
    let required_checks = [HealthCheckName::PeersReachable, HealthCheckName::NatsJetstream];
    report.status != HealthStatus::Fail
        && required_checks.iter().all(|name| report.checks[*name].passes_apart_from_overload())
}

/// Returns why a credential rotation cannot start, naming the first node that prevents it. Unreachable nodes come
/// first, because they make the others unhealthy.
fn start_blocker(
    forest: &ForestId,
    nodes: &[NodeHealth],
    progress: CredentialRotationProgress,
) -> Option<CliError> {
    let refuse = |reason, cause: String| CliError::new(reason, format!("{cause}{UNCHANGED_SUFFIX}"));
    let unreachable =
        nodes.iter().find_map(|node_health| Some((&node_health.node, node_health.health.as_ref().err()?)));
    if let Some((node, cause)) = unreachable {
        let message = format!(
            "cannot start the rotation because {node} is unreachable ({cause}); run `morpheus repair \
             {forest}` if it is down, or `morpheus doctor {forest}` to find the cause"
        );
        return Some(refuse(Reason::AgentUnreachable, message));
    }
    let reports =
        nodes.iter().filter_map(|node_health| Some((node_health, node_health.health.as_ref().ok()?)));
    let blocker_of = |(node_health, report): (&NodeHealth, &HealthReport)| {
        let node = &node_health.node;
        if report.engine.kind != "nats-server" {
            let engine = &report.engine.kind;
            let message =
                format!("{node} runs {engine}, which has no route password or system account to rotate");
            return Some((Reason::NotSupported, message));
        }
        let routes = &report.checks[HealthCheckName::PeersReachable];
        if report.status == HealthStatus::Fail
            || routes.status != HealthStatus::Pass
            || undiscovered_peer_count(report, nodes.len() - 1) > 0
        {
            let cause = match report.status {
                HealthStatus::Pass => "the node has not discovered all of its peers yet".to_owned(),
                _ => describe_worst_check(report),
            };
            return Some((Reason::NotHealthy, format!("{node} is unhealthy: {cause}")));
        }
        (report.rotation != Some(progress)).then(|| {
            let message = format!(
                "{node} has not loaded the forest's current secrets; check `morpheus logs {forest} {node}`"
            );
            (Reason::NotHealthy, message)
        })
    };
    reports.filter_map(blocker_of).map(|(reason, cause)| refuse(reason, cause)).next()
}

/// Generates a new CA for `forest`.
///
/// # Errors
/// Fails if no randomness is available.
pub(crate) fn generate_ca(forest: &ForestId) -> Result<CertificateAuthority, CliError> {
    CertificateAuthority::generate(forest, Timestamp::now())
        .map_err(|err| CliError::new(Reason::SecretsMissing, err.to_string()))
}

/// Drives the credential rotation of one forest.
pub struct SecretRotator<'a> {
    pub forest: &'a ForestId,
    /// The client for the registry and the secrets.
    pub registry_client: &'a RegistryClient,
    pub http: &'a NodeProbeHttpClient,
    /// Returns the forest's current nodes. It is called repeatedly during a credential rotation.
    pub targets: &'a dyn Fn() -> Result<Vec<NodeProbeAddress>, CliError>,
    /// Whether the credential rotation also replaces the forest's CA, with the prepared one if there is one.
    pub rotate_ca: bool,
}

impl SecretRotator<'_> {
    /// Runs a credential rotation for at most `timeout`, and returns the probed nodes and the outcome.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the rotation cannot be started or recorded. A rotation that started but timed out is
    /// reported in the inner result.
    pub async fn run(
        &self,
        timeout: Duration,
        progress: &mut ProgressReporter,
    ) -> Result<(Vec<NodeProbeAddress>, Result<(), CliError>), CliError> {
        let poller = Poller::new(timeout, POLL_INTERVAL);
        let health_poller = Poller::new(timeout.min(HEALTH_WAIT_TIMEOUT), POLL_INTERVAL);
        let mut credentials = self.read_credentials()?;
        let mut targets = (self.targets)()?;
        // If a new CA is requested, a running rotation without one is finished first, and then another is started.
        let replaces_ca = credentials.rotation.as_ref().is_some_and(|rotation| rotation.ca.is_some());
        let mut has_started = credentials.is_rotating && (replaces_ca || !self.rotate_ca);
        let mut probe_count = 0;
        loop {
            let node_health = self.probe_nodes(&targets).await;
            match next_action(&credentials, &node_health, has_started) {
                SecretRotationAction::Done => {
                    targets.iter().for_each(|target| progress.finish(target.node.as_str(), "rotated"));
                    return Ok((targets, Ok(())));
                }
                SecretRotationAction::Begin => {
                    if let Some(blocker) =
                        start_blocker(self.forest, &node_health, credentials.rotation_progress())
                    {
                        // Wait for nodes that are still settling, but fail immediately for unreachable ones.
                        if blocker.reason != Reason::NotHealthy || health_poller.has_timed_out() {
                            return Err(blocker);
                        }
                        let cause = blocker.message.trim_end_matches(UNCHANGED_SUFFIX);
                        progress.set_wait(self.forest.as_str(), WaitKind::Normal, cause);
                        health_poller.pause().await;
                        continue;
                    }
                    progress.end_wait(self.forest.as_str());
                    credentials = self.begin(credentials.rotation_progress())?;
                    has_started = true;
                }
                SecretRotationAction::Advance(from) => {
                    credentials = self.update_credentials(|current| current.advance_rotation(from))?;
                }
                SecretRotationAction::Wait(lagging) => {
                    show_stage(progress, credentials.rotation_progress().stage, &node_health, &lagging);
                    if !poller.pause().await {
                        return Ok((targets, Err(self.timeout_error(&credentials, &lagging))));
                    }
                    probe_count += 1;
                    if probe_count % PROBES_PER_READ == 0 {
                        credentials = self.read_credentials()?;
                        targets = (self.targets)()?;
                    }
                }
            }
        }
    }

    fn read_credentials(&self) -> Result<ForestCredentials, CliError> {
        Ok(self.registry_client.read_signed(self.forest)?.credentials)
    }

    /// Signs the credentials that `change` returns, if any, and returns the current ones.
    fn update_credentials(
        &self,
        change: impl Fn(&ForestCredentials) -> Option<ForestCredentials>,
    ) -> Result<ForestCredentials, CliError> {
        let updated = self.registry_client.update_signed(self.forest, |document| {
            if let Some(next) = change(&document.credentials) {
                document.credentials = next;
            }
            Ok(())
        });
        Ok(updated?.credentials)
    }

    async fn probe_nodes(&self, targets: &[NodeProbeAddress]) -> Vec<NodeHealth> {
        join_all(targets.iter().map(|target| async {
            let mut health = self.http.health(target).await;
            // A node that is only slow responds within three attempts.
            for _ in 0..2 {
                if health.is_err() {
                    health = self.http.health(target).await;
                }
            }
            NodeHealth { node: target.node.clone(), health: health.map(|health| health.report) }
        }))
        .await
    }

    /// Signs the start of a credential rotation, unless another command has started one first.
    fn begin(&self, observed: CredentialRotationProgress) -> Result<ForestCredentials, CliError> {
        if let Some(record) = self.registry_client.read_secrets(self.forest)?.record() {
            let leaving = record.leaving.as_ref().map(|leaving| format!("{} is leaving", leaving.node));
            if let Some(blocker) =
                leaving.or(record.join_slots.first().map(|slot| format!("{} is joining", slot.node)))
            {
                let message = format!(
                    "cannot start a rotation while {blocker} the forest; try again later{UNCHANGED_SUFFIX}"
                );
                return Err(CliError::new(Reason::Busy, message));
            }
        }
        let generated_ca = generate_ca(self.forest)?;
        self.update_credentials(|current| {
            let new_ca = self.rotate_ca.then(|| current.prepared_ca.as_ref().unwrap_or(&generated_ca));
            current.begin_rotation(new_ca).filter(|_| current.rotation_progress() == observed)
        })
    }

    fn timeout_error(&self, credentials: &ForestCredentials, lagging: &[(NodeId, String)]) -> CliError {
        let CredentialRotationProgress { epoch, stage } = credentials.rotation_progress();
        let details: Vec<_> = lagging.iter().map(|(node, cause)| format!("{node}: {cause}")).collect();
        let name = self.forest;
        let message = format!(
            "rotation {epoch} of forest {name} timed out at stage {} waiting for {}; the cluster keeps \
             working, and returning nodes can still connect\nnext: restore or remove the node, then run \
             `morpheus rotate-secrets {name}` again to resume this rotation",
            stage.as_str(),
            details.join("; ")
        );
        CliError::new(Reason::RotationUnfinished, message)
    }
}

#[cfg(test)]
mod tests;
