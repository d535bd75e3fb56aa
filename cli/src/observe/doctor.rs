//! The analysis behind `morpheus doctor`. It turns the responses of the nodes and the provider into findings, and
//! reports root causes instead of their consequences. This module does no I/O.

pub(crate) mod remedies;
pub(crate) mod root_ca;

use forest_core::binary::EngineKind;
use forest_core::clock_skew::ClockSkew;
use forest_core::health::{
    BackupHealthReport, HealthCheckName, HealthReport, HealthStatus, ReportedHealthCheckResult,
    ScheduledVerificationReport, nimsforest_status,
};
use forest_core::reason::{Reason, ReceivedReasonCode};
use forest_core::streams::StreamProblem;
use forest_core::suggested_command::fill_placeholder;
use forest_core::time::format_duration;
use forest_core::version::NatsVersion;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::Serialize;

use crate::error::CliError;
use crate::machines::discovery::NodeWithoutAddress;
use crate::machines::discovery::OrphanedResource;
use crate::observe::liveness::{self, NodeLiveness};
use crate::sanitize;
use crate::transport::health_text::clock_skew_check;
use crate::transport::probe::NodeProbeResult;
use crate::ui::suggestions;

/// Tolerated lag of a node's clock in seconds. It is measured by the timestamps of the health checks, which are always
/// slightly old.
const MAX_CLOCK_BEHIND_SECS: i64 = 60;
/// The order in which `doctor` examines health checks: causes come before their consequences.
const CHECK_ORDER: [HealthCheckName; 7] = [
    HealthCheckName::ShareMounted,
    HealthCheckName::RegistryEntry,
    HealthCheckName::FirewallRules,
    HealthCheckName::EngineProcess,
    HealthCheckName::NatsServer,
    HealthCheckName::NatsJetstream,
    HealthCheckName::PeersReachable,
];

/// The observed state of a forest, which `morpheus doctor` diagnoses.
#[derive(Debug, Clone, Copy)]
pub struct ObservedForestState<'a> {
    /// The name of the forest.
    pub forest: &'a str,
    /// The probe results of the forest's nodes.
    pub probes: &'a [NodeProbeResult],
    /// Nodes without a known address.
    pub absent: &'a [NodeWithoutAddress],
    /// Leftover servers or directories that belong to no node.
    pub orphans: &'a [OrphanedResource],
    /// The lasting problems of the streams, consumers and stores.
    pub stream_problems: &'a [StreamProblem],
    /// The client URLs at which a handshake failed.
    pub client_url_findings: &'a [DoctorFinding],
    /// The error, if the provider failed to list the forest's machines.
    pub provider_error: Option<&'a CliError>,
    /// The current time on the operator's machine.
    pub now: Timestamp,
}

/// A problem that `morpheus doctor` found, and its remedy.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct DoctorFinding {
    /// The severity: `fail` if something is broken, `warn` if it still works but is at risk.
    #[schemars(extend("enum" = ["warn", "fail"]))]
    pub status: HealthStatus,
    /// The nodes that the problem affects. The list is empty if the problem concerns the whole forest.
    pub nodes: Vec<String>,
    pub reason: Option<ReceivedReasonCode>,
    /// The description of the problem that `doctor` found.
    pub message: String,
    /// The suggested remedy for the problem that `doctor` found.
    pub next: String,
}

impl DoctorFinding {
    /// Returns whether the remedy includes a repair.
    pub(crate) fn suggests_repair(&self) -> bool {
        self.next.contains(remedies::REPAIR_COMMAND)
    }

    pub(crate) fn has_reason(&self, reason: Reason) -> bool {
        self.reason == Some(reason.into())
    }

    /// Returns the warning about a leftover resource.
    pub fn for_orphan(orphan: &OrphanedResource, remedy: &str) -> Self {
        Self {
            status: HealthStatus::Warn,
            nodes: Vec::new(),
            reason: None,
            message: format!("orphaned {} {} belongs to no node", orphan.kind, sanitize::line(&orphan.id)),
            next: remedy.to_owned(),
        }
    }
}

/// Combines the nodes' reports on scheduled backups. Nodes that have not seen the newest backup yet are disregarded.
pub fn backup_health(probes: &[NodeProbeResult]) -> Option<BackupHealthReport> {
    let reports = probes.iter().filter_map(|probe| probe.health.as_ref().ok()?.report.backup.as_ref());
    let age = |report: &&BackupHealthReport| report.last_good_age_seconds.unwrap_or(u64::MAX);
    let newest = reports.clone().min_by_key(age)?;
    let lost = reports.clone().filter_map(|report| report.lost.clone()).max();
    let mut current =
        reports.filter(|report| age(report) - age(&newest) <= MAX_CLOCK_BEHIND_SECS.unsigned_abs());
    Some(BackupHealthReport {
        overdue: current.clone().any(|report| report.overdue),
        last_error: current.find_map(|report| report.last_error.clone()),
        lost,
        ..newest.clone()
    })
}

/// Says how old the last good backup is.
pub fn describe_last_backup(backup: &BackupHealthReport) -> String {
    match backup.last_good_age_seconds {
        Some(age) => format!("the last good backup is {} old", format_duration(age)),
        None => "there is no good backup yet".to_owned(),
    }
}

impl ObservedForestState<'_> {
    /// Returns all problems found in the forest, the most urgent first.
    #[must_use]
    pub fn findings(&self) -> Vec<DoctorFinding> {
        let mut findings: Vec<_> =
            self.provider_error.map(|err| self.provider_finding(err)).into_iter().collect();
        findings.extend(self.empty_forest_finding());
        findings.extend(self.clock_skew_finding());
        findings.extend(self.unreachable_node_findings());
        findings.extend(self.failing_check_findings());
        // A node that has failed is the better explanation.
        if findings.iter().all(|finding| finding.status != HealthStatus::Fail) {
            findings.extend(self.no_active_node_finding());
        }
        findings.extend(self.stream_findings());
        findings.extend_from_slice(self.client_url_findings);
        findings.extend(self.backup_finding());
        findings.extend(self.lost_backup_finding());
        findings.extend(self.monitoring_findings());
        findings.extend(self.version_skew_findings());
        let repair = format!("run `morpheus node repair {}`", self.forest);
        findings.extend(self.orphans.iter().map(|orphan| DoctorFinding::for_orphan(orphan, &repair)));
        // The sort is stable, so causes stay ahead of their consequences.
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.status));
        findings
    }

    fn empty_forest_finding(&self) -> Option<DoctorFinding> {
        (self.probes.is_empty() && self.absent.is_empty()).then(|| DoctorFinding {
            status: HealthStatus::Fail,
            nodes: Vec::new(),
            reason: Some(Reason::ForestEmpty.into()),
            message: "the forest has no nodes".to_owned(),
            next: self.remedy(Reason::ForestEmpty),
        })
    }

    fn no_active_node_finding(&self) -> Option<DoctorFinding> {
        let status = nimsforest_status(self.probes.iter().map(|probe| probe.observation().report()));
        (status != HealthStatus::Pass).then(|| DoctorFinding {
            status,
            nodes: Vec::new(),
            reason: Some(Reason::NimsforestNotReady.into()),
            message: "no node runs NimsForest".to_owned(),
            next: format!("wait for a node to take over; if none does, run `morpheus logs {}`", self.forest),
        })
    }

    fn provider_finding(&self, err: &CliError) -> DoctorFinding {
        DoctorFinding {
            status: HealthStatus::Fail,
            nodes: Vec::new(),
            reason: Some(err.reason.into()),
            message: format!("failed to list the forest's machines: {}", err.message),
            next: self.remedy(err.reason),
        }
    }

    /// Returns the remedy for `reason` with this forest's name filled in.
    fn remedy(&self, reason: Reason) -> String {
        reason.remedy().replace("FOREST", self.forest)
    }

    fn reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.probes.iter().filter_map(|probe| probe.health.as_ref().ok()).map(|health| &health.report)
    }

    fn is_agent_unreachable(&self, node: &str) -> bool {
        self.absent.iter().any(|absent| absent.node_id == node)
            || self.probes.iter().any(|probe| probe.health.is_err() && probe.target.node.as_str() == node)
    }

    /// Returns whether the node is unreachable or its server is down. `doctor` reports both separately.
    fn is_node_down(&self, node: &str) -> bool {
        self.is_agent_unreachable(node)
            || self.reports().any(|report| report.node_id.as_str() == node && !is_server_up(report))
    }

    /// Returns whether the node's firewall check reports a problem, which `doctor` reports separately.
    fn has_firewall_problem(&self, node: &str) -> bool {
        let has_problem = |report: &HealthReport| {
            report.checks[HealthCheckName::FirewallRules].status != HealthStatus::Pass
        };
        self.reports().any(|report| report.node_id.as_str() == node && has_problem(report))
    }

    /// Reports the problems of streams, consumers and stores. They are listed even if a dead node explains them,
    /// because they decide whether that node may be removed.
    fn stream_findings(&self) -> impl Iterator<Item = DoctorFinding> {
        self.stream_problems.iter().filter(|problem| !problem.is_notice()).map(|problem| DoctorFinding {
            status: problem.status,
            nodes: problem.nodes.iter().map(|node| sanitize::line(node)).collect(),
            reason: Some(problem.reason.clone()),
            message: sanitize::line(&problem.describe()),
            next: problem.remedy(self.forest, false).next,
        })
    }

    /// Reports scheduled backups that are overdue, or whose last attempt has failed.
    fn backup_finding(&self) -> Option<DoctorFinding> {
        let backup = backup_health(self.probes)?;
        let age = describe_last_backup(&backup);
        let (reason, message) = match backup.last_error {
            Some(error) => {
                let reason = error.reason.known().unwrap_or(Reason::BackupStorage);
                let cause = error
                    .message
                    .strip_suffix(reason.remedy())
                    .unwrap_or(&error.message)
                    .trim_end_matches([' ', ';']);
                let cause = if cause.is_empty() { reason.code() } else { cause };
                (reason, format!("a scheduled backup failed ({cause}), and {age}"))
            }
            None if backup.overdue => {
                let interval = format_duration(backup.interval_seconds);
                (Reason::BackupOverdue, format!("a backup is due every {interval}, but {age}"))
            }
            None => return None,
        };
        Some(DoctorFinding {
            status: HealthStatus::Warn,
            nodes: Vec::new(),
            reason: Some(reason.into()),
            message: sanitize::line(&message),
            next: self.remedy(if reason == Reason::BackupTargetFull {
                reason
            } else {
                Reason::BackupOverdue
            }),
        })
    }

    fn lost_backup_finding(&self) -> Option<DoctorFinding> {
        let time = backup_health(self.probes)?.lost?;
        Some(DoctorFinding {
            status: HealthStatus::Warn,
            nodes: Vec::new(),
            reason: Some(Reason::BackupLost.into()),
            message: sanitize::line(&format!("the backup of {time} has disappeared")),
            next: self.remedy(Reason::BackupLost),
        })
    }

    /// Reports the notifications and the scheduled verification that have failed.
    fn monitoring_findings(&self) -> impl Iterator<Item = DoctorFinding> {
        let undelivered = self.reports().find_map(|report| {
            Some(format!("{}: {}", report.node_id, report.notifications.as_ref()?.last_error.as_ref()?))
        });
        let unverified = ScheduledVerificationReport::newest(self.reports())
            .and_then(ScheduledVerificationReport::describe_error);
        let problems =
            [(Reason::NotificationFailed, undelivered), (Reason::ScheduledVerificationFailed, unverified)];
        problems.into_iter().filter_map(|(reason, message)| {
            Some(DoctorFinding {
                status: HealthStatus::Warn,
                nodes: Vec::new(),
                reason: Some(reason.into()),
                message: sanitize::line(&message?),
                next: self.remedy(reason),
            })
        })
    }

    /// Returns whether the stream problems include one with this reason.
    fn has_stream_problem(&self, reason: Reason) -> bool {
        self.stream_problems.iter().any(|problem| problem.reason.known() == Some(reason))
    }

    /// Reports the nodes whose agents are unreachable, with one finding for all nodes of which the same is known.
    fn unreachable_node_findings(&self) -> Vec<DoctorFinding> {
        let failed = self.probes.iter().filter_map(|probe| {
            Some((probe.target.node.to_string(), probe.health.as_ref().err()?.to_string()))
        });
        let absent = self.absent.iter().map(|absent| (absent.node_id.clone(), absent.error.clone()));
        let unreachable: Vec<_> = failed.chain(absent).collect();
        let total = self.probes.len() + self.absent.len();
        let finding = |liveness: NodeLiveness| {
            let group =
                unreachable.iter().filter(|(node, _)| NodeLiveness::of(node, self.probes) == liveness);
            let (first, cause) = group.clone().next()?;
            let nodes: Vec<_> = group.map(|(node, _)| node.clone()).collect();
            let count = nodes.len();
            let prefix = match liveness {
                NodeLiveness::Down if count * 2 >= total => {
                    format!(
                        "{count} of {total} nodes are unreachable, so JetStream cannot elect a meta leader: "
                    )
                }
                NodeLiveness::ServerOnly => {
                    "the agent is unreachable, but the NATS server is still running: ".to_owned()
                }
                _ => String::new(),
            };
            Some(DoctorFinding {
                status: HealthStatus::Fail,
                nodes,
                reason: Some(Reason::AgentUnreachable.into()),
                message: sanitize::line(&format!("{prefix}{cause}")),
                next: liveness::remedy(self.forest, first, self.probes),
            })
        };
        // Nodes with a wrong clock have their own finding.
        let groups = [
            NodeLiveness::Down,
            NodeLiveness::Unconfirmed,
            NodeLiveness::SeenByPeers,
            NodeLiveness::ServerOnly,
            NodeLiveness::Responding,
        ];
        groups.into_iter().filter_map(finding).collect()
    }

    /// Reports the failing health checks of responding nodes, with one finding for all nodes that share a reason code.
    fn failing_check_findings(&self) -> Vec<DoctorFinding> {
        let mut findings: Vec<DoctorFinding> = Vec::new();
        for name in CHECK_ORDER {
            for report in self.reports() {
                let check = &report.checks[name];
                if check.status == HealthStatus::Pass || self.is_consequence(report, name, check) {
                    continue;
                }
                let is_severe = name.is_fatal() || is_waiting_for_registry(report);
                let status = match is_severe {
                    true if needs_restart(report) => report.status,
                    true => check.status,
                    false => HealthStatus::Warn,
                };
                let existing = findings
                    .iter_mut()
                    .find(|existing| check.reason.is_some() && existing.reason == check.reason);
                if let Some(existing) = existing {
                    if !existing.nodes.contains(&report.node_id.to_string()) {
                        existing.nodes.push(report.node_id.to_string());
                    }
                    existing.status = existing.status.max(status);
                    continue;
                }
                let reason = check.reason.as_ref().and_then(ReceivedReasonCode::known);
                let remedy = fill_placeholder(reason.map_or("", Reason::remedy), "FOREST", self.forest);
                let output = fill_placeholder(&check.output, "FOREST", self.forest);
                let description = suggestions::for_node(
                    output.strip_suffix(&remedy).unwrap_or(&output),
                    report.node_id.as_str(),
                );
                let description = description.trim_end_matches([' ', ';']);
                findings.push(DoctorFinding {
                    status,
                    nodes: vec![report.node_id.to_string()],
                    reason: check.reason.clone(),
                    message: sanitize::line(if description.is_empty() { name.as_str() } else { description }),
                    next: match reason {
                        Some(reason) => suggestions::for_node(&self.remedy(reason), report.node_id.as_str()),
                        None => format!("run `morpheus logs {} {}`", self.forest, report.node_id),
                    },
                });
            }
        }
        findings
    }

    /// Returns whether a health check's problem is a consequence of another one that is already reported.
    fn is_consequence(
        &self,
        report: &HealthReport,
        name: HealthCheckName,
        check: &ReportedHealthCheckResult,
    ) -> bool {
        let fails = |name: HealthCheckName| report.checks[name].status == HealthStatus::Fail;
        let is_degraded = |name: HealthCheckName| report.checks[name].status != HealthStatus::Pass;
        let lost_quorum = || {
            let total = self.probes.len() + self.absent.len();
            self.reports().filter(|report| is_server_up(report)).count() * 2 <= total && total > 1
        };
        match name {
            HealthCheckName::RegistryEntry => is_degraded(HealthCheckName::ShareMounted),
            HealthCheckName::EngineProcess => {
                is_waiting_for_registry(report)
                    && (is_degraded(HealthCheckName::ShareMounted)
                        || is_degraded(HealthCheckName::RegistryEntry))
            }
            // An engine that needs a restart may still listen at its old address, which is no longer probed.
            HealthCheckName::NatsServer => fails(HealthCheckName::EngineProcess) || needs_restart(report),
            HealthCheckName::NatsJetstream => {
                let affected = &check.not_current;
                fails(HealthCheckName::EngineProcess)
                    || fails(HealthCheckName::NatsServer)
                    || (!affected.is_empty() && affected.iter().all(|node| self.is_node_down(node)))
                    || lost_quorum()
                    || clock_skew_check(report).is_some()
                    || (check.has_reason(Reason::StoreFull) && self.has_stream_problem(Reason::StoreFull))
            }
            HealthCheckName::PeersReachable => {
                let peers = check.peers.as_deref().unwrap_or_default();
                let mut affected = peers.iter().filter(|peer| !peer.tcp || !peer.route).peekable();
                let is_reported = |node: &str| self.is_node_down(node) || self.has_firewall_problem(node);
                fails(HealthCheckName::EngineProcess)
                    || fails(HealthCheckName::NatsServer)
                    || (affected.peek().is_some() && affected.all(|peer| is_reported(&peer.node_id)))
                    || (check.has_reason(Reason::ClockSkew) && self.clock_skew_finding().is_some())
            }
            _ => false,
        }
    }

    /// Returns the skew of a node's clock against this machine's, if the node responds and they differ.
    fn clock_skew(&self, probe: &NodeProbeResult) -> Option<ClockSkew> {
        let checks = probe.health.as_ref().ok()?.report.checks.iter();
        let latest = checks.iter().map(|(_, check)| check.time.as_str()).max()?;
        ClockSkew::between(latest.parse().ok()?, self.now)
            .filter(|skew| !(-MAX_CLOCK_BEHIND_SECS..0).contains(&skew.0.as_secs()))
    }

    /// Reports the nodes whose clocks differ from this machine's. If all nodes agree with each other, it blames this
    /// machine.
    fn clock_skew_finding(&self) -> Option<DoctorFinding> {
        let skewed: Vec<_> =
            self.probes.iter().filter_map(|probe| Some((probe, self.clock_skew(probe)?))).collect();
        let (_, skew) = *skewed.first()?;
        let is_local_clock_wrong = skewed.len() > 1
            && skewed.len() == self.reports().count()
            && skewed.iter().all(|(_, other)| (other.0 - skew.0).as_secs().abs() <= MAX_CLOCK_BEHIND_SECS);
        let breaks_tls = self.reports().any(|report| clock_skew_check(report).is_some());
        let (nodes, message) = match is_local_clock_wrong {
            true => (
                Vec::new(),
                format!("this machine's clock is {} the clocks of all nodes", ClockSkew(-skew.0)),
            ),
            false => (
                skewed.iter().map(|(probe, _)| probe.target.node.to_string()).collect(),
                format!("the clock is {skew} this machine's"),
            ),
        };
        Some(DoctorFinding {
            status: if breaks_tls { HealthStatus::Fail } else { HealthStatus::Warn },
            nodes,
            reason: Some(Reason::ClockSkew.into()),
            message: if breaks_tls {
                format!("{message}, so TLS certificates are rejected")
            } else {
                message
            },
            next: self.remedy(Reason::ClockSkew),
        })
    }

    /// Reports mixed agents or engines, which usually indicate an unfinished upgrade.
    fn version_skew_findings(&self) -> Vec<DoctorFinding> {
        let forest = self.forest;
        let agents = self.skew_finding(
            "versions of forest-agent",
            |report| report.release_id.clone(),
            format!("run `morpheus upgrade {forest} --agent-binary FILE`"),
        );
        let kinds = self.skew_finding(
            "engines",
            |report| Some(report.engine.kind.clone()),
            format!(
                "replace each node that runs the wrong engine with `morpheus node replace {forest} NODE`"
            ),
        );
        let is_nimsforest =
            self.reports().any(|report| report.engine.kind == EngineKind::Nimsforest.as_str());
        let servers = match is_nimsforest {
            // The standby servers need not have the patch version of the server that NimsForest embeds.
            true => self.skew_finding(
                "minor versions of nats-server",
                |report| Some(report.engine.version.as_ref()?.parse::<NatsVersion>().ok()?.minor()),
                "on each node, set engine.server.binary in agent.yaml to a nats-server with the minor version that \
                 NimsForest embeds"
                    .to_owned(),
            ),
            false => self.skew_finding(
                "versions of nats-server",
                |report| report.engine.version.clone(),
                format!("run `morpheus upgrade {forest} --engine-binary FILE`"),
            ),
        };
        agents.into_iter().chain(kinds.or(servers)).collect()
    }

    /// Returns a finding if the nodes report different values. `subject` is the plural name of those values.
    fn skew_finding(
        &self,
        subject: &str,
        value: impl Fn(&HealthReport) -> Option<String>,
        next: String,
    ) -> Option<DoctorFinding> {
        let mut values: Vec<String> = self.reports().filter_map(value).collect();
        values.sort();
        values.dedup();
        (values.len() > 1).then(|| DoctorFinding {
            status: HealthStatus::Warn,
            nodes: Vec::new(),
            reason: None,
            message: format!("the nodes run different {subject}: {}", sanitize::line(&values.join(", "))),
            next,
        })
    }
}

/// Returns whether the node's server is running and responding.
fn is_server_up(report: &HealthReport) -> bool {
    let servers = [HealthCheckName::EngineProcess, HealthCheckName::NatsServer];
    servers.into_iter().all(|name| report.checks[name].status != HealthStatus::Fail)
}

/// Returns whether the engine is waiting for the registry. Whatever blocks the registry is then as severe as a dead
/// engine.
fn is_waiting_for_registry(report: &HealthReport) -> bool {
    report.checks[HealthCheckName::EngineProcess].has_reason(Reason::EngineWaitsForRegistry)
}

/// Returns whether the engine runs with outdated settings and needs a restart.
fn needs_restart(report: &HealthReport) -> bool {
    report.checks[HealthCheckName::EngineProcess].has_reason(Reason::EngineRestartNeeded)
}

#[cfg(test)]
pub(crate) mod tests;
