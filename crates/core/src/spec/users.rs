//! The users of an account: how each external client logs in, and what it may do.

mod permissions;

use std::collections::BTreeMap;
use std::str::FromStr;

use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::server::{check_secret_reference, secret_name};
use super::{BucketName, is_default};
use crate::nats::names::{InboxPrefix, NatsSubject, PublicNkey};
use crate::nats::subjects::subject_covers;
use crate::spec::InvalidSpecValue;

pub use permissions::{BucketAccess, ConsumerGrant, SubjectPermissions, SubjectRules, SubscriptionSubject};

/// The keys that grant a limited user something.
const GRANT_KEYS: [&str; 6] = ["publish", "subscribe", "respond", "consume", "kv", "objects"];

/// A user. Whatever its keys do not grant is denied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct UserSpec {
    /// `"${NAME}"`, where the environment variable NAME holds the password or its bcrypt hash.
    #[serde(default, skip_serializing_if = "is_default")]
    pub password: Option<String>,
    /// The public NKeys with which the user may log in. Default: unless the user has a password, a key that morpheus
    /// generates on the machine that adds the user.
    #[serde(default, skip_serializing_if = "is_default")]
    // An empty list of keys or protocols would silently stand for the default, which allows more.
    #[schemars(with = "Vec<String>", length(min = 1), extend("x-type" = "list of public NKeys"))]
    #[schemars(extend("x-remedy" = "list public keys; `nats auth nkey show FILE` prints that of a seed"))]
    pub keys: Vec<PublicNkey>,
    /// The protocols over which the user may connect. Default: all that are enabled.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1), extend("x-type" = "list of `nats`, `websocket`, `mqtt` and `leafnodes`"))]
    pub protocols: Vec<UserProtocol>,
    /// Subjects that the user may publish to, or a mapping with the lists `allow` and `deny`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub publish: SubjectRules,
    /// The same for subscriptions besides the user's own inbox. `"jobs.* workers"` stands for the queue group `workers`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub subscribe: SubjectRules,
    /// Inbox prefixes, such as `_INBOX`, below which the user may publish replies.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>", extend("x-type" = "list of inbox prefixes"))]
    pub respond: Vec<InboxPrefix>,
    /// Pull consumers from which the user may fetch and acknowledge messages, each as `STREAM/CONSUMER`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>")]
    pub consume: Vec<ConsumerGrant>,
    /// Key-value buckets that the user may use, each with `read` or `write`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "map of buckets"))]
    pub kv: BTreeMap<String, BucketAccess>,
    /// Object stores that the user may use, each with `read` or `write`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "map of object stores"))]
    pub objects: BTreeMap<String, BucketAccess>,
    /// Whether the user may use every subject of its account, including the JetStream API.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("default" = false))]
    pub unrestricted: bool,
    /// Whether the user belongs to the system account, for `nats server report`. It has no other permissions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub system: bool,
}

/// A protocol over which a user may connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum UserProtocol {
    /// NATS over TLS.
    Nats,
    /// NATS over WebSocket.
    WebSocket,
    /// MQTT, also over WebSocket.
    Mqtt,
    /// A leaf node connection, also over WebSocket.
    LeafNodes,
}

impl FromStr for UserProtocol {
    type Err = InvalidSpecValue;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_value(text.into())
            .map_err(|_| InvalidSpecValue("expected nats, websocket, mqtt or leafnodes"))
    }
}

impl UserSpec {
    /// Returns the name of the environment variable that holds the user's password.
    #[must_use]
    pub fn password_variable(&self) -> Option<&str> {
        secret_name(self.password.as_ref()?)
    }

    /// Returns whether morpheus generates the user's key, because the spec names no login.
    #[must_use]
    pub fn has_generated_key(&self) -> bool {
        self.password.is_none() && self.keys.is_empty()
    }

    /// Returns whether the user has permissions for only some subjects of an application account.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        !self.unrestricted && !self.system
    }

    /// Returns whether the user may connect over `protocol` while that is enabled.
    #[must_use]
    pub fn may_use(&self, protocol: UserProtocol) -> bool {
        let is_possible = match protocol {
            UserProtocol::Nats | UserProtocol::WebSocket => true,
            // MQTT cannot carry the signature of an NKey. A generated key comes with a password for that reason.
            UserProtocol::Mqtt => !self.system && (self.password.is_some() || self.has_generated_key()),
            // A leaf node in the system account would try to join the meta group.
            UserProtocol::LeafNodes => !self.system,
        };
        is_possible && (self.protocols.is_empty() || self.protocols.contains(&protocol))
    }

    /// Returns whether the user is limited and has no grant, so that it can only log in.
    #[must_use]
    pub fn may_do_nothing(&self) -> bool {
        let Self { password, keys, protocols, .. } = self.clone();
        *self == Self { password, keys, protocols, ..Self::default() }
    }

    /// Returns whether the user's clients get replies without setting an inbox prefix.
    #[must_use]
    pub fn may_use_default_inbox(&self) -> bool {
        let covers_inboxes = |subject: &String| subject_covers(subject, "_INBOX.>");
        !self.is_limited() || self.subscribe.allow.iter().any(covers_inboxes)
    }

    /// Returns whether the user has a grant that stands for further subjects, such as `consume`.
    #[must_use]
    pub fn has_grants_besides_subjects(&self) -> bool {
        !(self.respond.is_empty() && self.consume.is_empty() && self.kv.is_empty() && self.objects.is_empty())
    }

    pub(super) fn validate(&self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        section.check("password", check_secret_reference)?;
        SubjectRules::validate::<NatsSubject>(&section.at("publish"))?;
        SubjectRules::validate::<SubscriptionSubject>(&section.at("subscribe"))?;
        section.check_names::<BucketName>("kv")?;
        section.check_names::<BucketName>("objects")?;

        let grant = GRANT_KEYS.into_iter().find_map(|key| section.get(key));
        if let Some(field) = section.get("system")
            && self.system
            && (grant.is_some() || self.unrestricted)
        {
            return Err(field.problem(
                "cannot be combined with other permissions",
                "use one user for monitoring and another for the application",
            ));
        }
        if let Some(field) = grant
            && self.unrestricted
        {
            return Err(
                field.problem("has no effect on an unrestricted user", "remove it, or remove `unrestricted`")
            );
        }

        if let Some(field) = section.get("protocols")
            && !self.protocols.iter().all(|protocol| self.may_use(*protocol))
        {
            return Err(if self.system {
                field.problem("names one that a system user cannot use", "keep only nats and websocket")
            } else {
                field.problem("names MQTT, which cannot use an NKey", "give the user a `password` too")
            });
        }
        Ok(())
    }
}
