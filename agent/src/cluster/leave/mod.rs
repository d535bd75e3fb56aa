//! Removes a node from its forest permanently and without data loss, either at its own request or after it has died.
//!
//! ```text
//!   intent (state_dir) ──► machine: what is next, pure ──► step `leave` ──► record (under the lease), servers
//!                             ▲                               │
//!                             └── group, record, registry     └── streams: what each needs, pure; api: asks for it
//!
//!   the one who leaves: wanted ► recorded `moving` ► a witness elsewhere ► streams elsewhere, current ► leads no
//!                       more ► `stopping`: lame duck ► `stopped`
//!   one who stays:      `stopped` ► out of the meta group ► tombstone, entry gone ► record cleared
//! ```
//!
//! Progress is derived from the stored records and the servers' state, so a killed process resumes where it stopped. A
//! leaving server has no placement tag, so no new replicas are placed on it.

pub mod intent;
pub mod machine;
pub mod mover;
