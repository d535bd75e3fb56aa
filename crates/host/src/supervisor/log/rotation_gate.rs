//! Lets a reader that needs every line postpone a log's rotation, which can lose the lines of a moment.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// Maximum wait for a rotation that is due.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
struct GateState {
    hold_count: usize,
    is_due: bool,
}

/// Orders a log's rotations and the holds of its readers. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct LogRotationGate(watch::Sender<GateState>);

impl LogRotationGate {
    /// Waits for a rotation that is due, and postpones the next one until the result is dropped. A log that has twice its
    /// size limit is rotated regardless.
    pub async fn hold(&self) -> LogRotationHold {
        let mut updates = self.0.subscribe();
        let _ = timeout(ROTATION_TIMEOUT, async { drop(updates.wait_for(|gate| !gate.is_due).await) }).await;
        self.0.send_modify(|gate| gate.hold_count += 1);
        LogRotationHold(self.clone())
    }

    /// Makes new holds wait, and returns whether none is left.
    pub(super) fn close(&self) -> bool {
        self.0.send_modify(|gate| gate.is_due = true);
        self.0.borrow().hold_count == 0
    }

    pub(super) fn open(&self) {
        self.0.send_if_modified(|gate| std::mem::take(&mut gate.is_due));
    }
}

/// Postpones the rotation of a log.
#[derive(Debug)]
#[must_use = "the rotation is postponed only until this is dropped"]
pub struct LogRotationHold(LogRotationGate);

impl Drop for LogRotationHold {
    fn drop(&mut self) {
        self.0.0.send_modify(|gate| gate.hold_count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn due_rotation_waits_for_the_old_hold_and_precedes_a_new_one() {
        let gate = LogRotationGate::default();
        let old = gate.hold().await;
        assert!(!gate.close() && gate.hold().now_or_never().is_none());

        drop(old);

        assert!(gate.close());
        gate.open();
        assert!(gate.hold().now_or_never().is_some());
    }
}
