//! The machine that the agent runs on: its files, users, signals and network, and the mounted share.
//!
//! - [`share`] mounts the share. It never mounts over an existing mount or blocks an async thread.
//! - [`network`] selects the node's address, and keeps it for as long as it exists.
//! - [`state_file`], [`instance_id`] and [`node_key`] hold what must survive a restart of the agent.
//! - [`engine_dir`] is the only way to access a directory that the [`service_user`] can write.

pub mod agent_binary;
pub mod aligned_timer;
pub mod atomic_file;
pub mod engine_dir;
pub mod file_events;
pub mod instance_id;
pub mod load_average;
pub mod log_repeats;
pub mod network;
pub mod node_key;
pub mod opened_share;
pub mod own_thread;
pub mod panics;
pub mod service_user;
pub mod share;
pub mod signals;
pub mod state_file;
