//! Client-side rate limiting. A project has an hourly request quota that refills one request at a time. The module is
//! pure.

use std::time::{Duration, Instant};

use reqwest::header::HeaderMap;

/// The Hetzner API's request quota as reported by the latest response. It is unknown before the first response.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HetznerRateLimiter {
    limit: u32,
    remaining: u32,
    /// Send time of the most recently scheduled Hetzner API request.
    last_scheduled: Option<Instant>,
}

impl HetznerRateLimiter {
    /// Updates the remaining request quota from a response's rate limit headers.
    pub(crate) fn update(&mut self, headers: &HeaderMap) {
        let number = |name| headers.get(name)?.to_str().ok()?.trim().parse().ok();
        if let (Some(limit), Some(remaining)) = (number("ratelimit-limit"), number("ratelimit-remaining")) {
            (self.limit, self.remaining) = (limit, remaining);
        }
    }

    /// Returns the delay before the next Hetzner API request. There is none while more than 5% of the quota remains.
    /// Below that, requests are paced at the refill rate to leave quota for the project's other clients.
    pub(crate) fn reserve(&mut self, now: Instant) -> Duration {
        if self.limit == 0 || self.remaining > self.limit / 20 {
            return Duration::ZERO;
        }
        let refill = Duration::from_secs(3600) / self.limit;
        let next = self.last_scheduled.map_or(now, |last| (last + refill).max(now));
        self.last_scheduled = Some(next);
        next - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(limit: &'static str, remaining: &'static str) -> HeaderMap {
        let pair = |name: &'static str, value: &'static str| (name.parse().unwrap(), value.parse().unwrap());
        [pair("ratelimit-limit", limit), pair("ratelimit-remaining", remaining)].into_iter().collect()
    }

    #[test]
    fn hetzner_api_requests_are_paced_at_the_refill_rate_when_the_rate_limit_quota_is_low() {
        let mut limiter = HetznerRateLimiter::default();
        let now = Instant::now();
        assert_eq!(limiter.reserve(now), Duration::ZERO, "no delay while the quota is unknown");
        limiter.update(&headers("3600", "3599"));
        assert_eq!(limiter.reserve(now), Duration::ZERO, "no delay while most of the quota remains");
        limiter.update(&headers("3600", "180"));
        let waits: Vec<u64> = (0..4).map(|_| limiter.reserve(now).as_secs()).collect();
        assert_eq!(waits, [0, 1, 2, 3]);
        assert_eq!(
            limiter.reserve(now + Duration::from_secs(9)),
            Duration::ZERO,
            "no delay after an idle period"
        );
        limiter.update(&headers("many", ""));
        assert_eq!(
            limiter.reserve(now + Duration::from_secs(9)).as_secs(),
            1,
            "invalid headers must be ignored"
        );
        limiter.update(&headers("3600", "500"));
        assert_eq!(limiter.reserve(now), Duration::ZERO);
    }
}
