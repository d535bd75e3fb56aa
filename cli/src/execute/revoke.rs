//! Locks a compromised node out of its forest, after its access to the share has ended.
//!
//! ```text
//!   survey the other nodes ──► replace the credentials ──► rebuild the share ──► remove the node ──► restart ──► verify
//! ```
//!
//! The compromised node is never asked anything, and nothing that it could have written is believed: the provider says
//! which machines are members, and each of those describes itself. The credentials are replaced in one step, because a
//! staged rotation trusts the old CA until its end. The record has no stages, so an interrupted run starts over.

mod survey;

use std::time::Duration;

use forest_core::cluster_record::CredentialRotationProgress;
use forest_core::id::NodeId;
use forest_core::output::SelfReportOutput;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::registry::SharedDocument as _;
use forest_core::rpc::{ExportDocument, Forget, Rejoin, SelfReport};
use forest_core::signed_document::ForestDocument;
use forest_core::wait::Poller;
use jiff::Timestamp;

use crate::args::DataSafetyArgs;
use crate::error::CliError;
use crate::execute::rotation::generate_ca;
use crate::execute::{Executor, OperationError};
use crate::machines::discovery::LocatedForest;
use crate::plan::roll::TurnRank;
use crate::plan::summary::PlanSummary;
use crate::plan::task::{NodeLockout, Task};
use crate::plan::{NodeChange, Operation, RollingChange, members};
use crate::sanitize;
use crate::ui::progress::{ProgressReporter, WaitKind};

pub(crate) use self::survey::{MemberSurvey, is_voter_of};

/// Interval between requests for a node's report. Each runs a command on the node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl LocatedForest<'_> {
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
        Self::locate(provider, &surveyed, record.clone()).await.refresh_signed_document().await?;
        // The refresh skips slow nodes, but a version must not count as lost while a member has it.
        if survey.version_ahead_of(&registry_client.read_signed(&record.id)?.version()).is_some() {
            for node in survey.responding() {
                if let Some(file) = self.call(node, ExportDocument, &mut ProgressReporter::silent()).await? {
                    _ = registry_client.import_signed(&record.id, &file)?;
                }
            }
        }
        registry_client.read_signed(&record.id)
    }

    async fn self_report(&self, node: &NodeId) -> Result<SelfReportOutput, CliError> {
        self.call(node, SelfReport, &mut ProgressReporter::silent()).await
    }
}

impl Executor<'_> {
    /// Signs new credentials and the remaining members, and runs all other steps. The executor's forest has the other
    /// machines as its members, and `survey` their reports. After a failure, the steps before it hold.
    pub(crate) async fn lock_out(
        &mut self,
        lockout: &NodeLockout,
        survey: &MemberSurvey,
        summary: &PlanSummary,
    ) -> Result<(), CliError> {
        let progress = &mut self.cx.ui.progress();
        progress.set_status(lockout.node.as_str(), "replacing the CA and the passwords");
        let ca = generate_ca(&self.document.forest)?;
        let mut record = self.forest.record.clone();
        record.members.retain(|member| !survey.departed().contains(member));
        let machines = self.forest.nodes.machines.clone();
        self.begin_urgent_task(&Task::LockOut(lockout.clone()), summary, |document| {
            document.credentials = document.credentials.replaced(ca.clone());
            survey.supersede_lost_version(document);
            record.write_members(document);
            members::write_spec(document, &machines);
        })?;
        let result = LockoutRun::new(lockout, survey, self).run(self, progress).await;
        progress.clear();
        self.end_urgent_task(result)
    }

    /// Starts an interrupted lockout over. It may have stopped because an intruder could read the new credentials.
    pub(super) async fn resume_lockout(
        &mut self,
        lockout: &NodeLockout,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let record = self.forest.record.clone().with_tombstoned_members();
        self.forest = LocatedForest::locate(self.forest.provider, &Registry::empty(), record).await;
        let survey = self.forest.survey_members().await;
        let ca = generate_ca(&self.document.forest)?;
        self.sign(|document| document.credentials = document.credentials.replaced(ca.clone()))?;
        LockoutRun::new(lockout, &survey, self).run(self, progress).await?;
        let advice = format!("next: change the secrets that {} could read; see docs/revoke.md", lockout.node);
        self.results.tasks.lines.push(advice);
        self.announce_new_ca()
    }

    /// Gives `node` its turn in the rolling loop. The attacker may have damaged a stream so that a gate fails, so
    /// `--accept-data-loss` overrides every check, and only the restart itself must then succeed.
    async fn restart_for_lockout(
        &mut self,
        node: &NodeId,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let nodes = vec![node.clone()];
        let mut roll = RollingChange {
            change: NodeChange::Restart,
            restarted: nodes.clone(),
            nodes,
            is_rollback: false,
        };
        let accepts_loss = self.options.safety.accept_data_loss;
        if accepts_loss && let Some(guard) = self.guard_data(&Operation::Roll(roll.clone())).await? {
            self.announced.merge(guard.plan());
        }
        let http = self.forest.provider.http();
        let target = self.forest.target(node.as_str())?;
        let engine_pid = async || http.health(&target).await.ok()?.report.engine.pid;
        let previous = engine_pid().await;
        while let Err(OperationError::Interrupted(error) | OperationError::Harmful(error)) =
            self.roll(&roll, progress).await
        {
            if !accepts_loss {
                let message = format!("{error}; --accept-data-loss restarts the servers regardless");
                return Err(CliError::new(error.reason, message));
            }
            if previous.zip(engine_pid().await).is_some_and(|(previous, current)| previous != current) {
                self.cx.ui.print_info(&format!("warning: {error}"));
                break;
            }
            if roll.is_rollback {
                return Err(error);
            }
            // A rollback is the kind of turn that waits for nothing.
            roll.is_rollback = true;
        }
        Ok(())
    }
}

/// The steps of a lockout that follow the signing of the new credentials.
struct LockoutRun<'a> {
    node: &'a NodeId,
    kept: &'a [NodeId],
    /// The other members' reports about themselves.
    survey: &'a MemberSurvey,
    /// The limit of each wait.
    timeout: Duration,
    safety: DataSafetyArgs,
}

impl<'a> LockoutRun<'a> {
    fn new(
        NodeLockout { node, kept }: &'a NodeLockout,
        survey: &'a MemberSurvey,
        executor: &Executor<'_>,
    ) -> Self {
        Self { node, kept, survey, timeout: executor.restart_timeout(), safety: executor.options.safety }
    }

    async fn run(
        &self,
        executor: &mut Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let rotation = executor.document.credentials.rotation_progress();
        self.rebuild_share(&executor.forest)?;
        executor.locate().await?;
        let forest = &executor.forest;
        for member in self.survey.responding() {
            forest.call(member, Rejoin { keep_store: true }, progress).await?;
        }
        // A change that waits for a restart can keep a member from reporting the rotation, so a timeout is no failure yet.
        let _ = self
            .wait_for_members(forest, progress, "switching to the new credentials", |report| {
                rotation_gap(report, rotation)
            })
            .await;
        if let Err(error) = self.remove_foreign_voters(forest, progress).await {
            // A server that still has a route takes part in the meta group, and must not be able to hold up the rest.
            if !self.restart_members_with_foreign_routes(executor, progress).await {
                return Err(error);
            }
            self.remove_foreign_voters(&executor.forest, progress).await?;
        }
        let forest = &executor.forest;
        forest.provider.machines.discard_machine(&forest.record, self.node).await?;
        progress.finish(self.node.as_str(), "removed");
        let reports: Vec<_> = forest.health_reports().await.into_iter().flatten().collect();
        let mut turns: Vec<&NodeId> = self.survey.responding().collect();
        turns.sort_by_key(|node| {
            reports.iter().find(|report| report.node_id == node.as_str()).map(TurnRank::of)
        });
        for node in turns {
            executor.restart_for_lockout(node, progress).await?;
        }
        let forest = &executor.forest;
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

    /// Replaces the forest's part of the registry, and its cluster record.
    fn rebuild_share(&self, forest: &LocatedForest<'_>) -> Result<(), CliError> {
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
    async fn remove_foreign_voters(
        &self,
        forest: &LocatedForest<'_>,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let (member, _) = self.survey.bootstrap()?;
        let accept_data_loss = self.safety.accept_data_loss;
        let mut forget = async |server: &NodeId| {
            let nodes = vec![server.clone()];
            let request = Forget { nodes, accept_data_loss, rescue: accept_data_loss, compromised: true };
            forest.call(member, request, progress).await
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
    async fn restart_members_with_foreign_routes(
        &self,
        executor: &mut Executor<'_>,
        progress: &mut ProgressReporter,
    ) -> bool {
        let mut has_restarted = false;
        for member in self.survey.responding() {
            let routes =
                executor.forest.self_report(member).await.ok().and_then(|report| report.foreign_routes);
            if routes.is_some_and(|routes| !routes.is_empty()) {
                let _ = executor.restart_for_lockout(member, progress).await;
                has_restarted = true;
            }
        }
        has_restarted
    }

    /// Waits until `problem` finds nothing in the report of any member that responded to the survey.
    async fn wait_for_members(
        &self,
        forest: &LocatedForest<'_>,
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
    fn require_no_new_entries(&self, forest: &LocatedForest<'_>) -> Result<(), CliError> {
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
