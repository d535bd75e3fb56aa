//! Support for NimsForest as the engine.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`process`] | Observes the process on this node, and stops it without repeating work |
//! | [`failover`] | Chooses the one node on which the application runs |
//! | [`streams`] | Prepares NimsForest's streams, and watches their leaders |
//! | [`queue`] | Keeps each event until NimsForest has finished it |
//! | `internals` | Finds out from NimsForest's stacks and log how its work has ended |
//! | [`webhooks`] | Accepts webhooks on every node, and stores them during a failover |
//! | [`proxy`] | Leads the fixed client port to NimsForest's random one |
//!
//! Only the parts that lower layers need are elsewhere: its command line, ports and log in
//! [`crate::servers::engine::nimsforest`], and its observed state in [`crate::node::nimsforest`].
//! `findings/nimsforest-changes.md` lists the changes to NimsForest that would make much of this unnecessary.

pub(crate) mod failover;
mod internals;
pub(crate) mod process;
pub(crate) mod proxy;
pub(crate) mod queue;
pub(crate) mod streams;
pub(crate) mod webhooks;
