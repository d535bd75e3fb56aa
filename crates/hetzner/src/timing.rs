//! The timeouts and retry policies of the Hetzner API client.

use std::time::Duration;

use backon::{ConstantBuilder, ExponentialBuilder};

/// Timeouts and retry delays of the Hetzner API client. Tests use shorter ones.
#[derive(Debug, Clone, Copy)]
pub struct HetznerApiTiming {
    /// Timeout for one Hetzner API request, including its response.
    pub request_timeout: Duration,
    /// Delay before the first retry of a Hetzner API request. It doubles with each further retry.
    pub min_retry_delay: Duration,
    /// Maximum delay between retries of a Hetzner API request.
    pub max_retry_delay: Duration,
    /// Minimum interval between polls of running asynchronous Hetzner actions.
    pub poll_interval: Duration,
    /// Delay between retries while a Hetzner resource is locked by another action.
    pub locked_retry_delay: Duration,
}

impl Default for HetznerApiTiming {
    fn default() -> Self {
        Self::from_poll_interval(Duration::from_millis(500))
    }
}

impl HetznerApiTiming {
    /// Returns the Hetzner API client's timing for a custom poll interval, with all retry delays scaled in proportion.
    pub fn from_poll_interval(poll_interval: Duration) -> Self {
        Self {
            request_timeout: Duration::from_secs(30),
            min_retry_delay: poll_interval * 2,
            max_retry_delay: poll_interval * 60,
            poll_interval,
            locked_retry_delay: poll_interval * 4,
        }
    }

    /// Returns a backoff of five retries, with jitter so that clients do not retry in step.
    pub(crate) fn backoff(&self) -> ExponentialBuilder {
        let builder = ExponentialBuilder::new()
            .with_min_delay(self.min_retry_delay)
            .with_max_delay(self.max_retry_delay);
        builder.with_max_times(5).with_jitter()
    }

    /// Returns the retry policy for a locked Hetzner resource. An action usually holds its lock for seconds, and rarely
    /// for a minute.
    pub(crate) fn locked_retry_policy(&self) -> ConstantBuilder {
        ConstantBuilder::new().with_delay(self.locked_retry_delay).with_max_times(45)
    }
}
