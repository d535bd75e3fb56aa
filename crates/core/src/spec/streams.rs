//! The streams, consumers, key-value buckets and object stores that an account declares.
//!
//! The names and defaults are those of the [JetStream API](https://docs.nats.io/reference/reference-protocols/nats_api_reference),
//! except that a consumer acknowledges explicitly by default, as it does in every client library, and that a full work queue
//! or interest stream refuses new messages. The server accepts a change of `first_seq` and of `placement`, but the former
//! removes all messages at its next start, and the latter starts a move that the mover does not protect (measured with
//! 2.12.8 and 2.15.1). Both are therefore fixed.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::str::FromStr;
use std::sync::Arc;

use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::{Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::fields::FieldKind::{
    self, AgentInterval, Choice, Description, Duration, Flag, Integer, Limit, List, Metadata, Section, Size,
    Subject, Text, Time,
};
use super::fields::{Field, FieldValues, named_sections_schema, section_schema, to_schema};
use super::{effects as rule, named_sections};
use crate::spec::InvalidSpecValue;

/// The key in the metadata of a consumer or a work queue that holds its `stuck_after`.
pub(crate) const STUCK_AFTER_KEY: &str = "forest.stuck_after";

/// The prefixes of the streams that the servers and the agents create for themselves.
const RESERVED_STREAM_PREFIXES: [&str; 2] = ["$MQTT_", "FOREST_AGENT"];
/// Maximum length of the name of a stream or a consumer. The server allows 255 bytes, including the prefix of a bucket.
const MAX_NAME_LEN: usize = 250;

/// The smallest number of replicas that survives the loss of a node.
const DEFAULT_REPLICAS: usize = 3;

/// The fields that make the server set a flag of a stream, each with that flag and its value.
pub const IMPLIED_FLAGS: [(&str, &str, bool); 5] = [
    ("subject_delete_marker_ttl", "allow_msg_ttl", true),
    ("subject_delete_marker_ttl", "allow_rollup_hdrs", true),
    ("subject_delete_marker_ttl", "deny_purge", false),
    ("allow_msg_schedules", "allow_rollup_hdrs", true),
    ("allow_msg_schedules", "deny_purge", false),
];

const POSITIVE: FieldKind = Integer(1, i64::MAX);

const DESCRIPTION: Field = Field::new("description", rule::harmless, Description, "A note for people.");
const METADATA: Field = Field::new("metadata", rule::harmless, Metadata, "Annotations for your own tools.");
const NUM_REPLICAS: Field = Field::new(
    "num_replicas",
    rule::replicas,
    Integer(1, 5),
    "Number of replicas. Default: 3 in a forest of three or more nodes, and otherwise the current number, or 1.",
);
const STORAGE: Field =
    Field::new("storage", rule::fixed, Choice(&["file", "memory"]), "Where messages are kept. Fixed.");
const MAX_BYTES: Field =
    Field::new("max_bytes", rule::trims, Size, "Maximum size, which each replica reserves.");
const COMPRESSION: Field =
    Field::new("compression", rule::compression, Choice(&["none", "s2"]), "The compression on disk.");
const PLACEMENT: Field = Field::new(
    "placement",
    rule::fixed,
    Section(&[Field::part("tags", List(&Text), "The tags that a server needs to host a replica. Fixed.")]),
    "The servers that may host a replica.",
);
const REPUBLISH: Field = Field::new(
    "republish",
    rule::enables,
    Section(&[
        Field::part("src", Subject, "The stored subjects that are published again.").required(),
        Field::part("dest", Text, "The subject on which they are published.").required(),
        Field::part("headers_only", Flag, "Whether the payload is left out."),
    ]),
    "Publishes stored messages again.",
);

const SUBJECT_TRANSFORM: FieldKind = Section(&[
    Field::part("src", Subject, "The subjects to select. Default: all."),
    Field::part("dest", Text, "The subject under which they are stored. Default: their own."),
]);

const ORIGIN: FieldKind = Section(&[
    Field::part("name", Text, "The stream to copy.").required(),
    Field::part(
        "opt_start_seq",
        POSITIVE,
        "The first sequence number to copy. It applies only at the start.",
    ),
    Field::part(
        "opt_start_time",
        Time,
        "The time of the first message to copy. It applies only at the start.",
    ),
    Field::part("filter_subject", Subject, "The only subjects to copy."),
    Field::part(
        "subject_transforms",
        List(&SUBJECT_TRANSFORM),
        "The subjects to copy, each with a new name.",
    ),
    Field::part(
        "external",
        Section(&[
            Field::part("api", Subject, "The API prefix of an origin in another account or domain.")
                .required(),
            Field::part("deliver", Subject, "The prefix of the subjects on which that origin delivers."),
        ]),
        "An origin in another account or domain.",
    ),
    Field::part(
        "consumer",
        Section(&[
            Field::part("name", Text, "Your own consumer through which the origin is read.").required(),
            Field::part("deliver_subject", Subject, "The subject to which it delivers.").required(),
        ]),
        "Your own consumer through which the origin is read.",
    ),
]);

/// The subjects of a stream.
pub const SUBJECTS_FIELD: Field = Field::new(
    "subjects",
    rule::subjects,
    List(&Subject),
    "The subjects to store. Default: the stream's name, unless it has an origin.",
);
const MIRROR: Field = Field::new(
    "mirror",
    rule::mirror,
    ORIGIN,
    "The stream that this one mirrors. It can only be removed, which promotes the mirror.",
);

const STREAM_FIELDS: &[Field] = &[
    DESCRIPTION,
    SUBJECTS_FIELD,
    Field::new(
        "retention",
        rule::retention,
        Choice(&["limits", "interest", "workqueue"]),
        "What keeps a message. It cannot change to or from `workqueue`.",
    ),
    STORAGE,
    NUM_REPLICAS,
    Field::new("max_age", rule::trims, Duration, "Maximum age of a message."),
    MAX_BYTES,
    Field::new("max_msgs", rule::trims, Limit, "Maximum number of messages."),
    Field::new(
        "max_msgs_per_subject",
        rule::trims,
        Limit,
        "Maximum number of messages with the same subject.",
    ),
    Field::new("max_msg_size", rule::restricts, Size, "Maximum size of a message."),
    Field::new("max_consumers", rule::restricts, Limit, "Maximum number of consumers."),
    Field::new(
        "discard",
        rule::discard,
        Choice(&["old", "new"]),
        "Whether a full stream removes old messages or refuses new ones. \
         Default: `new` for a work queue or an interest stream without `allow_msg_schedules`, and for a new stream with \
         `consumers` and `max_bytes` or `max_msgs` that has no origin, schedules or counters; otherwise `old`.",
    ),
    Field::new(
        "discard_new_per_subject",
        rule::discard,
        Flag,
        "Whether `discard: new` also applies to `max_msgs_per_subject`. \
         Default: `true` for a new work queue or interest stream with both, and otherwise `false`.",
    ),
    Field::new(
        "duplicate_window",
        rule::duplicate_window,
        Duration,
        "Time for which a `Nats-Msg-Id` is remembered. A stream with both `subjects` and `sources` needs it. \
         Default: `2m`, or `max_age` if that is shorter; none for a mirror, or with `sources` on nats-server 2.15.",
    ),
    COMPRESSION,
    Field::new("first_seq", rule::fixed, POSITIVE, "The sequence number of the first message. Fixed."),
    Field::new(
        "persist_mode",
        rule::fixed,
        Choice(&["default", "async"]),
        "Whether writes are deferred. Fixed.",
    ),
    Field::new("no_ack", rule::changes_protocol, Flag, "Whether publishers get no acknowledgement."),
    Field::new("allow_direct", rule::enables, Flag, "Whether every replica serves requests for a message."),
    Field::new("allow_rollup_hdrs", rule::enables, Flag, "Whether a message may replace earlier ones."),
    Field::new("allow_atomic", rule::enables, Flag, "Whether publishers may send atomic batches."),
    Field::new(
        "allow_batched",
        rule::enables,
        Flag,
        "Whether publishers may send fast batches. It needs nats-server 2.14.",
    ),
    Field::new("allow_msg_counter", rule::fixed, Flag, "Whether the stream holds counters. Fixed."),
    Field::new(
        "allow_msg_ttl",
        rule::message_ttl,
        Flag,
        "Whether a message may have its own TTL. It cannot be turned off.",
    ),
    Field::new(
        "allow_msg_schedules",
        rule::enables_permanently,
        Flag,
        "Whether messages may be scheduled. It cannot be turned off.",
    ),
    Field::new(
        "deny_delete",
        rule::restricts_permanently,
        Flag,
        "Whether messages cannot be deleted. It cannot be turned off.",
    ),
    Field::new(
        "deny_purge",
        rule::restricts_permanently,
        Flag,
        "Whether the stream cannot be purged. It cannot be turned off.",
    ),
    Field::new(
        "subject_delete_marker_ttl",
        rule::delete_markers,
        Duration,
        "Time for which a marker follows a subject's expired last message.",
    ),
    METADATA,
    PLACEMENT,
    REPUBLISH,
    Field::new(
        "subject_transform",
        rule::changes_protocol,
        SUBJECT_TRANSFORM,
        "Changes the subjects of new messages.",
    ),
    Field::new(
        "consumer_limits",
        rule::consumer_limits,
        Section(&[
            Field::part(
                "inactive_threshold",
                Duration,
                "The limit and the default for the stream's consumers.",
            ),
            Field::part("max_ack_pending", Limit, "The limit and the default for the stream's consumers."),
        ]),
        "The limits for the stream's consumers.",
    ),
    Field::new("sources", rule::sources, List(&ORIGIN), "The streams from which this one copies messages."),
    MIRROR,
];

/// The fields of a declared consumer.
pub const CONSUMER_FIELDS: &[Field] = &[
    DESCRIPTION,
    Field::new("filter_subject", rule::filters, Subject, "The only subjects to deliver."),
    Field::new("filter_subjects", rule::filters, List(&Subject), "Several such filters."),
    Field::new(
        "deliver_policy",
        rule::fixed,
        Choice(&["all", "new", "last", "last_per_subject", "by_start_sequence", "by_start_time"]),
        "Where delivery starts. Fixed.",
    ),
    Field::new("opt_start_seq", rule::fixed, POSITIVE, "The start for `by_start_sequence`. Fixed."),
    Field::new("opt_start_time", rule::fixed, Time, "The start for `by_start_time`. Fixed."),
    Field::new(
        "ack_policy",
        rule::fixed,
        Choice(&["explicit", "all", "none"]),
        "How messages are acknowledged. Fixed.",
    ),
    Field::new(
        "ack_wait",
        rule::ack_wait,
        Duration,
        "Time until an unacknowledged message is delivered again. Default: `30s`.",
    ),
    Field::new(
        "backoff",
        rule::sets_timer,
        List(&Duration),
        "The delays of successive redeliveries, instead of `ack_wait`.",
    ),
    Field::new("max_deliver", rule::max_deliver, Limit, "Maximum number of deliveries of a message."),
    Field::new(
        "max_ack_pending",
        rule::restricts,
        Integer(-1, i64::MAX),
        "Maximum number of unacknowledged messages, or -1 for any. Default: 1000, or a lower limit that applies.",
    ),
    Field::new(
        "replay_policy",
        rule::fixed,
        Choice(&["instant", "original"]),
        "The pace of old messages. Fixed.",
    ),
    Field::new("headers_only", rule::headers_only, Flag, "Whether the payload is left out."),
    Field::new(
        "inactive_threshold",
        rule::inactive_threshold,
        Duration,
        "Time without a client after which the server deletes the consumer.",
    ),
    Field::new(
        "num_replicas",
        rule::replicas,
        Integer(1, 5),
        "Number of replicas. Default: that of the stream.",
    ),
    Field::new("mem_storage", rule::fixed, Flag, "Whether the position is kept in memory. Fixed."),
    Field::new(
        "sample_freq",
        rule::sampling,
        Text,
        "The percentage of acknowledgements that are reported as metrics.",
    ),
    Field::new(
        "max_waiting",
        rule::fixed,
        POSITIVE,
        "Maximum number of open pull requests. Fixed. Default: 512.",
    ),
    Field::new("max_batch", rule::restricts, Limit, "Maximum number of messages in a pull request."),
    Field::new("max_bytes", rule::restricts, Size, "Maximum size of a pull request."),
    Field::new("max_expires", rule::restricts, Duration, "Maximum wait of a pull request."),
    Field::new(
        "priority_groups",
        rule::changes_protocol,
        List(&Text),
        "The priority groups of a pull consumer.",
    ),
    Field::new(
        "priority_policy",
        rule::priority_policy,
        Choice(&["none", "overflow", "pinned_client", "prioritized"]),
        "How those groups share the messages.",
    ),
    Field::new(
        "priority_timeout",
        rule::sets_timer,
        Duration,
        "Time after which an idle client is unpinned. Default: `2m`.",
    ),
    Field::new(
        "deliver_subject",
        rule::deliver_subject,
        Subject,
        "The subject of a push consumer. It cannot be added or removed.",
    ),
    Field::new("deliver_group", rule::changes_protocol, Text, "The queue group of a push consumer."),
    Field::new("flow_control", rule::fixed, Flag, "Whether a push consumer waits for slow clients. Fixed."),
    Field::new(
        "idle_heartbeat",
        rule::fixed,
        Duration,
        "Interval of an idle push consumer's heartbeats. Fixed.",
    ),
    Field::new(
        "rate_limit_bps",
        rule::restricts,
        Limit,
        "Maximum rate of a push consumer, in bits per second.",
    ),
    METADATA,
    Field::new(
        "stuck_after",
        rule::harmless,
        AgentInterval,
        "Time for which messages may wait without progress before that is reported, or `never`. Default: `10m`.",
    )
    .stored_as(STUCK_AFTER_KEY),
];

const KV_FIELDS: &[Field] = &[
    DESCRIPTION,
    Field::new("history", rule::trims, Integer(1, 64), "Number of values kept for each key. Default: 1.")
        .stored_as("max_msgs_per_subject"),
    Field::new("ttl", rule::trims, Duration, "Maximum age of a value.").stored_as("max_age"),
    MAX_BYTES,
    Field::new("max_value_size", rule::restricts, Size, "Maximum size of a value.").stored_as("max_msg_size"),
    Field::new(
        "limit_marker_ttl",
        rule::delete_markers,
        Duration,
        "Time for which watchers can see that a key has expired.",
    )
    .stored_as("subject_delete_marker_ttl"),
    STORAGE,
    NUM_REPLICAS,
    COMPRESSION,
    METADATA,
    PLACEMENT,
    REPUBLISH,
    MIRROR,
];

const OBJECT_STORE_FIELDS: &[Field] = &[
    DESCRIPTION,
    Field::new("ttl", rule::trims, Duration, "Maximum age of an object.").stored_as("max_age"),
    MAX_BYTES,
    STORAGE,
    NUM_REPLICAS,
    COMPRESSION,
    METADATA,
    PLACEMENT,
    MIRROR,
];

/// The kinds of declaration that the server stores as a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKind {
    /// A plain stream.
    Stream,
    /// A key-value bucket.
    KeyValue,
    /// An object store.
    ObjectStore,
}

impl StreamKind {
    /// All kinds, in the order of the spec.
    pub const ALL: [Self; 3] = [Self::Stream, Self::KeyValue, Self::ObjectStore];

    /// Returns the key under which an account declares objects of this kind.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            Self::Stream => "streams",
            Self::KeyValue => "kv",
            Self::ObjectStore => "objects",
        }
    }

    /// Returns the fields of such a declaration.
    #[must_use]
    pub fn fields(self) -> &'static [Field] {
        match self {
            Self::Stream => STREAM_FIELDS,
            Self::KeyValue => KV_FIELDS,
            Self::ObjectStore => OBJECT_STORE_FIELDS,
        }
    }

    /// Returns the name of the stream that holds the object `name`.
    #[must_use]
    pub fn stream_name(self, name: &str) -> String {
        match self {
            Self::Stream => name.to_owned(),
            Self::KeyValue => format!("KV_{name}"),
            Self::ObjectStore => format!("OBJ_{name}"),
        }
    }

    /// Returns the subjects of the object `name` if its declaration has none.
    #[must_use]
    pub fn default_subjects(self, name: &str) -> Vec<String> {
        match self {
            Self::Stream => vec![name.to_owned()],
            Self::KeyValue => vec![format!("$KV.{name}.>")],
            Self::ObjectStore => vec![format!("$O.{name}.C.>"), format!("$O.{name}.M.>")],
        }
    }

    /// Reads the declarations of this kind in the section of an `account`.
    pub(super) fn parse(
        self,
        account: &ConfigField<'_>,
    ) -> Result<BTreeMap<String, StreamSpec>, ConfigProblem> {
        match self {
            Self::Stream => account.check_names::<StreamName>(self.key())?,
            Self::KeyValue | Self::ObjectStore => account.check_names::<BucketName>(self.key())?,
        }
        named_sections(&account.at(self.key()), |table| StreamSpec::parse(self, table))
    }
}

/// The declarations of one kind in an account, by name. There may be thousands, so clones share them until one is changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamSpecs(Arc<BTreeMap<String, StreamSpec>>);

impl Deref for StreamSpecs {
    type Target = BTreeMap<String, StreamSpec>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for StreamSpecs {
    fn deref_mut(&mut self) -> &mut Self::Target {
        Arc::make_mut(&mut self.0)
    }
}

impl Serialize for StreamSpecs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for StreamSpecs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(deserializer).map(Arc::new).map(Self)
    }
}

/// A declared stream, key-value bucket or object store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSpec {
    /// The values of the [fields of its kind](StreamKind::fields).
    #[serde(flatten)]
    pub values: FieldValues,
    /// The durable consumers of a stream, by name, with the values of [`CONSUMER_FIELDS`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub consumers: BTreeMap<String, FieldValues>,
}

impl StreamSpec {
    /// Returns the number of replicas that a new stream gets in a forest of `nodes` nodes, unless it declares one.
    #[must_use]
    pub fn default_replicas(&self, nodes: usize) -> usize {
        // `async` is the only mode besides the default, and the server allows it only with one replica.
        if nodes >= DEFAULT_REPLICAS && self.values.get("persist_mode").is_none() {
            DEFAULT_REPLICAS
        } else {
            1
        }
    }

    /// Returns whether the declaration asks for one replica in a forest of any size.
    #[must_use]
    pub fn has_single_replica(&self) -> bool {
        match self.values.get("num_replicas") {
            Some(count) => *count == 1,
            None => self.default_replicas(DEFAULT_REPLICAS) == 1,
        }
    }

    /// Returns whether the stream mirrors or sources from another.
    #[must_use]
    pub fn has_origin(&self) -> bool {
        self.values.get("mirror").or(self.values.get("sources")).is_some()
    }

    /// Returns the sections of its sources and of its mirror.
    pub fn origins(&self) -> impl Iterator<Item = &Value> {
        let sources = self.values.get("sources").and_then(Value::as_array).into_iter().flatten();
        sources.chain(self.values.get("mirror"))
    }

    /// Returns whether the stream would store a retried publish twice. One with sources gets no duplicate window from 2.15.
    #[must_use]
    pub fn lacks_duplicate_window(values: &FieldValues) -> bool {
        let has = |key| values.get(key).is_some();
        has("subjects") && has("sources") && !has("duplicate_window")
    }

    /// Returns whether a file that omits `discard` means `new`. Every message in such a stream is unfinished work. The
    /// server allows no schedules with that policy.
    #[must_use]
    pub fn discards_new_by_default(values: &FieldValues) -> bool {
        // `limits` is omitted, so any other policy has a value.
        values.get("retention").is_some() && values.get("allow_msg_schedules").is_none()
    }

    fn parse(kind: StreamKind, table: &ConfigField<'_>) -> Result<Self, ConfigProblem> {
        let mut values = FieldValues::parse(kind.fields(), table)?;
        let config = values.to_api(kind.fields());

        // The values omit a flag that is `false`, so only the file shows whether it is stated.
        for (cause, flag, implied) in IMPLIED_FLAGS {
            if let Some(field) = table.get(flag)
                && !config[cause].is_null()
                && config[flag].is_null() == implied
            {
                return Err(field.problem(
                    format!("would be overridden, because {cause} sets it to {implied}"),
                    "remove one of the two keys",
                ));
            }
        }

        // The standalone server of a rehearsal would keep it (findings/nats-server-drops-the-duplicate-window-of-a-mirror.sh).
        if let Some(field) = table.get("duplicate_window")
            && config["duplicate_window"].is_number()
            && config["mirror"].is_object()
        {
            return Err(
                field.problem("would be overridden, because a mirror in a cluster has none", "remove it")
            );
        }

        if let Some(field) = table.get("num_replicas")
            && config["persist_mode"] == "async"
            && config["num_replicas"] != 1
        {
            return Err(field.problem("must be 1 with `persist_mode: async`", "remove one of the two keys"));
        }

        // Either policy is stored, so that an export means the same. A stored spec without one has the server's default.
        if Self::discards_new_by_default(&values) {
            let policy = match table.get("discard") {
                Some(_) => config["discard"].clone(),
                None => "new".into(),
            };
            values.0.insert("discard".to_owned(), policy);
        }

        table.check_names::<ConsumerName>("consumers")?;
        let consumers =
            named_sections(&table.at("consumers"), |table| FieldValues::parse(CONSUMER_FIELDS, table))?;
        let mut spec = Self { values, consumers };
        spec.spell_out_discard_policy(|key| table.get(key).is_some());
        Ok(spec)
    }
}

pub(super) fn streams_schema(_: &mut SchemaGenerator) -> Schema {
    let mut stream = section_schema(STREAM_FIELDS);
    let mut consumers = named_sections_schema(&section_schema(CONSUMER_FIELDS), "map of consumers");
    consumers["description"] = "The durable consumers, by name.".into();
    stream["properties"]["consumers"] = consumers;
    to_schema(named_sections_schema(&stream, "map of streams"))
}

pub(super) fn kv_schema(_: &mut SchemaGenerator) -> Schema {
    to_schema(named_sections_schema(&section_schema(KV_FIELDS), "map of buckets"))
}

pub(super) fn objects_schema(_: &mut SchemaGenerator) -> Schema {
    to_schema(named_sections_schema(&section_schema(OBJECT_STORE_FIELDS), "map of object stores"))
}

/// The name of a stream that a spec may declare.
#[derive(Debug, Clone, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct StreamName(String);

/// The name of a consumer.
#[derive(Debug, Clone, displaydoc::Display)]
#[displaydoc("{0}")]
pub(super) struct ConsumerName(String);

/// The name of a key-value bucket or an object store.
#[derive(Debug, Clone, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct BucketName(String);

impl FromStr for ConsumerName {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c);
        let is_valid = (1..=MAX_NAME_LEN).contains(&text.len()) && !text.contains(is_forbidden);
        if !is_valid {
            return Err(InvalidSpecValue(
                "a name must have 1 to 250 bytes, no spaces and none of . * > / \\",
            ));
        }
        Ok(Self(text.to_owned()))
    }
}

impl FromStr for StreamName {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if RESERVED_STREAM_PREFIXES.iter().any(|prefix| text.starts_with(prefix)) {
            return Err(InvalidSpecValue("the servers or the agents manage the streams with this prefix"));
        }
        text.parse().map(|ConsumerName(name)| Self(name))
    }
}

impl FromStr for BucketName {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let is_valid = (1..=MAX_NAME_LEN).contains(&text.len()) && text.bytes().all(is_allowed);
        if !is_valid {
            return Err(InvalidSpecValue("a bucket name must be 1 to 250 letters, digits, - and _"));
        }
        Ok(Self(text.to_owned()))
    }
}
