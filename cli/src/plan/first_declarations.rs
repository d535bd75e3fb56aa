//! Foresees which declarations the first node of a new forest would refuse, before any machine exists.
//!
//! A running forest needs none of this, because a node rehearses each change on a real server. These rules copy the most
//! common refusals of that rehearsal, and a test in `tests/tests/nats/morpheus/declarations.rs` compares them with it.

use forest_core::nats::jetstream_config::StoreSizeLimit;
use forest_core::nats::monitor::{DiscardPolicy, RetentionPolicy, StorageType};
use forest_core::nats::names::NODE_TAG_PREFIX;
use forest_core::nats::subjects::{all_covered, find_overlap, subject_covers, subjects_overlap};
use forest_core::spec::{
    AccountSpec, CONSUMER_FIELDS, DeclaredStream, FieldValues, ForestSpec, format_value,
};
use forest_core::streams::declared::DeclarationRefusal;
use jiff::SignedDuration;
use serde::Deserialize as _;
use serde_json::{Value, json};

/// The subjects of the servers' own requests, each with the part of them that any stream may store.
const API_SUBJECTS: [(&str, &[&str]); 4] =
    [("$JS.>", &["$JS.EVENT.>"]), ("$JSC.>", &[]), ("$NRG.>", &[]), ("$SYS.>", &["$SYS.ACCOUNT.>"])];

/// The pairs of fields that a stream cannot have together.
const EXCLUSIVE_FIELDS: [(&str, &str); 11] = [
    ("mirror", "subjects"),
    ("mirror", "sources"),
    ("mirror", "first_seq"),
    ("mirror", "allow_atomic"),
    ("mirror", "allow_msg_counter"),
    ("mirror", "allow_msg_schedules"),
    ("mirror", "subject_delete_marker_ttl"),
    ("sources", "allow_msg_schedules"),
    ("allow_rollup_hdrs", "deny_purge"),
    ("allow_msg_counter", "allow_msg_ttl"),
    ("allow_msg_counter", "retention"),
];

/// The fields of a consumer that need another one.
const DEPENDENT_FIELDS: [(&str, &str); 5] = [
    ("idle_heartbeat", "deliver_subject"),
    ("rate_limit_bps", "deliver_subject"),
    ("flow_control", "idle_heartbeat"),
    ("priority_policy", "priority_groups"),
    ("priority_groups", "priority_policy"),
];

/// Whether a rule is broken, the field at fault, and the rest of a sentence about that field.
type Rule = (bool, &'static str, &'static str);

/// Returns the first refusal of each stream and consumer that `spec` declares for a new forest.
pub(crate) fn foresee_refusals(spec: &ForestSpec) -> Vec<DeclarationRefusal> {
    let mut refusals = Vec::new();
    let mut refuse = |key: String, problem: Option<(&str, String)>| {
        refusals.extend(problem.map(|(field, problem)| DeclarationRefusal {
            key,
            field: Some(field.to_owned()),
            problem,
        }));
    };

    for stream in spec.declared_streams() {
        let config = stream.spec.values.to_api(stream.kind.fields());
        let limits = spec.account(stream.account).map(AccountSpec::api_limits).unwrap_or_default();
        refuse(stream.key(), check_stream(stream, &config).or_else(|| check_room(spec, &config, &limits)));
        for (name, consumer) in &stream.spec.consumers {
            refuse(
                stream.consumer_key(name),
                check_consumer(consumer, stream, &config, [&limits, server_limits(spec)]),
            );
        }
        if config["retention"] == json!(RetentionPolicy::WorkQueue)
            && let Some((name, other)) = find_competing_workers(stream)
        {
            let problem =
                format!("overlaps with that of {other}, but a work queue gives each subject to one consumer");
            refuse(stream.consumer_key(name), Some(("filter_subject", problem)));
        }
    }
    refusals
}

fn first_broken(rules: &[Rule]) -> Option<(&'static str, String)> {
    let (_, field, problem) = rules.iter().find(|(is_broken, ..)| *is_broken)?;
    Some((field, (*problem).to_owned()))
}

/// Returns whether both values are set, and the first is larger.
fn exceeds(value: &Value, limit: &Value) -> bool {
    matches!((value.as_u64(), limit.as_u64()), (Some(value), Some(limit)) if value > limit)
}

fn check_stream(stream: DeclaredStream<'_>, config: &Value) -> Option<(&'static str, String)> {
    // A field that has its default value is not stored.
    let sets = |field: &str| stream.spec.values.get(field).is_some();
    if let Some((field, other)) =
        EXCLUSIVE_FIELDS.into_iter().find(|(field, other)| sets(field) && sets(other))
    {
        return Some((field, format!("cannot be combined with `{other}`")));
    }

    let subjects = stream.subjects();
    let stores_requests = subjects.iter().any(|subject| {
        API_SUBJECTS.iter().any(|(api, exceptions)| {
            subjects_overlap(subject, api) && !all_covered(&[subject.as_str()], exceptions)
        })
    });
    // A destination with a function, such as `{{wildcard(1)}}`, is left to the server.
    let republishes_to_itself = config["republish"]["dest"]
        .as_str()
        .is_some_and(|dest| subjects.iter().any(|subject| subject_covers(subject, dest)));
    let has_two_filters =
        |origin: &Value| origin["filter_subject"].is_string() && origin["subject_transforms"].is_array();
    let is_itself = |origin: &Value| {
        origin["name"] == stream.kind.stream_name(stream.name) && origin["external"].is_null()
    };
    let discards_new = config["discard"] == json!(DiscardPolicy::New);
    let origin_field = if sets("mirror") { "mirror" } else { "sources" };

    first_broken(&[
        (
            stores_requests && !sets("no_ack"),
            "subjects",
            "overlaps with the servers' own requests; start each with a word",
        ),
        (republishes_to_itself, "republish", "has a `dest` that the stream stores, which would be a cycle"),
        (
            stream.spec.origins().any(has_two_filters),
            origin_field,
            "cannot have both `filter_subject` and `subject_transforms`",
        ),
        (is_itself(&config["mirror"]), "mirror", "names the stream itself"),
        (
            exceeds(&config["duplicate_window"], &config["max_age"]),
            "duplicate_window",
            "cannot be longer than `max_age`",
        ),
        (
            sets("discard_new_per_subject") && !(discards_new && sets("max_msgs_per_subject")),
            "discard_new_per_subject",
            "needs `discard: new` and `max_msgs_per_subject`",
        ),
        (
            sets("allow_msg_counter") && discards_new,
            "allow_msg_counter",
            "cannot be combined with `discard: new`",
        ),
        (sets("persist_mode") && sets("storage"), "persist_mode", "needs `storage: file`"),
        (
            exceeds(&stream.spec.consumers.len().into(), &config["max_consumers"]),
            "max_consumers",
            "is below the number of its consumers",
        ),
    ])
}

/// Returns `server.jetstream.limits`, or null.
fn server_limits(spec: &ForestSpec) -> &Value {
    spec.server.0.get("jetstream").map_or(&Value::Null, |jetstream| &jetstream["limits"])
}

/// Checks a stream against the nodes, and against the `limits` of its account.
fn check_room(spec: &ForestSpec, config: &Value, limits: &Value) -> Option<(&'static str, String)> {
    let (store_limit, stream_limit) = match StorageType::deserialize(&config["storage"]) {
        Ok(StorageType::Memory) => (spec.jetstream.max_memory_store, &limits["mem_max_stream_bytes"]),
        _ => (spec.jetstream.max_file_store, &limits["disk_max_stream_bytes"]),
    };
    let bytes = &config["max_bytes"];
    let exceeds_store =
        matches!(store_limit, Some(StoreSizeLimit::Bytes(limit)) if exceeds(bytes, &limit.into()));

    let server_tags = spec.server.0.get("server_tags").and_then(Value::as_array).into_iter().flatten();
    let server_tags = Vec::from_iter(server_tags.map(|tag| format_value(tag).trim().to_lowercase()));
    let mut tags = config["placement"]["tags"].as_array().into_iter().flatten();
    let is_placed = tags.all(|tag| {
        let tag = format_value(tag).trim().to_lowercase();
        let is_exclusion = tag.starts_with('!');
        is_exclusion
            || tag.starts_with(NODE_TAG_PREFIX)
            || server_tags.iter().any(|own| *own == tag || own.contains("${"))
    });

    let max_window = server_limits(spec)["duplicate_window"].as_str().and_then(|text| text.parse().ok());
    let window = config["duplicate_window"].as_i64().map(SignedDuration::from_nanos);

    first_broken(&[
        (
            max_window.is_some() && window > max_window,
            "duplicate_window",
            "exceeds that of `server.jetstream.limits`",
        ),
        (
            limits["max_bytes_required"] == true && bytes.is_null(),
            "max_bytes",
            "is required by the account's limits",
        ),
        (exceeds(bytes, stream_limit), "max_bytes", "exceeds the account's limit for one stream"),
        (exceeds_store, "max_bytes", "exceeds the size of a node's store under `jetstream`"),
        (!is_placed, "placement", "has a tag that is not in `server.server_tags`"),
    ])
}

fn check_consumer(
    values: &FieldValues,
    stream: DeclaredStream<'_>,
    stream_config: &Value,
    limits: [&Value; 2],
) -> Option<(&'static str, String)> {
    let sets = |field: &str| values.get(field).is_some();
    if let Some((field, other)) =
        DEPENDENT_FIELDS.into_iter().find(|(field, other)| sets(field) && !sets(other))
    {
        return Some((field, format!("needs `{other}`")));
    }

    let config = values.to_api(CONSUMER_FIELDS);
    let filters = values.filters();
    let repeats_filter = filters.iter().enumerate().any(|(index, filter)| {
        filters[..index].iter().any(|other| subject_covers(filter, other) || subject_covers(other, filter))
    });
    let delivers_to_itself = config["deliver_subject"]
        .as_str()
        .is_some_and(|target| stream.subjects().iter().any(|subject| subject_covers(subject, target)));
    let is_work_queue = stream_config["retention"] == json!(RetentionPolicy::WorkQueue);
    let policy = &config["deliver_policy"];
    let delays = config["backoff"].as_array().map_or(0, Vec::len);
    let exceeds_pending = limits
        .into_iter()
        .chain([&stream_config["consumer_limits"]])
        .any(|limits| exceeds(&config["max_ack_pending"], &limits["max_ack_pending"]));

    first_broken(&[
        (
            sets("filter_subject") && sets("filter_subjects"),
            "filter_subjects",
            "cannot be combined with `filter_subject`",
        ),
        (repeats_filter, "filter_subjects", "has a filter that another one includes"),
        (is_work_queue && sets("ack_policy"), "ack_policy", "must be `explicit` in a work queue"),
        (is_work_queue && sets("deliver_policy"), "deliver_policy", "must be `all` in a work queue"),
        (
            sets("opt_start_seq") != (policy == "by_start_sequence"),
            "opt_start_seq",
            "and `deliver_policy: by_start_sequence` need each other",
        ),
        (
            sets("opt_start_time") != (policy == "by_start_time"),
            "opt_start_time",
            "and `deliver_policy: by_start_time` need each other",
        ),
        (policy == "last_per_subject" && filters.is_empty(), "deliver_policy", "needs a filter"),
        (
            exceeds(&delays.into(), &config["max_deliver"]),
            "backoff",
            "has more delays than `max_deliver` allows",
        ),
        (
            sets("ack_wait") && delays > 0 && config["ack_wait"] != config["backoff"][0],
            "ack_wait",
            "would be overridden by `backoff`",
        ),
        (sets("deliver_subject") && sets("max_waiting"), "max_waiting", "applies only to a pull consumer"),
        (
            sets("deliver_subject") && sets("priority_groups"),
            "priority_groups",
            "applies only to a pull consumer",
        ),
        (delivers_to_itself, "deliver_subject", "is stored by the stream, which would be a cycle"),
        (exceeds_pending, "max_ack_pending", "exceeds the limit of its stream or its account"),
    ])
}

/// Returns the names of two consumers of `stream` that would get the same message.
fn find_competing_workers(stream: DeclaredStream<'_>) -> Option<(&str, &str)> {
    let mut names = Vec::new();
    let mut filters = Vec::new();
    for (index, (name, consumer)) in stream.spec.consumers.iter().enumerate() {
        let own = consumer.filters();
        for filter in if own.is_empty() { vec![">"] } else { own } {
            names.push(name.as_str());
            filters.push((index, filter));
        }
    }
    let (later, earlier) = find_overlap(&filters)?;
    Some((names[later], names[earlier]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::model::spec;

    fn refused_paths(keys: &str) -> Vec<String> {
        foresee_refusals(&spec(keys)).iter().map(DeclarationRefusal::path).collect()
    }

    #[test]
    fn stream_and_consumer_must_fit_the_limits_of_the_server() {
        let keys = "server: { jetstream: { limits: { max_ack_pending: 10, duplicate_window: 10s } } }
streams: { A: { duplicate_window: 1m, consumers: { c: { max_ack_pending: 11 } } }, B: { duplicate_window: 10s } }";
        assert_eq!(
            refused_paths(keys),
            ["streams.A.duplicate_window", "streams.A.consumers.c.max_ack_pending"]
        );
    }

    #[test]
    fn stream_must_fit_the_limits_of_its_account_and_of_the_store() {
        for limit in ["jetstream: { max_file_store: 1GiB }", "limits: { disk_max_stream_bytes: 1GiB }"] {
            let keys = format!("{limit}\nstreams: {{ A: {{ max_bytes: 2GiB }}, B: {{ max_bytes: 1GiB }} }}");
            assert_eq!(refused_paths(&keys), ["streams.A.max_bytes"]);
        }
        assert_eq!(refused_paths("limits: { max_bytes_required: true }\nkv: { a: {} }"), ["kv.a.max_bytes"]);
    }

    #[test]
    fn competing_worker_is_found_beside_one_whose_own_filters_overlap() {
        let consumers = "c: { filter_subjects: ['b.c.*.x', 'b.c.y.*'] }, d: { filter_subject: 'b.c.>' }";
        let keys = format!(
            "streams: {{ B: {{ subjects: ['b.>'], retention: workqueue, consumers: {{ {consumers} }} }} }}"
        );
        assert_eq!(refused_paths(&keys), ["streams.B.consumers.d.filter_subject"]);
    }

    #[test]
    fn declarations_at_the_edge_of_the_rules_pass() {
        let keys = "server: { server_tags: [SSD] }
kv: { config: { ttl: 1s } }
streams:
  A: { subjects: ['$JS.EVENT.ADVISORY.>', '*'], max_age: 1m, duplicate_window: 1m, placement: { tags: [ssd] } }
  B:
    subjects: ['b.>']
    retention: workqueue
    max_consumers: 2
    consumers:
      c: { filter_subjects: ['b.c.*.x', 'b.c.y.*'], backoff: [1s, 1m], max_deliver: 2, ack_wait: 1s }
      d: { filter_subject: b.d, backoff: [1s], max_deliver: -1 }";
        assert_eq!(refused_paths(keys), [""; 0]);
    }
}
