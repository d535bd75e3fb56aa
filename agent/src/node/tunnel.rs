//! Whether this node needs the tunnel for NimsForest's routes, and the state in which it last was.

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::health::{TunnelReport, TunnelState};
use forest_core::signed_document::SignedDocumentVersion;

use crate::config::{AgentSettings, NodeAddressSetting};
use crate::node::{ObservedNetwork, ObservedShare};
use crate::servers::engine::EngineProperties;

/// The name of the tunnel's network device.
pub const TUNNEL_DEVICE: &str = "forest0";

/// Returns whether agent.yaml describes a node that could need the tunnel, which one on loopback never does.
pub fn may_use_tunnel(settings: &AgentSettings) -> bool {
    let is_local =
        matches!(settings.address, NodeAddressSetting::Explicit(address) if address.ip().is_loopback());
    !EngineProperties::of(settings).secures_routes && !is_local
}

/// What a node does about the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelMode {
    /// The routes use TLS or stay on loopback. A tunnel on this machine would be that of another node.
    Unneeded,
    /// The operator has turned it off.
    Off,
    /// The node shakes hands with its peers if it can, so that the switch to the tunnel cuts no route.
    Preparing,
    /// The routes go through the tunnel if the machine can run it. The node has no peer, so it also works without.
    Alone,
    /// No server starts until its routes can use only the tunnel.
    Required,
}

impl TunnelMode {
    /// Returns the mode, or `None` until the node knows its address and its signed document.
    pub fn of(settings: &AgentSettings, network: &ObservedNetwork, share: &ObservedShare) -> Option<Self> {
        if !may_use_tunnel(settings) || network.address()?.ip().is_loopback() {
            return Some(Self::Unneeded);
        }

        let document = share.document.as_ref()?.content();
        let is_alone = document.membership.members.len() <= 1 && share.peers().peers.is_empty();
        Some(match settings.engine.encrypt_routes {
            Some(false) => Self::Off,
            None if document.spec.engine.declines_tunnel() => Self::Off,
            None if !document.requires_tunnel => Self::Preparing,
            _ if is_alone => Self::Alone,
            _ => Self::Required,
        })
    }
}

/// The result of the last check of the tunnel.
#[derive(Debug, Clone, Default)]
pub struct ObservedTunnel {
    pub report: Option<TunnelReport>,
    /// The reason why no server may start.
    pub start_blocker: Option<Fault>,
    /// The version of the signed document outside of whose members the tunnel has no peer.
    pub document: Option<SignedDocumentVersion>,
}

impl ObservedTunnel {
    /// Returns the state before the first check, or `None` if the node never needs a tunnel.
    pub fn initial(settings: &AgentSettings) -> Option<Self> {
        if !may_use_tunnel(settings) {
            return None;
        }
        let fault =
            Fault::new(Reason::TunnelDrifted, "no server is started until the tunnel has been checked");
        Some(Self { start_blocker: Some(fault), ..Self::default() })
    }
}

impl ObservedNetwork {
    /// Returns the use of the tunnel, or `None` if the node needs none or has not checked it yet.
    #[must_use]
    pub fn tunnel_state(&self) -> Option<TunnelState> {
        Some(self.tunnel.as_ref()?.report.as_ref()?.state)
    }

    /// Returns the reason why no server may start: its ports would be open, or its routes in plain text.
    #[must_use]
    pub fn start_blocker(&self) -> Option<Fault> {
        self.firewall_start_blocker.clone().or_else(|| self.tunnel.as_ref()?.start_blocker.clone())
    }
}
