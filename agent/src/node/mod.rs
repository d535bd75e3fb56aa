//! The known state of this node and its forest: plain data and pure functions of it.
//!
//! Only the reconciler updates [`Seen`] and publishes a [`Snapshot`]. All other code gets copies. This module does not
//! depend on the code that probes, decides or applies.

mod acts;
mod ailment;
mod application;
mod events;
mod hour;
mod lives;
mod observation;
mod ruling;
mod seen;
mod snapshot;
mod turn;
pub mod verdict;
mod view;

pub use acts::Acts;
pub use ailment::{Ailment, Illness};
pub use application::Said;
pub use events::{EventRecord, Events, NO_RELOAD};
pub use hour::Hour;
pub use lives::Lives;
pub use observation::{EngineObservation, LONGEST_LOOK, Observation};
pub use ruling::{Ruling, Rulings, Told};
pub use seen::{ChildName, ChildView, Fact, LastRead, Place, SecretsRead, Seen, Wants};
pub use snapshot::{EngineView, Finding, Findings, Observed, Onward, Peer, Snapshot};
pub use turn::Turns;
pub use view::{Limits, SysAt, View};
