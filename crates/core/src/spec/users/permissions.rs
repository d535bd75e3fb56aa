//! The grants of a user, and the subjects that they stand for.
//!
//! The subjects of `consume`, `kv` and `objects` are those that nats-py 2.17 and nats.js 2.29 and 3.4 publish to,
//! measured with nats-server 2.12.8 and 2.15.1.
//!
//! Acknowledgements and flow control have two formats, because the server's feature flag
//! `js_ack_fc_v2` inserts the domain and a hash of the account.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use forest_basics::serde_as_text;
use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::UserSpec;
use crate::nats::names::{InboxPrefix, NatsSubject};
use crate::nats::subjects::{subject_covers, subjects_overlap};
use crate::spec::streams::ConsumerName;
use crate::spec::{InvalidSpecValue, StreamKind};

/// The server gives a request from another account a reply subject of its own, below this prefix.
const IMPORTED_REQUEST_REPLIES: &str = "_R_.>";
/// The requests that remove messages, or the position of a consumer.
const DESTRUCTIVE_REQUESTS: [&str; 5] = [
    "$JS.API.STREAM.DELETE.*",
    "$JS.API.STREAM.PURGE.*",
    "$JS.API.STREAM.UPDATE.*",
    "$JS.API.STREAM.MSG.DELETE.*",
    "$JS.API.CONSUMER.DELETE.*.*",
];

/// The subjects that a user may use in one direction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WrittenSubjectRules", into = "WrittenSubjectRules")]
pub struct SubjectRules {
    /// The subjects that are allowed. An empty list allows nothing.
    pub allow: Vec<String>,
    /// The exceptions, which take precedence.
    pub deny: Vec<String>,
}

/// The two ways to write [`SubjectRules`].
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum WrittenSubjectRules {
    Allow(Vec<String>),
    AllowExcept {
        allow: Vec<String>,
        #[serde(default)]
        deny: Vec<String>,
    },
}

impl From<WrittenSubjectRules> for SubjectRules {
    fn from(written: WrittenSubjectRules) -> Self {
        match written {
            WrittenSubjectRules::Allow(allow) => Self { allow, deny: Vec::new() },
            WrittenSubjectRules::AllowExcept { allow, deny } => Self { allow, deny },
        }
    }
}

impl From<SubjectRules> for WrittenSubjectRules {
    fn from(SubjectRules { allow, deny }: SubjectRules) -> Self {
        if deny.is_empty() { Self::Allow(allow) } else { Self::AllowExcept { allow, deny } }
    }
}

impl JsonSchema for SubjectRules {
    fn schema_name() -> Cow<'static, str> {
        "SubjectRules".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let list = json_schema!({"type": "array", "items": {"type": "string"}});
        // In the server's own configuration, a mapping without `allow` would allow all other subjects.
        let remedy = "whatever `allow` does not list is denied, so list the subjects that the user needs, or replace the \
                      mapping with `[]` for none";
        let allow =
            json_schema!({"type": "array", "items": {"type": "string"}, "x-remedy-if-missing": remedy});
        let lists = json_schema!({
            "type": "object",
            "properties": {"allow": allow, "deny": list},
            "required": ["allow"],
            "additionalProperties": false,
        });
        json_schema!({"anyOf": [list, lists], "x-type": "list of subjects, or mapping"})
    }
}

impl SubjectRules {
    /// Checks that the subjects of a list or a mapping have the syntax of `S`.
    pub(super) fn validate<S: FromStr<Err: Display>>(field: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        let lists = [field.list().unwrap_or_default(), field.at("allow").list()?, field.at("deny").list()?];
        for subject in lists.iter().flatten() {
            subject.parse::<S>("")?;
        }
        Ok(())
    }
}

/// A subject in a permission to subscribe, followed by a space and a queue group if only that group is meant.
#[derive(Debug, Clone, PartialEq, Eq, displaydoc::Display)]
#[displaydoc("{0}")]
pub struct SubscriptionSubject(String);

impl FromStr for SubscriptionSubject {
    type Err = <NatsSubject as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // A queue group has the syntax of a subject, and may have wildcards too.
        for part in text.splitn(2, ' ') {
            part.parse::<NatsSubject>()?;
        }
        Ok(Self(text.to_owned()))
    }
}

/// The right to read from one pull consumer. It is written as `STREAM/CONSUMER`.
#[derive(Debug, Clone, PartialEq, Eq, displaydoc::Display)]
#[displaydoc("{stream}/{consumer}")]
pub struct ConsumerGrant {
    /// The name of the stream in the user's account.
    pub stream: String,
    /// The name of the consumer.
    pub consumer: String,
}

impl FromStr for ConsumerGrant {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (stream, consumer) = text
            .split_once('/')
            .ok_or(InvalidSpecValue("expected STREAM/CONSUMER, such as ORDERS/billing"))?;
        let parse_name = |name: &str| name.parse::<ConsumerName>().map(|name| name.to_string());
        Ok(Self { stream: parse_name(stream)?, consumer: parse_name(consumer)? })
    }
}

serde_as_text! { ConsumerGrant }

/// What a user may do with a key-value bucket or an object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum BucketAccess {
    /// Get, list and watch.
    Read,
    /// Also put and delete.
    Write,
}

impl FromStr for BucketAccess {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "read" => Ok(Self::Read),
            "write" => Ok(Self::Write),
            _ => Err(InvalidSpecValue("expected read or write")),
        }
    }
}

/// The subjects that the servers let a limited user publish and subscribe to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SubjectPermissions {
    /// The subjects that the user may publish to, including those that its other grants need.
    pub publish: SubjectRules,
    /// The subjects that the user may subscribe to, including its inbox.
    pub subscribe: SubjectRules,
}

impl UserSpec {
    /// Returns a warning if a subject under `publish` lets this limited user destroy data, which it may not appear to.
    #[must_use]
    pub fn destruction_warning(&self) -> Option<String> {
        let SubjectRules { allow, deny } = &self.publish;
        let is_denied = |subject: &str| deny.iter().any(|denied| subject_covers(denied, subject));
        allow.iter().filter(|subject| !is_denied(subject)).find_map(|subject| {
            let mut requests = DESTRUCTIVE_REQUESTS.into_iter();
            let request =
                requests.find(|request| subjects_overlap(subject, request) && !is_denied(request))?;
            Some(format!(
                "publishing to `{subject}` includes `{request}`, with which the user can destroy data"
            ))
        })
    }

    /// Returns the subjects of a user whose replies arrive below `inbox`, or `None` if it is not limited.
    #[must_use]
    pub fn subject_permissions(&self, inbox: &InboxPrefix) -> Option<SubjectPermissions> {
        if !self.is_limited() {
            return None;
        }

        let mut permissions =
            SubjectPermissions { publish: self.publish.clone(), subscribe: self.subscribe.clone() };
        permissions.subscribe.allow.push(inbox.wildcard());

        let mut granted: Vec<String> = self.respond.iter().map(InboxPrefix::wildcard).collect();
        if !self.respond.is_empty() {
            granted.push(IMPORTED_REQUEST_REPLIES.to_owned());
        }
        granted.extend(self.consume.iter().flat_map(consumer_subjects));
        granted.extend(self.kv.iter().flat_map(|(bucket, access)| kv_subjects(bucket, *access)));
        granted.extend(self.objects.iter().flat_map(|(store, access)| object_store_subjects(store, *access)));

        for subject in granted {
            if !permissions.publish.allow.contains(&subject) {
                permissions.publish.allow.push(subject);
            }
        }
        Some(permissions)
    }
}

fn consumer_subjects(ConsumerGrant { stream, consumer }: &ConsumerGrant) -> Vec<String> {
    vec![
        format!("$JS.API.STREAM.INFO.{stream}"),
        format!("$JS.API.CONSUMER.INFO.{stream}.{consumer}"),
        format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"),
        format!("$JS.API.CONSUMER.UNPIN.{stream}.{consumer}"),
        // nats.js unpins through its manager, which starts with this request.
        "$JS.API.INFO".to_owned(),
        // The number of tokens keeps each format from matching the acknowledgements of another consumer in the other.
        format!("$JS.ACK.{stream}.{consumer}.*.*.*.*.*"),
        format!("$JS.ACK.*.*.{stream}.{consumer}.*.*.*.*.>"),
    ]
}

/// Returns the subjects with which a client reads and watches the stream of a bucket.
fn read_subjects(stream: &str) -> Vec<String> {
    vec![
        "$JS.API.INFO".to_owned(),
        format!("$JS.API.STREAM.INFO.{stream}"),
        format!("$JS.API.STREAM.MSG.GET.{stream}"),
        format!("$JS.API.DIRECT.GET.{stream}"),
        format!("$JS.API.DIRECT.GET.{stream}.>"),
        format!("$JS.API.CONSUMER.CREATE.{stream}"),
        format!("$JS.API.CONSUMER.CREATE.{stream}.>"),
        format!("$JS.API.CONSUMER.INFO.{stream}.*"),
        format!("$JS.API.CONSUMER.DELETE.{stream}.*"),
        format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.*"),
        // Without these, small reads work, and those of several megabytes never finish.
        format!("$JS.FC.{stream}.>"),
        format!("$JS.FC.*.*.{stream}.>"),
    ]
}

fn kv_subjects(bucket: &str, access: BucketAccess) -> Vec<String> {
    let mut subjects = read_subjects(&StreamKind::KeyValue.stream_name(bucket));
    if access == BucketAccess::Write {
        subjects.push(format!("$KV.{bucket}.>"));
    }
    subjects
}

fn object_store_subjects(store: &str, access: BucketAccess) -> Vec<String> {
    let stream = StreamKind::ObjectStore.stream_name(store);
    let mut subjects = read_subjects(&stream);
    // nats.js 2.29 looks the stream up by its subject before it reads an object.
    subjects.push("$JS.API.STREAM.NAMES".to_owned());
    if access == BucketAccess::Write {
        // A client purges the chunks of an object that it replaces or deletes.
        subjects.extend([format!("$O.{store}.>"), format!("$JS.API.STREAM.PURGE.{stream}")]);
    }
    subjects
}
