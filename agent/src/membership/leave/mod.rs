//! Removes a node from its forest permanently and without data loss, either at its own request or after it has died.
//!
//! ```text
//!   request (state_dir) ──► plan: pure decisions ────► step `leave` ──► record (under the lease), servers
//!                             ▲                               │
//!                             └── meta group, record,         └── evacuate: sets the mover's goals
//!                                 registry
//!
//!   leaving node:   requested ► `moving` recorded ► witness moved ► replicas evacuated and current ► leadership
//!                   transferred ► `stopping`: lame duck ► `stopped`
//!   remaining node: `stopped` ► peer-remove ► tombstone written, entry deleted ► record cleared
//! ```
//!
//! Progress is derived from the stored records and the servers' state, so a killed process resumes where it stopped. A
//! leaving server has no placement tag, so no new replicas are placed on it.

mod assess;
pub mod evacuate;
pub mod plan;
pub mod removal_delay;
pub mod request;
