//! `forest-agent restart`: asks the daemon to restart the engine with the current configuration, and waits until it is
//! healthy. The engine drains its clients first. This is how a new engine binary is put into service.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::{HealthCheckName, HealthReport, HealthStatus, NimsforestRole};
use forest_core::output::RestartOutput;
use forest_core::reason::Reason;
use tokio::time::Instant;

use super::output::{print, print_diagnostic, print_json};
use super::switchover::switch_over;
use super::{AgentCliCommandError, CommandResult, block_on, status};
use crate::cli::CommonArgs;
use crate::cluster::leader_transfer::{self, LeaderTransferOutcome};
use crate::config::{AgentSettings, EngineKind};
use crate::engine::restart_request::{EngineRestartRequest, RestartRequestFile};
use crate::engine::store::downgrade_guard::StoreDowngradeGuard;
use crate::engine::version::BinaryVersionCache;
use crate::steps;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which NimsForest must stay healthy. Its server responds before the application has started, and that
/// startup can still fail.
const NIMSFOREST_STABILIZE_DELAY: Duration = Duration::from_secs(3);

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    timeout: Duration,
    downgrade: bool,
) -> CommandResult {
    let report = block_on(restart(settings, timeout, downgrade))??;
    if common.json {
        print_json(&RestartOutput::from(&report));
    } else {
        print(&format_text(&report));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the human-readable output that describes the running engine after a restart.
pub(super) fn format_text(report: &HealthReport) -> String {
    let version = report.engine.version.as_deref().unwrap_or("(unknown version)");
    format!("{} {version} is running on {}", report.engine.kind, report.node_id)
}

pub(super) async fn restart(
    settings: &AgentSettings,
    timeout: Duration,
    downgrade: bool,
) -> Result<HealthReport, AgentCliCommandError> {
    let file = RestartRequestFile::new(settings);
    let deadline = Instant::now() + timeout;
    let mut previous = status::fetch_report(settings).await?;
    // A newly started agent has not adopted its engine yet.
    while previous.engine.pid.is_none() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        previous = status::fetch_report(settings).await?;
    }
    if file.read().is_none() {
        let not_running = || {
            AgentCliCommandError::new(
                Reason::EngineStarting,
                anyhow!("cannot restart the engine: it is not running"),
            )
        };
        let pid = previous.engine.pid.ok_or_else(not_running)?;
        let downgrade_guard = StoreDowngradeGuard::for_engine(settings, &BinaryVersionCache::default());
        let binary = &settings.engine.binary;
        if downgrade {
            downgrade_guard.accept_downgrade(binary)?;
        }
        // Do not stop an engine that could not be started again.
        downgrade_guard.check_binary(binary)?;
        if previous.role == NimsforestRole::Active && switch_over(settings, timeout).await {
            // The switchover started a new server here with the current configuration, so no further restart is needed.
            let report = status::fetch_report(settings).await?;
            return wait_until_healthy(settings, &report, deadline, || true).await;
        }
        file.write(&EngineRestartRequest { engine: pid, witness: None })?;
        print_diagnostic("draining clients and restarting the engine");
    }
    wait_until_healthy(settings, &previous, deadline, || file.read().is_none()).await
}

/// Waits until `has_restarted` returns `true` and the engine is healthy. `previous` is the health report
/// from before the wait.
pub(super) async fn wait_until_healthy(
    settings: &AgentSettings,
    previous: &HealthReport,
    deadline: Instant,
    has_restarted: impl Fn() -> bool,
) -> Result<HealthReport, AgentCliCommandError> {
    let start = Instant::now();
    let stabilize_delay = if settings.engine.kind == EngineKind::Nimsforest {
        NIMSFOREST_STABILIZE_DELAY
    } else {
        Duration::ZERO
    };
    // Pid of the healthy process, and the time since which it has been healthy.
    let mut healthy_since: Option<(Option<u32>, Instant)> = None;
    let mut cause =
        first_failing_check(previous).map(|(_, message)| (UnhealthyEngineCauseRank::Transient, message));
    while Instant::now() < deadline {
        // Evaluate this before fetching the report, because an older report could describe the previous process.
        let is_restarted = has_restarted();
        if let Ok(report) = status::fetch_report_once(settings).await {
            let pid = report.engine.pid;
            let since = healthy_since
                .filter(|(healthy_pid, _)| *healthy_pid == pid)
                .map_or_else(Instant::now, |(_, since)| since);
            // A healthy standby server runs while NimsForest's next start is prepared, and must not count.
            let has_regained_role =
                previous.role != NimsforestRole::Active || report.role == NimsforestRole::Active;
            healthy_since =
                (is_restarted && has_regained_role && is_engine_healthy(&report)).then_some((pid, since));
            if healthy_since.is_some() && since.elapsed() >= stabilize_delay {
                move_leadership_to_newest(settings).await;
                return Ok(report);
            }
            let previous_rank = cause.as_ref().map(|(rank, _)| *rank);
            cause = first_failing_check(&report).filter(|(rank, _)| Some(*rank) >= previous_rank).or(cause);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let cause = cause.map_or_else(|| "the restart is still in progress".to_owned(), |(_, message)| message);
    let error =
        anyhow!("engine still unhealthy {} s after the restart request: {cause}", start.elapsed().as_secs());
    Err(AgentCliCommandError::new(Reason::NotHealthy, error))
}

fn is_engine_healthy(report: &HealthReport) -> bool {
    let required_checks =
        [HealthCheckName::EngineProcess, HealthCheckName::NatsServer, HealthCheckName::NatsJetstream];
    required_checks.iter().all(|name| report.checks[*name].is_settled())
}

/// Rank of a failing health check by how well it explains why the engine is not healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UnhealthyEngineCauseRank {
    /// The failing health check's problem is transient, or existed before the restart.
    Transient,
    /// The failing health check concerns the running engine process.
    RunningProcess,
    /// The failing health check explains why the engine exited.
    EngineExit,
}

/// Returns the first health check that does not pass, ranked by how well it explains the unhealthy engine. Returns
/// `None` if that check only reports the expected stop or start.
fn first_failing_check(report: &HealthReport) -> Option<(UnhealthyEngineCauseRank, String)> {
    let (key, check) =
        report.checks.iter().into_iter().find(|(_, check)| check.status != HealthStatus::Pass)?;
    let expected_reasons = [Reason::Starting, Reason::EngineStarting, Reason::EngineStopped];
    let rank = match report.engine.pid {
        _ if check.has_reason(Reason::NimsforestPreparingStore) => UnhealthyEngineCauseRank::Transient,
        None => UnhealthyEngineCauseRank::EngineExit,
        _ => UnhealthyEngineCauseRank::RunningProcess,
    };
    (!expected_reasons.iter().any(|reason| check.has_reason(*reason)))
        .then(|| (rank, format!("{key}: {}", check.output)))
}

/// Moves meta leadership off an older server, so that an upgraded one leads while versions are mixed.
async fn move_leadership_to_newest(settings: &AgentSettings) {
    let secrets = steps::cached_secrets(&settings.state_dir);
    match leader_transfer::transfer_from_older_leader(settings, secrets.as_ref()).await {
        Ok(LeaderTransferOutcome::NotNeeded) => {}
        Ok(LeaderTransferOutcome::TransferredFrom(old_leader)) => print_diagnostic(&format!(
            "moved meta leadership off {old_leader}, which runs an older server version"
        )),
        Err(err) => print_diagnostic(&format!(
            "failed to ensure that the meta leader runs the newest server version: {err}"
        )),
    }
}
