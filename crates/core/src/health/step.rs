//! The steps that an agent reports in `/health`, `/events` and `check`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The current activity of an agent. It is displayed as in JSON, such as `ready` or `node_info`, except that the
/// internal term `ingress` becomes `external listener`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentStep {
    /// The reconciler has not published its state yet.
    Starting,
    /// All reconcile steps are in sync, and no fatal health check fails.
    Ready,
    /// The agent is stopping its child processes.
    Stopping,
    /// The first reconcile step that is not in sync.
    #[serde(untagged)]
    Reconciling(ReconcileStepName),
    /// A step of a newer agent, preserved verbatim.
    #[serde(untagged)]
    Unknown(String),
}

impl fmt::Display for AgentStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reconciling(ReconcileStepName::Ingress) => f.write_str("external listener"),
            _ => self.serialize(f),
        }
    }
}

/// The reconcile steps of `forest-agent run`, in execution order. Each is described by the state that it brings about.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr, strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum ReconcileStepName {
    /// The node's address is known.
    Address,
    /// The share is mounted and responds. Without a share, the registry's directory exists.
    Share,
    /// `node-info.json` has this node's identity.
    NodeInfo,
    /// The JetStream directory exists.
    DataDir,
    /// The engine binary is installed.
    Binaries,
    /// The node has a key, and follows a signed document that admits it.
    Document,
    /// The forest is bootstrapped, and the share has its cluster record.
    ClusterRecord,
    /// This node's registry entry is up to date.
    Registry,
    /// The node's firewall allows exactly the intended sources.
    Firewall,
    /// The tunnel for NimsForest's routes has exactly the signed members as peers.
    Tunnel,
    /// The servers have the node's certificate and the pins of the current members.
    Certificates,
    /// No node is leaving the forest, or its departure is making progress.
    Leave,
    /// The witness runs on this node exactly when it is needed here.
    Witness,
    /// The engine's supervisor has the desired command and configuration.
    Engine,
    /// The ingress server runs if any external client has a key.
    Ingress,
    /// The agent accepts TLS on each `tls_port` of the spec, with the current certificate.
    TlsPorts,
    /// The agent accepts the clients of `clients.private` on each private address.
    PrivatePort,
}

impl ReconcileStepName {
    /// All reconcile steps, in execution order.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Returns the reconcile step's name, as used in `/health`, `/events` and `check`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_step_is_a_plain_name_in_json_and_text_even_if_it_is_unknown() {
        let steps = ReconcileStepName::ALL.iter().map(|&step| (step.as_str(), AgentStep::Reconciling(step)));
        let others = [("ready", AgentStep::Ready), ("moon", AgentStep::Unknown("moon".to_owned()))];
        for (name, step) in steps.chain(others) {
            assert_eq!(serde_json::from_value::<AgentStep>(name.into()).unwrap(), step);
            assert_eq!(serde_json::to_value(&step).unwrap(), name);
            assert_eq!(step.to_string(), name.replace("ingress", "external listener"));
        }
    }
}
