//! `morpheus status`: shows the health of a forest and of each node.

mod application;
pub(super) mod report;
mod sync;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::wait::Poller;
use forest_core::diagnosis::{Diagnosis, ForestState, NodeObservation, Problem};
use forest_core::health::{ApplicationSummary, InformationalHealthNotice, NimsforestRole};
use forest_core::spec::ForestSpec;
use jiff::Timestamp;

use self::report::StatusReport;
use super::examination::Examination;
use super::user::required_login_command;
use crate::args::parse_timeout;
use crate::clients::ingress::client_endpoints;
use crate::error::CliError;
use crate::machines::context::{CliCommandContext, ForestAccess, OpenedForest};
use crate::machines::shutdown::ForestShutdown;
use crate::sanitize;
use crate::transport::probe::NodeProbeResult;
use crate::ui::problems::{render_notes, render_problems};
use crate::ui::table::{Table, or_dash};
use crate::ui::{CliCommandResult, CommandResult, StdoutState, Text, pluralize};

/// Arguments of `morpheus status`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus status grove
  morpheus status grove --wait 10m
  morpheus status grove --watch")]
pub struct StatusArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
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
        let message = "expected a duration such as 10m";
        let next = format!("if this is a forest, run `morpheus status {text} --wait`");
        return Err(CliError::usage(message).with_next(next));
    }
    parse_timeout(text)
}

/// Refresh interval of `status --watch` and `status --wait`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

impl StatusArgs {
    /// Shows the forest's status once, or repeatedly with `--watch`. With `--wait`, it shows the first healthy
    /// status, or the last one before the timeout.
    #[expect(clippy::disallowed_methods, reason = "the output is refreshed periodically")]
    pub(super) async fn run_or_watch(&self, cx: &CliCommandContext<'_>) -> CommandResult {
        let show = || cx.with_forest(&self.forest, ForestAccess::Observe, |forest| self.run(forest, cx));

        if let Some(timeout) = self.wait {
            let forest = &self.forest;
            let poller = Poller::new(timeout, REFRESH_INTERVAL);
            let mut result = show().await?;
            if result.error.is_some() {
                let seconds = timeout.as_secs();
                cx.ui.print_info(format!("waiting up to {seconds} s for {forest} to become healthy"));
            }
            while result.error.is_some() && poller.pause().await {
                result = show().await?;
            }
            return Ok(result);
        }

        if !self.watch {
            return show().await;
        }

        let mut interrupted = pin!(cx.ui.interrupt_signal()?);
        while cx.ui.redraw_result(&show().await?)? == StdoutState::Open {
            tokio::select! {
                () = &mut interrupted => break,
                () = tokio::time::sleep(REFRESH_INTERVAL) => {}
            }
        }
        Ok(CliCommandResult::streamed())
    }

    async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let mut examination = Examination::read(&opened).await?;
        examination.confirm_stream_problems(cx.ui.shows_full_lists()).await;
        let may_wait = !self.watch && self.wait.is_none() && !examination.is_command_running;
        if may_wait && examination.diagnose().is_inconclusive {
            examination = Examination::read_until_settled(&opened, cx.ui).await?;
        }

        // No peer can tell why the nodes are silent, so the advice would be a guess that `doctor` contradicts.
        if may_wait && examination.probes.iter().all(|probe| probe.report().is_none()) {
            examination.inspect_machines().await;
        }

        let Examination { forest, probes, audit, .. } = &examination;
        let state = examination.state();
        let diagnosis = examination.diagnose().require_certainty(state.forest);
        let name = state.forest;
        let is_stopped = state.halt.iter().any(|halt| halt.has_reason(Reason::ForestStopped));
        let shutdown = if is_stopped { forest.nodes.shutdown } else { None };

        let mut report = StatusReport {
            stopped: shutdown == Some(ForestShutdown::Stopped),
            orphans: forest.nodes.orphans.clone(),
            share: audit.clone(),
            ..StatusReport::new(&state, &diagnosis, probes)
        };
        let listed_provider =
            opened.registry.forest(&forest.record.id).and_then(|copy| copy.get("provider")?.as_str());
        if state.provider.is_none()
            && let Some(listed) = listed_provider
        {
            listed.clone_into(&mut report.provider);
        }
        if let Some(shutdown) = shutdown {
            return Ok(render_shutdown(&report, shutdown));
        }

        let view = StatusView { state: &state, diagnosis: &diagnosis, report: &report, probes };
        let text = view.render(examination.notes(), cx.ui.is_verbose());
        let result = CliCommandResult::new(&report, text);
        if report.status == HealthStatus::Pass {
            return Ok(result);
        }
        let error = CliError::new(Reason::NotHealthy, format!("forest {name} is not healthy"));
        Ok(result.with_error(Some(error)))
    }
}

/// Everything from which the text of `status` is made.
pub(super) struct StatusView<'a> {
    pub(super) state: &'a ForestState<'a>,
    pub(super) diagnosis: &'a Diagnosis,
    pub(super) report: &'a StatusReport,
    pub(super) probes: &'a [NodeProbeResult],
}

impl StatusView<'_> {
    /// Returns the text. Unless it `is_verbose`, it lacks the symptoms, and the facts that never need attention.
    pub(super) fn render(&self, mut notes: Vec<String>, is_verbose: bool) -> Text {
        let Self { state, diagnosis, report, probes } = *self;
        let name = state.forest;
        let verdict = match diagnosis.problems.len() {
            0 => diagnosis.status.as_str().to_owned(),
            count => pluralize(count, "problem"),
        };
        let mut text = Text::status(name, verdict);
        text.push(diagnosis.headline());
        text.push(self.render_nodes());

        let mut facts = vec![connection_summary(state).map(Text::from), sync::summary(probes, is_verbose)];
        if is_verbose {
            let share_host = report.share.host.as_ref().map(|node| state.hosts.label(node.as_str()));
            facts.extend([
                encryption_summary(state).map(Text::from),
                share_host.map(|host| Text::labelled("share: ", format!("built in, kept by {host}"))),
            ]);
        }

        let application = ApplicationSummary::of(state.reports());
        let last_failure = application.and_then(|application| application.last_failure);
        let crashes = probes.iter().filter(|probe| !application::names_crash(probe, last_failure));
        notes
            .extend(crashes.filter_map(|probe| format_recent_crash(probe, name)).chain(collect_notes(state)));
        let mut remaining = diagnosis.clone();
        // One faulty script can cause several exits, which `doctor` lists.
        let is_exit = |notice: &Problem| notice.has_reason(Reason::NimsforestExited);
        let last_exit =
            remaining.notices.iter().filter(|notice| is_exit(notice)).map(|notice| notice.since).max();
        remaining.notices.retain(|notice| !is_exit(notice) || Some(notice.since) == last_exit);
        remaining
            .notices
            .retain(|notice| last_failure.is_none_or(|failure| failure.message != notice.message));

        if let Some(application) = application {
            text.push_paragraph(application::render(application, state.now));
        }
        text.push_paragraph(render_problems(&diagnosis.problems, state.now, is_verbose));
        text.push_paragraph(render_notes(&notes, &remaining));
        text.push_paragraph(facts.into_iter().flatten().chain([self.client_lines()]).collect::<Text>());
        text
    }

    fn render_nodes(&self) -> Table {
        let has_roles = self.state.reports().any(|report| report.role != NimsforestRole::None);
        let has_hosts = self.report.nodes.iter().any(|entry| entry.host.is_some());

        let mut header = vec!["node"];
        if has_hosts {
            header.push("host");
        }
        header.push("address");
        if has_roles {
            header.push("role");
        }
        header.extend(["version", "health"]);

        let rows = self.state.nodes.iter().zip(&self.report.nodes).map(|(node, entry)| {
            let health = match node.observation {
                NodeObservation::Reported(_) if self.state.is_down(node) => "fail",
                NodeObservation::Reported(_) if self.diagnosis.problem_of(node.name).is_some() => "warn",
                NodeObservation::Reported(_) => "pass",
                NodeObservation::Unverified => "unknown",
                _ if self.state.is_down(node) => "unreachable",
                _ => "no agent",
            };
            let report = node.observation.report();

            let mut row = vec![entry.node_id.clone()];
            if has_hosts {
                row.push(or_dash(entry.host.as_deref()));
            }
            row.push(entry.ip.clone());
            if has_roles {
                row.push(or_dash(report.map(|report| report.role.as_str())));
            }
            row.push(or_dash(report.and_then(|report| report.engine.version.as_deref())));
            row.push(health.to_owned());
            row
        });
        Table::new(&header, rows).with_optional(&["version", "address", "host"]).with_status("health")
    }

    /// Returns the lines that say where clients connect.
    fn client_lines(&self) -> Text {
        let local = |label| match self.report.client_urls.as_slice() {
            [] if self.state.nodes.iter().all(|node| self.state.is_down(node)) => None,
            [] if self.state.provider.is_none() => None,
            [] => Some(Text::command(label, format!("morpheus connect {}", self.state.forest))),
            urls => Some(Text::labelled(label, urls.join(","))),
        };

        let document = self.state.document;
        let nodes = self.probes.iter().map(|probe| (probe.target.ip, probe.report()));
        let endpoints = document.and_then(|document| client_endpoints(&document.clients().hostnames, nodes));
        let external = endpoints.map(|endpoints| endpoints.nats_urls().join(","));

        let mut lines = label_client_access(document.map(|document| &document.spec), external, local);
        lines.push(self.report.https_urls.lines());
        if !self.report.load_balancer.is_empty() {
            let addresses: Vec<_> = self.report.load_balancer.iter().map(ToString::to_string).collect();
            lines.push(Text::field("balancer", addresses.join(" ")));
        }
        lines
    }
}

/// Labels the ways into the forest of `spec`. `external` has the URLs at which users log in. `local` puts a label
/// before the URLs or the command that lead into the default account without a login.
fn label_client_access(
    spec: Option<&ForestSpec>,
    external: Option<String>,
    local: impl Fn(&'static str) -> Option<Text>,
) -> Text {
    match (external, spec.and_then(required_login_command)) {
        (Some(external), None) => {
            [Text::field("clients", external)].into_iter().chain(local("local:    ")).collect()
        }
        (Some(external), Some(_)) => Text::field("clients", external),
        (None, login) => match local("clients:  ") {
            Some(line) => login.map_or(line, |login| Text::command("clients:  ", login)),
            None => Text::default(),
        },
    }
}

fn render_shutdown(report: &StatusReport, shutdown: ForestShutdown) -> CliCommandResult {
    let label = shutdown.label();
    let rows = report.nodes.iter().map(|node| vec![node.node_id.clone(), node.ip.clone(), label.to_owned()]);
    let mut text = Text::status(report.forest_id.as_str(), label);
    text.push(Table::new(&["node", "address", "health"], rows));
    CliCommandResult::new(report, text).with_error(Some(shutdown.to_error(&report.forest_id)))
}

/// Returns a note about a recent crash on a node of `forest`. No health check shows it after the recovery.
fn format_recent_crash(probe: &NodeProbeResult, forest: &str) -> Option<String> {
    let crash = probe.report()?.engine.recent_crash()?;
    let node = &probe.target.node;
    Some(format!("{node}: {crash}; see `morpheus logs {forest} {node}`"))
}

/// Returns a line with the number of clients that the agents report, or `None` if they report none.
fn connection_summary(state: &ForestState<'_>) -> Option<String> {
    let loads = || state.reports().map(|report| report.load);
    let total = loads().filter_map(|load| load.connections).fold(0, u64::saturating_add);
    let external = loads().filter_map(|load| load.external_connections).fold(0, u64::saturating_add);
    if total == 0 {
        return None;
    }
    Some(format!("client connections: {total} ({external} external)"))
}

/// Returns a line with the CA and the shortest remaining certificate lifetime of the nodes that encrypt their routes.
/// Returns `None` if no node does, or if one of them reports no certificate.
fn encryption_summary(state: &ForestState<'_>) -> Option<String> {
    if state.reports().any(|report| report.tunnel.is_some()) {
        let is_encrypted = state.reports().all(|report| report.routes_encrypted);
        return is_encrypted.then(|| "routes encrypted: WireGuard".to_owned());
    }
    let encrypting = state.reports().filter(|report| report.routes_encrypted);
    let certificates: Option<Vec<_>> = encrypting.map(|report| report.certificate.as_ref()).collect();
    let earliest = certificates?.into_iter().min_by_key(|certificate| certificate.not_after.clone())?;
    let expires_at: Timestamp = earliest.not_after.parse().ok()?;
    let days = expires_at.duration_since(Timestamp::now()).as_hours() / 24;
    Some(format!(
        "routes encrypted: CA {}, certificates valid for at least {days} days",
        sanitize::line(&earliest.ca_fingerprint)
    ))
}

/// Returns the informational notes of all nodes, without duplicates.
fn collect_notes(state: &ForestState<'_>) -> BTreeSet<String> {
    let describe = |note: &InformationalHealthNotice| {
        let remedy = note.reason.known().map(|reason| format!("; {}", reason.remedy()));
        sanitize::line(&format!("{}{}", note.output, remedy.unwrap_or_default()))
    };
    state.reports().flat_map(|report| &report.notes).map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn footer_leads_with_the_urls_of_applications_and_never_into_an_unused_account() {
        let footer = |keys: &str, external: Option<&str>| {
            let spec = ForestSpec::parse(&format!("name: grove\n{keys}")).unwrap();
            let tunnel = |label| Some(Text::command(label, "morpheus connect grove"));
            label_client_access(Some(&spec), external.map(str::to_owned), tunnel).to_strings()
        };
        let url = Some("tls://a:4224");

        assert_eq!(footer("", None), ["clients:  morpheus connect grove"]);
        assert_eq!(
            footer("users: { shop: {} }", url),
            ["clients:  tls://a:4224", "local:    morpheus connect grove"]
        );
        assert_eq!(footer("accounts: { sales: { users: { shop: {} } } }", url), ["clients:  tls://a:4224"]);
        assert_eq!(
            footer("accounts: { sales: {} }", None),
            ["clients:  morpheus user add grove NAME --account ACCOUNT"]
        );
    }
}
