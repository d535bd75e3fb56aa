//! Refuses limits that are below what the forest's streams and consumers already need. Pure.
//!
//! nats-server accepts such a limit, and the damage shows later: it refuses messages, or does not load the stream or
//! consumer at its next start. Only a limit that falls is checked, so that a forest above its limit can still be changed.

use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;
use forest_basics::time::parse_duration;
use forest_core::nats::account::account_of;
use forest_core::nats::jetstream_config::StoreSizeLimit;
use forest_core::spec::server_config::{CheckOptionsOutput, ServerConfig};
use forest_core::spec::{AccountSpec, ForestSpec, account_key};
use forest_core::streams::{
    ConsumerSettings, InventoryStream, NodeStoreUsage, ReplicationState, StreamInventory, format_name_list,
};
use jiff::SignedDuration;

use crate::error::CliError;
use crate::sanitize;

/// Describes the objects that exceed a limit.
type FindExcess = fn(&StreamInventory, u64) -> Vec<String>;

/// The keys of `server.jetstream.limits` that a server applies to what it loads. The others only limit requests.
const SERVER_LIMITS: [(&str, FindExcess); 4] = [
    ("duplicate_window", streams_above_window),
    ("max_ack_pending", |inventory, limit| consumers_above(inventory, limit, |own| own.max_ack_pending)),
    ("max_request_batch", |inventory, limit| consumers_above(inventory, limit, |own| own.max_batch)),
    ("max_ha_assets", nodes_above_group_count),
];

/// The limits of an account that a server applies to what it loads or stores. The others only limit creations.
const ACCOUNT_LIMITS: [(&str, FindExcess); 6] = [
    ("max_file", |inventory, limit| StoreKind::File.total_above(inventory, limit)),
    ("max_mem", |inventory, limit| StoreKind::Memory.total_above(inventory, limit)),
    ("disk_max_stream_bytes", |inventory, limit| StoreKind::File.streams_above(inventory, limit)),
    ("mem_max_stream_bytes", |inventory, limit| StoreKind::Memory.streams_above(inventory, limit)),
    ("max_ack_pending", |inventory, limit| consumers_above(inventory, limit, |own| own.max_ack_pending)),
    ("max_bytes_required", |inventory, _| {
        let unlimited = inventory.streams.iter().filter(|stream| max_bytes(stream).is_none());
        unlimited.map(|stream| format!("{} (no max_bytes)", stream.name)).collect()
    }),
];

/// Returns whether the limit of an account falls from `current` to `desired`, so that the change needs a stream inventory.
pub(crate) fn lowers_account_limit(current: &ForestSpec, desired: &ForestSpec) -> bool {
    lowered_account_limits(current, desired).next().is_some()
}

/// Checks the limits of accounts that fall from `current` to `desired`.
///
/// # Errors
/// Fails like [`check`].
pub(crate) fn check_accounts(
    current: &ForestSpec,
    desired: &ForestSpec,
    inventory: &StreamInventory,
) -> Result<(), CliError> {
    let mut conflicts = Vec::new();
    for (account, (key, find_excess), limit) in lowered_account_limits(current, desired) {
        let mut own = inventory.clone();
        own.streams.retain(|stream| account_of(&stream.name) == account);
        let key = format!("{}.{key}", account_key(account, "limits"));
        conflicts.extend(describe_excess(&key, &find_excess(&own, limit)));
    }
    refuse(&conflicts)
}

/// Returns each limit that is new or lower in `desired`, with its account and its value. That of a flag is 1.
fn lowered_account_limits<'a>(
    current: &'a ForestSpec,
    desired: &'a ForestSpec,
) -> impl Iterator<Item = (&'a str, (&'static str, FindExcess), u64)> {
    let read = |account: &AccountSpec, key: &str| {
        let limit = &account.api_limits()[key];
        limit.as_u64().or(limit.as_bool().map(u64::from))
    };
    desired.all_accounts().flat_map(move |(name, account)| {
        ACCOUNT_LIMITS.into_iter().filter_map(move |rule @ (key, _)| {
            let old = current.account(name).and_then(|account| read(account, key));
            Some((name, rule, read(account, key).filter(|new| old.is_none_or(|old| *new < old))?))
        })
    })
}

fn max_bytes(stream: &InventoryStream) -> Option<u64> {
    stream.settings.as_ref()?.max_bytes
}

/// Returns whether a limit may fall from `current` to `desired`, so that the change needs a stream inventory.
pub(crate) fn may_lower(current: &ServerConfig, desired: &ServerConfig) -> bool {
    StoreKind::ALL.iter().any(|kind| kind.may_fall(current, desired))
        || SERVER_LIMITS.iter().any(|(key, _)| lowered_limit(current, desired, key).is_some())
}

/// Checks the limits that fall from `current` to `desired`, except for percentages, which [`check_node`] covers.
///
/// # Errors
/// Fails with `limit_too_low`, naming each limit and the objects that exceed it.
pub(crate) fn check(
    current: &ServerConfig,
    desired: &ServerConfig,
    inventory: &StreamInventory,
) -> Result<(), CliError> {
    let mut conflicts = Vec::new();
    for kind in StoreKind::ALL.into_iter().filter(|kind| kind.may_fall(current, desired)) {
        if let Some(StoreSizeLimit::Bytes(limit)) = kind.limit(desired) {
            conflicts
                .extend(inventory.stores.iter().filter_map(|store| kind.conflict(inventory, store, limit)));
        }
    }
    for (key, find_excess) in SERVER_LIMITS {
        let Some(limit) = lowered_limit(current, desired, key) else { continue };
        let key = format!("server.jetstream.limits.{key}");
        conflicts.extend(describe_excess(&key, &find_excess(inventory, limit)));
    }
    refuse(&conflicts)
}

/// Checks the store limits that `node` has computed for `desired` from the size of its disk and its memory.
///
/// # Errors
/// Fails like [`check`].
pub(crate) fn check_node(
    current: &ServerConfig,
    desired: &ServerConfig,
    inventory: &StreamInventory,
    node: &str,
    computed: &CheckOptionsOutput,
) -> Result<(), CliError> {
    let Some(store) = inventory.stores.iter().find(|store| store.node_id == node) else { return Ok(()) };
    let limits = [(StoreKind::File, computed.max_file_bytes), (StoreKind::Memory, computed.max_memory_bytes)];
    let falling = limits.into_iter().filter(|(kind, _)| kind.may_fall(current, desired));
    refuse(&falling.filter_map(|(kind, limit)| kind.conflict(inventory, store, limit)).collect::<Vec<_>>())
}

fn describe_excess(key: &str, excess: &[String]) -> Option<String> {
    if excess.is_empty() {
        return None;
    }
    Some(format!("{key} is exceeded by {}", format_name_list(excess)))
}

fn refuse(conflicts: &[String]) -> Result<(), CliError> {
    if conflicts.is_empty() {
        return Ok(());
    }
    let lines: Vec<_> = conflicts.iter().map(|conflict| format!("  {}", sanitize::line(conflict))).collect();
    let message =
        format!("the new limits would stop streams or consumers:\n{}\nnothing was changed", lines.join("\n"));
    Err(CliError::with_remedy(Reason::LimitTooLow, message))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StoreKind {
    File,
    Memory,
}

impl StoreKind {
    const ALL: [Self; 2] = [Self::File, Self::Memory];

    fn limit(self, config: &ServerConfig) -> Option<StoreSizeLimit> {
        match self {
            Self::File => config.jetstream.max_file_store,
            Self::Memory => config.jetstream.max_memory_store,
        }
    }

    fn may_fall(self, current: &ServerConfig, desired: &ServerConfig) -> bool {
        match (self.limit(current), self.limit(desired)) {
            (Some(StoreSizeLimit::Bytes(old)), Some(StoreSizeLimit::Bytes(new))) => new < old,
            (Some(StoreSizeLimit::Percent(old)), Some(StoreSizeLimit::Percent(new))) => new < old,
            (old, new) => old != new,
        }
    }

    fn streams(self, inventory: &StreamInventory) -> impl Iterator<Item = &InventoryStream> {
        inventory.streams.iter().filter(move |stream| stream.uses_memory_storage() == (self == Self::Memory))
    }

    /// Describes the streams if all of their replicas together hold or reserve more than `limit`, which is in bytes.
    fn total_above(self, inventory: &StreamInventory, limit: u64) -> Vec<String> {
        let size = |stream: &InventoryStream| {
            let bytes = max_bytes(stream).unwrap_or_default().max(stream.contents.unwrap_or_default().bytes);
            bytes.saturating_mul(stream.replication.configured.desired_for_stream() as u64)
        };
        let is_exceeded = self.streams(inventory).map(size).fold(0, u64::saturating_add) > limit;
        let mut streams: Vec<_> =
            self.streams(inventory).filter(|stream| is_exceeded && size(stream) > 0).collect();
        streams.sort_by_key(|stream| std::cmp::Reverse(size(stream)));
        streams
            .iter()
            .map(|stream| format!("{} ({} in all replicas)", stream.name, format_bytes(size(stream))))
            .collect()
    }

    /// Describes the streams whose `max_bytes` exceeds `limit`, which is in bytes.
    fn streams_above(self, inventory: &StreamInventory, limit: u64) -> Vec<String> {
        let describe = |stream: &InventoryStream| {
            max_bytes(stream)
                .filter(|bytes| *bytes > limit)
                .map(|bytes| format!("{} ({})", stream.name, format_bytes(bytes)))
        };
        self.streams(inventory).filter_map(describe).collect()
    }

    /// Says how the streams in `store` exceed `limit`, which is in bytes. It names the largest ones first.
    fn conflict(self, inventory: &StreamInventory, store: &NodeStoreUsage, limit: u64) -> Option<String> {
        let (key, usage) = match self {
            Self::File => ("max_file_store", store.file),
            Self::Memory => ("max_memory_store", store.memory),
        };

        let node = &store.node_id;
        let mut reserved = 0_u64;
        let mut sizes = Vec::new();
        for stream in self.streams(inventory) {
            if stream.replication.replica_on(node).is_some() {
                let max_bytes = max_bytes(stream).unwrap_or(0);
                reserved = reserved.saturating_add(max_bytes);
                sizes.push((max_bytes.max(stream.contents.unwrap_or_default().bytes), &stream.name));
            }
        }
        if limit >= usage.limit_bytes || (usage.used_bytes < limit && reserved <= limit) {
            return None;
        }

        sizes.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
        let names: Vec<_> =
            sizes.iter().map(|(bytes, name)| format!("{name} ({})", format_bytes(*bytes))).collect();
        Some(format!(
            "jetstream.{key} would be {} on {node}, whose streams hold or reserve {}: {}",
            format_bytes(limit),
            format_bytes(usage.used_bytes.max(reserved)),
            format_name_list(&names)
        ))
    }
}

/// Returns the value of `server.jetstream.limits.KEY` in `desired`, if it is new or lower. A duration is in milliseconds.
fn lowered_limit(current: &ServerConfig, desired: &ServerConfig, key: &str) -> Option<u64> {
    // Invalid options are left to the nodes, which refuse them with the server's own message.
    let read = |config: &ServerConfig| {
        let options = config.resolve().ok()?;
        let limits = options.get("jetstream.limits")?.as_object()?;
        let (_, value) = limits.iter().find(|(name, _)| name.eq_ignore_ascii_case(key))?;
        let millis = || parse_duration(value.as_str()?).ok()?.as_millis().try_into().ok();
        value.as_u64().or_else(millis).filter(|limit| *limit > 0)
    };
    read(desired).filter(|new| read(current).is_none_or(|old| *new < old))
}

fn streams_above_window(inventory: &StreamInventory, limit_ms: u64) -> Vec<String> {
    let describe = |stream: &InventoryStream| {
        let window_ms = stream.settings.as_ref()?.duplicate_window_ms;
        let window = SignedDuration::from_millis(window_ms.try_into().ok()?);
        if window_ms <= limit_ms {
            return None;
        }
        Some(format!("{} ({window:#})", stream.name))
    };
    inventory.streams.iter().filter_map(describe).collect()
}

/// Transient consumers are left out, because their clients replace them.
fn consumers_above(
    inventory: &StreamInventory,
    limit: u64,
    setting: fn(ConsumerSettings) -> Option<u64>,
) -> Vec<String> {
    let mut excess = Vec::new();
    for stream in &inventory.streams {
        for consumer in stream.consumers.iter().filter(|consumer| !consumer.is_transient()) {
            let value = consumer.settings.and_then(setting).filter(|value| *value > limit);
            excess.extend(value.map(|value| format!("{} > {} ({value})", stream.name, consumer.name)));
        }
    }
    excess
}

fn nodes_above_group_count(inventory: &StreamInventory, limit: u64) -> Vec<String> {
    let describe = |node: &str| {
        let is_hosted =
            |group: &ReplicationState| group.replicas.len() > 1 && group.replica_on(node).is_some();
        let mut names = Vec::new();
        for stream in inventory.streams.iter().filter(|stream| is_hosted(&stream.replication)) {
            names.push(stream.name.clone());
            let consumers = stream.consumers.iter().filter(|consumer| is_hosted(&consumer.replication));
            names.extend(consumers.map(|consumer| format!("{} > {}", stream.name, consumer.name)));
        }

        let count = names.len() as u64;
        if count <= limit {
            return None;
        }
        Some(format!("{node} ({count} replicated: {})", format_name_list(&names)))
    };
    inventory.node_ids().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use forest_core::spec::ForestSpec;
    use forest_core::streams::{AssignedStreams, StreamServerResponses};
    use serde_json::json;

    use super::*;

    fn config(keys: &str) -> ServerConfig {
        let spec = ForestSpec::parse(&format!("name: grove\n{keys}\n")).unwrap();
        ServerConfig { jetstream: spec.jetstream, options: spec.server, ..ServerConfig::default() }
    }

    fn store(limit: &str) -> ServerConfig {
        config(&format!("jetstream: {{ {limit} }}"))
    }

    fn server(limit: &str) -> ServerConfig {
        config(&format!("server: {{ jetstream: {{ limits: {{ {limit} }} }} }}"))
    }

    fn inventory() -> StreamInventory {
        let cluster = json!({"leader": "n1", "replicas": [{"name": "n2"}, {"name": "n3"}]});
        let mail = json!({"durable_name": "mail", "max_ack_pending": 1000, "max_batch": 50});
        let orders = json!({
            "name": "ORDERS", "cluster": cluster, "state": {"bytes": 4 << 20},
            "config": {"storage": "file", "duplicate_window": 120_000_000_000_u64},
            "consumer_detail": [
                {"name": "mail", "cluster": cluster, "config": mail},
                {"name": "watcher", "config": {"max_ack_pending": 9000}},
            ],
        });
        let cache = json!({"name": "CACHE", "config": {"storage": "memory", "max_bytes": 8 << 20}});
        let jsz = json!({
            "storage": 4 << 20, "config": {"max_storage": 1 << 30, "max_memory": 1 << 30},
            "account_details": [{"name": "$G", "stream_detail": [orders, cache]}],
        });
        let servers = [("n1".to_owned(), serde_json::from_value(jsz).unwrap())].into();
        let responses = StreamServerResponses { servers, ..StreamServerResponses::default() };
        StreamInventory::build(&responses, &AssignedStreams::Listed(BTreeMap::new()))
    }

    #[test]
    fn each_limit_is_refused_just_below_what_exists_and_names_the_object() {
        let unlimited = config("");
        for (too_low, sufficient, object) in [
            (store("max_file_store: 4MiB"), store("max_file_store: 5MiB"), "ORDERS (4"),
            (store("max_memory_store: 7MiB"), store("max_memory_store: 8MiB"), "CACHE (8"),
            (server("Duplicate_Window: 1m59s"), server("duplicate_window: 2m"), "ORDERS (2m)"),
            (server("max_ack_pending: 999"), server("max_ack_pending: 1K"), "ORDERS > mail (1000)"),
            (server("max_request_batch: 49"), server("max_request_batch: 50"), "ORDERS > mail (50)"),
            (server("max_ha_assets: 1"), server("max_ha_assets: 2"), "ORDERS, ORDERS > mail"),
        ] {
            let refusal = check(&unlimited, &too_low, &inventory()).unwrap_err().to_string();
            assert!(refusal.contains(object), "{refusal}");
            check(&unlimited, &sufficient, &inventory()).unwrap();
            assert!(may_lower(&sufficient, &too_low) && !may_lower(&too_low, &sufficient));
        }
    }

    #[test]
    fn limit_that_is_already_too_low_may_stay_rise_or_be_lifted() {
        for desired in
            ["max_ack_pending: 5", "max_ack_pending: 6", "max_ack_pending: 0", "max_ack_pending: -1"]
        {
            check(&server("max_ack_pending: 5"), &server(desired), &inventory()).unwrap();
        }
    }

    #[test]
    fn percentage_and_default_are_checked_with_the_size_that_the_node_computes() {
        let computed =
            CheckOptionsOutput { overridden: Vec::new(), max_file_bytes: 1 << 20, max_memory_bytes: 1 << 20 };
        for desired in [store("max_file_store: 1%"), config("")] {
            let result = check_node(&store("max_file_store: 1GiB"), &desired, &inventory(), "n1", &computed);
            let refusal = result.unwrap_err().to_string();
            assert!(refusal.contains("ORDERS") && !refusal.contains("CACHE"), "{refusal}");
        }
    }
}
