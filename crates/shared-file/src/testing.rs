//! Test helpers for all crates: a virtual clock, and a backend that behaves as on CIFS.

use std::sync::OnceLock;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;

use crate::{Clock, FsRegistryBackend};

/// A test clock that advances only explicitly or by sleeping. Sleeping takes no real time.
#[derive(Debug)]
pub struct VirtualClock {
    elapsed: Mutex<Duration>,
    start: Timestamp,
}

impl VirtualClock {
    /// Creates a clock whose wall-clock time starts at `start`.
    #[must_use]
    pub fn new(start: Timestamp) -> Self {
        Self { elapsed: Mutex::new(Duration::ZERO), start }
    }

    /// Advances the clock by `duration`.
    pub fn advance(&self, duration: Duration) {
        *self.elapsed.lock() += duration;
    }
}

impl Clock for VirtualClock {
    fn boottime(&self) -> Duration {
        *self.elapsed.lock()
    }

    fn now(&self) -> Timestamp {
        self.start + *self.elapsed.lock()
    }

    fn sleep(&self, duration: Duration) {
        self.advance(duration);
    }
}

impl FsRegistryBackend {
    /// Makes the backend replace files as it does on CIFS, whatever the actual file system is.
    #[must_use]
    pub fn simulate_cifs(mut self) -> Self {
        self.cifs = OnceLock::from(true);
        self
    }
}
