//! `morpheus doctor`: lists the problems of a forest with their remedies, the most urgent first. It can also write a
//! support bundle with the state and logs of all nodes.

mod key_copy;
mod server_version;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use forest_basics::reason::Reason;
use forest_basics::redact::Redactor;
use forest_basics::sanitize;
use forest_basics::time::rfc3339;
use forest_core::diagnosis::{Diagnosis, ForestState, Problem};
use forest_core::health::{BackupHealthReport, LocalUsersReport};
use forest_core::streams::StreamProblem;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use super::examination::Examination;
use crate::clients::url_check::check_client_urls;
use crate::error::CliError;
use crate::execute::acknowledge::acknowledge_losses;
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::observe::backup::review::review_backups;
use crate::observe::logs::stream_redacted_logs;
use crate::observe::root_ca::rotation_note;
use crate::transport::logs::{LogLine, LogQuery};
use crate::transport::probe::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient, NodeProbeResult};
use crate::ui::problems::{render_notes, render_problems};
use crate::ui::{CliCommandResult, CommandResult, Text, pluralize};

/// Arguments of `morpheus doctor`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus doctor grove
  morpheus doctor grove --acknowledge
  morpheus doctor grove --bundle grove-support.json")]
pub struct DoctorArgs {
    /// Name of the forest; optional if `MORPHEUS_FOREST` is set
    pub forest: String,
    /// Stop reporting lost messages, replicas and backups, and disks that were not wiped; a later loss is reported again.
    /// Without such a loss, confirm that you have copied your operator key
    #[arg(long)]
    pub acknowledge: bool,
    /// Write a support bundle with the nodes' state and recent logs to a new file; passwords, keys and
    /// variable values are redacted, but addresses and names are not
    #[arg(long, value_name = "FILE")]
    pub bundle: Option<PathBuf>,
}

/// The diagnosis of a forest.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct DoctorOutput<'a> {
    forest_id: &'a str,
    /// Problems that need action, most urgent first. Empty if there are none.
    findings: &'a [Problem],
    /// Information about streams that requires no action.
    notices: Vec<&'a StreamProblem>,
    /// Remarks that require no action, such as a running operation or a client URL that could not be checked.
    notes: Vec<String>,
    /// The scheduled backups, or `null` if no node reports a schedule.
    backup: Option<BackupHealthReport>,
}

/// Maximum age of the log lines in a support bundle.
const MAX_BUNDLE_LOG_AGE: SignedDuration = SignedDuration::from_mins(15);
/// Maximum number of log lines in a support bundle. The newest are kept.
const MAX_BUNDLE_LOG_LINES: usize = 20_000;

impl DoctorArgs {
    pub(super) async fn run(&self, opened: OpenedForest, cx: &CliCommandContext<'_>) -> CommandResult {
        let provider = &opened.provider;
        let share = provider.registry_client();
        let id = &opened.record.id;
        if self.acknowledge {
            Box::pin(acknowledge(&opened, cx)).await?;
        }

        let mut examination = Examination::read_until_settled(&opened, cx.ui).await?;
        examination.inspect_machines().await;
        let urls =
            check_client_urls(provider.http(), share, id, &examination.probes, examination.streams.as_ref())
                .await;
        examination.other_problems = urls.findings;
        let schedule = BackupHealthReport::combine(examination.state().reports());
        let backups = review_backups(share, id, schedule.as_ref());
        examination.other_problems.extend(backups.problems);
        let firewall = Vec::from_iter(examination.review_firewall().await);
        let mut dns = examination.review_dns().await;
        dns.extend(examination.review_load_balancer().await);
        examination.find_foreign_addresses().await;
        let logins = Vec::from_iter(examination.review_logins().await);

        let Examination { probes, streams, .. } = &examination;
        let state = examination.state();
        let diagnosis = examination.diagnose().require_certainty(id.as_str());
        let rotation = Vec::from_iter(examination.document().and_then(rotation_note));
        let key =
            Vec::from_iter(examination.document().and_then(|document| key_copy::reminder(document, cx)));
        let server = Vec::from_iter(server_version::advice(&state));
        let notes = [
            examination.notes(),
            urls.notes,
            backups.notes,
            firewall,
            dns,
            logins,
            rotation,
            collect_notes(probes),
            server,
            key,
        ]
        .concat();

        let mut text = render(&state, &diagnosis, &notes, cx.ui.is_verbose());
        if let Some(path) = &self.bundle {
            write_bundle(path, &diagnosis.problems, &examination).await?;
            text.push_paragraph(format!(
                "wrote the support bundle to {}; it contains addresses, stream names and user names, so review it \
                 before sharing",
                path.display()
            ));
        }

        let exits =
            diagnosis.notices.iter().filter(|notice| notice.reason.known() == Some(Reason::NimsforestExited));
        let output = DoctorOutput {
            forest_id: id.as_str(),
            findings: &diagnosis.problems,
            notices: streams
                .iter()
                .flat_map(|health| &health.problems)
                .filter(|problem| problem.is_notice())
                .collect(),
            notes: notes.into_iter().chain(exits.map(Problem::describe)).collect(),
            backup: schedule,
        };
        let result = CliCommandResult::new(&output, text);
        if diagnosis.problems.is_empty() {
            return Ok(result);
        }
        let error = CliError::new(Reason::NotHealthy, format!("forest {id} has problems"));
        Ok(result.with_error(Some(error)))
    }
}

/// Acknowledges the losses, or else the copy of the operator key. Accepting a loss says nothing about that copy.
async fn acknowledge(opened: &OpenedForest, cx: &CliCommandContext<'_>) -> Result<(), CliError> {
    super::change::move_unavailable_share(opened, cx).await?;
    if acknowledge_losses(&opened.locate().await, cx.ui).await? {
        return Ok(());
    }

    match opened.provider.registry_client().documents().read_signed(&opened.record.id) {
        Ok(document) if key_copy::acknowledge(&document, cx)? => {
            cx.ui.print_info("acknowledged: you have a copy of your operator key");
        }
        _ => cx.ui.print_info("none of the nodes that respond reports a loss, so nothing was acknowledged"),
    }
    Ok(())
}

/// Returns the text of `doctor`.
pub(super) fn render(
    state: &ForestState<'_>,
    diagnosis: &Diagnosis,
    notes: &[String],
    with_symptoms: bool,
) -> Text {
    let verdict = match diagnosis.problems.len() {
        0 if state.is_command_running => format!("a command is running; {}", diagnosis.headline()),
        0 => format!("no problems found on {}", pluralize(state.nodes.len(), "node")),
        1 => "1 problem".to_owned(),
        count => format!("{count} problems, the most urgent first"),
    };

    let is_damaged = diagnosis.problems.iter().any(|problem| problem.has_reason(Reason::BackupCorrupt));
    let backup = BackupHealthReport::combine(state.reports())
        .filter(|backup| !is_damaged && !backup.overdue && backup.last_error.is_none());

    let mut text = Text::from(format!("{}: {verdict}", state.forest));
    text.push_paragraph(render_problems(&diagnosis.problems, state.now, with_symptoms));
    text.push_paragraph(render_notes(notes, diagnosis));
    text.push_paragraph(backup.map(|backup| backup.describe_age()).unwrap_or_default());
    text
}

/// Returns the states of the nodes that are no faults.
fn collect_notes(probes: &[NodeProbeResult]) -> Vec<String> {
    let mut notes = Vec::new();
    let mut servers = probes.iter().filter_map(|probe| probe.report()?.jetstream.as_ref());
    if servers.any(|server| server.quorum_lowered) {
        let note = "the quorum is lowered for five minutes after a rescue; keep the lost machines off, because a \
                    partition could now split the forest";
        notes.push(note.to_owned());
    }

    let needs_reboot = |probe: &&NodeProbeResult| {
        let boot = probe.report().and_then(|report| report.boot.as_ref());
        !probe.target.ip.is_loopback() && boot.is_some_and(|boot| boot.reboot_required)
    };
    let nodes: Vec<_> = probes.iter().filter(needs_reboot).map(|probe| probe.target.node.as_str()).collect();
    if !nodes.is_empty() {
        notes.push(format!(
            "a reboot is pending on {}; run `morpheus node restart FOREST --reboot --if-required`",
            nodes.join(", ")
        ));
    }
    notes.extend(describe_local_users(probes));
    notes
}

/// Says who may connect on the nodes, because a client that the firewall rejects sees only a refused connection.
fn describe_local_users(probes: &[NodeProbeResult]) -> Option<String> {
    let limits: Vec<_> = probes.iter().filter_map(|probe| probe.report()?.local_users.as_ref()).collect();
    if limits.is_empty() {
        return None;
    }

    let others: BTreeSet<&str> = limits.into_iter().flat_map(LocalUsersReport::admitted).collect();
    let users: Vec<_> = ["root"].into_iter().chain(others).collect();
    Some(format!(
        "on the nodes, port 4222 refuses all Unix users but {} and the engine's; to admit one, list it under \
         clients.local_users in the spec",
        sanitize::line(&users.join(", "))
    ))
}

/// Collects the recent log lines of the nodes that are not silent. A failure is appended as an `error` entry.
async fn collect_logs(forest: &LocatedForest<'_>, probes: &[NodeProbeResult]) -> Vec<Value> {
    if forest.provider.kind().is_none() {
        return Vec::new();
    }
    let nodes =
        probes.iter().filter(|probe| !probe.is_silent()).map(|probe| probe.target.node.clone()).collect();
    let from = Timestamp::now().checked_sub(MAX_BUNDLE_LOG_AGE).ok();
    let mut lines = Vec::new();
    let mut on_line = |line: LogLine| {
        lines.push(json!(line));
        Ok(ControlFlow::Continue(()))
    };
    let query = LogQuery { from, ..LogQuery::default() };
    if let Err(err) = stream_redacted_logs(forest, nodes, &query, &mut on_line).await {
        lines.push(json!({"error": err.to_string()}));
    }
    lines.split_off(lines.len().saturating_sub(MAX_BUNDLE_LOG_LINES))
}

/// Writes the support bundle to a new file with mode 0600. Fails if the file exists.
async fn write_bundle(
    path: &Path,
    findings: &[Problem],
    examination: &Examination<'_>,
) -> Result<(), CliError> {
    let Examination { forest, probes, .. } = examination;
    // A bundle is meant to be shared, so none is written without the secrets to redact.
    let document =
        forest.provider.registry_client().documents().read_unsealed(&forest.record.id).map_err(|err| {
            err.context("cannot write a support bundle, because the secrets to redact could not be read")
        })?;
    let redactor = Redactor::default();
    redactor.add_secrets(&document.secret_values());

    let logs = collect_logs(forest, probes).await;
    let http = forest.provider.http();
    let nodes = join_all(probes.iter().map(|probe| collect_node_state(http, probe))).await;
    let bundle = json!({
        "created_at": rfc3339(Timestamp::now()),
        "morpheus": env!("CARGO_PKG_VERSION"),
        "forest_id": forest.record.id,
        "findings": findings,
        "nodes": nodes,
        "logs": logs,
    });

    let text = format!("{:#}\n", redact_json(bundle, &redactor));
    let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let result = file.and_then(|mut file| file.write_all(text.as_bytes()));
    result.map_err(|err| CliError::local_io("write", path, &err))
}

/// Collects the raw health and monitoring responses of a node. A failed request is stored as its error message.
async fn collect_node_state(http: &NodeProbeHttpClient, probe: &NodeProbeResult) -> Value {
    let NodeProbeAddress { node, ip, health_port, monitor_port, .. } = &probe.target;
    let endpoints = [
        (health_port, "health"),
        (health_port, "events"),
        (health_port, "streams"),
        (monitor_port, "varz"),
        (monitor_port, "routez"),
        (monitor_port, "jsz?accounts=true&streams=true&consumers=true&config=true"),
    ];
    let responses = join_all(endpoints.map(async |(port, path)| {
        let response = if probe.is_silent() {
            Err(NodeProbeError::Silent)
        } else {
            http.get_json(&probe.target, *port, path).await
        };
        (
            path.split('?').next().unwrap_or(path).to_owned(),
            response.unwrap_or_else(|err| err.to_string().into()),
        )
    }));

    let mut state: serde_json::Map<_, _> = responses.await.into_iter().collect();
    state.insert("node_id".to_owned(), json!(node));
    state.insert("ip".to_owned(), json!(ip));
    state.into()
}

/// Redacts secrets from every string value in the JSON.
fn redact_json(value: Value, redactor: &Redactor) -> Value {
    match value {
        Value::String(text) => redactor.redact(text.as_bytes()).unwrap_or(text).into(),
        Value::Array(items) => items.into_iter().map(|item| redact_json(item, redactor)).collect(),
        Value::Object(keys) => {
            keys.into_iter().map(|(key, value)| (key, redact_json(value, redactor))).collect()
        }
        other => other,
    }
}
