//! The load report of `grow`, and the pure functions that build it from probe results.

use forest_basics::binary::EngineKind;
use forest_basics::error::ReportedError;
use forest_basics::id::NodeId;
use forest_basics::reason::HealthStatus;
use forest_core::health::{ApplicationSummary, NimsforestRole};
use jiff::{SignedDuration, Timestamp};
use schemars::JsonSchema;
use serde::Serialize;

use crate::machines::discovery::NodeWithoutAddress;
use crate::record::node_number;
use crate::transport::probe::{NodeProbeResult, describe_unhealthy_node, reports};

/// The output of `grow`.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct GrowCommandReport {
    pub forest_id: String,
    pub total_nodes: usize,
    /// Number of nodes whose agent responds.
    pub reachable_nodes: usize,
    /// Total number of local and external clients on the nodes whose load is authenticated.
    pub total_connections: u64,
    /// Mean of the nodes' five-minute load averages per core, in percent. NimsForest standbys do not count.
    pub avg_cpu_percent: f64,
    /// Average resident memory of the engines whose load is authenticated, in MiB.
    pub avg_mem_mb: f64,
    /// Whether that mean is above the threshold.
    pub cpu_high: bool,
    /// The load average per core, in percent, above which `grow` considers the load high.
    pub threshold: f64,
    pub nodes: Vec<GrowCommandNodeEntry>,
    pub added: Vec<NodeId>,
    /// Sentences that explain the decision to add a node or not, and any health problems.
    pub reasons: Vec<String>,
    /// Set if the requested change was not made.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ReportedError")]
    pub error: Option<ReportedError>,
    /// The next step for the forest's most urgent problem.
    #[serde(skip)]
    pub remedy: Option<String>,
    /// The next step if the load is high.
    #[serde(skip)]
    pub high_load_remedy: Option<String>,
    /// Whether the engine is NimsForest, so that a new node would be a standby.
    #[serde(skip)]
    pub runs_nimsforest: bool,
    /// Number of nodes that respond and have no problem other than overload.
    #[serde(skip)]
    pub healthy_nodes: usize,
}

/// One node in the output of `grow`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub struct GrowCommandNodeEntry {
    pub node_id: String,
    pub ip: String,
    /// Whether the node's agent responds.
    pub reachable: bool,
    /// The machine's five-minute load average per core, in percent, as its agent reports it.
    pub cpu_percent: Option<f64>,
    /// Resident memory of the engine, in MiB.
    pub mem_mb: Option<f64>,
    /// Number of local and external clients, without the agents' own connections.
    pub connections: Option<u64>,
    /// Whether the memory and the clients are known from an authenticated response. Otherwise they are only shown.
    pub load_authenticated: bool,
    /// The health status that the agent reports.
    pub health: Option<HealthStatus>,
    pub error: Option<String>,
}

/// Builds the `grow` report from probe results, with no added nodes. The `absent` nodes count as unreachable.
pub fn grow_report(
    forest: &str,
    probes: &[NodeProbeResult],
    absent: &[NodeWithoutAddress],
    threshold: f64,
) -> GrowCommandReport {
    let loads: Vec<_> = probes.iter().filter_map(NodeProbeResult::authenticated_load).collect();
    let average = |values: Vec<f64>| match values.len() {
        0 => 0.0,
        #[expect(clippy::cast_precision_loss, reason = "node counts are small")]
        count => round_to_tenths(values.iter().sum::<f64>() / count as f64),
    };

    // Idle standbys would hide an overloaded NimsForest.
    let load_averages: Vec<f64> = reports(probes)
        .filter(|report| report.role != NimsforestRole::Standby)
        .filter_map(|report| report.load.load_average_percent)
        .collect();
    let is_load_known = !load_averages.is_empty();
    let cpu = average(load_averages);
    let cpu_high = cpu > threshold;

    let mut nodes: Vec<_> = probes.iter().map(node_load).collect();
    nodes.extend(absent.iter().map(|node| GrowCommandNodeEntry {
        node_id: node.node_id.clone(),
        error: Some(node.error.clone()),
        ..GrowCommandNodeEntry::default()
    }));
    nodes.sort_by_key(|node| node_number(&node.node_id).unwrap_or(u64::MAX));

    let comparison = if cpu_high { "above" } else { "not above" };
    let mut reasons = vec![match is_load_known {
        true => format!(
            "the five-minute load average of {cpu} % per core is {comparison} the threshold of {threshold} %"
        ),
        false => "the load is unknown because no active node reports it".to_owned(),
    }];
    if let Some(names) = list_names(&nodes, |node| node.mem_mb.is_some() && !node.load_authenticated) {
        reasons.push(format!(
            "the figures of {names} do not count, because the monitoring port is not authenticated"
        ));
    }
    if let Some(names) = list_names(&nodes, |node| !node.reachable) {
        reasons.push(format!("unreachable nodes: {names}"));
    }
    reasons.extend(probes.iter().filter_map(describe_unhealthy_node));
    reasons.extend(
        ApplicationSummary::of(probes.iter().filter_map(NodeProbeResult::report))
            .into_iter()
            .flat_map(ApplicationSummary::describe_busy_nims),
    );

    GrowCommandReport {
        forest_id: forest.to_owned(),
        total_nodes: nodes.len(),
        reachable_nodes: probes.iter().filter(|probe| probe.health.is_ok()).count(),
        total_connections: loads.iter().filter_map(|load| load.connections).sum(),
        avg_cpu_percent: cpu,
        avg_mem_mb: average(loads.iter().filter_map(|load| load.mem_mb).collect()),
        cpu_high,
        threshold,
        nodes,
        added: Vec::new(),
        reasons,
        error: None,
        remedy: None,
        high_load_remedy: None,
        healthy_nodes: reports(probes)
            .filter(|report| report.checks.iter().into_iter().all(|(_, check)| check.passes_or_is_advisory()))
            .count(),
        runs_nimsforest: reports(probes).any(|report| report.engine.kind == EngineKind::Nimsforest.as_str()),
    }
}

/// Lists the `nodes` that pass `filter`, or returns `None` if none does.
fn list_names(nodes: &[GrowCommandNodeEntry], filter: fn(&GrowCommandNodeEntry) -> bool) -> Option<String> {
    let names: Vec<_> = nodes.iter().filter(|node| filter(node)).map(|node| node.node_id.as_str()).collect();
    if names.is_empty() { None } else { Some(names.join(", ")) }
}

fn node_load(probe: &NodeProbeResult) -> GrowCommandNodeEntry {
    let load = probe.load();
    let health = probe.health.as_ref().ok();
    // A failed `/varz` request is not an error if the agent reported the load instead.
    let varz_error = if load.mem_mb.is_some() { None } else { probe.varz.as_ref().err() };
    GrowCommandNodeEntry {
        node_id: probe.target.node.to_string(),
        ip: probe.target.ip.to_string(),
        reachable: health.is_some(),
        cpu_percent: health.and_then(|health| health.report.load.load_average_percent),
        mem_mb: load.mem_mb.map(round_to_tenths),
        connections: load.connections,
        load_authenticated: probe.authenticated_load().is_some(),
        health: health.map(|health| health.report.status),
        error: probe.health.as_ref().err().or(varz_error).map(ToString::to_string),
    }
}

/// Returns whether the load is high, a new node could take some of it, and the forest is below its maximum size.
pub fn should_add_node(report: &GrowCommandReport, max_nodes: u8) -> bool {
    report.cpu_high && !report.runs_nimsforest && report.total_nodes < usize::from(max_nodes)
}

/// Returns the seconds that remain of the `cooldown` after the last added node, or `None` if it has passed.
pub fn cooldown_remaining(grown_at: Option<Timestamp>, cooldown: u32, now: Timestamp) -> Option<i64> {
    let deadline = grown_at?.checked_add(SignedDuration::from_secs(i64::from(cooldown))).ok()?;
    // Cap the wait, so that a clock that was set back does not extend it.
    let remaining = deadline.duration_since(now).as_secs_f64().ceil().min(f64::from(cooldown));
    if remaining <= 0.0 {
        return None;
    }

    #[expect(clippy::cast_possible_truncation, reason = "the value is capped at a u32")]
    Some(remaining as i64)
}

fn round_to_tenths(value: f64) -> f64 {
    (value * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use forest_basics::reason::Reason;
    use forest_core::health::HealthCheckName;
    use forest_core::nats::monitor::Varz;

    use super::*;
    use crate::transport::probe::samples::{healthy_probe, report_mut};
    use crate::transport::probe::{NodeProbeAddress, NodeProbeError, client_urls};

    fn fake_probe(n: u8, cpu: Option<f64>) -> NodeProbeResult {
        NodeProbeResult {
            target: NodeProbeAddress::with_default_ports(
                format!("n{n}").parse().unwrap(),
                [127, 1, 1, n].into(),
            ),
            health: Err(NodeProbeError::refused()),
            varz: cpu
                .map(|cpu| Varz {
                    version: "2.15.1".to_owned(),
                    host: "127.0.0.1".to_owned(),
                    port: 4222,
                    cpu,
                    mem: 1_572_864,
                    connections: 3,
                    ..Varz::default()
                })
                .ok_or_else(NodeProbeError::refused),
        }
    }

    /// Returns the probe of a node with a closed monitoring port, whose engine has just been busy for a second.
    fn loaded_probe(n: u8, load_average_percent: f64) -> NodeProbeResult {
        let mut probe = NodeProbeResult { health: healthy_probe(1).health, ..fake_probe(n, None) };
        let load = &mut report_mut(&mut probe).load;
        load.load_average_percent = Some(load_average_percent);
        (load.cpu_percent, load.mem_mb, load.connections) = (Some(99.0), Some(20.5), Some(4));
        probe
    }

    #[test]
    fn averages_include_only_nodes_that_respond() {
        let report = grow_report(
            "grove",
            &[loaded_probe(1, 90.0), loaded_probe(2, 80.0), fake_probe(3, None)],
            &[],
            80.0,
        );
        assert_eq!((report.total_nodes, report.reachable_nodes, report.total_connections), (3, 2, 8));
        assert_eq!((report.avg_cpu_percent, report.avg_mem_mb, report.cpu_high), (85.0, 20.5, true));
        assert!(should_add_node(&report, 4) && !should_add_node(&report, 3));
        assert_eq!((report.nodes[0].cpu_percent, report.nodes[0].error.as_deref()), (Some(90.0), None));
        assert_eq!(
            report.nodes[2].error.as_deref(),
            Some("request to http://node/health failed: connection refused")
        );
        let unreachable = grow_report("grove", &[fake_probe(1, None)], &[], 0.0);
        assert_eq!((unreachable.avg_cpu_percent, unreachable.cpu_high), (0.0, false));
    }

    #[test]
    fn node_counts_as_healthy_only_if_it_responds_and_has_at_most_advisory_warnings() {
        for (reason, expected) in [
            (Reason::ServerSlow, 2),
            (Reason::StoreFull, 2),
            (Reason::SuppliedCertificateExpiring, 2),
            (Reason::GateFailed, 1),
        ] {
            let mut probes = [loaded_probe(1, 90.0), loaded_probe(2, 90.0), fake_probe(3, None)];
            let check = &mut report_mut(&mut probes[0]).checks[HealthCheckName::NatsJetstream];
            (check.status, check.reason) = (HealthStatus::Warn, Some(reason.into()));
            assert_eq!(grow_report("grove", &probes, &[], 80.0).healthy_nodes, expected, "{reason:?}");
        }
    }

    #[test]
    fn one_busy_second_is_no_high_load() {
        let report = grow_report("grove", &[loaded_probe(1, 7.0), fake_probe(2, Some(99.0))], &[], 80.0);
        assert_eq!((report.avg_cpu_percent, report.cpu_high), (7.0, false));
        assert_eq!((report.avg_mem_mb, report.total_connections), (11.0, 7));
    }

    #[test]
    fn overloaded_nimsforest_is_reported_despite_idle_standbys_and_gets_no_further_one() {
        let mut probes = [loaded_probe(1, 120.0), loaded_probe(2, 2.0)];
        for (probe, role) in probes.iter_mut().zip([NimsforestRole::Active, NimsforestRole::Standby]) {
            let health = report_mut(probe);
            (health.engine.kind, health.role) = ("nimsforest".to_owned(), role);
        }
        let report = grow_report("grove", &probes, &[], 80.0);
        assert_eq!((report.avg_cpu_percent, report.cpu_high), (120.0, true));
        assert!(!should_add_node(&report, 10));
    }

    #[test]
    fn load_from_the_monitoring_port_of_a_remote_node_is_shown_but_adds_no_node() {
        let mut remote = fake_probe(1, Some(99.0));
        remote.target.ip = "fd00::1".parse().unwrap();
        let report = grow_report("grove", &[remote], &[], 80.0);
        assert_eq!((report.nodes[0].mem_mb, report.nodes[0].load_authenticated), (Some(1.5), false));
        assert!(!should_add_node(&report, 10));
        assert!(report.reasons[1].contains("n1 do not count"), "{:?}", report.reasons);
    }

    #[test]
    fn auto_grow_cooldown_counts_down_from_when_the_last_node_was_added() {
        let now: Timestamp = "2026-11-22T20:16:55Z".parse().unwrap();
        let ago = |seconds| now.checked_sub(SignedDuration::from_secs(seconds)).ok();
        assert_eq!(cooldown_remaining(None, 300, now), None);
        assert_eq!(cooldown_remaining(ago(0), 0, now), None);
        assert_eq!(cooldown_remaining(ago(299), 300, now), Some(1));
        assert_eq!(cooldown_remaining(ago(300), 300, now), None);
        assert_eq!(cooldown_remaining(ago(-10_000), 300, now), Some(300));
    }

    #[test]
    fn client_urls_include_only_nats_servers_reachable_from_this_machine() {
        assert_eq!(client_urls(&[fake_probe(1, None), fake_probe(2, Some(0.0))]), ["nats://127.1.1.2:4222"]);
        // A remote engine that listens on loopback accepts only clients on its own machine.
        let mut remote = fake_probe(3, Some(0.0));
        remote.target.ip = "fd00::3".parse().unwrap();
        assert_eq!(client_urls(&[remote]), [""; 0]);
    }

    #[test]
    fn client_url_of_a_remote_node_comes_from_its_agent_and_never_from_the_monitoring_port() {
        let mut probes = [healthy_probe(1)];
        probes[0].target.ip = "fd00::1".parse().unwrap();
        probes[0].varz = Ok(Varz { host: "0.0.0.0".to_owned(), port: 9, ..Varz::default() });
        assert_eq!(client_urls(&probes), [""; 0]);
        report_mut(&mut probes[0]).remote_client_port = Some(4333);
        assert_eq!(client_urls(&probes), ["nats://[fd00::1]:4333"]);
    }
}
