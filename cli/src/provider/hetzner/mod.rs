//! The Hetzner provider, which runs a forest's nodes on Hetzner Cloud servers.
//!
//! The next steps are always derived from the observed state, so a command that was interrupted at any point can be
//! completed by running it again:
//!
//! ```text
//!   desired (record, configuration) ──┐
//!                                     ├─► create::plan / destroy::plan, pure ──► create / destroy, concurrently
//!   observed (what the API lists) ────┘                 ▲                                  │
//!                                                       └────────── observed again ◄───────┘
//! ```
//!
//! Every created resource has labels and a name derived from the forest. The API enforces unique names, so neither a
//! lost response nor two concurrent commands can create a duplicate.

pub mod accounts;
pub mod api;
mod bill;
pub(super) mod check;
pub mod fell;
pub mod forest;
pub mod handout;
pub mod hosts;
mod instruct;
pub(crate) mod journal;
pub mod key;
pub mod labels;
pub mod offers;
pub mod plan;
pub mod preflight;
mod preview;
pub mod programs;
mod provider;
pub mod raise;
pub mod record;
pub mod removal;
pub mod repair;
pub mod seen;
pub mod site;
pub mod ssh;
pub mod storage_box;
mod supply;
pub mod told;
