//! Renders the cloud-init user data that installs forest-agent on a new machine. The crate does no I/O.
//!
//! cloud-init only installs and starts the agent. It writes the agent's configuration, the share's password and a
//! script. The script downloads the agent with curl, retrying until that succeeds, verifies its SHA-256 before
//! executing it, and runs `forest-agent install`. Any other failure stops the script, so that cloud-init reports it,
//! including on the console. The script runs again at each boot until it has succeeded.
//!
//! Credentials and free-form values never appear on a command line or in the script. They appear only in files with
//! mode 0600. Every value either survives YAML encoding unchanged or is rejected with an error that names the field.

mod agent_yaml;
mod cloud_config;
mod curl;
mod plan;
mod render;
mod script;

pub use plan::{
    AgentDownloadSource, CloudInitInputs, CloudInitRenderError, EngineInstallSource,
    ShareSourceAndCredentials,
};
