//! Checks that this machine can log in to the nodes, before a command signs work that it could not finish.
//!
//! Only [`require_all_logins`] counts a node that is down. Each other operation has its own rules for that, and the node
//! must not block its own repair, replacement or revocation.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_core::rpc::ShowKey;
use forest_core::spec::MachineProviderKind;
use futures::future::join_all;

use crate::error::CliError;
use crate::execute::replacement::is_serving;
use crate::machines::discovery::LocatedForest;
use crate::machines::ssh::is_refused_login;
use crate::plan::NodeRemoval;
use crate::plan::logins::NeededLogins;
use crate::plan::summary::PlanSummary;
use crate::transport::probe::NodeProbeResult;
use crate::ui::format_node_list;

/// The results of logging in to the nodes that are up.
#[derive(Default)]
pub(crate) struct LoginAttempts {
    pub(crate) accepted: Vec<NodeId>,
    pub(crate) failed: Vec<(NodeId, CliError)>,
}

impl LoginAttempts {
    /// Logs in to the nodes of `probes` concurrently.
    pub(crate) async fn make(forest: &LocatedForest<'_>, probes: &[NodeProbeResult]) -> Self {
        let probes: Vec<_> = probes.iter().filter(|probe| !probe.is_silent()).collect();
        let results =
            join_all(probes.iter().map(|probe| forest.query_machine(&probe.target.node, ShowKey))).await;

        let mut attempts = Self::default();
        for (probe, result) in probes.into_iter().zip(results) {
            let node = probe.target.node.clone();
            match result {
                Ok(_) => attempts.accepted.push(node),
                Err(error) if is_login_failure(&error) => {
                    // An agent that is queried through ssh cannot respond without a login.
                    if probe.report().is_some() || is_refused_login(&error) {
                        attempts.failed.push((node, error));
                    }
                }
                // The command may be the upgrade that makes the agent work again.
                Err(error) => tracing::debug!(%node, %error, "the check of the login has no result"),
            }
        }
        attempts
    }

    /// Names all nodes that failed, and quotes the first error, which has the advice.
    pub(crate) fn failure(&self) -> Option<CliError> {
        let (_, first) = self.failed.first()?;
        let nodes: Vec<&NodeId> = self.failed.iter().map(|(node, _)| node).collect();
        Some(first.clone().context(format!("this machine cannot log in to {}", format_node_list(&nodes))))
    }
}

/// Returns whether ssh has failed, and not the agent that it has started.
fn is_login_failure(error: &CliError) -> bool {
    matches!(error.reason, Reason::SshFailed | Reason::BinaryMissing)
}

const USE_OTHER_COMPUTER: &str = "run this command on a computer that can log in";

fn uses_ssh(forest: &LocatedForest<'_>) -> bool {
    matches!(forest.provider.kind(), Some(MachineProviderKind::Hetzner | MachineProviderKind::Ssh))
}

/// Checks the `needed` logins. If the command can begin without some of them, it adds a warning to `summary`.
///
/// # Errors
/// Fails with `ssh_failed`, or with `binary_missing` if ssh is not installed.
pub(crate) async fn require_logins(
    forest: &LocatedForest<'_>,
    needed: &NeededLogins,
    summary: &mut PlanSummary,
) -> Result<(), CliError> {
    let (NeededLogins::Each(nodes) | NeededLogins::Any(nodes)) = needed else { return Ok(()) };
    if !uses_ssh(forest) {
        return Ok(());
    }

    let targets: Vec<_> = nodes.iter().filter_map(|node| forest.target_or_machine(node).ok()).collect();
    let probes = forest.provider.http().probe_all(&targets).await;
    let attempts = LoginAttempts::make(forest, &probes).await;
    let Some(failure) = attempts.failure() else { return Ok(()) };

    if matches!(needed, NeededLogins::Any(_)) && !attempts.accepted.is_empty() {
        summary.warnings.push(format!("another computer may have to finish this command, because {failure}"));
        return Ok(());
    }
    Err(refusal(failure, USE_OTHER_COMPUTER))
}

/// Checks the login to every member, whether or not it is up.
///
/// # Errors
/// Fails like [`require_logins`], or with the error of an agent that does not work.
pub(crate) async fn require_all_logins(forest: &LocatedForest<'_>) -> Result<(), CliError> {
    if !uses_ssh(forest) {
        return Ok(());
    }

    let members = &forest.record.members;
    let results = join_all(members.iter().map(|node| forest.query_machine(node, ShowKey))).await;
    let mut attempts = LoginAttempts::default();
    for (node, result) in members.iter().zip(results) {
        match result {
            Ok(_) => {}
            Err(error) if is_login_failure(&error) => attempts.failed.push((node.clone(), error)),
            Err(error) => return Err(error.with_note("nothing was changed")),
        }
    }
    attempts.failure().map_or(Ok(()), |failure| Err(refusal(failure, USE_OTHER_COMPUTER)))
}

/// Checks the logins for `removal`. A node that serves hands over its replicas itself, and any other is removed by a peer.
pub(super) async fn require_logins_for_removal(
    forest: &LocatedForest<'_>,
    removal: &NodeRemoval,
    registry: &Registry,
    summary: &mut PlanSummary,
) -> Result<(), CliError> {
    if !uses_ssh(forest) {
        return Ok(());
    }

    // A node that has never joined only loses its machine.
    let registered = forest.registered_among(&removal.nodes, registry).await;
    if registered.is_empty() {
        return Ok(());
    }
    require_logins(forest, &NeededLogins::Any(forest.record.members.clone()), summary).await?;

    let may_be_forced = removal.force || removal.successor.is_some();
    let mut leaving = forest.probe_all().await;
    leaving.retain(|probe| registered.contains(&probe.target.node) && (is_serving(probe) || !may_be_forced));
    let Some(failure) = LoginAttempts::make(forest, &leaving).await.failure() else { return Ok(()) };

    let alternative = format!(
        "{USE_OTHER_COMPUTER}; if none can, power the machine off, because a node that is down is replaced without \
         a login"
    );
    Err(refusal(failure, &alternative))
}

/// Returns the error of a command that cannot begin. `alternative` is the way to do without the login that has failed.
fn refusal(failure: CliError, alternative: &str) -> CliError {
    let next = match failure.next_step() {
        Some(correction) => format!("{correction}; you can also {alternative}"),
        None => alternative.to_owned(),
    };
    failure.with_note("nothing was changed").with_next(next)
}
