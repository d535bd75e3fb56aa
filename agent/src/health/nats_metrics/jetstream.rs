//! Turns one server's `/jsz` into the `jetstream_*` metrics. The types have only the fields that those need.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde::Deserialize;

use crate::health::prometheus::{format_labels, heading, write_sample};

/// Size from which a piece of the text is passed on.
const PIECE_BYTES: usize = 64 << 10;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServerFigures {
    now: Timestamp,
    disabled: bool,
    config: ServerLimits,
    streams: f64,
    consumers: f64,
    messages: f64,
    bytes: f64,
    meta_cluster: Option<Cluster>,
    account_details: Vec<AccountFigures>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ServerLimits {
    domain: String,
    max_memory: f64,
    max_storage: f64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Cluster {
    name: String,
    leader: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AccountFigures {
    name: String,
    id: String,
    memory: f64,
    storage: f64,
    reserved_memory: f64,
    reserved_storage: f64,
    stream_detail: Vec<StreamFigures>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamFigures {
    name: String,
    cluster: Option<Cluster>,
    stream_raft_group: String,
    config: StreamLimits,
    state: StreamCounts,
    mirror: Option<OriginFigures>,
    sources: Vec<OriginFigures>,
    consumer_detail: Vec<ConsumerFigures>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamLimits {
    max_msgs: f64,
    max_bytes: f64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamCounts {
    messages: f64,
    bytes: f64,
    first_seq: f64,
    last_seq: f64,
    consumer_count: f64,
    num_subjects: f64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OriginFigures {
    name: String,
    external: ExternalOrigin,
    lag: f64,
    active: f64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ExternalOrigin {
    api: String,
    deliver: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConsumerFigures {
    name: String,
    cluster: Option<Cluster>,
    config: ConsumerDescription,
    delivered: PositionFigures,
    ack_floor: PositionFigures,
    num_ack_pending: f64,
    num_redelivered: f64,
    num_waiting: f64,
    num_pending: f64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConsumerDescription {
    description: String,
    durable_name: Option<String>,
    inactive_threshold: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PositionFigures {
    consumer_seq: f64,
    stream_seq: f64,
    last_active: Option<Timestamp>,
}

/// The formatted labels that an object inherits, and its own.
type SampleLabels = Arc<(Arc<str>, String)>;

/// The samples of one scrape, by metric name.
#[derive(Default)]
pub(super) struct JetStreamSamples {
    families: BTreeMap<&'static str, Vec<(SampleLabels, f64)>>,
    remaining: usize,
    /// Number of samples beyond the limit.
    pub(super) omitted: usize,
}

impl JetStreamSamples {
    /// Collects the samples of the server called `node`, with at most `limit` for its streams and consumers.
    pub(super) fn new(mut jsz: ServerFigures, node: &str, limit: usize) -> Self {
        let mut samples = Self { remaining: usize::MAX, ..Self::default() };
        let meta = jsz.meta_cluster.as_ref();
        let (leader, is_leader) = leadership(meta, node);
        let own = [
            ("server_name", node),
            ("cluster", meta.map_or("", |meta| &meta.name)),
            ("domain", &jsz.config.domain),
            ("meta_leader", leader),
            ("is_meta_leader", is_leader),
        ];
        let server = samples.add_parent(
            &format_labels(&[("server_id", node)]).into(),
            &own,
            &[
                ("jetstream_server_jetstream_disabled", jsz.disabled.into()),
                ("jetstream_server_max_memory", jsz.config.max_memory),
                ("jetstream_server_max_storage", jsz.config.max_storage),
                ("jetstream_server_total_streams", jsz.streams),
                ("jetstream_server_total_consumers", jsz.consumers),
                ("jetstream_server_total_messages", jsz.messages),
                ("jetstream_server_total_message_bytes", jsz.bytes),
            ],
        );

        let mut streams = Vec::new();
        for account in &mut jsz.account_details {
            let own = [
                ("account", account.name.as_str()),
                ("account_name", &account.name),
                ("account_id", &account.id),
            ];
            let labels = samples.add_parent(
                &server,
                &own,
                &[
                    ("jetstream_account_max_memory", account.reserved_memory),
                    ("jetstream_account_max_storage", account.reserved_storage),
                    ("jetstream_account_memory_used", account.memory),
                    ("jetstream_account_storage_used", account.storage),
                ],
            );
            streams.extend(account.stream_detail.iter_mut().map(|stream| (Arc::clone(&labels), stream)));
        }

        // The server lists them in a random order, but the limit must cut off the same series in every scrape.
        streams.sort_by(|(a_account, a), (b_account, b)| (&a.name, a_account).cmp(&(&b.name, b_account)));
        samples.remaining = limit;
        for (labels, stream) in &mut streams {
            *labels = samples.add_stream(labels, stream, node);
        }

        // The consumers come last, so that the limit cuts them off before any stream.
        for (labels, stream) in streams {
            // Each ephemeral consumer has a new name, and would leave its series behind in Prometheus.
            stream.consumer_detail.retain(|ConsumerFigures { config, .. }| {
                config.durable_name.is_some() || config.inactive_threshold == 0
            });
            stream.consumer_detail.sort_by(|a, b| a.name.cmp(&b.name));
            for consumer in std::mem::take(&mut stream.consumer_detail) {
                samples.add_consumer(&labels, &consumer, node, jsz.now);
            }
        }
        samples
    }

    fn add_stream(&mut self, account: &Arc<str>, stream: &StreamFigures, node: &str) -> Arc<str> {
        let (leader, is_leader) = leadership(stream.cluster.as_ref(), node);
        let own = [
            ("stream_name", stream.name.as_str()),
            ("stream_leader", leader),
            ("is_stream_leader", is_leader),
            ("stream_raft_group", &stream.stream_raft_group),
        ];
        let labels = self.add_parent(
            account,
            &own,
            &[
                ("jetstream_stream_total_messages", stream.state.messages),
                ("jetstream_stream_total_bytes", stream.state.bytes),
                ("jetstream_stream_first_seq", stream.state.first_seq),
                ("jetstream_stream_last_seq", stream.state.last_seq),
                ("jetstream_stream_consumer_count", stream.state.consumer_count),
                ("jetstream_stream_subject_count", stream.state.num_subjects),
                ("jetstream_stream_limit_messages", stream.config.max_msgs),
                ("jetstream_stream_limit_bytes", stream.config.max_bytes),
            ],
        );

        if let Some(OriginFigures { name, external, lag, active }) = &stream.mirror {
            let own = [
                ("mirror_name", name.as_str()),
                ("mirror_api", &external.api),
                ("mirror_deliver", &external.deliver),
            ];
            self.add(
                &labels,
                &own,
                &[
                    ("jetstream_stream_mirror_lag", *lag),
                    ("jetstream_stream_mirror_active_duration_ns", *active),
                ],
            );
        }

        // Sources that differ only in their filters have the same labels, so they are reported as one.
        let mut sources = BTreeMap::new();
        for OriginFigures { name, external, lag, active } in &stream.sources {
            let own = [
                ("source_name", name.as_str()),
                ("source_api", &external.api),
                ("source_deliver", &external.deliver),
            ];
            let (total_lag, longest_silence) = sources.entry(own).or_insert((0.0, *active));
            *total_lag += lag;
            *longest_silence = active.max(*longest_silence);
        }
        for (own, (lag, active)) in sources {
            self.add(
                &labels,
                &own,
                &[
                    ("jetstream_stream_source_lag", lag),
                    ("jetstream_stream_source_active_duration_ns", active),
                ],
            );
        }

        labels
    }

    fn add_consumer(&mut self, stream: &Arc<str>, consumer: &ConsumerFigures, node: &str, now: Timestamp) {
        let ConsumerFigures { delivered, ack_floor, .. } = consumer;
        let (leader, is_leader) = leadership(consumer.cluster.as_ref(), node);
        let own = [
            ("consumer_name", consumer.name.as_str()),
            ("consumer_leader", leader),
            ("is_consumer_leader", is_leader),
            ("consumer_desc", &consumer.config.description),
        ];

        let mut values = vec![
            ("jetstream_consumer_delivered_consumer_seq", delivered.consumer_seq),
            ("jetstream_consumer_delivered_stream_seq", delivered.stream_seq),
            ("jetstream_consumer_ack_floor_consumer_seq", ack_floor.consumer_seq),
            ("jetstream_consumer_ack_floor_stream_seq", ack_floor.stream_seq),
            ("jetstream_consumer_num_ack_pending", consumer.num_ack_pending),
            ("jetstream_consumer_num_redelivered", consumer.num_redelivered),
            ("jetstream_consumer_num_waiting", consumer.num_waiting),
            ("jetstream_consumer_num_pending", consumer.num_pending),
        ];

        let age = |time| now.duration_since(time).as_secs_f64().max(0.0);
        values.extend(
            delivered.last_active.map(|time| ("jetstream_consumer_last_delivery_seconds", age(time))),
        );
        values.extend(ack_floor.last_active.map(|time| ("jetstream_consumer_last_ack_seconds", age(time))));

        self.add(stream, &own, &values);
    }

    /// Like [`Self::add`], and returns the labels that the object's children inherit.
    fn add_parent(
        &mut self,
        inherited: &Arc<str>,
        own: &[(&str, &str)],
        values: &[(&'static str, f64)],
    ) -> Arc<str> {
        self.add(inherited, own, values);
        format!("{inherited},{}", format_labels(own)).into()
    }

    /// Adds all samples of one object, or none if they exceed the limit.
    fn add(&mut self, inherited: &Arc<str>, own: &[(&str, &str)], values: &[(&'static str, f64)]) {
        if self.omitted > 0 || values.len() > self.remaining {
            self.omitted += values.len();
            return;
        }
        self.remaining -= values.len();
        let labels = Arc::new((Arc::clone(inherited), format_labels(own)));
        for (name, value) in values {
            self.families.entry(name).or_default().push((Arc::clone(&labels), *value));
        }
    }

    pub(super) fn into_text(self) -> impl Iterator<Item = String> {
        self.families.into_iter().flat_map(|(name, samples)| {
            let mut samples = samples.into_iter();
            let pieces = std::iter::from_fn(move || {
                let mut text = String::with_capacity(PIECE_BYTES + PIECE_BYTES / 8);
                while text.len() < PIECE_BYTES
                    && let Some((labels, value)) = samples.next()
                {
                    write_sample(&mut text, name, &[&labels.0, &labels.1], &value);
                }
                if text.is_empty() { None } else { Some(text) }
            });
            std::iter::once(heading(name, "A field of the server's /jsz", "gauge")).chain(pieces)
        })
    }
}

/// Returns the name of the group's leader, and whether that is `node`. A server without a cluster leads everything.
fn leadership<'a>(group: Option<&'a Cluster>, node: &str) -> (&'a str, &'static str) {
    let is_leader = group.is_none_or(|group| group.leader == node);
    (group.map_or("", |group| &group.leader), if is_leader { "true" } else { "false" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(limit: usize) -> JetStreamSamples {
        let jsz = r#"{"account_details": [{"name": "A", "stream_detail": [
            {"name": "Z", "sources": [{"name": "B", "lag": 1}, {"name": "B", "lag": 2}]},
            {"name": "B", "consumer_detail": [{"name": "ephemeral", "config": {"inactive_threshold": 5000000000}},
                {"name": "c", "num_pending": 7, "config": {"description": "a \"b\"\n\\"}}]}
        ]}]}"#;
        JetStreamSamples::new(serde_json::from_str(jsz).unwrap(), "n1", limit)
    }

    #[test]
    fn labels_are_escaped_and_no_series_appears_twice() {
        let text: String = samples(100).into_text().collect();
        assert!(text.contains(r#"is_consumer_leader="true",consumer_desc="a \"b\"\n\\"} 7"#), "{text}");
        assert!(text.contains(r#"source_name="B"} 3"#), "{text}");
        assert_eq!(text.matches("jetstream_stream_source_lag{").count(), 1);
    }

    #[test]
    fn ephemeral_consumers_have_no_series() {
        assert!(!samples(100).into_text().any(|text| text.contains("ephemeral")));
    }

    #[test]
    fn limit_keeps_whole_streams_in_the_order_of_their_names_before_any_consumer() {
        let samples = samples(15);
        assert_eq!(samples.omitted, 8 + 2 + 8);
        let text: String = samples.into_text().collect();
        assert_eq!(text.matches("stream_name=").count(), 8);
        assert_eq!(text.matches(r#"stream_name="B""#).count(), 8);
    }
}
