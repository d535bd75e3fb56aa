//! The operation lock, which lets one command at a time change a forest, whichever machine it runs on.
//!
//! ```text
//!   free ──acquire, take_over──► held, renewed every 5 s ──release──► free
//!                                  └── taken over, or not renewed for 50 s ──► lost: the command stops
//! ```
//!
//! `commands::lock_policy` says which commands need the lock, `machines::context` takes it for those that need it from
//! the start, and `runtime` releases it. The lock coordinates operators and grants no authority, because every node can
//! write its `file`.

mod file;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use forest_basics::id::ForestId;
use forest_basics::reason::Reason;
use forest_basics::wait::Poller;
use forest_core::operation_lock::LOCK_TTL;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::file::describe_lock_holder;
use self::file::{LockFile, LockHolder, RenewalOutcome};
use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::share::registry_client::{RegistryClient, is_built_in_outage};

const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a renewal after which a command stops. It does so before others consider its lock expired.
const RENEW_TIMEOUT: Duration = LOCK_TTL.saturating_sub(Duration::from_secs(10));
/// Time in which a command whose lock was taken over notices that and stops: one renewal, and one registry update.
const TAKEOVER_DELAY: Duration = RENEW_INTERVAL.saturating_add(Duration::from_secs(3));
/// Time for which a held lock is tried again, because two commands that start together both withdraw.
const CONTENTION_TIMEOUT: Duration = Duration::from_secs(1);

/// When a command takes the lock. The text is the command's name, which other operators see.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum LockPolicy {
    /// The command does not change the forest.
    #[default]
    Never,
    /// The command gets the lock before it reads the forest.
    AtStart(&'static str),
    /// Like `AtStart`, but the command runs without the lock if the share is full. It repairs the forest or frees space.
    Essential(&'static str),
    /// The command asks for the lock once it has decided to make a change.
    OnDemand(&'static str),
    /// The command may be the response to an attacker who can forge or delete the lock. It gets a free lock at the start,
    /// takes a held one over once it is confirmed, and continues if it loses it.
    Emergency(&'static str),
    /// Like `Emergency`, but the command does not touch the lock until it has done its most urgent work.
    TakeOver(&'static str),
}

impl LockPolicy {
    /// Returns whether the command runs although a full share takes no lock file.
    pub(crate) fn runs_on_full_share(self) -> bool {
        matches!(self, Self::Essential(_) | Self::Emergency(_) | Self::TakeOver(_))
    }
}

#[derive(Debug, Clone, Copy, Default)]
enum LockState {
    #[default]
    Free,
    HeldUntil(Instant),
    TakenOver,
}

/// The thread that renews a lock file. It deletes the file when `stop` is dropped.
struct RenewalThread {
    forest: ForestId,
    /// The generation of the share that has the file.
    generation: u64,
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

/// The operation lock of one run of morpheus. The default never locks anything.
#[derive(Default)]
pub(crate) struct OperationLock {
    policy: LockPolicy,
    user: String,
    state_dir: Option<PathBuf>,
    state: watch::Sender<LockState>,
    renewal: Mutex<Option<RenewalThread>>,
}

impl OperationLock {
    pub(crate) fn new(policy: LockPolicy, env: &EnvironmentVariables) -> Self {
        let user = env.get("USER").or(env.get("LOGNAME"));
        let user = user.map_or_else(|| format!("uid{}", rustix::process::getuid().as_raw()), str::to_owned);
        Self { policy, user, state_dir: env.state_dir().ok(), ..Self::default() }
    }

    /// Returns the name of the command, such as `upgrade`. It is empty if the command changes nothing.
    pub(crate) fn command(&self) -> &'static str {
        match self.policy {
            LockPolicy::Never => "",
            LockPolicy::AtStart(command)
            | LockPolicy::Essential(command)
            | LockPolicy::OnDemand(command)
            | LockPolicy::Emergency(command)
            | LockPolicy::TakeOver(command) => command,
        }
    }

    /// Returns who runs the command, such as `ana@laptop`.
    pub(crate) fn user_and_host(&self) -> String {
        format!("{}@{}", self.user, LockHolder::current(self.command(), &self.user).process.host)
    }

    /// Returns whether the command changes nothing.
    pub(crate) fn is_never_needed(&self) -> bool {
        self.policy == LockPolicy::Never
    }

    /// Returns whether the command must get the lock before it reads the forest.
    pub(crate) fn is_needed_at_start(&self) -> bool {
        matches!(self.policy, LockPolicy::AtStart(_) | LockPolicy::Essential(_) | LockPolicy::Emergency(_))
    }

    /// Returns whether the command must run even if it cannot get or keep the lock.
    pub(crate) fn is_for_emergency(&self) -> bool {
        matches!(self.policy, LockPolicy::Emergency(_) | LockPolicy::TakeOver(_))
    }

    /// Locks `forest` until the command ends, unless the command has the lock already or needs none.
    ///
    /// # Errors
    /// Fails with `busy` and a description of the holder, or if the share cannot be written.
    pub(crate) async fn acquire(&self, share: &RegistryClient, forest: &ForestId) -> Result<(), CliError> {
        let Some(holder) = self.new_holder(share, forest) else { return Ok(()) };
        let attempt = || {
            let file = LockFile::create(share, forest, holder.clone(), self.state_dir.as_deref())?;
            file.require_no_other_holder().map(|()| file)
        };
        let poller = Poller::new(CONTENTION_TIMEOUT, Duration::from_millis(rand::random_range(50..400)));
        loop {
            match attempt() {
                Ok(file) => return self.keep(share, forest, file),
                Err(error) if error.reason == Reason::Busy => poller.pause_or(error).await?,
                Err(error) if error.reason == Reason::RegistryFull && self.policy.runs_on_full_share() => {
                    tracing::warn!(%error, "continuing without the operation lock, because the share is full");
                    return Ok(());
                }
                Err(error) if error.reason == Reason::RegistryFull => {
                    let next = format!(
                        "free up space on the share, for example with `morpheus backup delete {forest} ID`"
                    );
                    return Err(error
                        .context("cannot lock the forest, so nothing was changed")
                        .or_next(next));
                }
                // No change can be signed before the share has moved, and the members decide between two moves.
                Err(error) if is_built_in_outage(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Locks `forest` whoever holds it, and gives that command time to stop. Returns its description, if there was one.
    ///
    /// # Errors
    /// Fails if the share cannot be written.
    pub(crate) async fn take_over(
        &self,
        share: &RegistryClient,
        forest: &ForestId,
    ) -> Result<Option<String>, CliError> {
        let Some(holder) = self.new_holder(share, forest) else { return Ok(None) };
        let file = LockFile::create(share, forest, holder, self.state_dir.as_deref())?;
        let previous = file.evict_other_holders()?;
        self.keep(share, forest, file)?;
        if previous.is_some() {
            #[expect(clippy::disallowed_methods, reason = "a command on another machine cannot be observed")]
            tokio::time::sleep(TAKEOVER_DELAY).await;
        }
        Ok(previous.map(|holder| holder.to_string()))
    }

    /// Releases the lock if it is held. This blocks until the share responds.
    pub(crate) fn release(&self) {
        let renewal = self.renewal.lock().take();
        if let Some(RenewalThread { stop, thread, .. }) = renewal {
            drop(stop);
            // A lock that was not deleted expires.
            let _ = thread.join();
        }
        self.state.send_replace(LockState::Free);
    }

    /// Waits until the command has lost its lock, and returns the error with which it must stop.
    pub(crate) async fn lost(&self) -> CliError {
        if self.is_for_emergency() {
            return std::future::pending().await;
        }

        let mut states = self.state.subscribe();
        let cause = loop {
            let state = *states.borrow_and_update();
            match state {
                LockState::Free => _ = states.changed().await,
                LockState::TakenOver => {
                    break "`auth revoke` or another client of the share removed it".to_owned();
                }
                LockState::HeldUntil(deadline) => {
                    if tokio::time::timeout_at(deadline, states.changed()).await.is_err() {
                        break format!("it was not renewed on the share for {} s", RENEW_TIMEOUT.as_secs());
                    }
                }
            }
        };

        let message = format!("stopped, because this command has lost the forest's operation lock: {cause}");
        let next = "check `morpheus status FOREST`, and run this command again to resume";
        CliError::new(Reason::Busy, message).with_next(next)
    }

    /// Describes this command as the holder of a lock, or returns `None` if it has no need to lock `forest`.
    fn new_holder(&self, share: &RegistryClient, forest: &ForestId) -> Option<LockHolder> {
        if self.is_never_needed() {
            return None;
        }

        let renewal = self.renewal.lock();
        if let Some(held) = renewal.as_ref()
            && held.forest == *forest
            && held.generation == share_generation(share, forest)
        {
            return None;
        }
        Some(LockHolder::current(self.command(), &self.user))
    }

    /// Renews `file` on a thread of its own, because the command's thread may block, for example at a prompt.
    fn keep(&self, share: &RegistryClient, forest: &ForestId, mut file: LockFile) -> Result<(), CliError> {
        // The previous holder may have changed the forest.
        share.recent.forget();

        let (stop, stopped) = mpsc::channel();
        let state = self.state.clone();
        state.send_replace(LockState::HeldUntil(Instant::now() + RENEW_TIMEOUT));

        let renew = move || {
            while stopped.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let deadline = Instant::now() + RENEW_TIMEOUT;
                match file.renew() {
                    Ok(RenewalOutcome::Renewed) => _ = state.send_replace(LockState::HeldUntil(deadline)),
                    Ok(RenewalOutcome::Lost) => {
                        state.send_replace(LockState::TakenOver);
                        return;
                    }
                    Err(error) => tracing::info!(%error, "failed to renew the operation lock"),
                }
            }
        };
        let thread =
            thread::Builder::new().name("lock".to_owned()).spawn(renew).map_err(CliError::runtime_setup)?;

        let renewal = RenewalThread {
            forest: forest.clone(),
            generation: share_generation(share, forest),
            stop,
            thread,
        };
        *self.renewal.lock() = Some(renewal);
        Ok(())
    }
}

fn share_generation(share: &RegistryClient, forest: &ForestId) -> u64 {
    share.own_copies.read_sealed_copy(forest).map_or(0, |document| document.content().share_generation())
}
