//! The details of a dry run: the cloud servers that would be created and their prices, or what would happen on existing
//! machines.

use forest_basics::id::NodeId;
use forest_core::node_files::agent_yaml::OperatorSection;
use schemars::JsonSchema;
use serde::Serialize;

use crate::ui::Text;
use crate::ui::table::Table;

/// The plan for an existing machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PlannedMachineInstall {
    pub node_id: NodeId,
    /// The machine's SSH destination.
    pub destination: String,
    /// The CPU architecture, such as `x86_64`.
    pub architecture: String,
    /// The IP address at which the other nodes would reach the machine, or `null` if it has none. Unless agent.yaml
    /// sets it, this predicts the choice of the agent.
    pub address: Option<String>,
    pub store: PlannedStoreUse,
    /// The agent.yaml that would be written, or `null` if the machine would keep its own.
    pub agent_yaml: Option<String>,
    /// Why the machine cannot run the tunnel for NimsForest's routes.
    #[serde(skip)]
    pub tunnel_obstacle: Option<String>,
}

/// The use that a node makes of the contents of its machine's data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PlannedStoreUse {
    /// There is no store, and the node creates an empty one.
    Create,
    /// The store is the node's own, and is used again.
    Reuse,
    /// The store is from an earlier forest. It is renamed, and the node creates an empty one.
    MoveAside,
}

/// Renders the plans for existing machines as a table.
pub fn render_machine_installs(installs: &[PlannedMachineInstall]) -> Text {
    let row = |install: &PlannedMachineInstall| {
        let store = match install.store {
            PlannedStoreUse::Create => "new",
            PlannedStoreUse::Reuse => "kept",
            PlannedStoreUse::MoveAside => "new, and the old one is renamed",
        };
        let address = install.address.as_deref().unwrap_or("unknown");
        [install.node_id.as_str(), &install.destination, &install.architecture, address, store]
            .map(str::to_owned)
            .to_vec()
    };
    Table::new(&["node", "machine", "architecture", "address", "store"], installs.iter().map(row))
        .with_optional(&["architecture"])
        .into()
}

/// The cloud resources that `plant` would create.
#[derive(Debug)]
pub struct CloudPlantPreview {
    /// The nodes that get a new server.
    pub nodes: Vec<NodeId>,
    /// The currency of the prices, such as `EUR`.
    pub currency: String,
    /// The type, location and price of each server.
    pub offer: CloudServerOffer,
    /// The highest monthly price of a server, if it has to be one of the alternatives.
    pub max_monthly: NetAndGrossPrice,
    /// The image, the alternative offers and the binaries, for people.
    pub details: String,
    /// The user data of the first server below a heading, with secrets masked.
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

/// Returns the `operator` section that a dry run shows, which creates neither the operator key nor the signed document.
pub(crate) fn placeholder_operator_section() -> OperatorSection {
    OperatorSection {
        keys: vec!["OPERATOR_KEY".to_owned()],
        instance: Some("INSTANCE".to_owned()),
        min_counter: None,
    }
}
