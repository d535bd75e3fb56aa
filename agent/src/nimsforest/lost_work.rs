//! Follows NimsForest's work through the status of the engine, and keeps the warning about lost work.
//!
//! The warning is stored, because a shutdown that discards work also ends the agent that would report it.

use std::sync::Arc;
use std::time::Duration;

use forest_host::supervisor::{ChildProcessStatus, WorkByComponent};
use futures::future::OptionFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::config::AgentSettings;
use crate::host::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};
use crate::node::nimsforest::work::NimsforestWorkHandle;

/// Time for which a running agent warns. It outlasts the five minutes for which notifications are held back during a
/// change.
const WARNING_DURATION: Duration = Duration::from_mins(10);

/// The stored warning.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LostWorkWarning {
    message: String,
}

impl AgentStateFileContents for LostWorkWarning {
    const KIND: StateFileKind = StateFileKind::LostWork;
}

/// Copies the logged work in the `engine`'s status to `work`, and records each exit there.
pub async fn follow_work(mut engine: watch::Receiver<ChildProcessStatus>, work: NimsforestWorkHandle) {
    let mut last_pid = None;
    let mut last_exit_work = WorkByComponent::new();

    loop {
        {
            let status = engine.borrow_and_update();
            work.set_logged(status.run_log.work.clone());
            if status.exit_work != last_exit_work {
                last_exit_work.clone_from(&status.exit_work);
                work.record_exit(last_pid, &last_exit_work);
            }
            last_pid = status.pid().or(last_pid);
        }

        if engine.changed().await.is_err() {
            return;
        }
    }
}

/// Restores, stores and ends the warning about lost work. Returns after `stop`, once the last change is stored.
pub async fn keep_warning(settings: Arc<AgentSettings>, work: NimsforestWorkHandle, stop: CancellationToken) {
    let file = AgentStateFile::<LostWorkWarning>::new(&settings);
    let mut messages = work.subscribe_to_loss();
    let reader = file.clone();
    if let Ok(Some(stored)) = spawn_blocking(move || reader.read()).await
        && messages.borrow().is_none()
    {
        work.set_loss(Some(stored.message));
    }
    if messages.borrow().is_some() {
        messages.mark_changed();
    }

    let mut expiry = None;
    loop {
        tokio::select! {
            biased;
            Ok(()) = messages.changed() => {
                let message = messages.borrow_and_update().clone();
                expiry = message.as_ref().map(|_| Instant::now() + WARNING_DURATION);
                store(file.clone(), message).await;
            }
            Some(()) = OptionFuture::from(expiry.map(sleep_until)) => work.set_loss(None),
            () = stop.cancelled() => return,
        }
    }
}

async fn store(file: AgentStateFile<LostWorkWarning>, message: Option<String>) {
    let write = move || match message {
        Some(message) => file.write(&LostWorkWarning { message }),
        None => file.remove(),
    };
    if let Ok(Err(fault)) = spawn_blocking(write).await {
        tracing::warn!(cause = fault.message, "failed to store the warning about NimsForest's lost work");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warning_outlasts_the_agent_and_ends_after_ten_minutes_of_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let text = format!("forest_id: grove\nnode_id: n1\nstate_dir: {}\n", dir.path().display());
        let settings = Arc::new(AgentSettings::parse(&text, "agent.yaml".as_ref()).unwrap());
        let stop = CancellationToken::new();
        let first = NimsforestWorkHandle::default();
        first.record_planned_stop(7, vec!["nim chat".to_owned()]);
        stop.cancel();
        keep_warning(Arc::clone(&settings), first.clone(), stop).await;

        let next = NimsforestWorkHandle::default();
        let mut messages = next.subscribe_to_loss();
        let started_at = Instant::now();
        tokio::spawn(keep_warning(settings, next.clone(), CancellationToken::new()));

        drop(messages.wait_for(Option::is_some).await);
        assert_eq!(next.loss_fault(), first.loss_fault());
        drop(messages.wait_for(Option::is_none).await);
        assert_eq!(started_at.elapsed().as_secs(), WARNING_DURATION.as_secs());
    }
}
