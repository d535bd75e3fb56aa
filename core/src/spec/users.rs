//! The `users` section of the forest spec: what each external client may do. The users' keys are not part of the spec.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{flag, is_default, list};
use crate::cluster_record::{InboxPrefix, NatsSubject, NatsUserName, SubjectAllowLists, UserPermissions};
use crate::yaml::{ConfigField, ConfigProblem, KeyCheckedYamlMapping};

/// The permissions of a user. Whatever is not listed is denied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct UserSpec {
    /// Subjects that the user may publish to.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>", extend("x-type" = "list of subjects"))]
    pub publish: Vec<NatsSubject>,
    /// Subjects that the user may subscribe to, in addition to its own inbox.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>", extend("x-type" = "list of subjects"))]
    pub subscribe: Vec<NatsSubject>,
    /// Inbox prefixes, such as `_INBOX`, below which the user may publish replies.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Vec<String>", extend("x-type" = "list of inbox prefixes"))]
    pub respond: Vec<InboxPrefix>,
    /// Whether the user may use every subject, including the JetStream API.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("default" = false))]
    pub unrestricted: bool,
    /// Whether the user belongs to the system account, for `nats server report`. It has no other permissions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub system: bool,
}

impl UserSpec {
    /// Returns the permissions that the servers enforce.
    #[must_use]
    pub fn permissions(&self) -> UserPermissions {
        if self.system {
            return UserPermissions::System;
        }
        if self.unrestricted {
            return UserPermissions::Unrestricted;
        }
        UserPermissions::Limited(SubjectAllowLists {
            publish: self.publish.clone(),
            subscribe: self.subscribe.clone(),
            respond: self.respond.clone(),
        })
    }

    fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        let user = Self {
            publish: list(table, "publish", |field| field.parse(""))?,
            subscribe: list(table, "subscribe", |field| field.parse(""))?,
            respond: list(table, "respond", |field| field.parse(""))?,
            unrestricted: flag(table, "unrestricted")?,
            system: flag(table, "system")?,
        };
        if let Some(field) = table.get("system")
            && user.system
            && user != Self::from(&UserPermissions::System)
        {
            return Err(field.problem(
                "cannot be combined with other permissions",
                "use one user for monitoring and another for the application",
            ));
        }
        match ["publish", "subscribe", "respond"].into_iter().find_map(|key| table.get(key)) {
            Some(field) if user.unrestricted => {
                Err(field
                    .problem("has no effect on an unrestricted user", "remove it, or remove `unrestricted`"))
            }
            _ => Ok(user),
        }
    }
}

impl From<&UserPermissions> for UserSpec {
    fn from(permissions: &UserPermissions) -> Self {
        let SubjectAllowLists { publish, subscribe, respond } =
            permissions.allow_lists().cloned().unwrap_or_default();
        Self {
            publish,
            subscribe,
            respond,
            unrestricted: *permissions == UserPermissions::Unrestricted,
            system: permissions.is_system(),
        }
    }
}

pub(super) fn parse(field: &ConfigField<'_>) -> Result<BTreeMap<NatsUserName, UserSpec>, ConfigProblem> {
    Ok(field.parse_named_sections(UserSpec::parse)?.into_iter().collect())
}
