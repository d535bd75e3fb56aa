//! Turns a declaration into the configuration that the server would store for it, and back. The module is pure.
//!
//! The server fills in defaults that depend on other fields and on its limits (`checkStreamCfg` and
//! `setConsumerConfigDefaults` in its source). The same defaults are filled in here, so that a declaration compares equal
//! to what it has created.

use forest_core::nats::monitor::{ConsumerConfig, JetStreamServerLimits, StreamConfig};
use forest_core::spec::{
    CONSUMER_FIELDS, DeclaredStream, FieldValues, IMPLIED_FLAGS, StreamKind, StreamSpec,
};
use forest_core::streams::replica_count::ReplicaSetting;
use serde_json::{Value, json};

use crate::stream_fields::{REPLICAS_FIELD, stream_values, without_start};

const SECOND_NANOS: i64 = 1_000_000_000;
const DEFAULT_DUPLICATE_WINDOW: i64 = 120 * SECOND_NANOS;
const DEFAULT_ACK_WAIT: i64 = 30 * SECOND_NANOS;
const DEFAULT_PRIORITY_TIMEOUT: i64 = 120 * SECOND_NANOS;
const DEFAULT_MAX_ACK_PENDING: i64 = 1000;
const DEFAULT_MAX_WAITING: i64 = 512;

/// The facts about a forest and one of its accounts on which the defaults depend.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Defaults {
    pub(super) nodes: usize,
    /// The limits of the servers, and that of the account if it is lower.
    pub(super) limits: JetStreamServerLimits,
}

impl Defaults {
    /// Returns the configuration of `declared`. An `existing` one supplies what a declaration cannot express, and its
    /// replica count stays, with the declared one in the journal.
    pub(super) fn stream_config(
        self,
        declared: DeclaredStream<'_>,
        existing: Option<&StreamConfig>,
    ) -> StreamConfig {
        let DeclaredStream { kind, name, spec, .. } = declared;
        let suspension = existing.cloned().and_then(|mut existing| existing.resume_limits());

        let mut json =
            existing.map_or_else(|| new_stream(kind, name), |existing| json!(existing.as_set_by_user()));
        spec.values.write_to(kind.fields(), &mut json);
        for (cause, flag, implied) in IMPLIED_FLAGS {
            if !json[cause].is_null() && json[cause] != false {
                json[flag] = implied.into();
            }
        }
        let mut config: StreamConfig = serde_json::from_value(json).unwrap_or_default();

        // Only the mover knows when the limits are safe again, so the declared ones go into its journal.
        if let Some(suspension) = suspension {
            config.suspend_limits(suspension);
        }

        if config.mirror.is_none() {
            config.other.shift_remove("mirror_direct");
        }
        let has_origin = config.mirror.is_some() || !config.sources.is_empty();
        if spec.values.get("subjects").is_none() && !has_origin {
            config.subjects = kind.default_subjects(name);
        }
        if kind == StreamKind::KeyValue {
            config.max_msgs_per_subject = config.max_msgs_per_subject.max(1);
        }

        if config.duplicate_window == 0 {
            config.duplicate_window = match has_origin {
                // Whether a stream with sources gets a window depends on the server's version.
                true => existing.map_or(0, |existing| existing.duplicate_window),
                false => capped(DEFAULT_DUPLICATE_WINDOW, self.limits.max_duplicate_window),
            };
        }
        if spec.values.get("duplicate_window").is_none() {
            config.duplicate_window = capped(config.duplicate_window, config.max_age);
        }

        for source in &mut config.sources {
            // The agents move the start of a source to keep it from copying messages twice.
            let mut present = existing.iter().flat_map(|existing| &existing.sources);
            if let Some(present) = present.find(|present| without_start(present) == without_start(source)) {
                source.clone_from(present);
            }
        }

        let present = existing.map(StreamConfig::replica_setting);
        let default = spec.default_replicas(self.nodes);
        let desired = match config.num_replicas {
            0 if default > 1 && !config.is_sealed() => default,
            0 => present.map_or(1, ReplicaSetting::desired_for_stream),
            declared => declared,
        };
        let count = present.map_or(desired.min(self.nodes), |present| present.count);
        config.set_replica_setting(ReplicaSetting::new(count, desired));
        config
    }

    /// Returns the configuration of the consumer `name` of `stream`, in the same way.
    pub(super) fn consumer_config(
        self,
        name: &str,
        values: &FieldValues,
        stream: &StreamConfig,
        existing: Option<&ConsumerConfig>,
    ) -> ConsumerConfig {
        let mut json =
            existing.map_or_else(|| json!({"name": name, "durable_name": name}), |existing| json!(existing));
        values.write_to(CONSUMER_FIELDS, &mut json);

        let is_pull = json["deliver_subject"].is_null();
        let expects_acks = json["ack_policy"] != "none";
        let limits = json!(stream.consumer_limits);
        let positive = |value: &Value| value.as_i64().filter(|number| *number > 0);
        let first_backoff = positive(&json["backoff"][0]);
        let is_pinned = json["priority_policy"] == "pinned_client";

        let mut set_default = |key: &str, default: i64| {
            if json[key].is_null() {
                json[key] = default.into();
            }
        };
        if let Some(backoff) = first_backoff {
            set_default("ack_wait", backoff);
        } else if expects_acks {
            set_default("ack_wait", DEFAULT_ACK_WAIT);
        }
        if let Some(limit) = positive(&limits["max_ack_pending"]) {
            set_default("max_ack_pending", limit);
        } else if expects_acks {
            set_default("max_ack_pending", capped(DEFAULT_MAX_ACK_PENDING, self.limits.max_ack_pending));
        }
        if let Some(threshold) = positive(&limits["inactive_threshold"]) {
            set_default("inactive_threshold", threshold);
        }
        if is_pull {
            set_default("max_waiting", DEFAULT_MAX_WAITING);
            if self.limits.max_request_batch > 0 {
                set_default("max_batch", self.limits.max_request_batch);
            }
        }
        if is_pinned {
            set_default("priority_timeout", DEFAULT_PRIORITY_TIMEOUT);
        }

        let mut config: ConsumerConfig = serde_json::from_value(json).unwrap_or_default();
        let desired = config.num_replicas;
        // The server demands the stream's present count, unless the stream has limits retention.
        let initial = if desired == 0 || stream.has_limits_retention() {
            desired.min(stream.num_replicas)
        } else {
            stream.num_replicas
        };
        let count = existing.map_or(initial, |existing| existing.num_replicas);
        config.set_replica_setting(ReplicaSetting::new(count, desired));
        config
    }

    /// Returns the shortest declaration of `kind` that leaves the stream with `config` as it is.
    pub(super) fn declare_stream(self, kind: StreamKind, name: &str, config: &StreamConfig) -> FieldValues {
        let mut values = stream_values(kind, config);
        // In a small forest, a declaration without a count leaves any alone, but would create a single replica.
        let replicas = values.0.shift_remove(REPLICAS_FIELD).unwrap_or_default();
        let default_replicas =
            StreamSpec { values: values.clone(), ..StreamSpec::default() }.default_replicas(self.nodes);

        let window = values.get("duplicate_window").cloned();
        let mut values = without_defaults(values, |values| {
            let spec = &StreamSpec { values: values.clone(), ..StreamSpec::default() };
            let declared = DeclaredStream { account: "", kind, name, spec };
            stream_values(kind, &self.stream_config(declared, Some(config)))
        });
        if replicas != default_replicas {
            values.0.insert(REPLICAS_FIELD.to_owned(), replicas);
        }
        if StreamSpec::lacks_duplicate_window(&values) {
            values.0.extend(window.map(|window| ("duplicate_window".to_owned(), window)));
        }
        if StreamSpec::discards_new_by_default(&values) {
            values.0.entry("discard").or_insert("old".into());
        }
        values
    }

    /// Returns the shortest declaration that leaves the consumer with `config` as it is.
    pub(super) fn declare_consumer(self, config: &ConsumerConfig, stream: &StreamConfig) -> FieldValues {
        without_defaults(consumer_values(config, stream), |values| {
            consumer_values(&self.consumer_config("", values, stream, Some(config)), stream)
        })
    }
}

/// Returns the same for the `config` of a consumer of `stream`.
pub(super) fn consumer_values(config: &ConsumerConfig, stream: &StreamConfig) -> FieldValues {
    let mut json = json!(config);
    json[REPLICAS_FIELD] = config.replica_setting().desired_for_consumer(stream.num_replicas).into();
    FieldValues::read_from(CONSUMER_FIELDS, &json)
}

/// Removes each of `values` without which `complete` gives the same result.
fn without_defaults(mut values: FieldValues, complete: impl Fn(&FieldValues) -> FieldValues) -> FieldValues {
    let expected = complete(&values);
    for key in values.0.keys().cloned().collect::<Vec<_>>() {
        let mut shorter = values.clone();
        shorter.0.shift_remove(&key);
        if complete(&shorter) == expected {
            values = shorter;
        }
    }
    values
}

/// Returns the fields of a new stream that its declaration cannot set. Those of a bucket are what the client libraries
/// create, according to ADR-8 and ADR-20 in <https://github.com/nats-io/nats-architecture-and-design>.
fn new_stream(kind: StreamKind, name: &str) -> Value {
    let mut json = match kind {
        StreamKind::Stream => json!({}),
        StreamKind::KeyValue | StreamKind::ObjectStore => json!({
            "retention": "limits",
            "discard": "new",
            "allow_rollup_hdrs": true,
            "allow_direct": true,
            "deny_delete": kind == StreamKind::KeyValue,
        }),
    };
    json["name"] = kind.stream_name(name).into();
    json
}

/// Returns `value`, or `limit` if that is positive and lower.
pub(super) fn capped(value: i64, limit: i64) -> i64 {
    if limit > 0 { value.min(limit) } else { value }
}
