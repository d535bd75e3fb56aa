//! Finds the accounts and streams that have reached their limits. The server refuses the message that would cross such
//! a limit, and counts no refusals. So they are full when a message that publishers may send no longer fits.

use std::collections::BTreeMap;

use forest_basics::reason::Reason;
use forest_basics::size::format_bytes;

use super::sighting::ProblemSighting;
use crate::nats::account::{account_of, qualify};
use crate::nats::monitor::{StorageType, StreamDetail};
use crate::spec::account_key;
use crate::streams::{InventoryStream, StoreUsage, StreamInventory, StreamServerResponses};

/// Room that is enough for the marker of an expired key.
const MARKER_BYTES: u64 = 512;
/// The largest message that a server accepts by default.
const DEFAULT_MAX_PAYLOAD_BYTES: u64 = 1 << 20;
/// A stream is full only in the last tenth of its `max_bytes`. One that is smaller than the largest message would
/// otherwise be full from the start.
const LAST_PART: u64 = 10;
/// Nanoseconds by which a working server may be late in removing an expired message.
const EXPIRY_MARGIN_NANOS: i128 = 2_000_000_000;

pub(super) fn account_problems(
    inventory: &StreamInventory,
    responses: &StreamServerResponses,
) -> Vec<ProblemSighting> {
    // Each server knows the usage of the whole account.
    let accounts = responses.servers.values().flat_map(|jsz| &jsz.account_details);
    let accounts: BTreeMap<_, _> =
        accounts.map(|account| (account_of(&qualify(&account.name, "")).to_owned(), account)).collect();

    let problems = accounts.iter().filter_map(|(name, account)| {
        let file = StoreUsage { used_bytes: account.storage, limit_bytes: account.reserved_storage };
        let memory = StoreUsage { used_bytes: account.memory, limit_bytes: account.reserved_memory };
        let stores = [(StorageType::File, file), (StorageType::Memory, memory)].into_iter();
        let (reason, limit) = stores
            .filter_map(|(storage, usage)| {
                Some((account_pressure(inventory, name, &storage, usage)?, storage.account_limit_key()))
            })
            .max_by_key(|(reason, _)| *reason == Reason::AccountFull)?;

        let mut sighting = ProblemSighting::new(reason, name.clone(), Vec::new());
        sighting.facts.spec_key = Some(account_key(name, &format!("limits.{limit}")));
        Some(sighting.with_detail(format!("every replica counts towards {limit}")))
    });
    problems.collect()
}

fn account_pressure(
    inventory: &StreamInventory,
    account: &str,
    storage: &StorageType,
    usage: StoreUsage,
) -> Option<Reason> {
    let streams = inventory.streams.iter().filter(|stream| {
        account_of(&stream.name) == account
            && stream.settings.as_ref().is_some_and(|settings| settings.storage == *storage)
    });
    let in_all_replicas =
        |stream: &InventoryStream, bytes: u64| bytes.saturating_mul(stream.replication.replicas.len() as u64);

    let largest = streams.clone().max_by_key(|stream| stream.contents.unwrap_or_default().bytes)?;
    let next_message = in_all_replicas(largest, average_message_bytes(largest)?);
    if (StoreUsage { used_bytes: usage.used_bytes.saturating_add(next_message), ..usage }).is_full() {
        return Some(Reason::AccountFull);
    }

    // Streams whose own limits fit into the account can stay close to its limit forever.
    let most_bytes = streams.map(|stream| {
        in_all_replicas(
            stream,
            stream.settings.as_ref().and_then(|settings| settings.max_bytes).unwrap_or(u64::MAX),
        )
    });
    if usage.is_nearly_full() && most_bytes.fold(0, u64::saturating_add) >= usage.limit_bytes {
        return Some(Reason::AccountNearlyFull);
    }
    None
}

fn average_message_bytes(stream: &InventoryStream) -> Option<u64> {
    stream.contents.and_then(|contents| contents.bytes.checked_div(contents.messages))
}

/// Finds a stream that refuses messages and will not make room by itself. A bucket stops expiring its keys when their
/// markers no longer fit (measured with 2.12.8 and 2.15.1).
pub(super) fn full_stream(
    stream: &InventoryStream,
    report: &StreamDetail,
    responses: &StreamServerResponses,
) -> Option<ProblemSighting> {
    let StreamDetail { config, state, .. } = report;
    let now = responses.servers.get(stream.replication.leader.as_ref()?)?.now;
    let is_overdue = config.max_age > 0
        && now.duration_since(state.first_ts?).as_nanos() > i128::from(config.max_age) + EXPIRY_MARGIN_NANOS;
    let makes_room = !config.has_limits_retention() || (config.max_age > 0 && !is_overdue);
    if makes_room || !config.discards_new_messages() || config.is_sealed() {
        return None;
    }

    let mut sighting = ProblemSighting::new(Reason::StreamFull, stream.name.clone(), Vec::new());
    sighting.key.position = Some((state.first_seq, state.last_seq));

    let max_bytes = stream.settings.as_ref()?.max_bytes?;
    let room = max_bytes.saturating_sub(state.bytes);
    if is_overdue && room < MARKER_BYTES {
        return Some(sighting.with_detail("it keeps keys that are past their age".to_owned()));
    }
    if room < average_message_bytes(stream)? {
        return Some(sighting);
    }

    let largest_message =
        u64::try_from(config.max_msg_size).ok().filter(|size| *size > 0).unwrap_or(DEFAULT_MAX_PAYLOAD_BYTES);
    if room < largest_message.min(max_bytes / LAST_PART) {
        return Some(
            sighting.with_detail(format!("it refuses messages of more than {}", format_bytes(room))),
        );
    }
    None
}
