//! The Hetzner provider, which runs a forest's nodes on Hetzner Cloud servers.
//!
//! The next steps are always derived from the observed state, so a command that was interrupted at any point can be
//! completed by running it again:
//!
//! ```text
//!   desired (record and its spec) ────┐
//!                                     ├─► create::plan / destroy::plan, pure ──► create / destroy, concurrently
//!   observed (what the API lists) ────┘                 ▲                                  │
//!                                                       └────────── observed again ◄───────┘
//! ```
//!
//! Every created resource has labels and a name derived from the forest. The API enforces unique names, so neither a
//! lost response nor two concurrent commands can create a duplicate.

pub mod accounts;
mod activation;
pub(super) mod api_clients;
pub mod artifacts;
pub(super) mod check;
pub mod context;
mod cost;
pub mod create;
pub mod destroy;
mod dns;
pub mod firewall;
mod firewall_review;
pub mod host_key;
pub mod hosts;
mod instance;
pub mod inventory;
pub mod labels;
mod load_balancer;
mod node_accounts;
mod node_keys;
pub mod offers;
mod order;
mod order_upload;
mod pending_passwords;
pub mod preflight;
mod preview;
mod provider;
mod rebuild;
pub mod record;
pub mod repair;
mod revocation;
mod server_settings;
pub(crate) mod share_setup;
pub mod ssh;
pub mod ssh_key;
mod ssh_key_store;
pub mod storage_box;
pub mod user_data;

pub(super) use self::provider::unreachable_hint;
