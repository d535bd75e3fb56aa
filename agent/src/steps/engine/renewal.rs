//! Restarts the engine, either at the operator's request or because it is hung or its store has failed.

use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use forest_core::reason::Reason;
use forest_core::secrets::Secrets;
use jiff::Timestamp;

use super::EngineStep;
use crate::account::Account;
use crate::child::Want;
use crate::cluster::renewal::{Inputs, Next, next};
use crate::cluster::situation::{Situation, is_fresh};
use crate::cluster::witness::{self, note::NoteFile};
use crate::engine::lame_duck;
use crate::engine::program::runs_another;
use crate::engine::restart::{Restart, RestartFile};
use crate::fault::Fault;
use crate::jetstream::monitor::{Jsz, Monitor};
use crate::node::{Ailment, Illness, Seen};
use crate::steps::disk::off_thread;

/// Number of bytes that must be writable before a server is restarted after a disk failure.
const ROOM: usize = 1 << 20;
/// Maximum wait for the new engine before other nodes may restart theirs. It is longer than an election.
const BACK: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_secs(2);

/// A pending restart of the engine.
#[derive(Debug, Clone)]
pub(super) struct Renewal {
    pid: u32,
    /// The failure that requires the restart, or `None` if the operator requested it.
    illness: Option<Illness>,
    /// Whether the restart may proceed now or must wait for other nodes.
    pub(super) next: Next,
    /// The fault that is reported while the restart is pending.
    pub(super) fault: Fault,
}

impl Renewal {
    /// Returns an operator-requested restart of the process `pid`.
    pub(super) fn asked(pid: u32) -> Self {
        let fault = Fault::new(Reason::EngineStarting, "a restart of the engine was requested");
        Self { pid, illness: None, next: Next::Go, fault }
    }
}

impl EngineStep {
    /// Returns the pending restart, if any, and whether an operator-requested restart has completed. Writes nothing.
    pub(super) fn renewal(&self, seen: &Seen) -> Result<(Option<Renewal>, bool), Fault> {
        let wanted = RestartFile::new(&self.settings).read();
        if let Some(pid) = seen.engine.pid.filter(|pid| wanted.as_ref().is_some_and(|it| it.engine == *pid)) {
            return Ok((Some(Renewal::asked(pid)), false));
        }
        if let Some(ailing) = seen.ailing.filter(|ailing| seen.engine.pid == Some(ailing.pid)) {
            let (next, ill) = (self.next(seen, &ailing)?, ailing.fault(self.settings.hung_after));
            let fault = match &next {
                Next::Wait(what) => {
                    Fault::new(ill.reason, format!("{}; the restart is waiting for {what}", ill.message)).open()
                }
                _ => ill,
            };
            return Ok((
                Some(Renewal { pid: ailing.pid, illness: Some(ailing.illness), next, fault }),
                false,
            ));
        }
        let witness_is_new = |it: &Restart| it.witness.is_none() || it.witness != seen.witness.pid;
        Ok((None, seen.engine.pid.is_some() && wanted.as_ref().is_some_and(witness_is_new)))
    }

    /// Decides when to restart. An unresponsive engine restarts at once because it is already down. Any other may still
    /// be needed for the quorum.
    fn next(&self, seen: &Seen, ailing: &Ailment) -> Result<Next, Fault> {
        if ailing.illness == Illness::Silent {
            return Ok(Next::Go);
        }
        let situation = Situation::of(&self.settings, seen)?;
        Ok(next(&Inputs {
            me: self.settings.node.as_str(),
            nodes: &situation.nodes,
            turns: seen.joining(),
            stale: &seen.turns.stale(Instant::now()),
            fresh: is_fresh(&self.settings, seen),
            follows: seen.view.own_leader.is_some(),
            group: seen.view.group.as_ref(),
            deaf: ailing.illness == Illness::Deaf,
            routed: seen.routed,
            waited: ailing.since.elapsed(),
            clock: u64::try_from(Timestamp::now().as_second()).unwrap_or_default(),
        }))
    }

    /// Stops the process. The supervisor already has the command and starts the next one.
    pub(super) async fn renew(&self, seen: &Seen, renewal: Renewal) -> Result<String, Fault> {
        let Renewal { pid, illness, next, .. } = renewal;
        match illness {
            None => {
                let restart = Restart { engine: pid, witness: self.witness_behind(seen) };
                RestartFile::new(&self.settings).write(&restart)?;
                self.want(Want::Excuse { pid });
                self.make_way(pid, seen.runs_server(&self.settings)).await;
                Ok(format!("restarting the engine (pid {pid}) as requested"))
            }
            Some(Illness::Silent) => {
                self.make_way(pid, false).await;
                Ok(format!("restarting the engine (pid {pid}) because it stopped responding"))
            }
            Some(illness) => self.renew_for_store(seen, pid, illness, next).await,
        }
    }

    /// Returns the witness's pid if a restart would change its binary, user or configuration. It is not restarted
    /// otherwise, because each restart may cause an election.
    fn witness_behind(&self, seen: &Seen) -> Option<u32> {
        let account = Account::of(self.settings.engine.user.as_deref()).ok()?;
        let user = account.map_or_else(|| rustix::process::geteuid().as_raw(), |account| account.uid);
        let is_current = |pid| {
            let program = self.server.path.as_deref();
            program.is_ok_and(|program| !runs_another(pid, program))
                && std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == user)
                && NoteFile::new(&self.settings).is_current(pid, &witness::file(&self.settings))
        };
        seen.witness.pid.filter(|pid| !is_current(*pid))
    }

    async fn renew_for_store(
        &self,
        seen: &Seen,
        pid: u32,
        illness: Illness,
        next: Next,
    ) -> Result<String, Fault> {
        let dir = self.settings.engine.data_dir.clone();
        off_thread(move || write_some(&dir)).await?;
        let node = self.settings.node.clone();
        let mut has_turn = seen.joining().iter().any(|turn| turn.node == node.as_str());
        if let Next::Take(stale) = next {
            let take = move |secrets: &Secrets| secrets.take_turn(&node, None, &stale);
            if !self.turn(seen, take).await? {
                return Ok("engine restart postponed: another node is joining or restarting".to_owned());
            }
            has_turn = true;
        }
        let leaves =
            matches!(illness, Illness::StoreFailed | Illness::Deaf) && seen.runs_server(&self.settings);
        self.make_way(pid, leaves).await;
        self.until_back(pid, seen.view.own_leader.is_some()).await;
        if has_turn {
            let node = self.settings.node.clone();
            self.turn(seen, move |secrets| secrets.end_turn(&node)).await?;
        }
        Ok(format!("restarted the engine (pid {pid}) because its JetStream was not working"))
    }

    /// Stops the process, killing it if necessary. With `use_lame_duck`, it first enters lame duck mode so that clients can
    /// move.
    async fn make_way(&self, pid: u32, leave: bool) {
        let log = self.settings.state_dir.join("log/engine.log");
        if !(leave && lame_duck::retire(pid, &log).await) {
            self.want(Want::Replace { pid });
        }
    }

    /// Waits until a process other than `pid` serves JetStream and, if `requires_leader` is set, has a meta leader. The wait is
    /// limited, because a large store takes a long time to load.
    async fn until_back(&self, pid: u32, led: bool) {
        let Ok(monitor) = Monitor::new(ANSWER) else { return };
        let serves =
            |jsz: Jsz| !jsz.disabled && (!led || jsz.meta_cluster.is_none_or(|meta| !meta.leader.is_empty()));
        let begun = Instant::now();
        while begun.elapsed() < BACK {
            if !lame_duck::lives(pid) && monitor.jsz(self.settings.listen.monitor).await.is_ok_and(serves) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Tests that the store directory is writable, leaving no file behind.
fn write_some(dir: &Path) -> Result<(), Fault> {
    let written = tempfile::tempfile_in(dir).and_then(|mut file| {
        file.write_all(&vec![1; ROOM])?;
        file.sync_all()
    });
    written.map_err(|err| {
        let message =
            format!("cannot restart the engine after a store failure: {} is still not writable: {err}", dir.display());
        Fault::new(Reason::EngineStore, message)
    })
}
