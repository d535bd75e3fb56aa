//! The `server` section of the forest spec: options that are passed to nats-server.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::yaml::{ConfigField, ConfigProblem};

/// Options of nats-server, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct ServerOptions(pub Map<String, Value>);

impl ServerOptions {
    pub(super) fn parse(field: &ConfigField<'_>) -> Result<Self, ConfigProblem> {
        let mut options = Map::new();
        for (name, value) in field.pairs()? {
            options.insert(name.to_owned(), value.text()?.into());
        }
        Ok(Self(options))
    }
}
