//! CPU history of the engine: the peak of each minute in the last hour.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const MINUTE: Duration = Duration::from_secs(60);
const MAX_MINUTES: usize = 60;

/// Ring buffer of per-minute CPU peaks, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuHistory {
    peaks: VecDeque<u16>,
    /// Start of the minute whose CPU peak is being recorded.
    minute_start: Option<Instant>,
}

impl CpuHistory {
    /// Records a CPU usage sample at `now`, in percent of one core. `None` means that the engine did not respond, and
    /// counts as 0.
    pub fn record(&mut self, cpu_percent: Option<f64>, now: Instant) {
        // Start again after a gap of more than an hour, such as a suspend.
        if self.minute_start.is_none_or(|start| now.saturating_duration_since(start) > MINUTE * 60) {
            *self = Self { peaks: [0].into(), minute_start: None };
        }

        let minute_start = self.minute_start.get_or_insert(now);
        while now.saturating_duration_since(*minute_start) >= MINUTE {
            *minute_start += MINUTE;
            self.peaks.push_back(0);
        }
        while self.peaks.len() > MAX_MINUTES {
            self.peaks.pop_front();
        }

        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "clamped, and rounded on purpose"
        )]
        let sample = cpu_percent.unwrap_or_default().clamp(0.0, f64::from(u16::MAX)).round() as u16;
        if let Some(last) = self.peaks.back_mut() {
            *last = sample.max(*last);
        }
    }

    /// Returns the CPU peak of each minute, oldest first.
    pub fn peaks(&self) -> Vec<u16> {
        self.peaks.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_history_keeps_the_peak_of_each_minute_for_one_hour() {
        let mut history = CpuHistory::default();
        let start = Instant::now();
        for (second, load) in
            [(0, Some(3.4)), (30, Some(120.6)), (59, None), (60, Some(7.0)), (185, Some(9.0))]
        {
            history.record(load, start + Duration::from_secs(second));
        }
        assert_eq!(history.peaks(), [121, 7, 0, 9]);
        for minute in 4..100 {
            history.record(Some(f64::from(minute)), start + MINUTE * minute);
        }
        assert_eq!((history.peaks().len(), history.peaks()[0], history.peaks()[59]), (60, 40, 99));
        history.record(Some(1.0), start + MINUTE * 1000);
        assert_eq!(history.peaks(), [1], "a suspend resets the history");
    }
}
