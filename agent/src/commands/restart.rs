//! `forest-agent restart`: lets the daemon restart the engine by what is configured now, and waits until it is well.
//! Its clients are told to go elsewhere first. The way by which another executable comes to run.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::{CheckName, HealthReport, Role, Status};
use forest_core::reason::Reason;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::hand_over::hand_over;
use super::output::{explain, print, print_json};
use super::{CommandResult, Failure, block_on, status};
use crate::cli::Common;
use crate::cluster::handover::{self, Lead};
use crate::engine::program::Versions;
use crate::engine::restart::{Restart, RestartFile};
use crate::engine::writer::Written;
use crate::settings::{EngineKind, Settings};
use crate::steps;

const PAUSE: Duration = Duration::from_millis(100);
/// So long NimsForest has to stay well: its server answers before its application has begun, which may end it.
const STEADY: Duration = Duration::from_secs(3);

pub(super) fn run(settings: &Settings, common: &Common, limit: Duration, downgrade: bool) -> CommandResult {
    let report = block_on(restart(settings, limit, downgrade))??;
    if common.json {
        print_json(&as_json(&report));
    } else {
        print(&in_words(&report));
    }
    Ok(ExitCode::SUCCESS)
}

/// What `--json` says of an engine that runs.
pub(super) fn as_json(report: &HealthReport) -> Value {
    let (version, pid) = (&report.engine.version, report.engine.pid);
    json!({"node_id": report.node_id, "version": version, "pid": pid, "error": null})
}

/// The same for a person.
pub(super) fn in_words(report: &HealthReport) -> String {
    let version = report.engine.version.as_deref().unwrap_or("of unknown version");
    format!("{} {version} runs on {}", report.engine.kind, report.node_id)
}

pub(super) async fn restart(
    settings: &Settings,
    limit: Duration,
    downgrade: bool,
) -> Result<HealthReport, Failure> {
    let file = RestartFile::new(settings);
    let until = Instant::now() + limit;
    let mut before = status::ask(settings).await?;
    // An agent that has just begun has not found its engine yet.
    while before.engine.pid.is_none() && Instant::now() < until {
        tokio::time::sleep(PAUSE).await;
        before = status::ask(settings).await?;
    }
    if file.read().is_none() {
        let none = || {
            Failure::new(
                Reason::EngineStarting.code(),
                anyhow!("the engine does not run, so that nothing can be restarted"),
            )
        };
        let pid = before.engine.pid.ok_or_else(none)?;
        let (written, binary) = (Written::by_engine(settings, &Versions::default()), &settings.engine.binary);
        if downgrade {
            written.accept(binary)?;
        }
        // What could not be started again is not ended.
        written.admits(binary)?;
        if before.role == Role::Active && hand_over(settings, limit).await {
            // What runs here now was started after that was asked for, by what is configured.
            let now = status::ask(settings).await?;
            return until_well(settings, &now, until, || true).await;
        }
        file.write(&Restart { engine: pid, witness: None })?;
        explain("the engine lets its clients go and is started again");
    }
    until_well(settings, &before, until, || file.read().is_none()).await
}

/// Waits for an engine that is well, once `begun` says that it is the one that is meant; `before` is what the agent said.
pub(super) async fn until_well(
    settings: &Settings,
    before: &HealthReport,
    until: Instant,
    begun: impl Fn() -> bool,
) -> Result<HealthReport, Failure> {
    let asked = Instant::now();
    let steady = if settings.engine.kind == EngineKind::Nimsforest { STEADY } else { Duration::ZERO };
    // The process that is well, and since when.
    let mut well: Option<(Option<u32>, Instant)> = None;
    let mut why = complaint(before).map(|(_, said)| (Weight::Passing, said));
    while Instant::now() < until {
        // Asked first: a report of before says nothing of what has begun since.
        let has_begun = begun();
        if let Ok(report) = status::look(settings).await {
            let pid = report.engine.pid;
            let since = well.filter(|(known, _)| *known == pid).map_or_else(Instant::now, |(_, since)| since);
            // While NimsForest's next start is made ready a well server stands in its place.
            let is_back = before.role != Role::Active || report.role == Role::Active;
            well = (has_begun && is_back && is_well(&report)).then_some((pid, since));
            if well.is_some() && since.elapsed() >= steady {
                lead(settings).await;
                return Ok(report);
            }
            let known = why.as_ref().map(|(weight, _)| *weight);
            why = complaint(&report).filter(|(weight, _)| Some(*weight) >= known).or(why);
        }
        tokio::time::sleep(PAUSE).await;
    }
    let why = why.map_or_else(|| "it is being restarted still".to_owned(), |(_, said)| said);
    let error =
        anyhow!("the engine is not well {} s after that was asked for: {why}", asked.elapsed().as_secs());
    Err(Failure::new(Reason::NotHealthy.code(), error))
}

fn is_well(report: &HealthReport) -> bool {
    let asked = [CheckName::EngineProcess, CheckName::NatsServer, CheckName::NatsJetstream];
    asked.iter().all(|name| report.checks[*name].is_settled())
}

/// How much a complaint tells of why the engine does not come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    /// That is on its way, or was so before.
    Passing,
    /// What its present life lacks.
    Lack,
    /// Why it ended.
    End,
}

/// What is wrong; that it ends or starts is what was asked for.
fn complaint(report: &HealthReport) -> Option<(Weight, String)> {
    let (key, check) = report.checks.iter().into_iter().find(|(_, check)| check.status != Status::Pass)?;
    let starts = [Reason::Starting, Reason::EngineStarting, Reason::EngineStopped];
    let weight = match report.engine.pid {
        _ if check.is(Reason::NimsforestMending) => Weight::Passing,
        None => Weight::End,
        _ => Weight::Lack,
    };
    (!starts.iter().any(|reason| check.is(*reason))).then(|| (weight, format!("{key}: {}", check.output)))
}

/// A newer server among older ones leads them.
async fn lead(settings: &Settings) {
    let secrets = steps::kept_secrets(&settings.state_dir);
    match handover::take_over_from_older(settings, secrets.as_ref()).await {
        Ok(Lead::New) => {}
        Ok(Lead::TakenFrom(older)) => explain(&format!("{older}, which is older, leads the group no more")),
        Err(err) => explain(&format!("an older server may lead the group still: {err}")),
    }
}
