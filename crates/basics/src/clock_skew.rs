//! The difference between the wall clocks of two machines. A wrong clock makes valid TLS certificates look expired or
//! not yet valid, so that a working machine appears to be unreachable.

use std::fmt;

use jiff::{SignedDuration, Timestamp};

/// The smallest difference that counts as skew. It leaves room for a slow request and for rounding.
const MIN_SKEW: SignedDuration = SignedDuration::from_secs(10);

/// How far another machine's clock is ahead of the local one. It is negative if that clock is behind.
///
/// It is displayed as, for example, `3 days ahead of` or `90 seconds behind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockSkew(pub SignedDuration);

impl ClockSkew {
    /// Compares the time that another machine has just reported with the local time. Returns `None` if they
    /// agree.
    #[must_use]
    pub fn between(remote: Timestamp, local: Timestamp) -> Option<Self> {
        let offset = remote.duration_since(local);
        if offset.abs() > MIN_SKEW { Some(Self(offset)) } else { None }
    }
}

impl fmt::Display for ClockSkew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs().unsigned_abs();
        let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
        let (length, unit) =
            units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "seconds"));
        let direction = if self.0.is_negative() { "behind" } else { "ahead of" };
        write!(f, "{} {unit} {direction}", (seconds + length / 2) / length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_skew_is_rounded_to_a_readable_unit_and_small_differences_are_ignored() {
        let local = "2026-11-22T12:00:00Z".parse().unwrap();
        let describe =
            |remote: &str| ClockSkew::between(remote.parse().unwrap(), local).map(|skew| skew.to_string());
        assert_eq!(describe("2026-11-25T11:59:59Z").as_deref(), Some("3 days ahead of"));
        assert_eq!(describe("2026-11-22T11:58:30Z").as_deref(), Some("90 seconds behind"));
        assert_eq!(describe("2026-11-22T12:00:09Z"), None);
    }
}
