//! A child that lives and is of no use any more.

use std::time::{Duration, Instant};

use forest_core::reason::Reason;

use crate::fault::Fault;

/// What is wrong with a process that lives, for as long as it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Illness {
    /// It says nothing at all.
    Silent,
    /// JetStream answers no more.
    JetStreamGone,
    /// Writes failed, and streams stay dead of it.
    StoreFailed,
    /// It follows a leader whom none of its clients can ask anything.
    Deaf,
}

/// A process that is to be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ailment {
    pub pid: u32,
    pub illness: Illness,
    /// Since when it could be.
    pub since: Instant,
}

impl Ailment {
    /// What is said of it, where a server may be silent for `limit`.
    pub fn fault(&self, limit: Duration) -> Fault {
        let message = match self.illness {
            Illness::Silent => format!(
                "its process lives, and neither its monitoring nor its client port says anything, for more than {} s",
                limit.as_secs()
            ),
            Illness::JetStreamGone => {
                "its process lives and JetStream is gone, though there is room on its disk".to_owned()
            }
            Illness::StoreFailed => {
                "writes to its store failed, and streams stay dead of it, though there is room again"
                    .to_owned()
            }
            Illness::Deaf => {
                "it follows a leader, and whatever its clients ask of JetStream is answered by nobody, also after it was reloaded"
                    .to_owned()
            }
        };
        Fault::new(Reason::EngineHung, message).open()
    }
}
