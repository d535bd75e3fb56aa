//! The machine-readable part of a dry run on a cloud provider: the servers that `plant` would create, and their prices.

use forest_core::id::NodeId;
use schemars::JsonSchema;
use serde::Serialize;

/// The cloud resources that `plant` would create.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct CloudPlantPreview {
    /// The currency of all prices, such as `EUR`.
    pub currency: String,
    pub servers: Vec<PlannedCloudServer>,
    /// The prices of all servers together.
    pub total: ServerPrices,
    /// The offers that are tried, in this order, if the first one is sold out.
    pub alternatives: Vec<CloudServerOffer>,
    /// The name of the SSH key at the provider.
    pub ssh_key: String,
    /// The operating system image.
    pub image: String,
    /// Whether the servers get IPv4 addresses, which cost extra.
    pub ipv4: bool,
    /// The paths of the nodes' binaries on the share.
    pub binaries: Vec<String>,
    pub notes: Vec<String>,
}

/// A server that would be created for a node.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct PlannedCloudServer {
    #[serde(flatten)]
    pub offer: CloudServerOffer,
    pub node_id: NodeId,
    /// The machine's user data, with secrets masked.
    pub user_data: String,
}

/// A server type in a location where it can be ordered.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct CloudServerOffer {
    pub server_type: String,
    pub location: String,
    #[serde(flatten)]
    pub prices: ServerPrices,
    /// Whether the provider reports the offer as available, or `null` if it does not say.
    pub reported_available: Option<bool>,
}

/// The price per hour, and the maximum price per month.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct ServerPrices {
    pub hourly: NetAndGrossPrice,
    pub monthly: NetAndGrossPrice,
}

/// A price without and with tax, as decimal text.
#[derive(Debug, Clone, PartialEq, Serialize, JsonSchema)]
pub struct NetAndGrossPrice {
    pub net: String,
    pub gross: String,
}
