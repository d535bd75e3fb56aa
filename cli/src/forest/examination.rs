//! The analysis behind `morpheus doctor`. It turns the responses of the nodes and the provider into findings, and
//! reports root causes instead of their consequences. This module does no I/O.

use forest_core::health::{Check, CheckName, HealthReport, Status};
use forest_core::reason::{Reason, ReasonCode};
use jiff::Timestamp;
use serde::Serialize;

use super::probe::Look;
use super::report::{Absent, Orphan};
use crate::failure::Failure;
use crate::plain;

/// Tolerated clock skew in seconds. More lag than lead is tolerated, because checks run every few seconds and their
/// timestamps are always slightly old.
const AHEAD: i64 = 10;
const BEHIND: i64 = 60;
/// The order in which checks are examined: causes come before their consequences.
const ORDER: [CheckName; 7] = [
    CheckName::ShareMounted,
    CheckName::RegistryEntry,
    CheckName::FirewallRules,
    CheckName::EngineProcess,
    CheckName::NatsServer,
    CheckName::NatsJetstream,
    CheckName::PeersReachable,
];

/// The observed state of a forest.
#[derive(Debug, Clone, Copy)]
pub struct Seen<'a> {
    /// The name of the forest.
    pub forest: &'a str,
    /// The probe results of its nodes.
    pub looks: &'a [Look],
    /// Nodes without a known address.
    pub absent: &'a [Absent],
    /// Leftover resources that belong to no node.
    pub orphans: &'a [Orphan],
    /// The error, if the provider failed to list the forest's machines.
    pub unlocated: Option<&'a Failure>,
    /// The current time on the operator's machine.
    pub now: Timestamp,
}

/// A problem and its remedy.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    /// The severity: `fail` if something is broken, `warn` if it still works but is at risk.
    pub status: Status,
    /// The affected nodes. It is empty if the finding concerns the whole forest.
    pub nodes: Vec<String>,
    pub reason: Option<ReasonCode>,
    /// The description of the problem.
    pub message: String,
    /// The suggested remedy.
    pub next: String,
}

impl Seen<'_> {
    /// Returns all findings, the most urgent first.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let mut found: Vec<_> = self.unlocated.map(|err| self.provider(err)).into_iter().collect();
        found.extend(self.silent());
        found.extend(self.ill());
        found.extend(self.streams());
        found.extend(self.clocks());
        found.extend(self.versions());
        found.extend(self.orphans.iter().map(|orphan| Finding {
            status: Status::Warn,
            nodes: Vec::new(),
            reason: None,
            message: format!("orphaned {} {} belongs to no node", orphan.kind, plain::line(&orphan.id)),
            next: format!("run `morpheus repair {}`", self.forest),
        }));
        // The sort is stable, so causes stay ahead of their consequences.
        found.sort_by_key(|finding| std::cmp::Reverse(finding.status));
        found
    }

    fn provider(&self, err: &Failure) -> Finding {
        Finding {
            status: Status::Fail,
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
        self.looks.iter().filter_map(|look| look.health.as_ref().ok()).map(|health| &health.report)
    }

    fn is_silent(&self, node: &str) -> bool {
        self.absent.iter().any(|absent| absent.node_id == node)
            || self.looks.iter().any(|look| look.health.is_err() && look.target.node.as_str() == node)
    }

    /// Returns whether the node is unreachable or its server is down. Both have their own finding.
    fn is_away(&self, node: &str) -> bool {
        self.is_silent(node) || self.reports().any(|report| report.node_id == node && !serves(report))
    }

    /// Returns whether the node's firewall check reports a problem, which has its own finding.
    fn is_shut(&self, node: &str) -> bool {
        let ill = |report: &HealthReport| report.checks[CheckName::FirewallRules].status != Status::Pass;
        self.reports().any(|report| report.node_id == node && ill(report))
    }

    /// Reports leaderless streams, but only if all nodes are up and the meta group has a leader. Otherwise the streams
    /// are a consequence of those problems.
    fn streams(&self) -> Option<Finding> {
        let all_are_there = self.looks.iter().all(|look| look.health.is_ok()) && self.absent.is_empty();
        let is_led = self.reports().all(|report| report.leader.is_some() && serves(report));
        let holding = || {
            self.reports().filter(|report| report.jetstream.as_ref().is_some_and(|held| held.leaderless > 0))
        };
        let most =
            holding().filter_map(|report| report.jetstream.as_ref()).map(|held| held.leaderless).max()?;
        (all_are_there && is_led).then(|| Finding {
            status: Status::Warn,
            nodes: holding().map(|report| report.node_id.clone()).collect(),
            reason: None,
            message: match most {
                1 => "1 stream has no leader and rejects writes".to_owned(),
                _ => format!("{most} streams have no leader and reject writes"),
            },
            next: "wait a minute; if the problem persists, run `forest-agent restart` on these nodes, one at \
                 a time".to_owned(),
        })
    }

    /// Reports the nodes whose agents are unreachable.
    fn silent(&self) -> Vec<Finding> {
        let (mut dead, mut alone) = (Vec::new(), Vec::new());
        for look in self.looks {
            let Err(why) = &look.health else { continue };
            let group = if look.varz.is_ok() { &mut alone } else { &mut dead };
            group.push((look.target.node.to_string(), why.clone()));
        }
        dead.extend(self.absent.iter().map(|absent| (absent.node_id.clone(), absent.error.clone())));
        let (all, forest) = (self.looks.len() + self.absent.len(), self.forest);
        let finding = |group: Vec<(String, String)>, what: &str, next: String| {
            let (_, why) = group.first()?;
            let message = plain::line(&format!("{what}{why}"));
            let nodes = group.into_iter().map(|(node, _)| node).collect();
            let reason = Some(Reason::AgentUnreachable.into());
            Some(Finding { status: Status::Fail, nodes, reason, message, next })
        };
        let what = match dead.len() {
            lost if lost * 2 >= all && all > 1 => {
                format!("{lost} of {all} nodes are unreachable, so JetStream cannot elect a meta leader: ")
            }
            _ => String::new(),
        };
        let gone = dead.first().map_or_else(String::new, |(node, _)| node.clone());
        let next = match all {
            1 => format!("run `morpheus repair {forest}`"),
            _ => format!(
                "run `morpheus repair {forest}`; if the machine is permanently lost, run `morpheus shrink \
                 {forest} {gone} --force`"
            ),
        };
        let repair = format!("run `morpheus repair {forest}`");
        let alone = finding(alone, "the agent is unreachable, but the NATS server is still running: ", repair);
        finding(dead, &what, next).into_iter().chain(alone).collect()
    }

    /// Reports the failing checks of responding nodes, with one finding for all nodes that share a reason code.
    fn ill(&self) -> Vec<Finding> {
        let mut found: Vec<Finding> = Vec::new();
        for name in ORDER {
            for report in self.reports() {
                let check = &report.checks[name];
                if check.status == Status::Pass || self.follows(report, name, check) {
                    continue;
                }
                let is_grave = name.is_fatal() || waits_for_registry(report);
                let status = match is_grave {
                    true if needs_restart(report) => report.status,
                    true => check.status,
                    false => Status::Warn,
                };
                let known =
                    found.iter_mut().find(|known| check.reason.is_some() && known.reason == check.reason);
                if let Some(known) = known {
                    known.nodes.push(report.node_id.clone());
                    known.status = known.status.max(status);
                    continue;
                }
                let reason = check.reason.as_ref().and_then(ReasonCode::known);
                let remedy = reason.map_or("", Reason::remedy);
                let words = check.output.strip_suffix(remedy).unwrap_or(&check.output);
                let words = words.trim_end_matches([' ', ';']);
                found.push(Finding {
                    status,
                    nodes: vec![report.node_id.clone()],
                    reason: check.reason.clone(),
                    message: plain::line(if words.is_empty() { name.as_str() } else { words }),
                    next: match reason {
                        Some(reason) => self.remedy(reason),
                        None => format!("run `morpheus logs {} {}`", self.forest, report.node_id),
                    },
                });
            }
        }
        found
    }

    /// Returns whether this check's problem is a consequence of another one that is already reported.
    fn follows(&self, report: &HealthReport, name: CheckName, check: &Check) -> bool {
        let fails = |name: CheckName| report.checks[name].status == Status::Fail;
        let is_ill = |name: CheckName| report.checks[name].status != Status::Pass;
        let lost_quorum = || {
            let all = self.looks.len() + self.absent.len();
            self.reports().filter(|report| serves(report)).count() * 2 <= all && all > 1
        };
        match name {
            CheckName::RegistryEntry => is_ill(CheckName::ShareMounted),
            CheckName::EngineProcess => {
                waits_for_registry(report)
                    && (is_ill(CheckName::ShareMounted) || is_ill(CheckName::RegistryEntry))
            }
            // An engine that needs a restart may still listen at its old address, which is no longer probed.
            CheckName::NatsServer => fails(CheckName::EngineProcess) || needs_restart(report),
            CheckName::NatsJetstream => {
                let missed = &check.not_current;
                fails(CheckName::EngineProcess)
                    || fails(CheckName::NatsServer)
                    || (!missed.is_empty() && missed.iter().all(|node| self.is_away(node)))
                    || lost_quorum()
            }
            CheckName::PeersReachable => {
                let peers = check.peers.as_deref().unwrap_or_default();
                let mut missed = peers.iter().filter(|peer| !peer.tcp || !peer.route).peekable();
                let is_told = |node: &str| self.is_away(node) || self.is_shut(node);
                fails(CheckName::EngineProcess)
                    || fails(CheckName::NatsServer)
                    || (missed.peek().is_some() && missed.all(|peer| is_told(&peer.node_id)))
            }
            _ => false,
        }
    }

    fn clocks(&self) -> Option<Finding> {
        let off = |report: &HealthReport| {
            let checks = report.checks.iter();
            let last = checks.iter().filter_map(|(_, check)| check.time.parse::<Timestamp>().ok()).max()?;
            let seconds = last.duration_since(self.now).as_secs();
            (!(-BEHIND..=AHEAD).contains(&seconds)).then(|| (report.node_id.clone(), seconds))
        };
        let off: Vec<_> = self.reports().filter_map(off).collect();
        let (_, seconds) = off.first()?;
        let way = if *seconds > 0 { "ahead of" } else { "behind" };
        Some(Finding {
            status: Status::Warn,
            message: format!("the clock is {} s {way} this machine's", seconds.abs()),
            nodes: off.into_iter().map(|(node, _)| node).collect(),
            reason: None,
            next: "run `timedatectl set-ntp true` on each machine whose clock is wrong, which may be this one"
                .to_owned(),
        })
    }

    /// Reports mixed agent or engine versions, which indicate an unfinished upgrade.
    fn versions(&self) -> Vec<Finding> {
        let agents = |report: &HealthReport| Some(report.release_id.clone());
        let engines = |report: &HealthReport| report.engine.version.clone();
        let several = |what: &str, option: &str, version: &dyn Fn(&HealthReport) -> Option<String>| {
            let mut versions: Vec<String> = self.reports().filter_map(version).collect();
            versions.sort();
            versions.dedup();
            (versions.len() > 1).then(|| Finding {
                status: Status::Warn,
                nodes: Vec::new(),
                reason: None,
                message: format!(
                    "the nodes run different versions of {what}: {}",
                    plain::line(&versions.join(", "))
                ),
                next: format!("run `morpheus upgrade {} {option} FILE`", self.forest),
            })
        };
        [several("forest-agent", "--agent-binary", &agents), several("nats-server", "--engine-binary", &engines)]
            .into_iter()
            .flatten()
            .collect()
    }
}

/// Returns whether the node's server is running and responding.
fn serves(report: &HealthReport) -> bool {
    let servers = [CheckName::EngineProcess, CheckName::NatsServer];
    servers.into_iter().all(|name| report.checks[name].status != Status::Fail)
}

/// Returns whether the engine is waiting for the registry. Whatever blocks the registry is then as severe as a dead
/// engine.
fn waits_for_registry(report: &HealthReport) -> bool {
    report.checks[CheckName::EngineProcess].is(Reason::EngineWaitsForRegistry)
}

/// Returns whether the engine runs with outdated settings and needs a restart.
fn needs_restart(report: &HealthReport) -> bool {
    report.checks[CheckName::EngineProcess].is(Reason::EngineRestartNeeded)
}

#[cfg(test)]
mod tests;
