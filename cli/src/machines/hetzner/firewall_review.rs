//! Compares a forest's Hetzner firewall with a signed or planned document, for plans and `doctor`, and lets a CA through
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::binary::EngineKind;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::ForestDocument;
use forest_core::spec::{ACME_CHALLENGE_PORT, ANY_NETWORK, EPHEMERAL_PORTS, PortSpec};
use forest_hetzner::types::{CloudFirewall, FirewallRule};
use ipnet::IpNet;

use super::context::HetznerProvider;
use super::firewall::{CloudFirewallPolicy, MAX_EFFECTIVE_RULES, is_managed, server_networks};
use super::labels::ForestCloudLabels;
use super::server_settings::orders_ipv4;
use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::machines::services::{FirewallReview, ProviderFirewall};
use crate::record::ForestRecord;
use crate::ui::pluralize;

/// Timeout for reading the firewall, which must not hold up a repair.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

#[async_trait(?Send)]
impl ProviderFirewall for HetznerProvider {
    async fn review(
        &self,
        forest: &LocatedForest<'_>,
        document: &ForestDocument,
    ) -> Result<FirewallReview, CliError> {
        forest.nodes.require_hosts()?;

        let record = &forest.record;
        let labels = record.forest_labels();
        let Some(firewall) = self.read_firewall(&labels).await? else {
            return Ok(FirewallReview::default());
        };

        let servers = self.located_servers.borrow();
        let rules = CloudFirewallPolicy::of(document).updated_rules(&servers, &firewall.rules);
        // Whether such a server is admitted depends on whether the plan deletes it.
        let orphans = server_networks(servers.iter().filter(|server| !record.is_signed_member(&server.name)));
        let mut changes = describe_additions("opens", &firewall.rules, &rules, &orphans);
        changes.extend(describe_additions("closes", &rules, &firewall.rules, &orphans));

        let mut ports = document.spec.server_ports();
        for application in document.spec.firewall_ports() {
            ports.insert(application.port);
            ports.extend(application.tls_port);
        }
        if record.binaries.as_ref().is_some_and(|binaries| binaries.engine_kind == EngineKind::Nimsforest) {
            ports.extend(EPHEMERAL_PORTS);
        }

        let describe = |rule: &FirewallRule| {
            let (port, source) = find_exposure(rule, &rules, &ports)?;
            Some(format!(
                "the rule for {} that was added to the cloud firewall {} opens the forest's port {port} to {source}",
                describe_ports(rule),
                labels.firewall_name()
            ))
        };
        let exposures = rules.iter().filter(|rule| !is_managed(rule)).filter_map(describe).collect();
        Ok(FirewallReview { changes, exposures })
    }

    /// Hetzner would refuse too many rules only after the servers have been bought.
    async fn check_size(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        started: &[NodeId],
    ) -> Result<(), CliError> {
        // Other ports can be closed on the nodes even while the API is down. The added rules are then unknown.
        let firewall = self.read_firewall(&record.forest_labels()).await.ok().flatten();
        let current = firewall.map(|firewall| firewall.rules).unwrap_or_default();

        let new_servers = started.iter().filter(|node| self.located_server(record, node).is_none()).count();
        let servers = self.located_servers.borrow();
        let new_networks =
            if orders_ipv4(&document.spec.hetzner, &servers) { 2 * new_servers } else { new_servers };
        let count = CloudFirewallPolicy::of(document).count_effective_rules(&servers, new_networks, &current);
        if count <= MAX_EFFECTIVE_RULES {
            return Ok(());
        }

        let message = format!(
            "the cloud firewall would need {count} rules for {}, but Hetzner allows {MAX_EFFECTIVE_RULES}; each address \
             of a server and each listed network counts once for every port that admits it; nothing was changed",
            pluralize(servers.len() + new_servers, "server")
        );
        let next = "use fewer nodes, or list fewer networks in clients.from, monitoring_from and ports";
        Err(CliError::new(Reason::HetznerLimit, message).with_next(next))
    }

    async fn open_challenge_port(&self, record: &ForestRecord) -> Result<(), CliError> {
        let from = vec![ANY_NETWORK.to_owned()];
        let port = PortSpec { port: ACME_CHALLENGE_PORT, tls_port: None, certificate: None, from };
        self.update_firewall_with(record, Some(&port)).await
    }
}

impl HetznerProvider {
    async fn read_firewall(&self, labels: &ForestCloudLabels) -> Result<Option<CloudFirewall>, CliError> {
        let selector = labels.forest_selector();
        let Ok(response) = tokio::time::timeout(READ_TIMEOUT, self.api()?.firewalls(&selector)).await else {
            return Err(CliError::new(Reason::HetznerUnreachable, "Hetzner Cloud did not respond in time"));
        };
        Ok(response?.into_iter().find(|firewall| labels.matches(&firewall.labels)))
    }
}

/// Describes what only the rules `after` allow, except to the `ignored` sources. Ports with the same sources share a line.
fn describe_additions(
    verb: &str,
    before: &[FirewallRule],
    after: &[FirewallRule],
    ignored: &BTreeSet<String>,
) -> Vec<String> {
    let mut ports_by_sources: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for rule in after {
        let ports = describe_ports(rule);
        let earlier = before.iter().filter(|other| describe_ports(other) == ports);
        let known: Vec<&String> = earlier.flat_map(|other| &other.source_ips).chain(ignored).collect();
        let mut sources = rule.source_ips.clone();
        sources.retain(|source| !known.contains(&source));
        if !sources.is_empty() {
            ports_by_sources.entry(sources.join(", ")).or_default().push(ports);
        }
    }
    ports_by_sources
        .iter()
        .map(|(sources, ports)| format!("{verb} {} to {sources}", ports.join(", ")))
        .collect()
}

fn describe_ports(FirewallRule { port, protocol, .. }: &FirewallRule) -> String {
    port.as_ref().map_or_else(|| protocol.clone(), |port| format!("{port}/{protocol}"))
}

/// Returns the first of `ports` that `rule` opens to a source which no managed one of `rules` admits, and that source.
fn find_exposure(rule: &FirewallRule, rules: &[FirewallRule], ports: &BTreeSet<u16>) -> Option<(u16, IpNet)> {
    let sources = |rule: &FirewallRule| -> Vec<IpNet> {
        rule.source_ips.iter().filter_map(|source| source.parse().ok()).collect()
    };
    let opened = inbound_tcp_ports(rule)?;
    ports.iter().copied().filter(|port| opened.contains(port)).find_map(|port| {
        let managed =
            rules.iter().filter(|other| is_managed(other) && inbound_tcp_ports(other) == Some(port..=port));
        let admitted: Vec<IpNet> = managed.flat_map(sources).collect();
        let is_excess = |source: &IpNet| !admitted.iter().any(|network| network.contains(source));
        sources(rule).into_iter().find(is_excess).map(|source| (port, source))
    })
}

/// Returns the ports of an inbound TCP rule. Anything but a number or a range, such as `any`, counts as all ports.
fn inbound_tcp_ports(rule: &FirewallRule) -> Option<RangeInclusive<u16>> {
    if rule.direction != "in" || rule.protocol != "tcp" {
        return None;
    }

    let text = rule.port.as_deref().unwrap_or_default();
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().unwrap_or(u16::MIN)..=last.parse().unwrap_or(u16::MAX))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rule(protocol: &str, port: &str, source: &str) -> FirewallRule {
        let rule = json!({"direction": "in", "protocol": protocol, "port": port, "source_ips": [source]});
        serde_json::from_value(rule).unwrap()
    }

    #[test]
    fn foreign_rule_exposes_a_port_only_if_it_admits_more_than_the_spec() {
        let monitoring_networks = vec!["10.0.0.0/8".to_owned()];
        let rules = CloudFirewallPolicy { monitoring_networks, ..CloudFirewallPolicy::default() }.rules(&[]);
        let ports = BTreeSet::from([4222, 8222, 8223]);
        for (foreign, expected) in [
            (rule("tcp", "8222", "0.0.0.0/0"), Some(8222)),
            (rule("tcp", "8000-9000", "::/0"), Some(8222)),
            (rule("tcp", "any", "10.1.0.0/16"), Some(4222)),
            (rule("tcp", "8222-8223", "10.1.0.0/16"), None),
            (rule("tcp", "9100", "::/0"), None),
            (rule("udp", "any", "::/0"), None),
        ] {
            assert_eq!(
                find_exposure(&foreign, &rules, &ports).map(|(port, _)| port),
                expected,
                "{foreign:?}"
            );
        }
    }

    #[test]
    fn firewall_changes_name_only_new_sources_and_group_their_ports() {
        let after = ["22", "80", "443"].map(|port| rule("tcp", port, "::/0"));
        assert_eq!(
            describe_additions("opens", &after[..1], &after, &BTreeSet::new()),
            ["opens 80/tcp, 443/tcp to ::/0"]
        );
        assert!(describe_additions("opens", &[], &after, &BTreeSet::from(["::/0".to_owned()])).is_empty());
    }
}
