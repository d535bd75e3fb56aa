//! The `engine` section of the forest spec.

use std::collections::BTreeMap;
use std::path::PathBuf;

use forest_basics::binary::EngineKind;
use forest_basics::binary_location::BinaryLocation;
use forest_basics::env_var;
use forest_basics::version::{MIN_SUPPORTED_VERSION, NatsVersion};
use forest_basics::yaml::{ConfigField, ConfigProblem};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::is_default;
use crate::nimsforest::relayed_nim::NimSpec;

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
    #[schemars(with = "Option<String>", extend("x-type" = "version", "x-remedy" = "write all three numbers"))]
    pub version: Option<NatsVersion>,
    /// The engine's binary, instead of `version`. If the file's contents change, the nodes are upgraded one at a time.
    /// NimsForest also takes an HTTPS URL, which may end in `#sha256=DIGEST`. It is downloaded again only if you change
    /// the URL or the digest. Default: the current binary.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "path or URL", "x-remedy" = "use a path, or a URL such as https://HOST/PATH"))]
    pub binary: Option<BinaryLocation>,
    /// The nats-server for NimsForest's witness and ingress servers. If the file's contents change, the nodes are upgraded
    /// one at a time. Default: the current binary, and for a new forest a matching server in `PATH`, or a download.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "path"))]
    pub standby_binary: Option<PathBuf>,
    /// Variables that the engines get from your environment, unless the forest has them already. `apply` warns if
    /// yours differs. Change a value with `morpheus env`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of names"))]
    pub env: Vec<String>,
    /// NimsForest's forest.yaml, and any files that it does not refer to itself. A change is deployed with one restart.
    /// Default: the current files.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-type" = "list of paths"))]
    pub files: Vec<PathBuf>,
    /// The settings of the nims in forest.yaml, by their names. They are deployed with the files. Default: none, or without
    /// `files` the current ones.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nims: BTreeMap<String, NimSpec>,
    /// Whether NimsForest's routes go through a WireGuard tunnel. Turn it off only if the network between the machines is
    /// encrypted already. Default: `true`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encrypt_routes: Option<bool>,
}

impl EngineSpec {
    /// Returns the section without the keys that refer to the operator's machine. The forest stores what they refer
    /// to instead, so that its spec can be applied from any machine.
    #[must_use]
    pub fn without_local_inputs(&self) -> Self {
        Self {
            kind: self.kind,
            version: self.version,
            encrypt_routes: self.encrypt_routes,
            ..Self::default()
        }
    }

    /// Returns whether the operator has turned the tunnel off.
    #[must_use]
    pub fn declines_tunnel(&self) -> bool {
        self.encrypt_routes == Some(false)
    }

    pub(super) fn validate(&self, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
        if self.version.is_some_and(|version| version < MIN_SUPPORTED_VERSION) {
            let remedy = format!("use {MIN_SUPPORTED_VERSION} or newer");
            return Err(section.problem_at("version", "is too old", remedy));
        }
        for (name, nim) in section.at("nims").pairs()? {
            self.nims.get(name).map_or(Ok(()), |spec| spec.validate(&nim))?;
        }
        for name in section.at("env").list()? {
            // The error does not repeat the text, which may include a secret value.
            if let Some(cause) = env_var::name_error(name.text()?) {
                return Err(
                    name.problem(cause, "list only names, and export their values in your environment")
                );
            }
        }
        Ok(())
    }
}
