//! The `engine` section of the forest spec.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{is_default, optional, parse_variant};
use crate::binary::EngineKind;
use crate::version::NatsVersion;
use crate::yaml::{ConfigProblem, KeyCheckedYamlMapping};

/// The program that provides each node's NATS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct EngineSpec {
    /// The kind of engine. Default: the current kind, and for a new forest that of config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kind: Option<EngineKind>,
    /// The release of nats-server, such as `2.15.1`. Default: the current version.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", extend("x-type" = "version"))]
    pub version: Option<NatsVersion>,
    /// The engine's binary, relative to the spec file. Default: the current binary.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "path"))]
    pub binary: Option<PathBuf>,
}

impl EngineSpec {
    pub(super) fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        Ok(Self {
            kind: optional(table, "kind", parse_variant)?,
            version: optional(table, "version", |field| field.parse("write all three numbers"))?,
            binary: optional(table, "binary", |field| field.text().map(PathBuf::from))?,
        })
    }
}
