//! The inputs of a node's user data. They are validated, so that a new machine never receives a value that it cannot
//! use.

use forest_basics::binary::{BinaryDownloadUrlAndDigest, EngineKind};
use forest_basics::id::{ForestId, NodeId};
use forest_basics::secret::Secret;
use forest_basics::yaml::YamlWriteError;
use forest_core::node_files::agent_yaml::OperatorSection;

/// Maximum length of a CIFS password, in bytes.
pub(crate) const MAX_PASSWORD_BYTES: usize = 512;
/// Maximum length of cloud-init user data that cloud providers accept, in characters.
pub(crate) const MAX_USER_DATA_CHARS: usize = 32_768;

/// The inputs for the cloud-init user data of a new machine.
#[derive(Debug, Clone)]
pub struct CloudInitInputs {
    /// The forest id.
    pub forest: ForestId,
    /// The node id.
    pub node: NodeId,
    /// The operator keys that the node pins.
    pub operator: Option<OperatorSection>,
    /// The share that contains the registry.
    pub share: ShareSourceAndCredentials,
    /// Download source of the agent.
    pub agent: AgentDownloadSource,
    /// The engine that the agent runs.
    pub engine: EngineInstallSource,
    /// Download source of the witness's nats-server, if the engine is not nats-server itself.
    pub witness: Option<BinaryDownloadUrlAndDigest>,
    /// Names of the engine's environment variables, whose values are in the signed document.
    pub engine_secrets: Vec<String>,
    /// The machine's private Ed25519 SSH host key in OpenSSH's format, or `None` if the machine generates its keys.
    pub ssh_host_key: Option<Secret>,
    /// The content of the node's key file, or `None` if the agent creates its key.
    pub node_key: Option<Secret>,
}

/// The CIFS share, as the agent mounts it.
#[derive(Debug, Clone)]
pub struct ShareSourceAndCredentials {
    /// `//host/share` or `//host/share/directory`.
    pub source: String,
    /// SMB user.
    pub username: String,
    /// The SMB password.
    pub password: Secret,
}

/// Download source of the agent binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentDownloadSource {
    /// The HTTPS URL and SHA-256 digest of the agent binary. A URL that ends in `.gz` serves it compressed.
    pub download: BinaryDownloadUrlAndDigest,
    /// Whether the agent's download URL is the share's HTTPS endpoint, which requires the share's user and password.
    /// They are sent to no other URL.
    pub uses_share_login: bool,
}

/// The engine, which provides the NATS server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineInstallSource {
    /// The kind of engine.
    pub kind: EngineKind,
    /// Download source of the engine, or `None` if the machine image includes it.
    pub download: Option<BinaryDownloadUrlAndDigest>,
}

/// Error returned when the cloud-init user data cannot be rendered. Messages never show the value, because it may
/// contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum CloudInitRenderError {
    /// The agent would reject the share's password.
    #[error("the share's password {0}")]
    Password(&'static str),
    /// The share's user name cannot be used in a mount option or in HTTP authentication.
    #[error("the share's user name {0}")]
    Username(&'static str),
    /// The share's source (`//host/share`) is invalid.
    #[error("the share's source {0}")]
    Source(&'static str),
    /// A download URL is invalid.
    #[error("the download URL of the {binary} {problem}")]
    Url {
        /// The binary that the invalid download URL is for.
        binary: &'static str,
        /// The problem with the download URL.
        problem: &'static str,
    },
    /// The cloud-init user data has this many characters, which exceeds the cloud providers' limit.
    #[error("the cloud-init user data is {0} characters long, but the limit is {MAX_USER_DATA_CHARS}")]
    TooLong(usize),
    /// The cloud-init YAML could not be written.
    #[error("failed to serialize the cloud-init user data as YAML")]
    Yaml(#[from] YamlWriteError),
}
