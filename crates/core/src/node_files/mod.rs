//! The files on a node that one program writes for another: agent.yaml for forest-agent, and node-info.json for
//! NimsForest. The module only defines their content.

pub mod agent_yaml;
pub mod node_info;
