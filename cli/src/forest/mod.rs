//! Provider-independent forest logic. This module uses providers only through the traits in `provider`.

pub mod agent_exec;
pub mod artifacts;
pub mod cost;
pub(crate) mod discovery;
pub(crate) mod doctor;
pub(crate) mod fetch;
pub mod hosts;
pub(crate) mod ingress;
pub(crate) mod keyring;
pub mod launch_options;
pub mod logs;
pub mod loopback;
pub mod plant_preview;
pub mod probe;
pub(crate) mod provider;
pub(crate) mod provision;
pub mod readiness;
pub mod record;
pub mod report;
pub mod rotation;
pub(crate) mod server_download;
pub(crate) mod shrink;
pub(crate) mod streams;
pub mod teardown;
mod upgrade;
pub mod upgrade_check;
pub mod wait;
