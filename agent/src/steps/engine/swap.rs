//! Switches the engine process between NimsForest and its standby server.
//!
//! NimsForest cannot start on a store that it has used before, because the consumers from its previous run are in the
//! way. It is therefore always started from a standby server that uses the same store and server name and has deleted
//! those consumers. Whenever NimsForest exits, the supervisor immediately starts the standby server again.

use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use tokio::time::{sleep, timeout};

use super::EngineStep;
use super::wanted::Run;
use crate::child::Want;
use crate::engine::planned::Planned;
use crate::fault::Fault;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::sys;
use crate::nimsforest::streams;
use crate::node::{Lives, Ruling, Seen, SysAt};
use crate::steps::disk::off_thread;

/// Timeout for a running NimsForest to become operational. It exits much sooner by itself if JetStream does not
/// respond.
const PATIENCE: Duration = Duration::from_secs(60);
/// Number of restarts if NimsForest's configured components fail to start. After that it keeps running without them.
const HALF_TRIES: u32 = 3;
/// Time during which a request to the supervisor is not repeated.
const TOLD: Duration = Duration::from_secs(15);
const ANSWER: Duration = Duration::from_secs(2);
/// Timeout for a consumer to become unbound. That happens almost immediately once the bound process has exited.
const UNBOUND: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);

/// Inputs of the decision to switch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Inputs<'a> {
    /// The engine's pid, or `None` if no process is running or it has been asked to stop.
    pid: Option<u32>,
    /// Whether the server responds and its JetStream accepts changes.
    serves: bool,
    lives: &'a Lives,
    now: Instant,
}

/// The next action for the engine process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Next {
    /// Do nothing, because NimsForest is running or a process is being started.
    Leave,
    /// NimsForest cannot replace the standby server yet.
    Wait(Fault),
    /// Prepare the store through this standby server, and then replace the server with NimsForest.
    Swap(u32),
    /// Replace this NimsForest process with the standby server, because it failed to become operational.
    End(u32, String),
}

/// Returns the next action. The second argument is the pid and time of the last request to replace a process.
pub(super) fn next(inputs: &Inputs<'_>, told: Option<(u32, Instant)>) -> Next {
    let (Some(pid), lives, now) = (inputs.pid, inputs.lives, inputs.now) else { return Next::Leave };
    if told.is_some_and(|(told, at)| told == pid && now.saturating_duration_since(at) < TOLD) {
        return Next::Leave;
    }
    if lives.pid() == Some(pid) {
        return match lives.said() {
            Some(said) if said.half.is_some() && lives.failures < HALF_TRIES => {
                Next::End(pid, said.half.clone().unwrap_or_default())
            }
            Some(said) if !said.operational && lives.lasts(now) >= PATIENCE => {
                Next::End(pid, format!("NimsForest is not fully operational after {} s", PATIENCE.as_secs()))
            }
            _ => Next::Leave,
        };
    }
    let mending = |message: String| Next::Wait(Fault::new(Reason::NimsforestMending, message));
    match lives.due() {
        Some(due) if due > now => {
            mending(format!("retrying NimsForest in {} s", (due - now).as_secs() + 1))
        }
        _ if !inputs.serves => {
            mending("waiting for the standby nats-server to be ready before starting NimsForest".to_owned())
        }
        _ => Next::Swap(pid),
    }
}

impl EngineStep {
    /// Returns the inputs of the decision, or `None` if this node should not run NimsForest or another node may be
    /// running it.
    pub(super) fn swap_inputs<'a>(&self, seen: &'a Seen, run: &Run) -> Option<Inputs<'a>> {
        run.application.as_ref()?;
        let may_start = match seen.rulings.latest() {
            // Another node may be running NimsForest, or it could not start yet.
            Ruling::Unknown | Ruling::Prepares => false,
            // Preparations made for a previous process must be checked again.
            Ruling::Runs(pid) => seen.engine.pid == Some(pid),
            Ruling::Founder | Ruling::StandsBy => true,
        };
        if seen.lives.pid().is_none() && !may_start {
            return None;
        }
        let view = &seen.view;
        let answers = view.answers.is_some() && view.answers == seen.engine.pid;
        let serves = answers && (view.own_leader.is_some() || view.cluster.is_empty());
        Some(Inputs { pid: seen.engine.pid, serves, lives: &seen.lives, now: Instant::now() })
    }

    /// Prepares the store through the standby server `pid`, and then replaces that server with NimsForest.
    pub(super) async fn swap(&self, pid: u32, application: &Planned, seen: &Seen) -> Result<String, Fault> {
        let (written, planned) = (self.written.clone(), application.clone());
        off_thread(move || {
            written.admits(&planned.command.program)?;
            planned.command.account()?;
            planned.write()
        })
        .await?;
        let mending = |err: Unanswered| Fault::new(Reason::NimsforestMending, err.to_string());
        let api = Api::connect(self.settings.listen.client, ANSWER).await.map_err(mending)?;
        let swept = streams::sweep(&api).await.map_err(mending)?;
        unbound(&api).await.map_err(mending)?;
        self.let_witness_lead(seen).await;
        let deleted = match &swept[..] {
            [] => "no stale consumers to delete".to_owned(),
            swept => format!("deleted stale consumers from previous runs: {}", swept.join(", ")),
        };
        let reason = format!("replacing the standby nats-server (pid {pid}) with NimsForest; {deleted}");
        let command = application.command.clone();
        self.want(Want::Once { instead_of: Some(pid), command, reason: reason.clone() });
        Ok(reason)
    }

    /// Transfers meta leadership away from this node's server, so that the meta group keeps a leader during the switch.
    /// If that fails, the next process waits for an election.
    async fn let_witness_lead(&self, seen: &Seen) {
        let me = self.settings.node.as_str();
        let Some(SysAt { at, sys, witness: Some(_) }) = SysAt::of(&self.settings, seen) else { return };
        let handed = async {
            let api = Api::connect_as(at, Some(&sys), ANSWER).await?;
            while sys::group(&api, ANSWER).await?.is_some_and(|group| group.leader == me) {
                sys::step_down(&api, ANSWER).await?;
                sleep(PAUSE).await;
            }
            Ok::<_, Unanswered>(())
        };
        if let Ok(Err(err)) = timeout(2 * ANSWER, handed).await {
            tracing::debug!(%err, "failed to step down as meta leader before starting NimsForest");
        }
    }
}

/// Waits until no client is bound to NimsForest's exclusive consumer.
async fn unbound(api: &Api) -> Result<(), Unanswered> {
    let begun = Instant::now();
    loop {
        let found = streams::look(api, &[]).await;
        match found {
            Ok(found) if !found.decomposer.as_ref().is_some_and(|decomposer| decomposer.bound) => {
                return Ok(());
            }
            Err(err) if begun.elapsed() >= UNBOUND => return Err(err),
            Ok(_) if begun.elapsed() >= UNBOUND => {
                let what = format!("consumer {} of stream {}", streams::DECOMPOSER, streams::HUMUS);
                return Err(Unanswered { what, why: "a client is still bound to it".to_owned() });
            }
            _ => sleep(PAUSE).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use forest_core::health::LastExit;

    use super::*;
    use crate::node::Said;

    fn inputs(lives: &Lives, now: Instant) -> Inputs<'_> {
        Inputs { pid: Some(7), serves: true, lives, now }
    }

    #[test]
    fn nimsforest_starts_only_from_a_ready_standby_server() {
        let (lives, now) = (Lives::default(), Instant::now());
        assert_eq!(next(&inputs(&lives, now), None), Next::Swap(7));
        assert_eq!(next(&Inputs { pid: None, ..inputs(&lives, now) }, None), Next::Leave);
        assert!(matches!(next(&Inputs { serves: false, ..inputs(&lives, now) }, None), Next::Wait(_)));
        assert_eq!(next(&inputs(&lives, now), Some((7, now))), Next::Leave, "the replacement was already requested");
        assert_eq!(next(&inputs(&lives, now + TOLD), Some((7, now))), Next::Swap(7));
        assert_eq!(next(&inputs(&lives, now), Some((6, now))), Next::Swap(7));
    }

    #[test]
    fn nimsforest_that_fails_to_start_fully_is_restarted_a_limited_number_of_times() {
        let (mut lives, now) = (Lives::default(), Instant::now());
        lives.lives(7, Said::default(), now);
        assert_eq!(next(&inputs(&lives, now), None), Next::Leave);
        assert!(matches!(next(&inputs(&lives, now + PATIENCE), None), Next::End(7, _)));
        let half = || Said { operational: true, half: Some("⚠️".to_owned()), ..Said::default() };
        let exit = LastExit { code: Some(0), signal: None, time: String::new() };
        for _ in 0..HALF_TRIES {
            lives.lives(7, half(), now);
            assert!(matches!(next(&inputs(&lives, now), None), Next::End(7, _)));
            lives.ended(Some(&exit), Fault::new(Reason::EngineExited, "exited"), now);
        }
        assert!(matches!(next(&inputs(&lives, now), None), Next::Wait(_)));
        lives.lives(7, half(), now);
        assert_eq!(next(&inputs(&lives, now), None), Next::Leave);
    }
}
