//! The files on a node that one program writes for another: agent.yaml for forest-agent, and node-info.json for
//! NimsForest. The module only defines their content.

pub mod agent_yaml;
pub mod node_info;

/// The file in which morpheus lists the Unix users as which operators log in to a node, with a name or an ID on each line.
/// The agent admits them whatever `clients.local_users` says, because they can become root anyway.
pub const OPERATOR_LOGINS_PATH: &str = "/etc/morpheus/operator-logins";
