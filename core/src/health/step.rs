//! The steps that an agent reports in `/health`, `/events` and `check`.

/// The reconcile steps of `forest-agent run`, in execution order. Each is described by the state that it brings about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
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
    /// The forest is bootstrapped and its secrets exist.
    Secrets,
    /// This node's registry entry is up to date.
    Registry,
    /// The node's firewall allows exactly the intended sources.
    Firewall,
    /// The servers have the node's certificate and the pins of the current members.
    Certificates,
    /// No node is leaving the forest, or its departure is making progress.
    Leave,
    /// No import of an existing JetStream store is in progress.
    StoreImport,
    /// The witness runs on this node exactly when it is needed here.
    Witness,
    /// The engine's supervisor has the desired command and configuration.
    Engine,
    /// The ingress server runs if any external client has a key.
    Ingress,
}

impl ReconcileStepName {
    /// All reconcile steps, in execution order.
    pub const ALL: [Self; 15] = [
        Self::Address,
        Self::Share,
        Self::NodeInfo,
        Self::DataDir,
        Self::Binaries,
        Self::Document,
        Self::Secrets,
        Self::Registry,
        Self::Firewall,
        Self::Certificates,
        Self::Leave,
        Self::StoreImport,
        Self::Witness,
        Self::Engine,
        Self::Ingress,
    ];

    /// Returns the reconcile step's name, as used in `/health`, `/events` and `check`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Share => "share",
            Self::NodeInfo => "node_info",
            Self::DataDir => "data_dir",
            Self::Binaries => "binaries",
            Self::Document => "document",
            Self::Secrets => "secrets",
            Self::Registry => "registry",
            Self::Firewall => "firewall",
            Self::Certificates => "certificates",
            Self::Leave => "leave",
            Self::StoreImport => "store_import",
            Self::Witness => "witness",
            Self::Engine => "engine",
            Self::Ingress => "ingress",
        }
    }
}
