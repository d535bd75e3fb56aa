//! Locks a compromised node out of its forest, after its access to the share has ended.
//!
//! ```text
//!   survey the other nodes ──► replace the credentials ──► rebuild the share ──► remove the node ──► restart ──► verify
//! ```
//!
//! The compromised node is never asked anything, and nothing that it could have written is believed: the provider says
//! which machines are members, and each of those describes itself. The credentials are replaced in one step, because a
//! staged rotation trusts the old CA until its end. No step records progress, so an interrupted run starts over.

mod survey;

use std::time::Duration;

use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::CredentialRotationProgress;
use forest_core::id::NodeId;
use forest_core::output::{ExportDocumentOutput, SelfReportOutput};
use forest_core::reason::Reason;
use forest_core::registry::{Registry, SharedDocument as _};
use forest_core::signed_document::ForestDocument;
use forest_core::wait::Poller;
use jiff::Timestamp;

pub(crate) use self::survey::{MemberSurvey, is_voter_of};
use super::agent_exec::IgnoredOutput;
use super::discovery::ForestWithNodeAddresses;
use super::provider::{NodeAccess, NodeRevocation};
use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::sanitize;
use crate::ui::progress::{ProgressReporter, WaitKind};

/// Interval between requests for a node's report. Each runs a command on the node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl<P: NodeAccess> ForestWithNodeAddresses<'_, P> {
    /// Asks every member to describe itself.
    pub(crate) async fn survey_members(&self) -> MemberSurvey {
        let ask = async |node: &NodeId| (node.clone(), self.self_report(node).await);
        MemberSurvey::new(futures::future::join_all(self.record.members.iter().map(ask)).await)
    }

    /// Returns the newest signed document that this machine, the share or a member in `survey` still has.
    ///
    /// # Errors
    /// Fails if no document can be verified, or if a member that may have a newer one no longer responds.
    pub(crate) async fn newest_document(&self, survey: &MemberSurvey) -> Result<ForestDocument, CliError> {
        let Self { provider, record, .. } = self;
        let registry_client = provider.registry_client();
        let surveyed = record.replace_in(&Registry::empty(), &survey.entries(&[]), &[], Timestamp::now());
        Self::locate(*provider, &surveyed, record.clone()).await.refresh_signed_document().await?;
        // The refresh skips slow nodes, but a version must not count as lost while a member has it.
        if survey.version_ahead_of(&registry_client.read_signed(&record.id)?.version()).is_some() {
            for node in survey.responding() {
                let exported: ExportDocumentOutput =
                    self.exec(node, &["export-document"], node, &mut ProgressReporter::silent()).await?;
                if let Some(file) = exported.document {
                    _ = registry_client.import_signed(&record.id, &file)?;
                }
            }
        }
        registry_client.read_signed(&record.id)
    }

    async fn self_report(&self, node: &NodeId) -> Result<SelfReportOutput, CliError> {
        self.exec(node, &["self-report"], node, &mut ProgressReporter::silent()).await
    }
}

/// One run of the procedure that locks a node out.
pub(crate) struct NodeLockout<'a> {
    /// The compromised node.
    pub(crate) node: &'a NodeId,
    /// The other members' reports about themselves.
    pub(crate) survey: &'a MemberSurvey,
    /// The nodes that morpheus does not manage and that the operator vouches for.
    pub(crate) kept: &'a [NodeId],
    /// The limit of each wait.
    pub(crate) timeout: Duration,
    pub(crate) safety: DataSafetyArgs,
}

impl NodeLockout<'_> {
    /// Runs all steps. `forest` has the other machines as its members. After a failure, the steps before it hold.
    pub(crate) async fn run<P: NodeAccess + NodeRevocation>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let provider = forest.provider;
        progress.set_status(self.node.as_str(), "replacing the CA and the passwords");
        let rotation = self.replace_credentials(forest)?;
        self.rebuild_share(forest)?;
        let forest = &ForestWithNodeAddresses::locate_live(provider, &forest.record.id).await?;
        for member in self.survey.responding() {
            forest.exec::<IgnoredOutput>(member, &["rejoin", "--keep-store"], member, progress).await?;
        }
        // A change that waits for a restart can keep a member from reporting the rotation, so a timeout is no failure yet.
        let _ = self
            .wait_for_members(forest, progress, "switching to the new credentials", |report| {
                rotation_gap(report, rotation)
            })
            .await;
        if let Err(error) = self.remove_foreign_voters(forest, progress).await {
            // A server that still has a route takes part in the meta group, and must not be able to hold up the rest.
            if !self.restart_members_with_foreign_routes(forest, progress).await {
                return Err(error);
            }
            self.remove_foreign_voters(forest, progress).await?;
        }
        provider.discard_machine(&forest.record, self.node).await?;
        progress.finish(self.node.as_str(), "removed");
        let mut targets = forest.nodes.targets.clone();
        targets.retain(|target| self.survey.responding().any(|member| *member == target.node));
        for target in forest.restart_order(&targets).await {
            forest.restart_node(&target.node, self.timeout, self.safety, progress).await?;
        }
        // The agents have restarted the witness and the ingress servers by the time that they report the rotation.
        let nodes = [&forest.record.members, self.kept].concat();
        let gap =
            |report: &SelfReportOutput| lockout_gap(report, rotation).or_else(|| voter_gap(report, &nodes));
        self.wait_for_members(forest, progress, "verifying the lockout", gap).await?;
        self.survey
            .responding()
            .for_each(|member| progress.finish(member.as_str(), "restarted and verified"));
        self.require_no_new_entries(forest)?;
        self.survey.require_complete()
    }

    /// Signs a new CA and new passwords, and returns the rotation that nodes report once they use them.
    fn replace_credentials<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
    ) -> Result<CredentialRotationProgress, CliError> {
        let ForestWithNodeAddresses { provider, record, .. } = forest;
        let now = Timestamp::now();
        let document = provider.registry_client().update_signed(&record.id, |document| {
            let ca = CertificateAuthority::generate(&record.id, now)
                .map_err(|err| CliError::new(Reason::SecretsMissing, err.to_string()))?;
            document.credentials = document.credentials.replaced(ca);
            self.survey.supersede_lost_version(document);
            Ok(())
        })?;
        Ok(document.credentials.rotation_progress())
    }

    /// Replaces the forest's part of the registry, and its cluster record.
    fn rebuild_share<P: NodeAccess>(&self, forest: &ForestWithNodeAddresses<'_, P>) -> Result<(), CliError> {
        let id = &forest.record.id;
        let mut record = forest.record.clone();
        record.members.retain(|member| !self.survey.departed().contains(member));
        let removed = [self.survey.departed(), std::slice::from_ref(self.node)].concat();
        let witness_hosts = [&record.members, self.kept, std::slice::from_ref(self.node)].concat();
        let (founder, bootstrap_id) = self.survey.bootstrap()?;
        forest.provider.registry_client().rebuild_forest(
            id,
            |registry: &Registry| {
                let entries = self.survey.entries(self.kept);
                record.replace_in(registry, &entries, &removed, Timestamp::now())
            },
            |forged| {
                forged
                    .rebuilt(bootstrap_id, founder, &witness_hosts)
                    .map_err(|err| CliError::new(Reason::StateFormat, format!("{founder}: {err}")))
            },
        )
    }

    /// Peer-removes the compromised node, and then any other voter that is no member. The agent itself removes those
    /// whose names are not node IDs.
    async fn remove_foreign_voters<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let (member, _) = self.survey.bootstrap()?;
        let mut flags = vec!["--compromised"];
        flags.extend(self.safety.agent_flag());
        if self.safety.accept_data_loss {
            flags.push("--rescue");
        }
        let mut forget = async |server: &NodeId| {
            let args = [&["forget", server.as_str()], &flags[..]].concat();
            forest.exec::<IgnoredOutput>(member, &args, self.node, progress).await
        };
        forget(self.node).await?;
        let voters = forest.self_report(member).await?.voters;
        let secrets = forest.provider.registry_client().read_secrets(&forest.record.id)?;
        let witness = secrets.record().and_then(|record| record.witness.as_ref());
        for voter in voters.iter().filter_map(|name| name.parse::<NodeId>().ok()) {
            let is_witness = witness.is_some_and(|witness| witness.name == voter.as_str());
            if !is_witness
                && voter != *self.node
                && !forest.record.members.contains(&voter)
                && !self.kept.contains(&voter)
            {
                forget(&voter).await?;
            }
        }
        Ok(())
    }

    /// Restarts each member that has a route to a non-member, and returns whether there was one. A restart may report a
    /// failure only because the meta group still misses the compromised node, so the results are ignored.
    async fn restart_members_with_foreign_routes<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        progress: &mut ProgressReporter,
    ) -> bool {
        let mut has_restarted = false;
        for member in self.survey.responding() {
            let routes = forest.self_report(member).await.ok().and_then(|report| report.foreign_routes);
            if routes.is_some_and(|routes| !routes.is_empty()) {
                let _ = forest.restart_node(member, self.timeout, self.safety, progress).await;
                has_restarted = true;
            }
        }
        has_restarted
    }

    /// Waits until `problem` finds nothing in the report of any member that responded to the survey.
    async fn wait_for_members<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
        progress: &mut ProgressReporter,
        phase: &str,
        problem: impl Fn(&SelfReportOutput) -> Option<String>,
    ) -> Result<(), CliError> {
        let poller = Poller::new(self.timeout, POLL_INTERVAL);
        for member in self.survey.responding() {
            while let Some(cause) = forest
                .self_report(member)
                .await
                .map_or_else(|error| Some(error.message), |report| problem(&report))
            {
                progress.set_status(member.as_str(), phase);
                progress.set_wait(member.as_str(), WaitKind::Normal, &cause);
                poller
                    .pause_or(CliError::new(Reason::RevocationUnfinished, format!("{member}: {cause}")))
                    .await?;
            }
            progress.end_wait(member.as_str());
        }
        Ok(())
    }

    /// Fails if a non-member has registered since the share was rebuilt, because it could also read the new credentials.
    fn require_no_new_entries<P: NodeAccess>(
        &self,
        forest: &ForestWithNodeAddresses<'_, P>,
    ) -> Result<(), CliError> {
        let entries = forest.provider.registry_client().read()?.entries(&forest.record.id);
        let is_known =
            |id: &str| forest.record.members.iter().chain(self.kept).any(|node| node.as_str() == id);
        let Some(entry) = entries.iter().find(|entry| !is_known(&entry.id)) else { return Ok(()) };
        let message = format!(
            "{} has registered although it is no member, so it still has access to the share; end that access",
            sanitize::line(&entry.id)
        );
        Err(CliError::new(Reason::RevocationUnfinished, message))
    }
}

fn rotation_gap(report: &SelfReportOutput, rotation: CredentialRotationProgress) -> Option<String> {
    (report.rotation != Some(rotation))
        .then(|| "the servers have not loaded the new credentials yet".to_owned())
}

/// Returns why the compromised node may still have access to a member.
fn lockout_gap(report: &SelfReportOutput, rotation: CredentialRotationProgress) -> Option<String> {
    rotation_gap(report, rotation).or_else(|| match report.foreign_routes.as_deref() {
        None => Some("not all servers have listed their routes yet".to_owned()),
        Some([]) => None,
        Some(servers) => {
            Some(format!("a route leads to a non-member: {}", sanitize::line(&servers.join(", "))))
        }
    })
}

/// Describes a voter in a member's report that belongs to none of `nodes`.
fn voter_gap(report: &SelfReportOutput, nodes: &[NodeId]) -> Option<String> {
    let voter = report.voters.iter().find(|name| !nodes.iter().any(|node| is_voter_of(name, node)))?;
    Some(format!("a non-member has a vote in the meta group: {:.80}", sanitize::line(voter)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lockout_is_verified_only_with_the_new_credentials_and_a_complete_list_of_member_routes() {
        let old = CredentialRotationProgress::NONE;
        let new = CredentialRotationProgress { epoch: 1, ..old };
        let is_verified = |rotation, foreign_routes| {
            lockout_gap(&SelfReportOutput { rotation, foreign_routes, ..SelfReportOutput::default() }, new)
                .is_none()
        };
        assert!(is_verified(Some(new), Some(Vec::new())));
        assert!(!is_verified(Some(old), Some(Vec::new())));
        assert!(!is_verified(Some(new), None));
        assert!(!is_verified(Some(new), Some(vec!["canary at 192.0.2.9".to_owned()])));
    }

    #[test]
    fn voter_that_belongs_to_no_member_is_reported_whatever_its_name() {
        let is_reported = |voter: &str| {
            let report = SelfReportOutput { voters: vec![voter.to_owned()], ..SelfReportOutput::default() };
            voter_gap(&report, &["n1".parse().unwrap()]).is_some()
        };
        assert_eq!(["n1", "w-n1-2", "w-n2-1", "Not_An_Id"].map(is_reported), [false, false, true, true]);
    }
}
