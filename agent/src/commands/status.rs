//! `forest-agent status`: shows the local daemon's health report in human-readable form.

use std::process::ExitCode;
use std::time::Duration;

use comfy_table::{Attribute, Cell, Color};
use forest_basics::reason::HealthStatus;
use forest_basics::sanitize;
use forest_basics::time::format_duration;
use forest_core::health::{
    AgentStep, CertificateReport, HealthReport, NimsforestRole, ReportedHealthCheckResult,
};
use serde_json::Value;

use super::output::{print_json, print_sanitized, should_use_colour, styled_table};
use super::{CommandResult, ProcessEnv, call_daemon, try_block_on};
use crate::cli::CommonArgs;
use crate::config::AgentSettings;
use crate::control::ControlRequest;

pub(super) fn run(
    settings: &AgentSettings,
    common: &CommonArgs,
    environment: &ProcessEnv,
    wait: Option<Duration>,
) -> CommandResult {
    let request = ControlRequest::Status { wait: wait.unwrap_or_default() };
    let report: HealthReport = try_block_on(call_daemon(settings, request))?;
    if common.json {
        print_json(&report);
    } else {
        print_sanitized(&render(&report, should_use_colour(environment)));
    }
    Ok(if report.status == HealthStatus::Fail { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Formats the health report as a headline and a table of checks, followed by the engine's log tail if the node is not
/// healthy. The only control sequences in the result are the table's colours.
fn render(report: &HealthReport, colour: bool) -> String {
    let mut table = styled_table(colour);
    table.set_width(terminal_width());
    for (name, check) in report.checks.iter() {
        let status = Cell::new(status_label(check.status))
            .fg(status_colour(check.status))
            .add_attribute(Attribute::Bold);
        table.add_row([
            status,
            Cell::new(name),
            Cell::new(sanitize::text(&format_observed_value(check))),
            Cell::new(sanitize::text(&format_check_output(check))),
        ]);
    }
    let summary = format!("{}\n\n{}", headline(report), engine_line(report));
    format!("{}\n{}{}", sanitize::text(&summary), table.trim_fmt(), sanitize::text(&details(report)))
}

/// Returns the paragraphs that follow the table of checks.
fn details(report: &HealthReport) -> String {
    let mut text = String::new();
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

    // The report does not say whether the operator must name the machine of a new node.
    let needs_machine = false;
    let stream_health = report.jetstream.iter().filter_map(|usage| usage.stream_health.as_ref());
    for problem in stream_health.flat_map(|health| &health.problems) {
        let description = sanitize::line(&problem.describe_with_nodes());
        text.push_str(&format!(
            "\n\nstreams: [{}] {description}; {}",
            problem.reason,
            problem.remedy(report.forest_id.as_str(), needs_machine).next
        ));
    }
    for note in &report.notes {
        text.push_str(&format!("\n\nnote: [{}] {}", note.reason, note.output));
    }

    if report.status != HealthStatus::Pass && !report.engine.log_tail.is_empty() {
        text.push_str("\n\nlast lines of the engine's log, which can contain text from clients:\n");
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
        if report.step == AgentStep::Ready { "ready".to_owned() } else { format!("at step {}", report.step) },
        report.address.as_deref().unwrap_or("unknown"),
        report.release_id.as_deref().unwrap_or("(unknown version)"),
        format_duration(report.uptime_seconds),
    )
}

fn engine_line(report: &HealthReport) -> String {
    let engine = &report.engine;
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

    let mut line = format!("engine: {}, {pid}, {restarts}{role}", report.describe_engine());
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

fn terminal_width() -> u16 {
    rustix::termios::tcgetwinsize(std::io::stdout()).map_or(120, |size| size.ws_col.max(60))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use forest_core::health::HealthCheckName;
    use jiff::Timestamp;

    use super::*;
    use crate::health::{HttpCallerTrustLevel, build_report, test_node_status};

    #[test]
    fn agent_status_prints_no_control_characters_from_the_health_report() {
        let now = Instant::now();
        let healthy =
            build_report(&test_node_status(now), HttpCallerTrustLevel::Trusted, now, Timestamp::now());
        let canary = "canary\u{7}\u{1b}c\u{9b}\u{202e}";
        let mut json = serde_json::to_value(healthy).unwrap();
        json["status"] = "warn".into();
        json["engine"]["version"] = canary.into();
        json["checks"][HealthCheckName::PeersReachable.as_str()][0]["output"] = canary.into();
        let mut report: HealthReport = serde_json::from_value(json).unwrap();
        report.engine.log_tail = vec![canary.to_owned()];

        let text = render(&report, false);
        assert_eq!(text.matches("canary").count(), 3, "{text}");
        assert!(!text.contains(['\u{7}', '\u{1b}', '\u{9b}', '\u{202e}']), "{text:?}");
    }
}
