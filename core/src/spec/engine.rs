//! The `engine` section of the forest spec.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{is_default, list, optional, parse_variant};
use crate::binary::EngineKind;
use crate::env_var;
use crate::version::{MIN_SUPPORTED_VERSION, NatsVersion};
use crate::yaml::{ConfigField, ConfigProblem, KeyCheckedYamlMapping};

/// The program that provides each node's NATS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct EngineSpec {
    /// The kind of engine. It cannot be changed later. Default: the current kind. A new forest runs `nats-server` if
    /// `version` or `binary` is set, and otherwise follows config.yaml.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kind: Option<EngineKind>,
    /// The release of nats-server, such as `2.15.1`. It is taken from `PATH` or downloaded. A change upgrades the
    /// nodes one at a time. Default: the current version.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(with = "Option<String>", extend("x-type" = "version"))]
    pub version: Option<NatsVersion>,
    /// The engine's binary, instead of `version`. If its contents change, the nodes are upgraded one at a time.
    /// Default: the current binary.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "path"))]
    pub binary: Option<PathBuf>,
    /// The nats-server that stands by for NimsForest in a new forest. Default: a matching server in `PATH`, or a
    /// download.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "path"))]
    pub standby_binary: Option<PathBuf>,
    /// Variables that the engines get from your environment, unless the forest has them already. Change a value with
    /// `morpheus env`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of names"))]
    pub env: Vec<String>,
    /// NimsForest's forest.yaml, and any files that it does not refer to itself. A change is deployed with one restart.
    /// Default: the current files.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of paths"))]
    pub files: Vec<PathBuf>,
}

impl EngineSpec {
    /// Returns the section without the keys that refer to the operator's machine. The forest stores what they refer
    /// to instead, so that its spec can be applied from any machine.
    #[must_use]
    pub fn without_local_inputs(&self) -> Self {
        Self { kind: self.kind, version: self.version, ..Self::default() }
    }

    pub(super) fn parse(table: &KeyCheckedYamlMapping<'_>) -> Result<Self, ConfigProblem> {
        Ok(Self {
            kind: optional(table, "kind", parse_variant)?,
            version: optional(table, "version", parse_version)?,
            binary: optional(table, "binary", parse_path)?,
            standby_binary: optional(table, "standby_binary", parse_path)?,
            env: list(table, "env", parse_variable_name)?,
            files: list(table, "files", parse_path)?,
        })
    }
}

fn parse_version(field: &ConfigField<'_>) -> Result<NatsVersion, ConfigProblem> {
    let version: NatsVersion = field.parse("write all three numbers")?;
    if version < MIN_SUPPORTED_VERSION {
        return Err(field.problem("is too old", format!("use {MIN_SUPPORTED_VERSION} or newer")));
    }
    Ok(version)
}

fn parse_path(field: &ConfigField<'_>) -> Result<PathBuf, ConfigProblem> {
    field.text().map(PathBuf::from)
}

/// Parses the name of a variable. The error does not repeat the text, which may include a secret value.
fn parse_variable_name(field: &ConfigField<'_>) -> Result<String, ConfigProblem> {
    let name = field.text()?;
    match env_var::name_error(name) {
        None => Ok(name.to_owned()),
        Some(cause) => {
            Err(field.problem(cause, "list only names, and export their values in your environment"))
        }
    }
}
