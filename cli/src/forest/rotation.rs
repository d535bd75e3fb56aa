//! Rotates a forest's route password and its system account user.
//!
//! The rotation is recorded in the forest's secrets (`forest_core::secrets::rotation`). Agents apply it and report
//! their progress in `/health`. This module starts a rotation, advances it once every node has completed the current
//! stage, and waits for the last stage. If the command is killed, running it again resumes the same rotation.

use std::time::{Duration, Instant};

use forest_core::authority::{Authority, NO_CA_REMEDY};
use forest_core::health::{CheckName, HealthReport, Status};
use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use forest_core::secrets::{Progress, Record, Secrets};
use futures::future::join_all;
use jiff::Timestamp;

use super::diagnosis::{complaint, missing};
use super::probe::{Http, Target};
use crate::failure::Failure;
use crate::store::Store;
use crate::ui::progress;

/// Maximum wait for transient health problems, such as those right after a plant or grow, before a rotation is refused.
const SETTLES: Duration = Duration::from_secs(60);
/// The suffix of error messages about a rotation that was not started.
const UNCHANGED: &str = "; nothing was changed";
/// Interval between health probes.
const LOOK: Duration = Duration::from_millis(250);
/// Number of probes between reads of the registry and the secrets. Nodes may join or leave, and another operator may
/// advance the rotation.
const LOOKS_A_READ: u32 = 8;

/// The health response of one node.
pub struct Told {
    pub node: NodeId,
    /// The health report, or the reason that the request failed.
    pub health: Result<HealthReport, String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// No rotation is in progress. Start one if the forest is ready for it.
    Begin,
    /// All nodes have completed this stage.
    Advance(Progress),
    /// These nodes have not completed the stage, each for the given reason.
    Wait(Vec<(NodeId, String)>),
    /// The rotation is complete.
    Done,
}

/// Decides the next action. `has_started` means that this command has started or resumed a rotation.
fn next(record: &Record, told: &[Told], begun: bool) -> Next {
    let progress = record.progress();
    if !record.is_rotating {
        return if begun { Next::Done } else { Next::Begin };
    }
    // An unreachable node makes the others unhealthy, so report only the unreachable ones.
    let away = told.iter().any(|told| told.health.is_err());
    let behind = told.iter().filter(|told| !away || told.health.is_err());
    let behind: Vec<_> = behind.filter_map(|told| Some((told.node.clone(), lag(told, progress)?))).collect();
    if behind.is_empty() { Next::Advance(progress) } else { Next::Wait(behind) }
}

/// Returns why a node has not completed `progress`, or `None` if it has and is fully back in the cluster.
fn lag(told: &Told, progress: Progress) -> Option<String> {
    let stage = progress.stage.word();
    match &told.health {
        Err(why) => Some(why.clone()),
        Ok(report) if report.rotation == Some(progress) && is_whole(report) => None,
        Ok(report) if report.status == Status::Pass => Some(format!("has not reached rotation stage {stage} yet")),
        Ok(report) => Some(complaint(report)),
    }
}

/// Returns whether the node's server is up, has all its routes, and sees every meta group member as current.
fn is_whole(report: &HealthReport) -> bool {
    let parts = [CheckName::PeersReachable, CheckName::NatsJetstream];
    report.status != Status::Fail && parts.iter().all(|name| report.checks[*name].status == Status::Pass)
}

/// Returns why a rotation cannot start, naming the first node that prevents it. Unreachable nodes come first, because
/// they make the others unhealthy.
fn unfit(forest: &ForestId, all: &[Told], progress: Progress) -> Option<Failure> {
    let refuse = |reason, why: String| Failure::new(reason, format!("{why}{UNCHANGED}"));
    let away = all.iter().find_map(|told| Some((&told.node, told.health.as_ref().err()?)));
    if let Some((node, why)) = away {
        let message = format!(
            "cannot start the rotation because {node} is unreachable ({why}); restore it with `morpheus \
             repair {forest}`, or remove it with `morpheus shrink`"
        );
        return Some(refuse(Reason::AgentUnreachable, message));
    }
    let reports = all.iter().filter_map(|told| Some((told, told.health.as_ref().ok()?)));
    let of_one = |(told, report): (&Told, &HealthReport)| {
        let node = &told.node;
        if report.engine.kind != "nats-server" {
            let what = "which has no route password or system account to rotate";
            return Some((Reason::NotSupported, format!("{node} runs {}, {what}", report.engine.kind)));
        }
        let routes = &report.checks[CheckName::PeersReachable];
        if report.status == Status::Fail
            || routes.status != Status::Pass
            || missing(report, all.len() - 1) > 0
        {
            let why = match report.status {
                Status::Pass => "it has not discovered all of its peers yet".to_owned(),
                _ => complaint(report),
            };
            return Some((Reason::NotHealthy, format!("{node} is unhealthy: {why}")));
        }
        let what = "has not loaded the forest's current secrets";
        (report.rotation != Some(progress))
            .then(|| (Reason::NotHealthy, format!("{node} {what}; check `morpheus logs {forest} {node}`")))
    };
    reports.filter_map(of_one).map(|(reason, why)| refuse(reason, why)).next()
}

/// Drives the credential rotation of one forest.
pub struct Rotator<'a> {
    pub forest: &'a ForestId,
    /// The client for the registry and the secrets.
    pub store: &'a Store,
    pub http: &'a Http,
    /// Returns the current nodes. It is called repeatedly.
    pub targets: &'a dyn Fn() -> Result<Vec<Target>, Failure>,
    /// Whether to replace the CA too.
    pub authority: bool,
}

impl Rotator<'_> {
    /// Runs a rotation for at most `timeout`, and returns the probed nodes and the outcome.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the rotation cannot be started or recorded. A rotation that started but timed out is
    /// reported in the inner result.
    pub async fn run(
        &self,
        limit: Duration,
        progress: &mut progress::Progress,
    ) -> Result<(Vec<Target>, Result<(), Failure>), Failure> {
        let (until, settled) = (Instant::now() + limit, Instant::now() + SETTLES);
        let mut secrets = self.store.secrets(self.forest)?;
        let mut targets = (self.targets)()?;
        let under_way = self.record(&secrets)?;
        // If a new CA is requested, a running rotation without one is finished first, and then another is started.
        let brings = under_way.rotation.is_some_and(|rotation| rotation.authority.is_some());
        let mut begun = under_way.is_rotating && (brings || !self.authority);
        let mut looks = 0;
        loop {
            let record = self.record(&secrets)?;
            let told = self.ask(&targets).await;
            match next(&record, &told, begun) {
                Next::Done => {
                    targets.iter().for_each(|target| progress.end(target.node.as_str(), "rotated"));
                    return Ok((targets, Ok(())));
                }
                Next::Begin => {
                    if let Some(unfit) = unfit(self.forest, &told, record.progress()) {
                        // Wait for nodes that are still settling, but fail immediately for unreachable ones.
                        if unfit.reason != Reason::NotHealthy || Instant::now() >= until.min(settled) {
                            return Err(unfit);
                        }
                        let why = unfit.message.trim_end_matches(UNCHANGED);
                        progress.at(self.forest.as_str(), why);
                        tokio::time::sleep(LOOK).await;
                        continue;
                    }
                    secrets = self.begin(record.progress())?;
                    begun = true;
                }
                Next::Advance(from) => {
                    self.store.update_secrets(self.forest, |secrets| Ok(secrets.advance_rotation(from)))?;
                    secrets = self.store.secrets(self.forest)?;
                }
                Next::Wait(behind) => {
                    for (node, why) in &behind {
                        progress.at(node.as_str(), why);
                    }
                    if Instant::now() >= until {
                        return Ok((targets, Err(self.late(&record, &behind))));
                    }
                    tokio::time::sleep(LOOK).await;
                    looks += 1;
                    if looks % LOOKS_A_READ == 0 {
                        (secrets, targets) = (self.store.secrets(self.forest)?, (self.targets)()?);
                    }
                }
            }
        }
    }

    fn record(&self, secrets: &Secrets) -> Result<Record, Failure> {
        secrets.record().cloned().ok_or_else(|| {
            let message =
                format!("forest {} is not bootstrapped yet; wait until its first node is healthy", self.forest);
            Failure::new(Reason::SecretsMissing, message)
        })
    }

    async fn ask(&self, targets: &[Target]) -> Vec<Told> {
        join_all(targets.iter().map(|target| async {
            let mut health = self.http.health(target).await;
            // A node that is only slow responds within three attempts.
            for _ in 0..2 {
                if health.is_err() {
                    health = self.http.health(target).await;
                }
            }
            Told { node: target.node.clone(), health: health.map(|health| health.report) }
        }))
        .await
    }

    /// Records the start of a rotation, unless another command has started one first.
    fn begin(&self, seen: Progress) -> Result<Secrets, Failure> {
        self.store.update_secrets(self.forest, |secrets| {
            let record = self.record(secrets)?;
            if record.progress() != seen {
                return Ok(None);
            }
            if self.authority && record.authority.is_none() {
                let message = format!(
                    "{} has no certificate authority to replace; {NO_CA_REMEDY}{UNCHANGED}",
                    self.forest
                );
                return Err(Failure::new(Reason::NotSupported, message));
            }
            let now = Timestamp::now();
            let authority = self.authority.then(|| Authority::generate(self.forest, now)).transpose();
            let authority = authority.map_err(|err| Failure::new(Reason::SecretsMissing, err.to_string()))?;
            let begun = secrets.begin_rotation(authority.as_ref(), now);
            let busy = record.leaving.map(|leaving| format!("{} is leaving the forest", leaving.node));
            let busy = busy.or(record.joining.first().map(|turn| format!("{} is joining the forest", turn.node)));
            begun.map(Some).ok_or_else(|| {
                let what = busy.unwrap_or_else(|| "another operation is in progress".to_owned());
                Failure::new(
                    Reason::Busy,
                    format!("cannot start a rotation while {what}; try again later; nothing was changed"),
                )
            })
        })?;
        self.store.secrets(self.forest)
    }

    fn late(&self, record: &Record, behind: &[(NodeId, String)]) -> Failure {
        let Progress { epoch, stage } = record.progress();
        let waits: Vec<_> = behind.iter().map(|(node, why)| format!("{node}: {why}")).collect();
        let name = self.forest;
        let message = format!(
            "rotation {epoch} of forest {name} timed out at stage {} waiting for {}; the cluster keeps \
             working, and returning nodes can still connect\nnext: restore or remove the node, then run \
             `morpheus rotate-secrets {name}` again to resume this rotation",
            stage.word(),
            waits.join("; ")
        );
        Failure::new(Reason::RotationUnfinished, message)
    }
}

#[cfg(test)]
mod tests;
