//! The timeouts of requests to NATS servers, on the client port or the monitoring port. A module defines its own only if
//! something else depends on the value, such as a lease or the duration of a health probe.

use std::time::Duration;

/// Timeout of a request that an operation depends on, such as a leave, a restart or a rescue. It allows for a busy server.
pub const OPERATION_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a request that the agent repeats or can do without. No response arrives during a leader change, so
/// retrying is faster than waiting.
pub const QUICK_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
