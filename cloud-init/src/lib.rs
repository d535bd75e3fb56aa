//! Renders the cloud-init user data that installs forest-agent on a new machine. The crate does no I/O.
//!
//! cloud-init only installs and starts the agent. It writes the agent's configuration and the share's password,
//! downloads the agent with curl, verifies its SHA-256 before executing it, and runs `forest-agent install`. No
//! distribution packages are installed. Any failure stops the script, so that cloud-init reports it, including on the
//! console.
//!
//! Values never appear on a command line or in a shell script. They appear only in files that cloud-init writes, with
//! mode 0600. Every value either survives YAML encoding unchanged or is rejected with an error that names the field.

mod agent_yaml;
mod curl;
mod document;
mod plan;

pub use plan::{
    AgentDownloadSource, CloudInitInputs, CloudInitRenderError, EngineInstallSource, EngineSecretAndFileRefs,
    ShareSourceAndCredentials,
};
