//! Finds the limits of a declared stream that are never reached, because a lower one applies first.

use std::collections::BTreeMap;

use crate::spec::server_config::{DEFAULT_MAX_PAYLOAD, ResolvedServerOptions};
use crate::spec::{CONSUMER_FIELDS, DeclaredStream, ForestSpec, ServerOptions, StreamKind};

/// Describes each such limit of `stream` after its dotted key.
pub(super) fn find(stream: DeclaredStream<'_>, spec: &ForestSpec) -> Vec<String> {
    let config = stream.spec.values.to_api(stream.kind.fields());
    let of_stream = |field: &str| config[field].as_u64();
    let of_account = |field: &str| spec.account(stream.account)?.limits.get(field)?.as_u64();
    let size_field = if stream.kind == StreamKind::KeyValue { "max_value_size" } else { "max_msg_size" };

    let mut mistakes = Vec::new();
    let mut compare = |key: String, limit: Option<u64>, other_name: &str, other: Option<u64>| {
        if other.is_some_and(|other| other > 0) && limit > other {
            mistakes.push(format!("{key}: {other_name} is lower, so this value is never reached"));
        }
    };
    for (field, limit, other_name, other) in [
        (size_field, of_stream("max_msg_size"), "server.max_payload", max_payload(spec)),
        (size_field, of_stream("max_msg_size"), "max_bytes", of_stream("max_bytes")),
        ("max_msgs_per_subject", of_stream("max_msgs_per_subject"), "max_msgs", of_stream("max_msgs")),
        ("max_consumers", of_stream("max_consumers"), "limits.max_consumers", of_account("max_consumers")),
    ] {
        compare(format!("{}.{field}", stream.key()), limit, other_name, other);
    }

    for (name, consumer) in &stream.spec.consumers {
        let key = stream.consumer_key(name);
        let config = consumer.to_api(CONSUMER_FIELDS);
        let of_consumer = |field: &str| config[field].as_u64();
        compare(
            format!("{key}.max_batch"),
            of_consumer("max_batch"),
            "max_ack_pending",
            of_consumer("max_ack_pending"),
        );
        compare(
            format!("{key}.ack_wait"),
            of_consumer("ack_wait"),
            "the stream's max_age",
            of_stream("max_age"),
        );
    }
    mistakes
}

/// Returns the servers' limit in bytes, or `None` if it is in a variable.
fn max_payload(spec: &ForestSpec) -> Option<u64> {
    let Some(value) = spec.server.0.get("max_payload") else { return Some(DEFAULT_MAX_PAYLOAD) };
    let option = ServerOptions([("max_payload".to_owned(), value.clone())].into_iter().collect());
    ResolvedServerOptions::new(&option, &BTreeMap::new()).ok()?.number("max_payload")
}
