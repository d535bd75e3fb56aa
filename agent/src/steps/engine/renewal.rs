//! Another process in the engine's place: because a person wants it, or because this one is of no use any more.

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

/// So much must be possible to write before a server is started on a disk that failed.
const ROOM: usize = 1 << 20;
/// How long others wait for the next engine before they take their turn: longer than an election.
const BACK: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(250);
const ANSWER: Duration = Duration::from_secs(2);

/// The engine's process is to make way for the next.
#[derive(Debug, Clone)]
pub(super) struct Renewal {
    pid: u32,
    /// Of what it is of no use; `None`: a person wants it.
    illness: Option<Illness>,
    /// In which turn.
    pub(super) next: Next,
    /// What is said of it.
    pub(super) fault: Fault,
}

impl Renewal {
    /// A person wants the process `pid` restarted.
    pub(super) fn asked(pid: u32) -> Self {
        let fault = Fault::new(Reason::EngineStarting, "the engine is to be restarted");
        Self { pid, illness: None, next: Next::Go, fault }
    }
}

impl EngineStep {
    /// Is the engine's process to make way? And is a restart done that a person wanted? Writes nothing.
    pub(super) fn renewal(&self, seen: &Seen) -> Result<(Option<Renewal>, bool), Fault> {
        let wanted = RestartFile::new(&self.settings).read();
        if let Some(pid) = seen.engine.pid.filter(|pid| wanted.as_ref().is_some_and(|it| it.engine == *pid)) {
            return Ok((Some(Renewal::asked(pid)), false));
        }
        if let Some(ailing) = seen.ailing.filter(|ailing| seen.engine.pid == Some(ailing.pid)) {
            let (next, ill) = (self.next(seen, &ailing)?, ailing.fault(self.settings.hung_after));
            let fault = match &next {
                Next::Wait(what) => {
                    Fault::new(ill.reason, format!("{}; it waits for {what}", ill.message)).open()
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

    /// One that says nothing is missing already; one whose store failed may still be counted on.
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

    /// Has the process make way; the supervisor, which has its command already, starts the next.
    pub(super) async fn renew(&self, seen: &Seen, renewal: Renewal) -> Result<String, Fault> {
        let Renewal { pid, illness, next, .. } = renewal;
        match illness {
            None => {
                let restart = Restart { engine: pid, witness: self.witness_behind(seen) };
                RestartFile::new(&self.settings).write(&restart)?;
                self.want(Want::Excuse { pid });
                self.make_way(pid, seen.runs_server(&self.settings)).await;
                Ok(format!("the engine (pid {pid}) makes way for the next"))
            }
            Some(Illness::Silent) => {
                self.make_way(pid, false).await;
                Ok(format!("the engine (pid {pid}) was silent for too long and makes way for the next"))
            }
            Some(illness) => self.renew_for_store(seen, pid, illness, next).await,
        }
    }

    /// The witness, where a restart changes anything of it: its program, its user or its configuration. Each end of it may cost
    /// the group an election.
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
                return Ok("it is another node's turn".to_owned());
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
        Ok(format!("the engine (pid {pid}) was of no use, and was started anew"))
    }

    /// Ends the process, killed where it does not listen; with `leave` for its clients to go elsewhere first.
    async fn make_way(&self, pid: u32, leave: bool) {
        let log = self.settings.state_dir.join("log/engine.log");
        if !(leave && lame_duck::retire(pid, &log).await) {
            self.want(Want::Replace { pid });
        }
    }

    /// Waits until another process than `pid` has JetStream, and a leader where there was one; not for ever, for a
    /// large store takes its time.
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

/// Writes for a try into the store's directory, and leaves nothing there.
fn write_some(dir: &Path) -> Result<(), Fault> {
    let written = tempfile::tempfile_in(dir).and_then(|mut file| {
        file.write_all(&vec![1; ROOM])?;
        file.sync_all()
    });
    written.map_err(|err| {
        let message =
            format!("the engine's store failed, and {} cannot be written yet: {err}", dir.display());
        Fault::new(Reason::EngineStore, message)
    })
}
