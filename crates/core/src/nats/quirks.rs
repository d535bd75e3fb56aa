//! Behaviour that differs between supported nats-server versions.

use forest_basics::version::NatsVersion;

/// Returns whether a server of this version accepts higher store limits in a reload (`jetStreamLimitsOption` in its
/// `reload.go`). No version accepts lower ones.
#[must_use]
pub fn reloads_higher_store_limits(version: NatsVersion) -> bool {
    version >= NatsVersion::new(2, 12, 7)
}
