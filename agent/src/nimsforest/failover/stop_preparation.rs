//! Moves memory streams and consumers off the active node before NimsForest stops for a change of nodes. The move
//! runs beside the failover controller, which must keep following the lease.

use tokio::task::JoinSet;

use crate::membership::planned_restart::PlannedRestartCoordinator;

/// The preparation of one stop of NimsForest.
pub(super) struct NimsforestStopPreparation {
    restarts: PlannedRestartCoordinator,
    /// The process whose stop is being prepared, and the task that does so. Dropping the set cancels the task.
    current: Option<(u32, JoinSet<()>)>,
}

impl NimsforestStopPreparation {
    pub(super) fn new(restarts: PlannedRestartCoordinator) -> Self {
        Self { restarts, current: None }
    }

    /// Returns whether the process `pid` may stop. The first call starts the preparation, which has a time limit.
    pub(super) fn poll(&mut self, pid: u32) -> bool {
        if let Some((_, task)) = self.current.as_mut().filter(|(prepared, _)| *prepared == pid) {
            return task.try_join_next().is_some() || task.is_empty();
        }
        let restarts = self.restarts.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            restarts.prepare_unattended().await;
        });
        self.current = Some((pid, task));
        false
    }

    /// Cancels or forgets the preparation, so that a later stop gets its own.
    pub(super) fn reset(&mut self) {
        self.current = None;
    }
}
