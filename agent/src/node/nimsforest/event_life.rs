//! The life of one event, as a state machine without I/O.
//!
//! ```text
//!                  ┌── an outage, or a suspicion before the third ──┐
//!                  ▼                                                │
//!   stored ──► Waiting ───────────────── begun ────────────────► Working ──► Finished, Ignored
//!                                                                   │
//!                               a failure, or the third suspicion ──┴──► Parked
//! ```
//!
//! No transition discards an event, and only an outage repeats one without limit.

use forest_core::health::ParkCause;
use serde::{Deserialize, Serialize};

/// Number of suspicions at which an event is parked.
const MAX_SUSPICIONS: u32 = 3;

/// Something that went wrong with an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventFailure {
    pub cause: ParkCause,
    /// NimsForest's error line without secrets, if it has logged one.
    pub error: Option<String>,
}

impl EventFailure {
    pub fn describe(&self) -> &str {
        self.error.as_deref().unwrap_or(self.cause.describe())
    }
}

impl From<ParkCause> for EventFailure {
    fn from(cause: ParkCause) -> Self {
        Self { cause, error: None }
    }
}

/// The attempts that an event may have caused to fail.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspicions {
    pub count: u32,
    pub last_cause: Option<ParkCause>,
}

impl Suspicions {
    /// Returns whether another exit would park the event. No other tree may then have work, because an exit has no owner.
    pub fn needs_isolation(self) -> bool {
        self.count + 1 == MAX_SUSPICIONS && self.last_cause == Some(ParkCause::Exits)
    }
}

/// The ways in which an event ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    Finished,
    Ignored,
    Parked(EventFailure),
}

/// The state of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventLife {
    Waiting(Suspicions),
    /// NimsForest has the event, and its outcome has not been seen.
    Working(Suspicions),
    Ended(Ending),
}

impl Default for EventLife {
    fn default() -> Self {
        Self::Waiting(Suspicions::default())
    }
}

/// An observation about an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventObservation {
    /// It is being handed to NimsForest.
    Begun,
    /// Every component that got it has succeeded.
    Succeeded,
    /// A script has returned nothing.
    Ignored,
    /// The attempt has ended for a reason that has nothing to do with the event.
    Excused,
    /// The attempt has failed, perhaps because of the event.
    Suspected(EventFailure),
    /// The event itself has failed.
    Failed(EventFailure),
}

impl EventLife {
    /// Returns the state after `observation`.
    #[must_use]
    pub fn next(self, observation: EventObservation) -> Self {
        let (Self::Waiting(suspicions) | Self::Working(suspicions)) = self else { return self };
        match observation {
            EventObservation::Begun => Self::Working(suspicions),
            EventObservation::Succeeded => Self::Ended(Ending::Finished),
            EventObservation::Ignored => Self::Ended(Ending::Ignored),
            EventObservation::Excused => Self::Waiting(suspicions),
            EventObservation::Suspected(failure) if suspicions.count + 1 < MAX_SUSPICIONS => {
                Self::Waiting(Suspicions { count: suspicions.count + 1, last_cause: Some(failure.cause) })
            }
            EventObservation::Suspected(failure) | EventObservation::Failed(failure) => {
                Self::Ended(Ending::Parked(failure))
            }
        }
    }

    /// Returns the suspicions of an event that has not ended.
    pub fn suspicions(&self) -> Suspicions {
        match self {
            Self::Waiting(suspicions) | Self::Working(suspicions) => *suspicions,
            Self::Ended(_) => Suspicions::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(attempts: impl IntoIterator<Item = EventObservation>) -> EventLife {
        let attempt = |life: EventLife, outcome| life.next(EventObservation::Begun).next(outcome);
        attempts.into_iter().fold(EventLife::default(), attempt)
    }

    fn exit() -> EventObservation {
        EventObservation::Suspected(ParkCause::Exits.into())
    }

    #[test]
    fn outage_of_any_length_parks_nothing() {
        assert_eq!(after(vec![EventObservation::Excused; 1000]), EventLife::default());
    }

    #[test]
    fn third_suspicion_parks_the_event_also_across_outages() {
        let suspected = after([exit(), EventObservation::Excused, exit()]);
        assert!(suspected.suspicions().needs_isolation());

        assert_eq!(suspected.next(exit()), EventLife::Ended(Ending::Parked(ParkCause::Exits.into())));
    }

    #[test]
    fn ending_is_final() {
        let parked = after([EventObservation::Failed(ParkCause::Failed.into())]);

        assert_eq!(parked.clone().next(EventObservation::Succeeded), parked);
    }
}
