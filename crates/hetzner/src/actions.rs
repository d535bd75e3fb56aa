//! Waits for asynchronous API actions. They are polled in batches, at an interval that grows with the elapsed time.

use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::wait::Poller;

use crate::endpoints::HetznerClient;
use crate::error::{HetznerApiError, HetznerErrorCode};
use crate::types::{HetznerAction, HetznerActionStatus};

/// Maximum number of asynchronous Hetzner actions whose status one request polls.
const MAX_ACTIONS_PER_POLL: usize = 25;

impl HetznerAction {
    /// Returns the error if the asynchronous Hetzner action has failed.
    pub fn failure(&self) -> Option<HetznerApiError> {
        if self.status != HetznerActionStatus::Error {
            return None;
        }

        let (code, message) = match &self.error {
            Some(error) => (HetznerErrorCode::from_api_code(&error.code), error.describe()),
            None => (
                HetznerErrorCode::Other("unknown".to_owned()),
                "the API reported no cause for the failure".to_owned(),
            ),
        };
        Some(HetznerApiError::ActionFailed { command: self.command.clone(), code, message })
    }
}

impl HetznerClient {
    /// Waits up to `timeout` for the given asynchronous Hetzner actions to succeed or fail. Returns their final states
    /// by ID.
    ///
    /// # Errors
    /// Returns a [`HetznerApiError`] if polling fails or the actions do not finish in time.
    pub async fn wait_for_actions(
        &self,
        actions: impl IntoIterator<Item = HetznerAction>,
        timeout: Duration,
    ) -> Result<BTreeMap<u64, HetznerAction>, HetznerApiError> {
        let mut actions_by_id: BTreeMap<u64, HetznerAction> =
            actions.into_iter().map(|action| (action.id, action)).collect();
        let min_interval = self.transport.timing.poll_interval;
        let poller = Poller::new(timeout, min_interval);
        let mut has_polled = false;

        loop {
            let is_running = |action: &&HetznerAction| action.status == HetznerActionStatus::Running;
            let pending_ids: Vec<String> =
                actions_by_id.values().filter(is_running).map(|action| action.id.to_string()).collect();
            if pending_ids.is_empty() {
                return Ok(actions_by_id);
            }

            let interval = min_interval.max(poller.elapsed() / 20);
            let has_time_left = poller.with_interval(interval).pause().await;
            // A process that was paused right at the start must still ask once.
            if !has_time_left && has_polled {
                let commands: Vec<&str> =
                    actions_by_id.values().filter(is_running).map(|action| action.command.as_str()).collect();
                return Err(HetznerApiError::ActionTimeout {
                    commands: commands.join(", "),
                    waited: timeout,
                });
            }

            has_polled = true;
            for ids in pending_ids.chunks(MAX_ACTIONS_PER_POLL) {
                let query: Vec<(&'static str, &str)> = ids.iter().map(|id| ("id", id.as_str())).collect();
                let polled: Vec<HetznerAction> = self.list_all_pages(self.actions_path, &query).await?;
                actions_by_id.extend(polled.into_iter().map(|action| (action.id, action)));
            }
        }
    }

    /// Waits for `actions` to finish, and fails if one of them has failed.
    pub async fn wait_for_success(
        &self,
        actions: impl IntoIterator<Item = HetznerAction>,
        timeout: Duration,
    ) -> Result<(), HetznerApiError> {
        let finished = self.wait_for_actions(actions, timeout).await?;
        finished.values().find_map(HetznerAction::failure).map_or(Ok(()), Err)
    }
}
