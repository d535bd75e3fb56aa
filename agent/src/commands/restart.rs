//! `forest-agent restart`: asks the daemon to restart the engine with the current configuration, and waits until it is
//! healthy. The engine drains its clients first. This is how a new engine binary is put into service.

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
/// Time for which NimsForest must stay healthy. Its server responds before the application has started, and that
/// startup can still fail.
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

/// Returns the `--json` output for a running engine.
pub(super) fn as_json(report: &HealthReport) -> Value {
    let (version, pid) = (&report.engine.version, report.engine.pid);
    json!({"node_id": report.node_id, "version": version, "pid": pid, "error": null})
}

/// Returns the human-readable output for a running engine.
pub(super) fn in_words(report: &HealthReport) -> String {
    let version = report.engine.version.as_deref().unwrap_or("(unknown version)");
    format!("{} {version} is running on {}", report.engine.kind, report.node_id)
}

pub(super) async fn restart(
    settings: &Settings,
    limit: Duration,
    downgrade: bool,
) -> Result<HealthReport, Failure> {
    let file = RestartFile::new(settings);
    let until = Instant::now() + limit;
    let mut before = status::ask(settings).await?;
    // A newly started agent has not adopted its engine yet.
    while before.engine.pid.is_none() && Instant::now() < until {
        tokio::time::sleep(PAUSE).await;
        before = status::ask(settings).await?;
    }
    if file.read().is_none() {
        let none = || {
            Failure::new(
                Reason::EngineStarting.code(),
                anyhow!("cannot restart the engine: it is not running"),
            )
        };
        let pid = before.engine.pid.ok_or_else(none)?;
        let (written, binary) = (Written::by_engine(settings, &Versions::default()), &settings.engine.binary);
        if downgrade {
            written.accept(binary)?;
        }
        // Do not stop an engine that could not be started again.
        written.admits(binary)?;
        if before.role == Role::Active && hand_over(settings, limit).await {
            // The switchover started a new server here with the current configuration, so no further restart is needed.
            let now = status::ask(settings).await?;
            return until_well(settings, &now, until, || true).await;
        }
        file.write(&Restart { engine: pid, witness: None })?;
        explain("draining clients and restarting the engine");
    }
    until_well(settings, &before, until, || file.read().is_none()).await
}

/// Waits until `has_restarted` returns `true` and the engine is healthy. `previous` is the health report
/// from before the wait.
pub(super) async fn until_well(
    settings: &Settings,
    before: &HealthReport,
    until: Instant,
    begun: impl Fn() -> bool,
) -> Result<HealthReport, Failure> {
    let asked = Instant::now();
    let steady = if settings.engine.kind == EngineKind::Nimsforest { STEADY } else { Duration::ZERO };
    // Pid of the healthy process, and the time since which it has been healthy.
    let mut well: Option<(Option<u32>, Instant)> = None;
    let mut why = complaint(before).map(|(_, said)| (Weight::Passing, said));
    while Instant::now() < until {
        // Evaluate this before fetching the report, because an older report could describe the previous process.
        let has_begun = begun();
        if let Ok(report) = status::look(settings).await {
            let pid = report.engine.pid;
            let since = well.filter(|(known, _)| *known == pid).map_or_else(Instant::now, |(_, since)| since);
            // A healthy standby server runs while NimsForest's next start is prepared, and must not count.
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
    let why = why.map_or_else(|| "the restart is still in progress".to_owned(), |(_, said)| said);
    let error =
        anyhow!("engine still unhealthy {} s after the restart request: {why}", asked.elapsed().as_secs());
    Err(Failure::new(Reason::NotHealthy.code(), error))
}

fn is_well(report: &HealthReport) -> bool {
    let asked = [CheckName::EngineProcess, CheckName::NatsServer, CheckName::NatsJetstream];
    asked.iter().all(|name| report.checks[*name].is_settled())
}

/// Rank of a failing check by how well it explains why the engine is not healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Weight {
    /// The problem is transient, or existed before the restart.
    Passing,
    /// The problem concerns the running process.
    Lack,
    /// The problem is the reason why the engine exited.
    End,
}

/// Returns the first check that does not pass, with its rank. Returns `None` if that check only reports the expected
/// stop or start.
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

/// Moves meta leadership off an older server, so that an upgraded one leads while versions are mixed.
async fn lead(settings: &Settings) {
    let secrets = steps::kept_secrets(&settings.state_dir);
    match handover::take_over_from_older(settings, secrets.as_ref()).await {
        Ok(Lead::New) => {}
        Ok(Lead::TakenFrom(older)) => explain(&format!("moved meta leadership off {older}, which runs an older server version")),
        Err(err) => explain(&format!("failed to ensure that the meta leader runs the newest server version: {err}")),
    }
}
