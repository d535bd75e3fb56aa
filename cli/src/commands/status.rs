//! `morpheus status`: shows the health of a forest and of each node.

mod sync;
mod wide;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use forest_core::health::{ForestHeadline, HealthStatus, InformationalHealthNotice, NimsforestRole};
use forest_core::reason::Reason;
use forest_core::streams::{InventoryCompleteness, StreamHealthReport, StreamProblem};
use forest_core::wait::Poller;
use jiff::Timestamp;

use crate::args::parse_timeout;
use crate::error::CliError;
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::shutdown::ForestShutdown;
use crate::observe::liveness;
use crate::observe::operations::UnfinishedOperation;
use crate::observe::report::{self, StatusReport};
use crate::observe::share::AuditedForest;
use crate::observe::streams::{reported_stream_health, stream_inventory};
use crate::transport::health_text::{clock_skew_check, describe_root_cause};
use crate::transport::probe::NodeProbeResult;
use crate::ui::table::{or_dash, render_table};
use crate::ui::{CliCommandResult, suggestions};
use crate::{record, sanitize};

/// Arguments of `morpheus status`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus status grove
  morpheus status grove --wait 10m
  morpheus status grove -o wide --watch")]
pub struct StatusArgs {
    /// Name of the forest; optional if there is a default (see `morpheus config use`)
    pub forest: String,
    /// Refresh the status until Ctrl-C
    #[arg(long, short)]
    pub watch: bool,
    /// Wait until the forest is healthy, for at most this long (without a value: 5m)
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m")]
    #[arg(value_parser = parse_wait, conflicts_with = "watch")]
    pub wait: Option<Duration>,
}

/// Parses the value of `--wait`. The value is optional, so a forest's name after the flag arrives here.
fn parse_wait(text: &str) -> Result<Duration, CliError> {
    if text.starts_with(|first: char| first.is_ascii_lowercase()) {
        return Err(CliError::usage(format!(
            "expected a duration such as 10m; if this is a forest, run `morpheus status {text} --wait`"
        )));
    }
    parse_timeout(text)
}

/// Refresh interval of `status --watch` and `status --wait`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

impl StatusArgs {
    /// Shows the forest's status once, or repeatedly with `--watch`.
    #[expect(clippy::disallowed_methods, reason = "the output is refreshed periodically")]
    pub(super) async fn run_or_watch(
        &self,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let show = || cx.with_forest(&self.forest, ForestAccess::Observe, |forest| self.run(forest, cx));
        if let Some(timeout) = self.wait {
            return wait_until_healthy(&self.forest, timeout, show, cx).await;
        }
        if !self.watch {
            return show().await;
        }
        let mut interrupted = pin!(cx.ui.interrupt_signal()?);
        while cx.ui.redraw_result(&show().await?)? {
            tokio::select! {
                () = &mut interrupted => break,
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
        }
        Ok(CliCommandResult::streamed())
    }

    async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let provider = &opened.provider;
        let AuditedForest { forest, probes, audit, .. } = AuditedForest::read(&opened).await?;
        let name = forest.record.id.as_str();
        let has_no_drift = forest.nodes.orphans.is_empty()
            && forest
                .record
                .members
                .iter()
                .all(|node| forest.nodes.hosts.is_err() || forest.host(node).is_ok());
        let stream_health = reported_stream_health(&probes);
        let details = match cx.ui.is_wide() {
            true => {
                Some(wide::render_tables(&probes, &stream_inventory(provider.http(), name, &probes).await))
            }
            false => None,
        };
        let has_stream_problem =
            stream_health.as_ref().map(StreamHealthReport::forest_status) == Some(HealthStatus::Warn);
        let is_managed = provider.kind().is_some();
        let advice = match has_no_drift {
            _ if !is_managed || audit.is_view_doubtful => format!("run `morpheus doctor {name}`"),
            _ if forest.record.status == record::ForestLifecycleStatus::Removing => {
                format!("the forest is partly torn down; {}", forest.teardown_advice(&probes))
            }
            true => match probes.iter().find(|probe| probe.health.is_err()) {
                Some(NodeProbeResult { target, .. }) => liveness::remedy(name, target.node.as_str(), &probes),
                None if has_stream_problem || probes.iter().any(reports_clock_skew) => {
                    format!("run `morpheus doctor {name}`")
                }
                None => format!("run `morpheus doctor {name}` or `morpheus logs {name}`"),
            },
            false if has_stream_problem => format!("run `morpheus doctor {name}`"),
            false => format!("run `morpheus node repair {name}`, then check `morpheus logs {name}`"),
        };
        let headline = report::headline(&probes, &forest.nodes.absent);
        let listed_provider =
            opened.registry.forest(&forest.record.id).and_then(|copy| copy.get("provider")?.as_str());
        let provider_name =
            if is_managed { &forest.record.provider } else { listed_provider.unwrap_or("unknown") };
        let report = report::status_report(name, provider_name, &probes, forest.nodes.orphans);
        let report = report.with_absent(forest.nodes.absent).with_stream_health(stream_health);
        let report = report.with_operations(UnfinishedOperation::read(
            provider.registry_client(),
            &forest.record.id,
            cx.env,
            cx.ui,
        ));
        let report = report.with_share(audit);
        let is_active = forest.record.status == record::ForestLifecycleStatus::Active;
        if is_active
            && headline.nodes_up == 0
            && let Some(shutdown) = forest.nodes.shutdown
        {
            let stopped = shutdown == ForestShutdown::Stopped;
            return Ok(render_shutdown(&StatusReport { stopped, ..report }, shutdown));
        }
        let client_hint = match format_client_hint(&report.client_urls) {
            client_hint if client_hint.is_empty() && is_managed => {
                format!("\n\nclients:  morpheus connect {name}")
            }
            client_hint => client_hint,
        };
        Ok(render_status(&report, &headline, &probes, &client_hint, &advice, details))
    }
}

/// Returns the first healthy result of `show`, or the last one before the timeout.
async fn wait_until_healthy<F: Future<Output = Result<CliCommandResult, CliError>>>(
    forest: &str,
    timeout: Duration,
    show: impl Fn() -> F,
    cx: &CliCommandContext<'_>,
) -> Result<CliCommandResult, CliError> {
    let poller = Poller::new(timeout, REFRESH_INTERVAL);
    let mut result = show().await?;
    if result.error.is_some() {
        cx.ui.print_info(&format!("waiting up to {} s for {forest} to become healthy", timeout.as_secs()));
    }
    while result.error.is_some() && poller.pause().await {
        result = show().await?;
    }
    Ok(result)
}

/// Returns whether the node's warnings merely repeat that a peer is missing, which the headline has said.
fn warns_only_about_peers(probe: &NodeProbeResult) -> bool {
    let Ok(health) = &probe.health else { return false };
    let reasons = [Reason::PeerUnreachable, Reason::MemberNotCurrent];
    health.report.status == HealthStatus::Warn
        && health.report.checks.iter().into_iter().all(|(_, check)| {
            check.status == HealthStatus::Pass || reasons.iter().any(|reason| check.has_reason(*reason))
        })
}

fn reports_clock_skew(probe: &NodeProbeResult) -> bool {
    probe.health.as_ref().is_ok_and(|health| clock_skew_check(&health.report).is_some())
}

/// Renders the status report.
///
/// `client_hint` explains how clients connect, `advice` is the advice for an unhealthy forest, and `details` are
/// the tables of `-o wide`.
fn render_status(
    report: &StatusReport,
    headline: &ForestHeadline,
    probes: &[NodeProbeResult],
    client_hint: &str,
    advice: &str,
    details: Option<String>,
) -> CliCommandResult {
    let name = &report.forest_id;
    let has_roles = probes.iter().any(|probe| probe.role() != NimsforestRole::None);
    let rows = report.nodes.iter().map(|node| {
        let probe = probes.iter().find(|probe| probe.target.node.as_str() == node.node_id);
        let (status, detail) = probe
            .map_or_else(|| ("unreachable", node.error.clone().unwrap_or_default()), node_health_summary);
        let has_outage = headline.nodes_up + headline.nodes_unverified < headline.nodes_total;
        let detail = match has_outage && probe.is_some_and(warns_only_about_peers) {
            true => "warns only about other nodes".to_owned(),
            false => suggestions::for_node(&detail, &node.node_id),
        };
        let mut row = vec![node.node_id.clone(), node.ip.clone(), status.to_owned(), detail];
        if has_roles {
            row.insert(2, or_dash(probe.map(|probe| probe.role().as_str().to_owned())));
        }
        row
    });
    let headers: &[&str] = if has_roles {
        &["node", "address", "role", "health", ""]
    } else {
        &["node", "address", "health", ""]
    };
    let mut text = format!("{name}: {}\n{headline}\n{}", report.status.as_str(), render_table(headers, rows));
    if let Some(details) = details {
        text.push_str(&format!("\n\n{details}\n"));
    }
    for UnfinishedOperation { running, message, .. } in &report.operations {
        text.push_str(&format!("\n{}: {message}", if *running { "note" } else { "warn" }));
    }
    for problem in report.stream_health.iter().flat_map(|health| &health.problems) {
        text.push_str(&format!("\n{}", format_stream_problem(problem, name)));
    }
    let completeness = report.stream_health.as_ref().map(|health| health.completeness);
    if report.status != HealthStatus::Pass && completeness == Some(InventoryCompleteness::Unknown) {
        text.push_str("\nwarn: more streams may be affected, because the meta leader did not list them");
    }
    text.extend(probes.iter().filter_map(|probe| format_recent_crash(probe, name)));
    text.extend(report.share.findings.iter().map(|finding| format!("\nwarn: {}", finding.message)));
    for orphan in &report.orphans {
        text.push_str(&format!("\norphaned: {} {}", orphan.kind, sanitize::line(&orphan.id)));
    }
    if let Some(connections) = connection_summary(probes) {
        text.push_str(&format!("\n{connections}"));
    }
    if let Some(sync) = sync::summary(probes) {
        text.push_str(&format!("\n{sync}"));
    }
    if let Some(encryption) = encryption_summary(probes) {
        text.push_str(&format!("\n{encryption}"));
    }
    text.extend(report.share.host.iter().map(|host| format!("\nshare: built in, kept by {host}")));
    for note in report.share.notes.iter().chain(&collect_notes(probes)) {
        text.push_str(&format!("\nnote: {note}"));
    }
    text.push_str(client_hint);
    let interrupted = report.operations.iter().find(|operation| !operation.running);
    let advice = interrupted.map_or(advice, |operation| &operation.next);
    let problem = (report.status != HealthStatus::Pass)
        .then(|| CliError::new(Reason::NotHealthy, format!("forest {name} is not healthy; next: {advice}")));
    CliCommandResult::new(report, text).with_error(problem)
}

fn render_shutdown(report: &StatusReport, shutdown: ForestShutdown) -> CliCommandResult {
    let label = shutdown.label();
    let rows = report.nodes.iter().map(|node| vec![node.node_id.clone(), node.ip.clone(), label.to_owned()]);
    let text =
        format!("{}: {label}\n{}", report.forest_id, render_table(&["node", "address", "health"], rows));
    CliCommandResult::new(report, text).with_error(Some(shutdown.to_error(&report.forest_id)))
}

/// Returns a new line about a recent crash on a node of `forest`. No health check shows it after the recovery.
fn format_recent_crash(probe: &NodeProbeResult, forest: &str) -> Option<String> {
    let crash = probe.health.as_ref().ok()?.report.engine.recent_crash()?;
    let node = &probe.target.node;
    Some(format!("\nnote: {node}: {crash}; see `morpheus logs {forest} {node}`"))
}

/// Formats a stream problem of `forest` as one line, with its severity and its remedy.
pub(super) fn format_stream_problem(problem: &StreamProblem, forest: &str) -> String {
    let label = if problem.is_notice() { "note" } else { problem.status.as_str() };
    sanitize::line(&format!(
        "{label}: {}; {}",
        problem.describe_with_nodes(),
        problem.remedy(forest, false).next
    ))
}

/// Returns a line with the number of clients that the agents report, or `None` if they report none.
fn connection_summary(probes: &[NodeProbeResult]) -> Option<String> {
    let loads =
        || probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| health.report.load);
    let total = loads().filter_map(|load| load.connections).fold(0, u64::saturating_add);
    let external = loads().filter_map(|load| load.external_connections).fold(0, u64::saturating_add);
    (total > 0).then(|| format!("client connections: {total} ({external} external)"))
}

/// Returns a line with the CA and the shortest remaining certificate lifetime of the nodes that encrypt their routes.
/// Returns `None` if no node does, or if one of them reports no certificate.
fn encryption_summary(probes: &[NodeProbeResult]) -> Option<String> {
    let reports = probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| &health.report);
    let certificates: Option<Vec<_>> =
        reports.filter(|report| report.routes_encrypted).map(|report| report.certificate.as_ref()).collect();
    let earliest = certificates?.into_iter().min_by_key(|certificate| certificate.not_after.clone())?;
    let expires_at: Timestamp = earliest.not_after.parse().ok()?;
    let days = expires_at.duration_since(Timestamp::now()).as_hours() / 24;
    Some(format!(
        "routes encrypted: CA {}, all certificates valid for at least {days} days",
        sanitize::line(&earliest.ca_fingerprint)
    ))
}

/// Returns the informational notes of all nodes, without duplicates.
fn collect_notes(probes: &[NodeProbeResult]) -> BTreeSet<String> {
    let reports = probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| &health.report);
    let describe = |note: &InformationalHealthNotice| {
        let remedy = note.reason.known().map(|reason| format!("; {}", reason.remedy()));
        sanitize::line(&format!("{}{}", note.output, remedy.unwrap_or_default()))
    };
    reports.flat_map(|report| &report.notes).map(describe).collect()
}

/// Returns a short health status for a node, and the reason for it.
fn node_health_summary(probe: &NodeProbeResult) -> (&'static str, String) {
    match &probe.health {
        Err(error) if error.is_unauthenticated_response() => ("unknown", error.to_string()),
        Err(_) if probe.varz.is_ok() => {
            ("no agent", "the agent is unreachable, but the NATS server is still running".to_owned())
        }
        Err(error) => ("unreachable", error.to_string()),
        Ok(health) if health.report.status == HealthStatus::Pass => ("pass", String::new()),
        Ok(health) => (health.report.status.as_str(), describe_root_cause(&health.report)),
    }
}

/// Returns the client URLs and a sample `nats` command, or an empty string if there is no URL.
pub(super) fn format_client_hint(urls: &[String]) -> String {
    match urls.first() {
        None => String::new(),
        Some(first) => {
            format!("\n\nclients:  {}\ntry:      nats --server {first} pub hello world", urls.join(","))
        }
    }
}
