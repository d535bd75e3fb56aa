//! Runs the jobs that one node performs periodically for the whole forest: backups and verifications.
//!
//! Every node finds out for itself when a job last ran, so there is no election. When the job is due, the connected node
//! with the lowest name starts it, and each further node waits a little longer before it does. That covers a node that is
//! down as well as one whose attempts fail.
//!
//! A job runs in a child process, so that its memory is returned and a hung share cannot block the daemon. The child needs
//! nothing that the unit's sandbox denies.

mod backup;
mod single_copies;
mod verification;

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use forest_basics::reason::HealthStatus;
use forest_basics::time::doubling_delay;
use forest_core::health::HealthCheckName;
use forest_core::signed_document::ClosedPorts;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::backup::BackupJob;
pub use self::backup::record_manual_backup;
use self::verification::VerificationJob;
pub use self::verification::record_manual_verification;
use forest_host::signals::with_signals_unblocked;

use crate::agent_client::ForestHealthSource;
use crate::config::AgentSettings;
use crate::data::stream_inventory::StreamInventoryGatherer;
use crate::node::{BackgroundStatus, NodeStatus, ObservedNodeState};

/// The running binary, even if an upgrade has replaced its file.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Maximum interval between two readings of a job's last run. Idle nodes should rarely touch the share.
const MAX_IDLE_POLL_INTERVAL: Duration = Duration::from_mins(5);
/// Maximum interval between two readings while a job is due.
const MAX_DUE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time that a node gives each node before it to start a job. It is also the delay before the first retry.
const MAX_TAKEOVER_DELAY: Duration = Duration::from_mins(1);
/// Time that a cancelled child gets to remove its unfinished work.
const CHILD_STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that starts scheduled jobs.
pub struct Scheduler {
    pub settings: Arc<AgentSettings>,
    /// The path of agent.yaml.
    pub config: PathBuf,
    pub observed: watch::Receiver<ObservedNodeState>,
    pub status_updates: watch::Receiver<Arc<NodeStatus>>,
    pub forest_health: Arc<dyn ForestHealthSource>,
    pub streams: StreamInventoryGatherer,
    /// Receives the state of the jobs for `/health`.
    pub status: watch::Sender<BackgroundStatus>,
    /// Receives the message of an event for each run and each failure.
    pub events: mpsc::UnboundedSender<String>,
    pub stop: CancellationToken,
}

/// Work that the [`Scheduler`] starts.
trait ScheduledJob {
    /// Everything besides the interval whose change makes the job start over.
    type Settings: PartialEq;

    /// Returns the job's schedule, or `None` if this node has none to follow.
    fn schedule(observed: &ObservedNodeState) -> Option<Schedule<Self::Settings>>;

    /// Starts to follow a new schedule, or none.
    fn follow(&mut self, schedule: Option<&Schedule<Self::Settings>>);

    /// Finds out when any node last ran the job. Returns `None` if that cannot be known now.
    async fn read_state(&mut self, schedule: &Schedule<Self::Settings>) -> Option<JobState>;

    /// Returns when the operator has run the job on this node, so that its state must be read again.
    async fn await_manual_run(&self) {
        std::future::pending::<()>().await;
    }

    /// Runs the job, reports its result, and returns whether it has failed.
    async fn attempt(&mut self) -> bool;
}

#[derive(PartialEq)]
struct Schedule<S> {
    every: Duration,
    settings: S,
}

struct JobState {
    last_run: Option<Timestamp>,
    /// Zero if the job is due. Otherwise, the state is read again after this time at the latest.
    until_due: Duration,
    /// Whether the job must wait even if it is due.
    is_postponed: bool,
}

/// Returns how long a node waits before it starts a job that is due. `rank` is the number of nodes before it, and
/// `attempts` the number of times that it has tried already.
fn start_delay(every: Duration, rank: usize, attempts: u32) -> Duration {
    let step = (every / 2).min(MAX_TAKEOVER_DELAY);
    match attempts.checked_sub(1) {
        None => step.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX)),
        Some(retries) => doubling_delay(step, retries, every),
    }
}

impl Scheduler {
    /// Follows the schedules of the signed document until `stop` is cancelled.
    pub async fn run(self) {
        let (backups, verifications) = tokio::join!(BackupJob::load(&self), VerificationJob::load(&self));
        tokio::join!(self.run_job(backups), self.run_job(verifications), self.protect_single_copies());
    }

    async fn run_job<J: ScheduledJob>(&self, mut job: J) {
        while !self.stop.is_cancelled() {
            let schedule = J::schedule(&self.observed.borrow());
            job.follow(schedule.as_ref());
            match schedule {
                Some(schedule) => self.follow(&mut job, &schedule).await,
                None => self.wait_for(|state| J::schedule(state).is_some()).await,
            }
        }
    }

    /// Returns when `condition` holds or the agent stops.
    async fn wait_for(&self, condition: impl FnMut(&ObservedNodeState) -> bool) {
        let mut observed = self.observed.clone();
        let change = async { observed.wait_for(condition).await.is_ok() };
        if self.stop.run_until_cancelled(change).await != Some(true) {
            self.stop.cancelled().await;
        }
    }

    async fn follow<J: ScheduledJob>(&self, job: &mut J, schedule: &Schedule<J::Settings>) {
        let every = schedule.every;
        let mut waiting_since = None;
        let mut attempts = 0;
        let mut last_run = None;
        loop {
            let mut pause = (every / 4).min(MAX_DUE_POLL_INTERVAL);
            if let Some(state) = self.stop.run_until_cancelled(job.read_state(schedule)).await.flatten() {
                if last_run != state.last_run {
                    last_run = state.last_run;
                    waiting_since = None;
                    attempts = 0;
                }

                if !state.until_due.is_zero() {
                    pause = state.until_due.min(MAX_IDLE_POLL_INTERVAL);
                } else if state.is_postponed {
                    // Otherwise, all nodes would start together afterwards.
                    waiting_since = None;
                } else if let Some(rank) = self.rank()
                    && waiting_since.get_or_insert_with(Instant::now).elapsed()
                        >= start_delay(every, rank, attempts)
                {
                    let has_failed = job.attempt().await;
                    waiting_since = Some(Instant::now());
                    // The delay does not grow while another node is at work, because that node may still die.
                    attempts = if has_failed { attempts.saturating_add(1) } else { 1 };
                    // The next reading records the new run.
                    pause = Duration::ZERO;
                }
            }

            tokio::select! {
                biased;
                () = self.wait_for(|state| J::schedule(state).as_ref() != Some(schedule)) => return,
                _ = timeout(pause, job.await_manual_run()) => {}
            }
        }
    }

    /// Returns the number of connected nodes with a lower name, or `None` if this node cannot run a job now.
    fn rank(&self) -> Option<usize> {
        // A backup of half-restored streams would be of no use.
        let document = Arc::clone(&self.observed.borrow().share.trusted.as_ref()?.document);
        if document.content().suspends_nimsforest() || document.content().closed_ports() == ClosedPorts::All {
            return None;
        }

        let node_status = Arc::clone(&self.status_updates.borrow());
        let is_serving = [HealthCheckName::NatsServer, HealthCheckName::NatsJetstream]
            .into_iter()
            .all(|name| node_status.checks[name].status != HealthStatus::Fail);
        if !is_serving {
            return None;
        }

        let routed = node_status.peers().filter(|peer| peer.has_route);
        Some(routed.filter(|peer| peer.node.as_str() < self.settings.node.as_str()).count())
    }

    fn record_event(&self, message: String) {
        // An event is lost only if the agent is stopping.
        let _ = self.events.send(message);
    }

    /// Runs a subcommand of forest-agent, and returns its JSON output, or `None` if `cancelled` has come first.
    async fn run_child<T: DeserializeOwned>(
        &self,
        subcommand: &[&str],
        cancelled: impl Future<Output = ()>,
    ) -> io::Result<Option<T>> {
        let mut command = Command::new(OWN_EXECUTABLE);
        command.arg0("forest-agent");
        command.args(subcommand).args(["--scheduled", "--json", "--config"]).arg(&self.config).env_clear();
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());

        let mut child = with_signals_unblocked(|| command.spawn())??;
        let mut stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let mut output = Vec::new();

        tokio::select! {
            _ = stdout.read_to_end(&mut output) => {}
            () = cancelled => {
                // Waiting closes the child's input, which cancels it. The same happens if the daemon is killed.
                if timeout(CHILD_STOP_TIMEOUT, child.wait()).await.is_err() {
                    child.start_kill()?;
                }
                return Ok(None);
            }
        }

        let exit = child.wait().await?;
        serde_json::from_slice(&output).map(Some).map_err(|_| io::Error::other(exit.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_start_in_the_order_of_their_rank_and_retries_slow_down_to_the_interval() {
        let minutes = |rank, attempts| start_delay(Duration::from_hours(6), rank, attempts).as_secs() / 60;
        assert_eq!([0, 1, 2].map(|rank| minutes(rank, 0)), [0, 1, 2]);
        assert_eq!([1, 2, 3, 9, 10, 500].map(|attempts| minutes(0, attempts)), [1, 2, 4, 256, 360, 360]);
    }
}
