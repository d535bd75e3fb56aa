//! Decides where the leaders and the replicas of streams belong, without being told by a command.
//!
//! ```text
//!  a watcher reads the forest ──► its rule returns wishes ──► the planner ranks them ──► the executor acts
//!             ▲                            (pure)                       │
//!             └──────────── the result; a failure pauses that wish ─────┘
//! ```
//!
//! Each of the [`rules`] has a watcher, which knows on which node and how often to look.
//! The [`planner`] takes one step at a time, so two rules of an agent never change a stream at once. The rules of different
//! agents cannot be ranked, and must not undo each other's work: `tests.rs` shows that together they come to rest.

mod pauses;
pub mod planner;
pub mod rules;
pub mod stream_status;
#[cfg(test)]
mod tests;
pub mod wish;
