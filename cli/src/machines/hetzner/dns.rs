//! Keeps the address records of `clients.hostnames` current in the project's DNS zones.
//!
//! Each record that morpheus creates has a comment that names the forest's instance. It changes no other record.

mod selection;

use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::signed_document::{ForestDocument, MemberState};
use forest_hetzner::dns::{DnsChange, DnsRecord, DnsRecordSet, DnsZone};
use forest_hetzner::types::CloudServer;
use forest_hetzner::{HetznerApiError, HetznerClient};
use jiff::Timestamp;

use self::selection::{DnsCandidate, NodeService, PublicationRule, allowed_addresses, required_addresses};
use super::context::HetznerProvider;
use super::hosts::probe_target;
use crate::error::CliError;
use crate::machines::services::{DnsRecords, ManagedHostnames};
use crate::record::ForestRecord;
use crate::transport::probe::liveness;

/// The TTL of a new record set. It is the lowest that Hetzner allows, because each removal of a node waits this long.
const TTL_SECONDS: u64 = 60;
const ACTION_TIMEOUT: Duration = Duration::from_mins(2);
/// Number of times that the changes to a zone are planned and sent. A request whose response was lost needs a second one.
const MAX_ATTEMPTS: usize = 2;
const ADDRESS_TYPES: [&str; 2] = ["A", "AAAA"];

/// The records that a forest should have.
#[derive(Default)]
struct DesiredRecords {
    comment: String,
    hostnames: Vec<String>,
    rule: PublicationRule,
    nodes: Vec<DnsCandidate>,
    /// The addresses of the load balancer. If there are any, there are no `nodes`.
    balancer: Vec<IpAddr>,
}

/// Returns the name of `hostname` within `zone`, unless it is outside, an alias, or delegated to other name servers.
fn name_in_zone<'a>(hostname: &'a str, zone: &str, sets: &[DnsRecordSet]) -> Option<&'a str> {
    let name = if hostname == zone { "@" } else { hostname.strip_suffix(zone)?.strip_suffix('.')? };
    let leads_elsewhere = |set: &DnsRecordSet| match set.kind.as_str() {
        "CNAME" => set.name == name,
        "NS" => set.name != "@" && format!(".{name}").ends_with(&format!(".{}", set.name)),
        _ => false,
    };
    if sets.iter().any(leads_elsewhere) {
        return None;
    }
    Some(name)
}

fn address_sets<'a>(sets: &'a [DnsRecordSet], name: &'a str) -> impl Iterator<Item = &'a DnsRecordSet> {
    sets.iter().filter(move |set| set.name == name && ADDRESS_TYPES.contains(&set.kind.as_str()))
}

fn listed_addresses(sets: &[DnsRecordSet], name: &str) -> Vec<IpAddr> {
    let records = address_sets(sets, name).flat_map(|set| &set.records);
    records.filter_map(|record| record.value.parse().ok()).collect()
}

impl DesiredRecords {
    /// Returns the goal of a forest without any records.
    fn none(record: &ForestRecord) -> Self {
        Self {
            comment: format!("managed by morpheus for {}/{}", record.id, record.provisioning_id),
            ..Self::default()
        }
    }

    fn names_in(&self, zone: &str, sets: &[DnsRecordSet]) -> Vec<&str> {
        self.hostnames.iter().filter_map(|hostname| name_in_zone(hostname, zone, sets)).collect()
    }

    /// Returns the changes to a zone. Additions come first, because resolvers remember a name that has no records.
    fn changes(&self, zone: &str, sets: &[DnsRecordSet]) -> Vec<DnsChange> {
        let names = self.names_in(zone, sets);
        let mut changes = Vec::new();
        for (name, kind) in names.iter().flat_map(|name| ADDRESS_TYPES.map(|kind| (*name, kind))) {
            let existing = address_sets(sets, name).find(|set| set.kind == kind);
            let listed = listed_addresses(sets, name);
            let mut required = required_addresses(self.rule, &self.nodes, &listed);
            required.extend(&self.balancer);
            let missing = required.iter().filter(|ip| ip.is_ipv4() == (kind == "A") && !listed.contains(ip));
            changes.push(DnsChange::Add(DnsRecordSet {
                name: name.to_owned(),
                kind: kind.to_owned(),
                ttl: if existing.is_none() { Some(TTL_SECONDS) } else { None },
                records: missing
                    .map(|ip| DnsRecord { value: ip.to_string(), comment: self.comment.clone() })
                    .collect(),
            }));
        }

        let mut allowed = allowed_addresses(&self.nodes);
        allowed.extend(&self.balancer);
        for set in sets {
            let is_allowed = |ip| names.contains(&set.name.as_str()) && allowed.contains(&ip);
            let mut stale = DnsRecordSet { ttl: None, ..set.clone() };
            stale.records.retain(|record| {
                record.comment == self.comment && !record.value.parse().is_ok_and(is_allowed)
            });
            changes.push(DnsChange::Remove(stale));
        }

        changes.retain(|(DnsChange::Add(set) | DnsChange::Remove(set))| !set.records.is_empty());
        changes
    }

    /// Changes all zones, including those of names that the spec no longer has. Returns the longest TTL of the names.
    async fn apply(&self, api: &HetznerClient) -> Result<Duration, CliError> {
        let mut ttl = 0;
        for zone in api.primary_zones().await? {
            let sets = self.apply_to_zone(api, &zone).await?;
            let own = self.names_in(&zone.name, &sets).into_iter().flat_map(|name| address_sets(&sets, name));
            ttl = own.map(|set| set.ttl.unwrap_or(zone.ttl)).fold(ttl, u64::max);
        }
        Ok(Duration::from_secs(ttl))
    }

    /// Returns the zone's records once a listing shows that they are as desired.
    async fn apply_to_zone(
        &self,
        api: &HetznerClient,
        zone: &DnsZone,
    ) -> Result<Vec<DnsRecordSet>, CliError> {
        let mut cause = "the API does not list the changes".to_owned();
        for attempt in 0..=MAX_ATTEMPTS {
            let sets = api.record_sets(zone).await?;
            let changes = self.changes(&zone.name, &sets);
            if changes.is_empty() {
                return Ok(sets);
            }
            if attempt < MAX_ATTEMPTS
                && let Err(err) = send_changes(api, zone, &changes).await
            {
                cause = err.to_string();
            }
        }
        Err(CliError::with_remedy(
            Reason::DnsRecords,
            format!("failed to update the DNS zone {}: {cause}", zone.name),
        ))
    }
}

async fn send_changes(
    api: &HetznerClient,
    zone: &DnsZone,
    changes: &[DnsChange],
) -> Result<(), HetznerApiError> {
    for change in changes {
        api.wait_for_success([api.change_records(zone, change).await?], ACTION_TIMEOUT).await?;
    }
    Ok(())
}

#[async_trait(?Send)]
impl DnsRecords for HetznerProvider {
    async fn find_managed(
        &self,
        record: &ForestRecord,
        hostnames: &[String],
    ) -> Result<ManagedHostnames, CliError> {
        let api = self.api()?;
        let comment = DesiredRecords::none(record).comment;
        let mut managed = ManagedHostnames::default();

        let zones = api.primary_zones().await?;
        for zone in
            zones.iter().filter(|zone| hostnames.iter().any(|hostname| hostname.ends_with(&zone.name)))
        {
            let sets = api.record_sets(zone).await?;
            for hostname in hostnames {
                let Some(name) = name_in_zone(hostname, &zone.name, &sets) else { continue };
                managed.names.push(hostname.clone());
                managed.addresses.insert(hostname.clone(), listed_addresses(&sets, name));

                for set in address_sets(&sets, name) {
                    let foreign = set.records.iter().filter(|record| record.comment != comment);
                    managed.notes.extend(foreign.map(|record| {
                        format!(
                            "{hostname} also leads to {}; that record is not this forest's, so it stays",
                            record.value
                        )
                    }));

                    let ttl = set.ttl.unwrap_or(zone.ttl);
                    if ttl > TTL_SECONDS {
                        managed.notes.push(format!(
                            "each removal of a node waits {ttl} s, the TTL of the {} records of {hostname}",
                            set.kind
                        ));
                    }
                }
            }
        }
        Ok(managed)
    }

    async fn publish(&self, record: &ForestRecord, withdrawn: &[NodeId]) -> Result<Duration, CliError> {
        let document = self.registry_client.documents().read_signed(&record.id)?;
        let rule =
            if document.spec.uses_acme() { PublicationRule::Certified } else { PublicationRule::Active };
        let hostnames = document.spec.clients.hostnames.clone();
        let desired = self.desired_records(record, &document, hostnames, rule, withdrawn).await?;
        desired.apply(self.api()?).await
    }

    async fn publish_planned(&self, record: &ForestRecord, target: &ForestDocument) -> Result<(), CliError> {
        let mut hostnames = target.spec.clients.hostnames.clone();
        if hostnames.is_empty() {
            return Ok(());
        }

        let document = self.registry_client.documents().read_signed(&record.id)?;
        hostnames.retain(|name| !document.spec.clients.hostnames.contains(name));
        hostnames.extend_from_slice(&document.spec.clients.hostnames);

        let desired =
            self.desired_records(record, &document, hostnames, PublicationRule::Certified, &[]).await?;
        desired.apply(self.api()?).await.map(drop)
    }
}

impl HetznerProvider {
    /// Returns the records that lead `hostnames` to the load balancer, or else to the members of `document` that have a
    /// server and are not `withdrawn`. It probes them if `rule` needs that.
    async fn desired_records(
        &self,
        record: &ForestRecord,
        document: &ForestDocument,
        hostnames: Vec<String>,
        rule: PublicationRule,
        withdrawn: &[NodeId],
    ) -> Result<DesiredRecords, CliError> {
        let balancer = document.balanced_addresses();
        let mut desired = DesiredRecords { hostnames, rule, balancer, ..DesiredRecords::none(record) };
        if desired.hostnames.is_empty() || !desired.balancer.is_empty() {
            return Ok(desired);
        }

        let servers = self.list_servers(record).await?;
        let mut members: Vec<(&NodeId, MemberState, &CloudServer)> = Vec::new();
        for node in document.admitted_nodes().filter(|node| !withdrawn.contains(node)) {
            let Some(server) = servers.iter().find(|server| server.name == node.as_str()) else { continue };
            let Some(state) = document.membership.state_of(node) else { continue };
            members.push((node, state, server));
        }

        let mut probes = Vec::new();
        if rule == PublicationRule::Certified {
            // A request to a server that is booting would only time out.
            let joined = members.iter().filter(|(_, state, _)| *state != MemberState::Joining);
            let targets: Vec<_> = joined.filter_map(|(_, _, server)| probe_target(server)).collect();
            probes = self.http.probe_all(&targets).await;
        }

        for (node, state, server) in members {
            let service = match probes.iter().find(|probe| probe.target.node == *node) {
                Some(probe) => {
                    NodeService::of(state, liveness(node, &probes), probe.report(), Timestamp::now())
                }
                None => NodeService::Unknown,
            };
            desired.nodes.push(DnsCandidate { addresses: server.addresses(), state, service });
        }
        Ok(desired)
    }

    /// Deletes all records of the forest. It needs no signed document.
    pub(super) async fn delete_dns_records(&self, record: &ForestRecord) -> Result<(), CliError> {
        DesiredRecords::none(record).apply(self.api()?).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, kind: &str, records: &[(&str, &str)]) -> DnsRecordSet {
        let records = records
            .iter()
            .map(|(value, comment)| DnsRecord { value: (*value).to_owned(), comment: (*comment).to_owned() });
        DnsRecordSet { name: name.to_owned(), kind: kind.to_owned(), ttl: None, records: records.collect() }
    }

    #[test]
    fn only_names_that_the_zone_itself_resolves_are_managed() {
        let sets = [set("@", "NS", &[]), set("lab", "NS", &[]), set("alias", "CNAME", &[])];
        let name = |hostname| name_in_zone(hostname, "example.org", &sets);
        assert_eq!(["example.org", "a.slab.example.org"].map(name), [Some("@"), Some("a.slab")]);
        assert_eq!(["myexample.org", "a.lab.example.org", "alias.example.org"].map(name), [None; 3]);
    }

    #[test]
    fn own_records_are_added_and_then_removed_and_foreign_ones_stay() {
        let addresses =
            ["192.0.2.1", "2001:db8::1", "2001:db8::2", "2001:db8::3"].map(|ip| ip.parse().unwrap());
        let node = |addresses: &[IpAddr], state| DnsCandidate {
            addresses: addresses.to_vec(),
            state,
            service: NodeService::Unknown,
        };
        let desired = DesiredRecords {
            comment: "own".to_owned(),
            hostnames: vec!["nats.example.org".to_owned()],
            rule: PublicationRule::Active,
            nodes: vec![
                node(&addresses[..3], MemberState::Active),
                node(&addresses[3..], MemberState::Leaving),
            ],
            balancer: Vec::new(),
        };
        let sets = [
            set(
                "nats",
                "AAAA",
                &[("2001:db8:0::1", ""), ("2001:db8::3", "own"), ("2001:db8::4", "own"), ("2001:db8::5", "")],
            ),
            set("former", "A", &[("192.0.2.1", "own")]),
        ];
        let expected = [
            DnsChange::Add(DnsRecordSet { ttl: Some(60), ..set("nats", "A", &[("192.0.2.1", "own")]) }),
            DnsChange::Add(set("nats", "AAAA", &[("2001:db8::2", "own")])),
            DnsChange::Remove(set("nats", "AAAA", &[("2001:db8::4", "own")])),
            DnsChange::Remove(sets[1].clone()),
        ];
        assert_eq!(desired.changes("example.org", &sets), expected);
    }
}
