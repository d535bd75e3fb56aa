//! Finds the counts that have reached their configured limits, so that a server refuses the next client, stream, consumer or
//! message.
//!
//! A limit that the spec's own declarations fill is intended. `max_ack_pending` is left to the rule for backlogs, because a
//! slow worker is always at it.

use std::collections::BTreeMap;

use forest_basics::reason::Reason;
use serde_json::Value;

use super::StreamHealthInputs;
use super::sighting::ProblemSighting;
use crate::nats::account::account_of;
use crate::nats::monitor::{ConnectionUsage, StreamDetail};
use crate::spec::{ForestSpec, account_key};
use crate::streams::{InventoryStream, StreamInventory, is_mqtt_stream};

// The names of the limits, by which a remedy is chosen.
pub(crate) const MAX_MSGS: &str = "max_msgs";
pub(crate) const MAX_CONSUMERS: &str = "max_consumers";
pub(crate) const INGRESS_MAX_CONNECTIONS: &str = "ingress.max_connections";
pub(crate) const MAX_CONNECTIONS: &str = "max_connections";
const MAX_STREAMS: &str = "max_streams";

/// Returns a sighting for each server, account and stream that is at a limit.
pub(super) fn reached_limits(
    inventory: &StreamInventory,
    inputs: &StreamHealthInputs<'_>,
) -> Vec<ProblemSighting> {
    let mut found = Vec::new();
    for (node, jsz) in &inputs.responses.servers {
        found.extend(connection_limit("the server", node, MAX_CONNECTIONS, jsz.clients));
    }
    // The option applies to the ingress servers too, and overrides their own setting.
    let has_option = inputs.spec.is_some_and(|spec| spec.server.0.contains_key(MAX_CONNECTIONS));
    let ingress_key = if has_option { MAX_CONNECTIONS } else { INGRESS_MAX_CONNECTIONS };
    for (node, clients) in &inputs.ingress_clients {
        found.extend(connection_limit("the ingress server", node, ingress_key, *clients));
    }

    let mut declared_consumers = BTreeMap::new();
    for stream in inputs.spec.into_iter().flat_map(ForestSpec::declared_streams) {
        declared_consumers.insert(stream.stream_name(), stream.spec.consumers.len());
    }

    for (name, account) in inputs.spec.into_iter().flat_map(ForestSpec::all_accounts) {
        let Some(limit) = account.limits.get(MAX_STREAMS).and_then(Value::as_u64) else { continue };
        let streams: Vec<_> =
            inventory.streams.iter().filter(|stream| account_of(&stream.name) == name).collect();
        let are_planned = streams
            .iter()
            .all(|stream| declared_consumers.contains_key(&stream.name) || is_mqtt_stream(&stream.name));
        if streams.len() as u64 >= limit && !are_planned {
            found.push(account_limit(format!("account {name}"), name, MAX_STREAMS, limit));
        }
    }

    for (stream, report) in inputs.responses.leader_reports(inventory) {
        let declared = declared_consumers.get(&stream.name).copied().unwrap_or(0);
        if let Some(sighting) = message_limit(stream, report) {
            found.push(sighting);
        } else if stream.consumers.len() > declared {
            found.extend(consumer_limit(stream, report, inputs.spec));
        }
    }
    found
}

fn at_limit(object: String, key: &str, limit: u64) -> ProblemSighting {
    let mut sighting = ProblemSighting::new(Reason::LimitReached, object, Vec::new());
    sighting.facts.limit = Some(key.to_owned());
    sighting.with_detail(format!("{key} is {limit}"))
}

fn account_limit(object: String, account: &str, key: &str, limit: u64) -> ProblemSighting {
    let mut sighting = at_limit(object, key, limit);
    sighting.facts.spec_key = Some(account_key(account, "limits"));
    sighting
}

fn connection_limit(
    server: &str,
    node: &str,
    key: &str,
    clients: ConnectionUsage,
) -> Option<ProblemSighting> {
    // The limit is negative while the client gate is closed.
    let limit = u64::try_from(clients.max_connections).ok()?;
    if limit == 0 || clients.connections < limit {
        return None;
    }
    Some(ProblemSighting {
        nodes: vec![node.to_owned()],
        ..at_limit(format!("{server} of {node}"), key, limit)
    })
}

fn consumer_limit(
    stream: &InventoryStream,
    report: &StreamDetail,
    spec: Option<&ForestSpec>,
) -> Option<ProblemSighting> {
    let count = stream.consumers.len() as u64;
    if let Some(limit) = report.config.max_consumers()
        && count >= limit
    {
        return Some(at_limit(stream.name.clone(), MAX_CONSUMERS, limit));
    }

    let account = account_of(&stream.name);
    let limit = spec?.account(account)?.limits.get(MAX_CONSUMERS)?.as_u64()?;
    if count < limit {
        return None;
    }
    Some(account_limit(stream.name.clone(), account, MAX_CONSUMERS, limit))
}

fn message_limit(stream: &InventoryStream, report: &StreamDetail) -> Option<ProblemSighting> {
    let limit = u64::try_from(report.config.max_msgs).ok()?;
    if limit == 0 || report.state.messages < limit {
        return None;
    }

    // A stream that discards old messages is meant to stay at its limit.
    if !report.config.discards_new_messages() || report.config.is_sealed() {
        return None;
    }

    let mut sighting = at_limit(stream.name.clone(), MAX_MSGS, limit);
    // A queue that has accepted a message was below its limit in between.
    sighting.key.position = Some((report.state.first_seq, report.state.last_seq));
    Some(sighting)
}
