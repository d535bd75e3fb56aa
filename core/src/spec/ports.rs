//! The `ports` section of the forest spec: the ports of applications that run on the nodes.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::clients::{MIN_UNPRIVILEGED_PORT, NODE_PORTS, WEB_PORTS};
use super::{ForestSpec, networks};
use crate::yaml::{ConfigField, ConfigProblem};

/// The range from which Linux picks ports by default, among them NimsForest's client port, which has no password.
pub const EPHEMERAL_PORTS: RangeInclusive<u16> = 32768..=60999;

/// A port of an application that runs on the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub struct PortSpec {
    /// The TCP port on which the application listens: 80, 443, or one from 1024 to 32767.
    #[schemars(extend("examples" = [8081]))]
    pub port: u16,
    /// Networks besides the forest's nodes that may connect to it, or `[any]`.
    #[schemars(extend("x-type" = "list of networks", "examples" = [["192.0.2.0/24"]]))]
    pub from: Vec<String>,
}

impl ForestSpec {
    /// Returns the fixed ports of the forest's own servers and agents.
    #[must_use]
    pub fn server_ports(&self) -> BTreeSet<u16> {
        NODE_PORTS.into_iter().chain(self.clients.listeners().into_values()).collect()
    }
}

pub(super) fn validate(spec: &mut ForestSpec, section: &ConfigField<'_>) -> Result<(), ConfigProblem> {
    let mut used_ports = spec.server_ports();
    for (name, field) in section.pairs()? {
        let Some(PortSpec { port, from }) = spec.ports.get_mut(name) else { continue };
        let port = *port;
        if !(MIN_UNPRIVILEGED_PORT..*EPHEMERAL_PORTS.start()).contains(&port) && !WEB_PORTS.contains(&port) {
            return Err(field.problem_at(
                "port",
                "is not a usable port",
                "write 80, 443 or a port from 1024 to 32767",
            ));
        }
        if !used_ports.insert(port) {
            return Err(field.problem_at(
                "port",
                format!("the forest already uses port {port}"),
                "choose another port",
            ));
        }
        *from = networks::parse(&field, "from")?.unwrap_or_default();
    }
    Ok(())
}
