//! The agent's installation on its machine. The mechanisms that need none of its settings are in [`forest_host`].
//!
//! - [`state_file`] and [`node_key`] hold what must survive a restart of the agent.
//! - [`panics`] reloads the agent after a panic, and [`agent_binary`] tests a binary before it replaces the agent.
//! - [`opened_share`] says where the registry is, and [`share_volume`] whether its file system is still mounted.

pub mod agent_binary;
pub mod blocking;
pub mod instance;
pub mod node_key;
pub mod opened_share;
pub mod panics;
pub mod share_volume;
pub mod state_file;
