//! `forest-agent status`: shows the local `/health` report in human-readable form.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use comfy_table::presets::NOTHING;
use comfy_table::{Attribute, Cell, Color, Table};
use forest_core::health::{
    CertificateReport, HealthReport, HealthStatus, NimsforestRole, ReportedHealthCheckResult,
};
use forest_core::output::AgentIdentity;
use forest_core::reason::Reason;
use forest_core::registry::SingleInstanceLock;
use serde_json::Value;
use tokio::time::Instant;

use super::output::{print, print_json, should_use_colour};
use super::{AgentCliCommandError, CommandResult, ProcessEnv, block_on};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::health::client::{self, AgentRequestError};
use crate::steps;

/// Interval between health polls while `status --wait` waits.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for a running agent to respond. It may be executing a newer binary, or its machine may be busy.
const AGENT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    environment: &ProcessEnv,
    wait: Option<Duration>,
) -> CommandResult {
    let report = block_on(wait_for_passing_report(settings, wait.unwrap_or_default()))??;
    if common.json {
        print_json(&report);
    } else {
        print(&render(&report, should_use_colour(environment)));
    }
    Ok(if report.status == HealthStatus::Fail { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Returns the first passing health report, or the latest result once there has been no improvement for `wait`. A slow
/// node is waited for as long as it makes progress.
async fn wait_for_passing_report(
    settings: &AgentSettings,
    wait: Duration,
) -> Result<HealthReport, AgentCliCommandError> {
    let mut progress = HealthWaitProgressTracker { last_progress_at: Instant::now(), most_passing: 0 };
    loop {
        let result = fetch_report_once(settings).await;
        let is_healthy = result.as_ref().is_ok_and(|report| report.status == HealthStatus::Pass);
        if is_healthy
            || progress.has_stalled(result.as_ref().map_or(0, count_passing_checks), wait, Instant::now())
        {
            return result;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Progress of `status --wait`: the highest number of passing health checks so far, and when it was reached.
struct HealthWaitProgressTracker {
    last_progress_at: Instant,
    most_passing: usize,
}

impl HealthWaitProgressTracker {
    /// Records the current number of passing health checks, and returns whether there has been no improvement for
    /// `wait`.
    fn has_stalled(&mut self, passing: usize, wait: Duration, now: Instant) -> bool {
        if passing > self.most_passing {
            *self = Self { last_progress_at: now, most_passing: passing };
        }
        now.duration_since(self.last_progress_at) + POLL_INTERVAL > wait
    }
}

/// Returns the number of passing health checks.
fn count_passing_checks(report: &HealthReport) -> usize {
    report.checks.iter().iter().filter(|(_, check)| check.status == HealthStatus::Pass).count()
}

/// Returns the health report of the agent that runs with these settings. Retries for a while if the agent holds its
/// lock but does not respond.
pub(super) async fn fetch_report(settings: &AgentSettings) -> Result<HealthReport, AgentCliCommandError> {
    let start = Instant::now();
    let lock = settings.state_dir.join("agent.lock");
    loop {
        match fetch_report_once(settings).await {
            Err(failure)
                if failure.reason == Reason::NoAgent
                    && start.elapsed() < AGENT_RESPONSE_TIMEOUT
                    && SingleInstanceLock::holder(&lock).is_some() =>
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Returns the local agent's health report without retrying. Fails if a different agent instance responds.
pub(super) async fn fetch_report_once(
    settings: &AgentSettings,
) -> Result<HealthReport, AgentCliCommandError> {
    let address = client::local_address(settings.listen.health);
    let to_error = |err: AgentRequestError| {
        let hint = "check `systemctl status forest-agent`, or start the agent with `forest-agent run`";
        AgentCliCommandError::new(Reason::NoAgent, anyhow!("{err}; {hint}"))
    };
    let identity = client::fetch_identity(address).await.map_err(to_error)?;
    if identity.instance != steps::instance_digest(&settings.state_dir) {
        return Err(wrong_agent_error(address, &identity));
    }
    client::fetch_health(address).await.map_err(to_error)
}

fn wrong_agent_error(address: SocketAddr, identity: &AgentIdentity) -> AgentCliCommandError {
    let AgentIdentity { forest_id, node_id, instance, .. } = identity;
    let error = anyhow!(
        "a different agent is listening at {address}: {node_id} of forest {forest_id} (instance \
         {instance}); pass its agent.yaml with --config, or set another port in `listen.health`"
    );
    AgentCliCommandError::new(Reason::OtherAgent, error)
}

/// Formats the health report as a headline and a table of checks, followed by the engine's log tail if the node is not
/// healthy.
fn render(report: &HealthReport, colour: bool) -> String {
    let mut table = Table::new();
    table.load_preset(NOTHING).set_width(terminal_width());
    if colour {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    for (name, check) in report.checks.iter() {
        let status = Cell::new(status_label(check.status))
            .fg(status_colour(check.status))
            .add_attribute(Attribute::Bold);
        table.add_row([
            status,
            Cell::new(name),
            Cell::new(format_observed_value(check)),
            Cell::new(format_check_output(check)),
        ]);
    }
    let mut text = format!("{}\n\n{}\n{}", headline(report), engine_line(report), table.trim_fmt());
    if let Some(certificate) = &report.certificate {
        let CertificateReport { fingerprint, ca_fingerprint, not_after } = certificate;
        text.push_str(&format!(
            "\n\ncertificate {fingerprint}, issued by CA {ca_fingerprint}, valid until {not_after}"
        ));
    }
    if let Some(ingress) = &report.ingress {
        text.push_str(&format!(
            "\n\nexternal clients connect on port {}, each with its own key",
            ingress.port
        ));
    }
    for note in &report.notes {
        text.push_str(&format!("\n\nnote: [{}] {}", note.reason, note.output));
    }
    if report.status != HealthStatus::Pass && !report.engine.log_tail.is_empty() {
        text.push_str("\n\nlast lines of the engine's log:\n");
        text.push_str(
            &report.engine.log_tail.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n"),
        );
    }
    text
}

fn headline(report: &HealthReport) -> String {
    format!(
        "{} of forest {}: {}, {} (address {}, agent {} up {})",
        report.node_id,
        report.forest_id,
        status_label(report.status),
        if report.step == "ready" { "ready".to_owned() } else { format!("at step {}", report.step) },
        report.address.as_deref().unwrap_or("unknown"),
        report.release_id,
        format_duration(report.uptime_seconds),
    )
}

fn engine_line(report: &HealthReport) -> String {
    let engine = &report.engine;
    let version = engine.version.as_deref().map(|version| format!(" {version}")).unwrap_or_default();
    let pid = engine.pid.map_or("not running".to_owned(), |pid| format!("pid {pid}"));
    let restarts = match engine.restarts {
        0 => "never restarted".to_owned(),
        1 => "restarted once".to_owned(),
        times => format!("restarted {times} times"),
    };
    let role = match report.role {
        NimsforestRole::Active => ", active NimsForest node",
        NimsforestRole::Standby => ", NimsForest standby",
        NimsforestRole::None => "",
    };
    let mut line = format!("engine: {}{version}, {pid}, {restarts}{role}", engine.kind);
    if let Some(exit) = &engine.last_exit {
        let exit_status = match (exit.code, exit.signal) {
            (Some(code), _) => format!("with code {code}"),
            (None, Some(signal)) => format!("on signal {signal}"),
            (None, None) => "with unknown status".to_owned(),
        };
        line.push_str(&format!("; last exited at {} {exit_status}", exit.time));
    }
    line
}

fn format_check_output(check: &ReportedHealthCheckResult) -> String {
    match &check.reason {
        Some(reason) => format!("[{reason}] {}", check.output),
        None => check.output.clone(),
    }
}

fn format_observed_value(check: &ReportedHealthCheckResult) -> String {
    match &check.observed_value {
        Value::Null => String::new(),
        value if check.observed_unit == "pid" => format!("pid {value}"),
        value => format!("{value} {}", check.observed_unit),
    }
}

fn status_label(status: HealthStatus) -> &'static str {
    match status {
        HealthStatus::Pass => "pass",
        HealthStatus::Warn => "warn",
        HealthStatus::Fail => "FAIL",
    }
}

fn status_colour(status: HealthStatus) -> Color {
    match status {
        HealthStatus::Pass => Color::Green,
        HealthStatus::Warn => Color::Yellow,
        HealthStatus::Fail => Color::Red,
    }
}

fn format_duration(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..86_400 => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3600),
    }
}

fn terminal_width() -> u16 {
    rustix::termios::tcgetwinsize(std::io::stdout()).map_or(120, |size| size.ws_col.max(60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_wait_continues_while_more_health_checks_pass_and_times_out_without_progress() {
        let start = Instant::now();
        let minute = Duration::from_secs(60);
        let mut progress = HealthWaitProgressTracker { last_progress_at: start, most_passing: 0 };
        let mut has_stalled =
            |seconds, passing| progress.has_stalled(passing, minute, start + Duration::from_secs(seconds));
        assert!(!has_stalled(50, 3));
        assert!(!has_stalled(100, 5));
        assert!(!has_stalled(150, 4), "fewer passing checks should not count as progress");
        assert!(has_stalled(160, 5));
        assert!(
            HealthWaitProgressTracker { last_progress_at: start, most_passing: 0 }.has_stalled(
                0,
                Duration::ZERO,
                start
            ),
            "a zero wait should expire immediately"
        );
    }
}
