//! The paths that morpheus uses on an ssh machine.

/// Path of the agent's configuration file.
pub(super) const AGENT_CONFIG_PATH: &str = "/etc/morpheus/agent.yaml";
/// Directory on a machine from which its agent fetches binaries.
pub(super) const REMOTE_ARTIFACT_DIR: &str = "/opt/nimsforest/binaries";

/// The default of `engine.data_dir` in agent.yaml.
pub(super) const DEFAULT_DATA_DIR: &str = "/var/lib/nimsforest/jetstream";
