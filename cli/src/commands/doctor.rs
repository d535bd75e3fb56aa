//! `morpheus doctor`: lists the problems of a forest with their remedies, the most urgent first. It can also write a
//! support bundle with the state and logs of all nodes.

mod repair_preview;

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use forest_core::health::{BackupHealthReport, HealthStatus};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::redact::Redactor;
use forest_core::registry::Registry;
use forest_core::streams::{InventoryCompleteness, StreamProblem};
use forest_core::time::rfc3339;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use self::repair_preview::RepairPreview;
use super::change::Change;
use super::status::format_stream_problem;
use crate::clients::url_check::check_client_urls;
use crate::error::CliError;
use crate::execute::acknowledge::acknowledge_losses;
use crate::execute::{ExecutionOptions, Executor};
use crate::machines::context::{CliCommandContext, OpenedForest};
use crate::machines::discovery::LocatedForest;
use crate::observe::backup::find_rejected_manifest;
use crate::observe::doctor::remedies::{add_operations, member_findings};
use crate::observe::doctor::root_ca::{next_root_finding, rotation_note};
use crate::observe::doctor::{DoctorFinding, ObservedForestState, backup_health, describe_last_backup};
use crate::observe::logs::{read_redactor, stream_redacted_logs};
use crate::observe::majority::DocumentReading;
use crate::observe::operations::UnfinishedOperation;
use crate::observe::share::AuditedForest;
use crate::observe::state::ObservedForest;
use crate::observe::streams::reported_stream_health;
use crate::record;
use crate::share::registry_client::RegistryClient;
use crate::transport::logs::{LogLine, LogQuery};
use crate::transport::probe::{NodeProbeAddress, NodeProbeError, NodeProbeHttpClient, NodeProbeResult};
use crate::ui::{CliCommandResult, pluralize, print_stderr};

/// Arguments of `morpheus doctor`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus doctor grove
  morpheus doctor grove --acknowledge
  morpheus doctor grove --bundle grove-support.json")]
pub struct DoctorArgs {
    /// Name of the forest; optional if there is a default (see `morpheus config use`)
    pub forest: String,
    /// Stop reporting the messages, replicas and backups that have been lost so far; a later loss is reported again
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
    findings: &'a [DoctorFinding],
    /// Information about streams that requires no action.
    notices: Vec<&'a StreamProblem>,
    /// Remarks that require no action, such as a running operation or a client URL that could not be checked.
    notes: Vec<String>,
    /// The plan of `morpheus node repair`.
    repair: RepairPreview,
    /// The scheduled backups, or `null` if no node reports a schedule.
    backup: Option<BackupHealthReport>,
}

/// Maximum age of the log lines in a support bundle.
const MAX_BUNDLE_LOG_AGE: SignedDuration = SignedDuration::from_mins(15);
/// Maximum number of log lines in a support bundle. The newest are kept.
const MAX_BUNDLE_LOG_LINES: usize = 20_000;

impl DoctorArgs {
    pub(super) async fn run(
        &self,
        opened: OpenedForest,
        cx: &CliCommandContext<'_>,
    ) -> Result<CliCommandResult, CliError> {
        let provider = &opened.provider;
        if self.acknowledge {
            Box::pin(super::change::move_unavailable_share(&opened, cx)).await?;
            acknowledge_losses(&opened.locate().await, cx.ui).await?;
        }
        let AuditedForest { forest, registry, probes, reading, audit } = AuditedForest::read(&opened).await?;
        if forest.record.status == record::ForestLifecycleStatus::Removing && !audit.is_view_doubtful {
            let name = &forest.record.id;
            let message = format!("forest {name} is partly torn down");
            let next = forest.teardown_advice(&probes);
            let error = CliError::new(Reason::NotHealthy, format!("{message}; {next}"));
            let reason = Some(Reason::OperationInterrupted.into());
            let finding =
                DoctorFinding { status: HealthStatus::Fail, nodes: Vec::new(), reason, message, next };
            let repair = RepairPreview::none("a teardown cannot be taken back");
            return Ok(self.build_output(&[finding], &[], Vec::new(), &[], repair).with_error(Some(error)));
        }
        let stream_problems = reported_stream_health(&probes).unwrap_or_default().problems;
        let urls =
            check_client_urls(provider.http(), provider.registry_client(), &forest.record.id, &probes).await;
        let is_managed = provider.kind().is_some();
        let mut findings = ObservedForestState {
            forest: forest.record.id.as_str(),
            probes: &probes,
            absent: &forest.nodes.absent,
            orphans: &forest.nodes.orphans,
            stream_problems: &stream_problems,
            client_url_findings: &urls.findings,
            provider_error: forest.nodes.hosts.as_ref().err(),
            now: Timestamp::now(),
        }
        .findings();
        if forest.record.status == record::ForestLifecycleStatus::Active
            && let Some(shutdown) = forest.nodes.shutdown
        {
            let unreachable = Some(Reason::AgentUnreachable.into());
            for finding in findings.iter_mut().filter(|finding| finding.reason == unreachable) {
                finding.message = shutdown.describe(&self.forest);
                finding.next = shutdown.remedy(&self.forest);
            }
        }
        let share = provider.registry_client();
        findings.extend(find_rejected_manifest(share, &forest.record.id));
        let document = share.read_signed(&forest.record.id).ok();
        findings.extend(document.as_ref().and_then(next_root_finding));
        let notes =
            [audit.notes.clone(), urls.notes, Vec::from_iter(document.as_ref().and_then(rotation_note))];
        let bundle = match &self.bundle {
            Some(path) => {
                Some((path, bundle_redactor(share, &forest.record.id)?, collect_logs(&forest, &probes).await))
            }
            None => None,
        };
        let operations = UnfinishedOperation::read(share, &forest.record.id, cx.env, cx.ui);
        add_operations(&mut findings, &operations);
        let repair = if !is_managed {
            RepairPreview::none("morpheus does not manage the machines of this forest")
        } else if operations.iter().any(|operation| operation.running) {
            for finding in findings.iter_mut().filter(|finding| finding.suggests_repair()) {
                Reason::Busy.remedy().clone_into(&mut finding.next);
            }
            RepairPreview::none("another command is changing the forest")
        } else {
            let is_forked = reading.as_ref().is_ok_and(|reading| reading.fork().is_some());
            let preview = preview_repair(forest, registry, reading, &mut findings, &probes, cx).await;
            if audit.is_view_doubtful {
                RepairPreview::none("the share and the nodes disagree about the forest")
            } else if findings.is_empty() && !audit.findings.is_empty() && !is_forked {
                RepairPreview::none("only files on the share are affected")
            } else {
                preview
            }
        };
        audit.merge_into(&mut findings);
        if let Some((path, redactor, logs)) = bundle {
            self.write_bundle(path, &findings, &probes, provider.http(), logs, &redactor).await?;
        }
        Ok(self.build_output(
            &findings,
            &stream_problems,
            collect_notes(notes.concat(), &operations, &probes),
            &probes,
            repair,
        ))
    }
}

/// Adds the findings about the signed members, and plans the repair if there is any finding.
async fn preview_repair(
    forest: LocatedForest<'_>,
    registry: Registry,
    reading: Result<DocumentReading, CliError>,
    findings: &mut Vec<DoctorFinding>,
    probes: &[NodeProbeResult],
    cx: &CliCommandContext<'_>,
) -> RepairPreview {
    let observed =
        match reading.and_then(|reading| ObservedForest::from_probes(&forest, &registry, reading, probes)) {
            Ok(observed) => observed,
            Err(error) => return RepairPreview::none(error.message),
        };
    // They explain other warnings, such as the orphaned machine of a member that has left.
    let position = findings.iter().take_while(|finding| finding.status == HealthStatus::Fail).count();
    findings.splice(position..position, member_findings(&observed));
    if findings.is_empty() && observed.fork().is_none() {
        return RepairPreview::none("no problems were found");
    }
    let mut options = ExecutionOptions::default();
    options.safety.dry_run = true;
    let mut change =
        Change::new(Executor::new(cx, forest, observed.document.clone(), options), registry, observed);
    Box::pin(RepairPreview::plan(&mut change, findings, probes)).await
}

/// Adds the states that are no faults to `notes`.
fn collect_notes(
    mut notes: Vec<String>,
    operations: &[UnfinishedOperation],
    probes: &[NodeProbeResult],
) -> Vec<String> {
    notes.extend(
        operations.iter().filter(|operation| operation.running).map(|operation| operation.message.clone()),
    );
    let mut servers = probes.iter().filter_map(|probe| probe.health.as_ref().ok()?.report.jetstream.as_ref());
    if servers.any(|server| server.quorum_lowered) {
        let note = "the quorum is lowered for five minutes after a rescue; keep the lost machines off, because a \
                    partition could now split the forest";
        notes.push(note.to_owned());
    }
    let needs_reboot = |probe: &&NodeProbeResult| {
        let boot = probe.health.as_ref().ok().and_then(|health| health.report.boot.as_ref());
        !probe.target.ip.is_loopback() && boot.is_some_and(|boot| boot.reboot_required)
    };
    let nodes: Vec<_> = probes.iter().filter(needs_reboot).map(|probe| probe.target.node.as_str()).collect();
    if !nodes.is_empty() {
        notes.push(format!(
            "a reboot is pending on {}; run `morpheus node restart FOREST --reboot --if-required`",
            nodes.join(", ")
        ));
    }
    notes
}

/// Returns the redactor for a support bundle. A bundle is meant to be shared, so none is written without the secrets.
fn bundle_redactor(registry_client: &RegistryClient, forest: &ForestId) -> Result<Redactor, CliError> {
    read_redactor(registry_client, forest).map_err(|err| {
        let message = format!(
            "cannot write a support bundle, because the secrets to redact could not be read: {}",
            err.message
        );
        CliError::new(err.reason, message)
    })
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
        Ok(true)
    };
    let query = LogQuery { from, follow: false, tail: None };
    let on_warning = |warning: &str| print_stderr(warning, "\n");
    if let Err(err) = stream_redacted_logs(forest, nodes, query, &mut on_line, &on_warning).await {
        lines.push(json!({"error": err.message}));
    }
    lines.split_off(lines.len().saturating_sub(MAX_BUNDLE_LOG_LINES))
}

impl DoctorArgs {
    fn build_output(
        &self,
        findings: &[DoctorFinding],
        stream_problems: &[StreamProblem],
        notes: Vec<String>,
        probes: &[NodeProbeResult],
        repair: RepairPreview,
    ) -> CliCommandResult {
        let forest = &self.forest;
        let are_streams_known = reported_stream_health(probes).is_some_and(|health| {
            health.completeness != InventoryCompleteness::Unknown && health.streams_without_leader == 0
        });
        let mut text = match findings.len() {
            0 if !are_streams_known => format!(
                "{forest}: no problems found on {}, but not all streams are known to work yet; run `morpheus stream list \
                 {forest}`",
                pluralize(probes.len(), "node")
            ),
            0 => {
                format!("{forest}: no problems found on {}", pluralize(probes.len(), "node"))
            }
            1 => format!("{forest}: 1 problem"),
            count => format!("{forest}: {count} problems, the most urgent first"),
        };
        for (index, DoctorFinding { nodes, message, next, .. }) in findings.iter().enumerate() {
            let prefix = if nodes.is_empty() { String::new() } else { format!("{}: ", nodes.join(", ")) };
            text.push_str(&format!("\n\n{}. {prefix}{message}\n   next: {next}", index + 1));
        }
        if !findings.is_empty() {
            text.push_str(&format!("\n\n{}", repair.render(forest)));
        }
        let notices: Vec<_> = stream_problems.iter().filter(|problem| problem.is_notice()).collect();
        for notice in &notices {
            text.push_str(&format!("\n\n{}", format_stream_problem(notice, forest)));
        }
        for note in &notes {
            text.push_str(&format!("\n\nnote: {note}"));
        }
        let backup = backup_health(probes);
        if let Some(backup) = backup.as_ref().filter(|backup| !backup.overdue && backup.last_error.is_none())
        {
            text.push_str(&format!("\n\n{}", describe_last_backup(backup)));
        }
        if let Some(path) = &self.bundle {
            let path = path.display();
            text.push_str(&format!(
                "\n\nwrote the support bundle to {path}; it contains addresses, stream names and user \
                 names, so review it before sharing"
            ));
        }
        let problem = findings.first().map(|first| {
            CliError::new(Reason::NotHealthy, format!("forest {forest} has problems; next: {}", first.next))
        });
        CliCommandResult::new(
            &DoctorOutput { forest_id: forest, findings, notices, notes, repair, backup },
            text,
        )
        .with_error(problem)
    }

    /// Writes the support bundle to a new file with mode 0600. Fails if the file exists.
    async fn write_bundle(
        &self,
        path: &Path,
        findings: &[DoctorFinding],
        probes: &[NodeProbeResult],
        http: &NodeProbeHttpClient,
        logs: Vec<Value>,
        redactor: &Redactor,
    ) -> Result<(), CliError> {
        let nodes = join_all(probes.iter().map(|probe| collect_node_state(http, probe))).await;
        let bundle = json!({
            "created_at": rfc3339(Timestamp::now()),
            "morpheus": env!("CARGO_PKG_VERSION"),
            "forest_id": self.forest,
            "findings": findings,
            "nodes": nodes,
            "logs": logs,
        });
        let text = format!("{:#}\n", redact_json(bundle, redactor));
        let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
        let result = file.and_then(|mut file| file.write_all(text.as_bytes()));
        result.map_err(|err| CliError::local_io("write", path, &err))
    }
}

/// Collects the raw health and monitoring responses of a node. A failed request is stored as its error message.
async fn collect_node_state(http: &NodeProbeHttpClient, probe: &NodeProbeResult) -> Value {
    let NodeProbeAddress { node, ip, health_port, monitor_port, .. } = &probe.target;
    let endpoints = [
        (health_port, "health"),
        (health_port, "events"),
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
        Value::Object(keys) => keys
            .into_iter()
            .map(|(key, value)| (key, redact_json(value, redactor)))
            .collect::<serde_json::Map<_, _>>()
            .into(),
        other => other,
    }
}
