//! Provider-independent forest logic. This module uses providers only through the `provider::Provider` trait.

pub mod agent;
pub mod bill;
pub mod diagnosis;
pub mod engines;
pub(crate) mod examination;
pub(crate) mod fetch;
pub mod gifts;
pub mod hosts;
pub mod inventory;
pub(crate) mod keyring;
pub mod logs;
pub mod network;
pub(crate) mod outside;
pub(crate) mod planting;
pub mod probe;
pub mod provider;
pub mod ready;
pub mod record;
pub mod report;
pub mod rotation;
pub(crate) mod server_download;
pub mod shelf;
pub(crate) mod shrink;
pub mod teardown;
mod upgrade;
