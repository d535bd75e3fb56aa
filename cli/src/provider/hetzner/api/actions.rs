//! Waits for asynchronous API actions. They are polled in batches, at an interval that grows with the elapsed time.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::calls::Hetzner;
use super::error::{ApiError, Code};
use super::wire::{Action, ActionStatus};

/// Maximum number of actions per poll request.
const TOGETHER: usize = 25;

impl Action {
    /// Returns the error if the action has failed.
    pub fn failure(&self) -> Option<ApiError> {
        (self.status == ActionStatus::Error).then(|| {
            let (code, message) = match &self.error {
                Some(told) => (Code::of(&told.code), told.sentence()),
                None => (Code::Other("unknown".to_owned()), "the API reported no cause".to_owned()),
            };
            ApiError::Action { command: self.command.clone(), code, message }
        })
    }
}

impl Hetzner {
    /// Waits up to `timeout` for all actions to succeed or fail. Returns their final states by ID.
    ///
    /// # Errors
    /// Returns an [`ApiError`] if polling fails or the actions do not finish in time.
    pub async fn ended(
        &self,
        actions: impl IntoIterator<Item = Action>,
        limit: Duration,
    ) -> Result<BTreeMap<u64, Action>, ApiError> {
        let mut all: BTreeMap<u64, Action> = actions.into_iter().map(|action| (action.id, action)).collect();
        let began = Instant::now();
        loop {
            let running = |action: &&Action| action.status == ActionStatus::Running;
            let open: Vec<String> =
                all.values().filter(running).map(|action| action.id.to_string()).collect();
            if open.is_empty() {
                return Ok(all);
            }
            if began.elapsed() >= limit {
                let commands: Vec<&str> =
                    all.values().filter(running).map(|action| action.command.as_str()).collect();
                return Err(ApiError::Slow { commands: commands.join(", "), waited: limit });
            }
            tokio::time::sleep(self.transport.timing.poll.max(began.elapsed() / 20)).await;
            for ids in open.chunks(TOGETHER) {
                let query: Vec<(&'static str, &str)> = ids.iter().map(|id| ("id", id.as_str())).collect();
                let seen: Vec<Action> = self.list(self.actions, &query).await?;
                all.extend(seen.into_iter().map(|action| (action.id, action)));
            }
        }
    }
}
