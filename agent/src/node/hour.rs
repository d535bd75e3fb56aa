//! CPU history of the engine: the peak of each minute in the last hour.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const MINUTE: Duration = Duration::from_secs(60);
const MINUTES: usize = 60;

/// Ring buffer of per-minute CPU peaks, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hour {
    minutes: VecDeque<u16>,
    /// Start of the current minute.
    since: Option<Instant>,
}

impl Hour {
    /// Records a sample at `now`, in percent of one core. `None` means that the engine did not respond, and counts as
    /// 0.
    pub fn see(&mut self, cpu_percent: Option<f64>, now: Instant) {
        let mut since = *self.since.get_or_insert(now);
        if self.minutes.is_empty() {
            self.minutes.push_back(0);
        }
        // Start again after a gap of more than an hour, such as a suspend.
        if now.saturating_duration_since(since) > MINUTE * 60 {
            *self = Self { minutes: [0].into(), since: Some(now) };
            since = now;
        }
        while now.saturating_duration_since(since) >= MINUTE {
            since += MINUTE;
            self.minutes.push_back(0);
        }
        self.since = Some(since);
        while self.minutes.len() > MINUTES {
            self.minutes.pop_front();
        }
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "clamped, and rounded on purpose"
        )]
        let seen = cpu_percent.unwrap_or_default().clamp(0.0, f64::from(u16::MAX)).round() as u16;
        if let Some(last) = self.minutes.back_mut() {
            *last = seen.max(*last);
        }
    }

    /// Returns the peak of each minute, oldest first.
    pub fn minutes(&self) -> Vec<u16> {
        self.minutes.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_keeps_the_peak_of_each_minute_for_one_hour() {
        let (mut hour, begun) = (Hour::default(), Instant::now());
        for (second, load) in
            [(0, Some(3.4)), (30, Some(120.6)), (59, None), (60, Some(7.0)), (185, Some(9.0))]
        {
            hour.see(load, begun + Duration::from_secs(second));
        }
        assert_eq!(hour.minutes(), [121, 7, 0, 9]);
        for minute in 4..100 {
            hour.see(Some(f64::from(minute)), begun + MINUTE * minute);
        }
        assert_eq!((hour.minutes().len(), hour.minutes()[0], hour.minutes()[59]), (60, 40, 99));
        hour.see(Some(1.0), begun + MINUTE * 1000);
        assert_eq!(hour.minutes(), [1], "a suspend resets the history");
    }
}
