//! What an agent's report says to a person who waits for its node: whether all is there, and if not, why. Pure.

use forest_core::health::{Check, CheckName, HealthReport, PeerReport, Status};
use forest_core::id::NodeId;
use forest_core::reason::Reason;

use crate::plain;

/// What is due of a node.
#[derive(Debug, Clone, Default)]
pub struct Due {
    /// So many other nodes it is to know.
    pub peers: usize,
    /// Those of them that were silent before it came: that it does not reach them is no fault of its.
    pub away: Vec<NodeId>,
}

impl Due {
    pub(super) fn is_met(&self, report: &HealthReport) -> bool {
        // At step `engine`, the server may not have loaded its current configuration yet.
        let is_well = report.is_settled() && report.step != "engine" && !self.keeps_witness(report);
        missing(report, self.peers) == 0 && (is_well || self.is_about_the_away(report))
    }

    /// Is a witness counted still in a group that needs none? With it in the group, the death of its node costs two
    /// voters of four, and so the quorum; it goes within seconds. Each node has to know that it is gone: those who count it
    /// could elect nobody if the leader died now.
    fn keeps_witness(&self, report: &HealthReport) -> bool {
        let group = report.checks[CheckName::NatsJetstream].observed_value.as_u64();
        // There may be more than were planted: machines of their own that joined.
        let known = report.checks[CheckName::PeersReachable].peers.as_ref();
        let peers = known.map_or(0, Vec::len).max(self.peers);
        peers >= 2 && group == u64::try_from(peers).ok().map(|peers| peers + 2)
    }

    /// Is all that is wrong with a node that it does not reach those who are away?
    fn is_about_the_away(&self, report: &HealthReport) -> bool {
        let is_away = |node: &str| self.away.iter().any(|away| away.as_str() == node);
        let peers = report.checks[CheckName::PeersReachable].peers.as_deref().unwrap_or_default();
        let reached = |peer: &PeerReport| (peer.tcp && peer.route) || is_away(&peer.node_id);
        let mut ill = report.checks.iter().into_iter().filter(|(_, check)| check.status != Status::Pass);
        !peers.is_empty()
            && report.step == "ready"
            && report.status == Status::Warn
            && ill.all(|(name, check)| match name {
                CheckName::PeersReachable => peers.iter().all(reached),
                CheckName::NatsJetstream => {
                    check.is(Reason::MemberNotCurrent)
                        && check.not_current.iter().map(String::as_str).all(is_away)
                }
                _ => false,
            })
    }

    /// What a node that answers is at, in words that change only when something does.
    pub(super) fn stage(&self, report: &HealthReport) -> String {
        match missing(report, self.peers) {
            _ if self.is_met(report) => "ready".to_owned(),
            _ if report.step != "ready" && report.is_settled() => {
                format!("step {}", plain::line(&report.step))
            }
            _ if report.step != "ready" => format!("step {}: {}", plain::line(&report.step), cause(report)),
            missing if report.is_settled() && missing > 0 => {
                format!("{missing} of its {} peers not found in the registry yet", self.peers)
            }
            _ if report.is_settled() && self.keeps_witness(report) => {
                "the group's witness, which is not needed any more, is on its way out".to_owned()
            }
            _ => complaint(report),
        }
    }
}

/// How many of its peers a node has not found in the registry yet: until then its checks say nothing of them.
pub(super) fn missing(report: &HealthReport, peers: usize) -> usize {
    let known = report.checks[CheckName::PeersReachable].peers.as_ref();
    known.map_or(0, |known| peers.saturating_sub(known.len()))
}

/// What every start goes through for some seconds is no complaint yet: said in a few words.
pub(super) fn on_its_way(report: &HealthReport) -> Option<&'static str> {
    if let Some((_, check)) = of_step(report) {
        // What the agent, or the forest's founder, is about to write.
        let soon = [Reason::EntryMissing, Reason::EntryDiffers, Reason::SecretsMissing];
        return soon.iter().any(|reason| check.is(*reason)).then_some("entering itself in the registry");
    }
    let checks = report.checks.iter();
    [
        (
            &[Reason::Starting, Reason::EngineStarting, Reason::NatsUnreachable, Reason::NatsUnhealthy][..],
            "the NATS server is starting",
        ),
        (&[Reason::JetstreamNoLeader, Reason::JetstreamNoAnswer], "JetStream is waiting for its leader"),
        (&[Reason::PeerUnreachable, Reason::PeerNoRoute], "waiting for the other nodes"),
        (&[Reason::MemberNotCurrent], "catching up with the others"),
    ]
    .into_iter()
    .find(|(usual, _)| usual.iter().any(|reason| checks.iter().any(|(_, check)| check.is(*reason))))
    .map(|(_, words)| words)
    .or_else(|| (report.step != "ready" && report.is_settled()).then_some("at its last steps"))
}

/// Why a node is not well: what the step that it stands at says, for all the rest follows from that; else the worst
/// of its checks.
pub fn cause(report: &HealthReport) -> String {
    of_step(report).map_or_else(|| complaint(report), |(key, check)| told(key, check))
}

/// The check of the step that the node stands at, where it is not well.
fn of_step(report: &HealthReport) -> Option<(CheckName, &Check)> {
    let name = match report.step.as_str() {
        "share" => CheckName::ShareMounted,
        "registry" | "secrets" => CheckName::RegistryEntry,
        "firewall" => CheckName::FirewallRules,
        _ => return None,
    };
    let check = &report.checks[name];
    (check.status != Status::Pass && !check.is(Reason::Starting)).then_some((name, check))
}

/// The worst check that is not well: its key, reason and sentence.
pub fn complaint(report: &HealthReport) -> String {
    let checks = report.checks.iter();
    // The first of the worst: the later ones follow from it.
    let ill = checks.iter().rev().filter(|(_, check)| check.status != Status::Pass);
    ill.max_by_key(|(_, check)| check.status)
        .map_or_else(|| "all checks pass".to_owned(), |(key, check)| told(*key, check))
}

fn told(key: CheckName, check: &Check) -> String {
    let reason = check.reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
    let output = if check.output.is_empty() { "not well" } else { &check.output };
    plain::line(&format!("{key}: {output}{reason}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Of a node at this step, all of whose checks pass.
    fn at(step: &str) -> HealthReport {
        let check = json!([{"status": "pass", "time": "", "observedValue": null, "observedUnit": ""}]);
        let checks = json!({
            "engine:process": check, "nats:server": check, "nats:jetstream": check, "peers:reachable": check,
            "registry:entry": check, "share:mounted": check, "firewall:rules": check,
        });
        let engine = json!({"kind": "nats-server", "version": null, "pid": 7, "restarts": 0, "last_exit": null, "log_tail": []});
        serde_json::from_value(json!({
            "status": "pass", "version": "1", "releaseId": "0.1.0", "serviceId": "n1", "forest_id": "grove",
            "role": "none", "cpu_hour": [], "encrypts": false, "founder": false, "witness": false, "notes": [],
            "load": {"cpu_percent": null, "mem_mb": null, "connections": null},
            "node_id": "n1", "address": null, "uptime_seconds": 1, "step": step, "engine": engine, "checks": checks,
        }))
        .unwrap()
    }

    #[test]
    fn a_node_whose_server_is_still_to_be_reloaded_is_not_ready() {
        assert_eq!(Due::default().stage(&at("engine")), "step engine");
        assert!(Due::default().is_met(&at("ready")));
    }
}
