//! `forest-agent status`: shows the local `/health` report in human-readable form.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use comfy_table::presets::NOTHING;
use comfy_table::{Attribute, Cell, Color, Table};
use forest_core::health::{CertificateReport, Check, HealthReport, Role, Status};
use forest_core::reason::Reason;
use forest_core::registry::InstanceLock;
use serde_json::Value;
use tokio::time::Instant;

use super::output::{is_coloured, print, print_json};
use super::{CommandResult, Environment, Failure, block_on};
use crate::cli::Common;
use crate::health::client::{self, Identity, NoAnswer};
use crate::settings::Settings;
use crate::steps;

/// Interval between polls while waiting.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum wait for a running agent to respond. It may be executing a newer binary, or its machine may be busy.
const SILENCE: Duration = Duration::from_secs(15);

pub(super) fn run(
    settings: &Settings,
    common: &Common,
    environment: &Environment,
    wait: Option<Duration>,
) -> CommandResult {
    let report = block_on(answer(settings, wait.unwrap_or_default()))??;
    if common.json {
        print_json(&serde_json::to_value(&report).map_err(|err| Failure::new(Reason::NoAgent.code(), err))?);
    } else {
        print(&render(&report, is_coloured(environment)));
    }
    Ok(if report.status == Status::Fail { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Returns the first passing report, or the latest result once there has been no improvement for `wait`. A slow node is
/// waited for as long as it makes progress.
async fn answer(settings: &Settings, wait: Duration) -> Result<HealthReport, Failure> {
    let mut patience = Patience { since: Instant::now(), best: 0 };
    loop {
        let answer = look(settings).await;
        let well = answer.as_ref().is_ok_and(|report| report.status == Status::Pass);
        if well || patience.is_over(answer.as_ref().map_or(0, passing), wait, Instant::now()) {
            return answer;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Progress tracker: the highest number of passing checks so far, and when it was reached.
struct Patience {
    since: Instant,
    best: usize,
}

impl Patience {
    /// Records the current number of passing checks, and returns whether there has been no improvement for `wait`.
    fn is_over(&mut self, passing: usize, wait: Duration, now: Instant) -> bool {
        if passing > self.best {
            *self = Self { since: now, best: passing };
        }
        now.duration_since(self.since) + PAUSE > wait
    }
}

/// Returns the number of passing checks.
fn passing(report: &HealthReport) -> usize {
    report.checks.iter().iter().filter(|(_, check)| check.status == Status::Pass).count()
}

/// Returns the health report of the agent that runs with these settings. Retries for a while if the agent holds its
/// lock but does not respond.
pub(super) async fn ask(settings: &Settings) -> Result<HealthReport, Failure> {
    let (begun, lock) = (Instant::now(), settings.state_dir.join("agent.lock"));
    loop {
        match look(settings).await {
            Err(failure)
                if failure.reason == Reason::NoAgent.code()
                    && begun.elapsed() < SILENCE
                    && InstanceLock::holder(&lock).is_some() =>
            {
                tokio::time::sleep(PAUSE).await;
            }
            answer => return answer,
        }
    }
}

/// Returns the local agent's health report without retrying. Fails if a different agent instance responds.
pub(super) async fn look(settings: &Settings) -> Result<HealthReport, Failure> {
    let address = client::local(settings.listen.health);
    let silent = |err: NoAnswer| {
        let hint = "check `systemctl status forest-agent`, or start the agent with `forest-agent run`";
        Failure::new(Reason::NoAgent.code(), anyhow!("{err}; {hint}"))
    };
    let identity = client::identity(address).await.map_err(silent)?;
    if identity.instance != steps::instance(&settings.state_dir) {
        return Err(another(address, &identity));
    }
    client::health(address).await.map_err(silent)
}

fn another(address: SocketAddr, found: &Identity) -> Failure {
    let Identity { forest_id, node_id, instance, .. } = found;
    let error = anyhow!(
        "a different agent is listening at {address}: {node_id} of forest {forest_id} (instance \
         {instance}); pass its agent.yaml with --config, or set another port in `listen.health`"
    );
    Failure::new("other_agent", error)
}

/// Formats the report as a headline and a table of checks, followed by the engine's log tail if the node is not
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
        let status = Cell::new(word(check.status)).fg(shade(check.status)).add_attribute(Attribute::Bold);
        table.add_row([status, Cell::new(name), Cell::new(measured(check)), Cell::new(words(check))]);
    }
    let mut text = format!("{}\n\n{}\n{}", headline(report), engine_line(report), table.trim_fmt());
    if let Some(certificate) = &report.certificate {
        let CertificateReport { fingerprint, authority, until } = certificate;
        text.push_str(&format!(
            "\n\ncertificate {fingerprint}, issued by CA {authority}, valid until {until}"
        ));
    }
    if let Some(outside) = &report.outside {
        text.push_str(&format!(
            "\n\nexternal clients connect on port {}, each with its own key",
            outside.port
        ));
    }
    for note in &report.notes {
        text.push_str(&format!("\n\nnote: [{}] {}", note.reason, note.output));
    }
    if report.status != Status::Pass && !report.engine.log_tail.is_empty() {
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
        word(report.status),
        if report.step == "ready" { "ready".to_owned() } else { format!("at step {}", report.step) },
        report.address.as_deref().unwrap_or("unknown"),
        report.release_id,
        duration(report.uptime_seconds),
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
        Role::Active => ", active NimsForest node",
        Role::Standby => ", NimsForest standby",
        Role::None => "",
    };
    let mut line = format!("engine: {}{version}, {pid}, {restarts}{role}", engine.kind);
    if let Some(exit) = &engine.last_exit {
        let how = match (exit.code, exit.signal) {
            (Some(code), _) => format!("with code {code}"),
            (None, Some(signal)) => format!("on signal {signal}"),
            (None, None) => "with unknown status".to_owned(),
        };
        line.push_str(&format!("; last exited at {} {how}", exit.time));
    }
    line
}

fn words(check: &Check) -> String {
    match &check.reason {
        Some(reason) => format!("[{reason}] {}", check.output),
        None => check.output.clone(),
    }
}

fn measured(check: &Check) -> String {
    match &check.observed_value {
        Value::Null => String::new(),
        value if check.observed_unit == "pid" => format!("pid {value}"),
        value => format!("{value} {}", check.observed_unit),
    }
}

fn word(status: Status) -> &'static str {
    match status {
        Status::Pass => "pass",
        Status::Warn => "warn",
        Status::Fail => "FAIL",
    }
}

fn shade(status: Status) -> Color {
    match status {
        Status::Pass => Color::Green,
        Status::Warn => Color::Yellow,
        Status::Fail => Color::Red,
    }
}

fn duration(seconds: u64) -> String {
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
    fn wait_continues_while_checks_improve_and_times_out_otherwise() {
        let (begun, minute) = (Instant::now(), Duration::from_secs(60));
        let mut patience = Patience { since: begun, best: 0 };
        let mut is_over =
            |seconds, passing| patience.is_over(passing, minute, begun + Duration::from_secs(seconds));
        assert!(!is_over(50, 3));
        assert!(!is_over(100, 5));
        assert!(!is_over(150, 4), "fewer passing checks should not count as progress");
        assert!(is_over(160, 5));
        assert!(Patience { since: begun, best: 0 }.is_over(0, Duration::ZERO, begun), "a zero wait should expire immediately");
    }
}
