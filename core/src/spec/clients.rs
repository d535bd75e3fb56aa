//! The `clients` section of the forest spec.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{flag, is_default, list, networks, optional, parse_text};
use crate::yaml::{ConfigProblem, KeyCheckedYamlMapping};

/// How clients outside the forest connect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct ClientsSpec {
    /// Host names and addresses under which clients reach the forest.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hostnames: Vec<String>,
    /// Networks that clients may connect from, or `[any]`. Default: the current networks, and `[any]` for a new forest.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of networks"))]
    pub from: Option<Vec<String>>,
    /// Whether clients can connect over WebSocket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub websocket: bool,
    /// Whether clients can connect over MQTT.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mqtt: bool,
    /// Whether leaf nodes can connect.
    #[serde(default, skip_serializing_if = "is_default")]
    pub leafnodes: bool,
}

impl ClientsSpec {
    pub(super) fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        Ok(Self {
            hostnames: list(table, "hostnames", parse_text)?,
            from: optional(table, "from", networks::parse)?,
            websocket: flag(table, "websocket")?,
            mqtt: flag(table, "mqtt")?,
            leafnodes: flag(table, "leafnodes")?,
        })
    }
}
