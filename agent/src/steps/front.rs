//! Step `ingress`: runs the ingress server while any external client has a key, and stops it otherwise.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use forest_core::authority::NO_CA_REMEDY;
use forest_core::health::Outside;
use forest_core::reason::Reason;
use forest_core::secrets::Clients;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::disk::off_thread;
use super::secrets::SecretsKeeper;
use super::server::ServerProgram;
use crate::child::Want;
use crate::cluster;
use crate::cluster::front::Plan;
use crate::cluster::reload::reload;
use crate::cluster::situation::routes as all_routes;
use crate::engine::certificate::Certificates;
use crate::engine::client_port;
use crate::engine::nats_config::Config;
use crate::engine::planned::Planned;
use crate::engine::program::{Versions, runs_another};
use crate::engine::{nats_server, routes};
use crate::fault::Fault;
use crate::node::{ChildName, ChildView, Fact, Seen, Wants};
use crate::settings::{EngineKind, Settings};
use crate::steps::{Look, Looked, Step, Verdict};

/// The ingress step. It sends the desired run state to the reconciler, which forwards it to the supervisor.
#[derive(Clone)]
pub struct FrontStep {
    settings: Arc<Settings>,
    program: ServerProgram,
    keeper: SecretsKeeper,
    certificates: Certificates,
    wants: Wants,
    versions: Versions,
    memory: Arc<Mutex<Memory>>,
}

/// Timeout for the server's greeting. It takes milliseconds on a healthy machine.
const ANSWER: Duration = Duration::from_secs(2);
/// Delay between the restarts on consecutive nodes, so that clients can move to another ingress server.
const APART: Duration = Duration::from_secs(3);
/// Number of bytes at the end of the log that are searched for the last error.
const TAIL: u64 = 8192;

/// In-memory record of the step's previous actions and observations.
#[derive(Default)]
struct Memory {
    asked: Option<Want>,
    /// The configuration that the running server has loaded, or that it will load at its start.
    read: Option<Config>,
    /// Pid of an unresponsive server, and the time of its first failed probe.
    silent: Option<(u32, Instant)>,
    /// A configuration that requires a restart, and the time since which it has been pending.
    due: Option<(Config, Instant)>,
}

/// The way to apply a new configuration to the running process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    /// Nothing is needed, because the process already has it or none is running.
    None,
    Reload,
    Replace,
}

/// The ingress server's desired state.
enum Wanted {
    /// The desired state is not known yet. A running server is left alone.
    Unknown,
    /// No server should run, for this reason.
    Nobody(&'static str),
    Run(Box<Planned>, Clients),
}

/// The action to apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deed {
    Stop,
    /// Run the server and make it load the planned configuration.
    Run,
}

impl FrontStep {
    /// Creates the step. `binary` is the same binary that the witness uses.
    pub fn new(
        settings: Arc<Settings>,
        program: ServerProgram,
        (keeper, certificates): (SecretsKeeper, Certificates),
        wants: Wants,
        versions: &Versions,
    ) -> Self {
        let (versions, memory) = (versions.clone(), Arc::default());
        Self { settings, program, keeper, certificates, wants, versions, memory }
    }

    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn want(&self, want: Want) {
        self.memory().asked = Some(want.clone());
        // Sending fails only while the agent is shutting down.
        let _ = self.wants.send((ChildName::Front, want));
    }

    /// Computes the desired state from the observed state. Blocks, but writes nothing.
    fn wanted(&self, seen: &Seen) -> Result<Wanted, Fault> {
        let Some(secrets) = seen.secrets.as_ref().map(|read| &read.secrets) else {
            return Ok(Wanted::Unknown);
        };
        let clients = secrets.clients();
        if seen.removed.is_some() {
            return Ok(Wanted::Nobody("the node was removed from the forest"));
        }
        if clients.users.is_empty() {
            return Ok(Wanted::Nobody("no external users are configured"));
        }
        if self.settings.engine.kind == EngineKind::Nimsforest {
            let fault = closed("external users are configured, but a NimsForest forest does not support external clients");
            return Err(fault.advise("remove the users with `morpheus user remove`, and use `morpheus connect` to connect over \
                 ssh"));
        }
        let (Some(record), Some(place)) = (secrets.record(), seen.place()) else {
            return Err(closed("cannot start the ingress server: the forest is not bootstrapped yet, or the node's \
                 address is unknown"));
        };
        let Some(tls) = self.certificates.for_clients(record, &place)? else {
            let fault = closed("cannot start the ingress server: the forest has no CA to issue its TLS certificate");
            return Err(fault.advise(NO_CA_REMEDY));
        };
        let plan = Plan {
            settings: &self.settings,
            binary: &self.program.path.clone()?,
            record,
            address: place.address,
            routes: &all_routes(&self.settings, seen.address, &seen.followed().others),
            users: &clients.users,
            tls: &tls,
        };
        Ok(Wanted::Run(Box::new(plan.planned()), clients))
    }

    /// Compares the actual state with the desired state. Blocks, but writes nothing.
    fn compare(&self, seen: &Seen) -> Result<(Wanted, Verdict<Deed>), Fault> {
        let wanted = self.wanted(seen)?;
        let verdict = match &wanted {
            Wanted::Unknown => Verdict::Stands("the forest's secrets have not been read yet".to_owned()),
            Wanted::Nobody(why) => {
                let is_told = matches!(self.memory().asked, Some(Want::Stop { .. }));
                absent(seen.front, is_told, why)
            }
            Wanted::Run(planned, clients) => {
                let (fetches, way) = (self.program.due(seen)?, self.way(planned, seen.front.pid)?);
                let is_asked = self.memory().asked.as_ref() == Some(&Want::Run(planned.command.clone()));
                let is_prepared = fetches.is_none() && is_asked && way == Way::None && planned.is_written();
                if way == Way::Replace && !self.has_turn(planned, seen) {
                    Verdict::Waits(closed(
                        "the ingress server restart is delayed so that the preceding nodes restart theirs \
                         first",
                    ))
                } else {
                    runs(seen.front, is_prepared, clients.users.len())
                }
            }
        };
        Ok((wanted, verdict))
    }

    /// Returns how to apply the planned configuration to the process `pid`.
    fn way(&self, planned: &Planned, pid: Option<u32>) -> Result<Way, Fault> {
        let program = &planned.command.program;
        self.versions.supported(program, EngineKind::NatsServer)?;
        let Some(pid) = pid else { return Ok(Way::None) };
        let (silent, is_new, read) = {
            let memory = self.memory();
            (memory.silent, memory.asked.is_none(), memory.read.clone())
        };
        let patience = self.settings.hung_after;
        let is_silent = |(silent, since): (u32, Instant)| {
            silent == pid && !patience.is_zero() && since.elapsed() >= patience
        };
        if silent.is_some_and(is_silent) || runs_another(pid, program) {
            return Ok(Way::Replace);
        }
        // A server started by a previous agent run has loaded the file, unless a leftover draft shows that the agent
        // died during a reload.
        let was_told = is_new && planned.is_written() && !planned.has_draft();
        if was_told || read.as_ref() == Some(&planned.text) {
            return Ok(Way::None);
        }
        let keeps_routes = read.is_some_and(|read| routes::are_kept(&read, &planned.text));
        Ok(if keeps_routes { Way::Reload } else { Way::Replace })
    }

    /// Returns whether the restart delay for the nodes that precede this one has passed.
    fn has_turn(&self, planned: &Planned, seen: &Seen) -> bool {
        let mut memory = self.memory();
        if memory.due.as_ref().is_none_or(|(text, _)| *text != planned.text) {
            memory.due = Some((planned.text.clone(), Instant::now()));
        }
        let names = seen.followed().names();
        let before = names.iter().take_while(|name| name.as_str() < self.settings.node.as_str()).count();
        let pause = APART * u32::try_from(before).unwrap_or(u32::MAX);
        memory.due.as_ref().is_some_and(|(_, since)| since.elapsed() >= pause)
    }

    async fn looked(self, seen: Seen) -> Looked {
        let (step, known) = (self.clone(), seen.clone());
        let compared = off_thread(move || step.compare(&known)).await;
        let (result, outside) = match compared {
            Ok((Wanted::Run(_, clients), Verdict::Stands(detail))) => {
                let answers = self.answers(seen.front).await;
                let port = self.settings.front_listen().client.port();
                let outside = answers.is_ok().then(|| Outside { port, users: clients.digest() });
                let result = answers.and_then(|()| makes_sense(&clients)).map(|()| Look::Stands(detail));
                (result, outside)
            }
            Ok((_, verdict)) => (verdict.into(), None),
            Err(fault) => (Err(fault), None),
        };
        let carried = seen.progress().filter(|_| matches!(result, Ok(Look::Stands(_))));
        Looked::with(result, vec![Fact::Outside(outside), Fact::Carried(ChildName::Front, carried)])
    }

    /// Checks that the server accepts client connections.
    async fn answers(&self, front: ChildView) -> Result<(), Fault> {
        let at = self.settings.front_listen().client;
        let name = cluster::front::name(&self.settings.node);
        let answers = client_port::greets(at, &name, ANSWER).await;
        let mut memory = self.memory();
        let since = |pid| memory.silent.filter(|(known, _)| *known == pid).unwrap_or((pid, Instant::now()));
        memory.silent = front.pid.filter(|_| !answers).map(since);
        if answers {
            return Ok(());
        }
        let log = self.settings.state_dir.join("log/ingress.log");
        let words = last_words(&log).map(|words| format!("; last logged error: {words}")).unwrap_or_default();
        let message = format!("the ingress server is not accepting clients at {at}{words}");
        Err(closed(&message).advise(format!("check the log {}", log.display())))
    }

    async fn make_so(self, seen: Seen) -> Result<String, Fault> {
        if let Some(fault) = self.keeper.displaced(&seen).await {
            self.want(Want::Stop { reason: fault.message.clone() });
            return Err(fault);
        }
        let (step, known) = (self.clone(), seen.clone());
        let (wanted, verdict) = off_thread(move || step.compare(&known)).await?;
        match (wanted, verdict) {
            (_, Verdict::Stands(detail)) => Ok(detail),
            (_, Verdict::Waits(fault)) => Err(fault),
            (Wanted::Unknown, Verdict::Due(..)) => Ok("nothing to do".to_owned()),
            (Wanted::Nobody(why), Verdict::Due(..)) => {
                self.want(Want::Stop { reason: why.to_owned() });
                Ok(format!("stopping the ingress server: {why}"))
            }
            (Wanted::Run(planned, clients), Verdict::Due(..)) => self.run(*planned, &clients, &seen).await,
        }
    }

    async fn run(&self, planned: Planned, clients: &Clients, seen: &Seen) -> Result<String, Fault> {
        if seen.front.active && seen.front.pid.is_none() {
            // Wait for the pid, because it would be unclear which configuration a starting process has loaded.
            return Err(Fault::new(Reason::OutsideClosed, "waiting for the ingress server to start before updating its configuration"));
        }
        self.program.fetch(seen).await?;
        let (step, known, pid) = (self.clone(), planned.clone(), seen.front.pid);
        let way = off_thread(move || step.way(&known, pid)).await?;
        let (step, written) = (self.clone(), planned.clone());
        let draft = off_thread(move || {
            step.certificates.keep()?;
            written.write_draft()
        })
        .await?;
        nats_server::check_config(&planned.command, draft.path()).await?;
        let written = planned.clone();
        off_thread(move || written.write()).await?;
        self.want(Want::Run(planned.command.clone()));
        match (way, seen.front.pid) {
            (Way::Reload, Some(pid)) => {
                reload(pid, &self.settings.state_dir.join("log/ingress.log")).await?;
            }
            (Way::Replace, Some(pid)) => {
                // These are one-off requests, so they are not remembered as the desired state. The next process starts
                // immediately.
                for want in [Want::Excuse { pid }, Want::Replace { pid }] {
                    let _ = self.wants.send((ChildName::Front, want));
                }
            }
            _ => {}
        }
        // Delete the draft last. If the agent dies before this, the leftover draft marks the update as incomplete.
        drop(draft);
        self.memory().read = Some(planned.text);
        Ok(format!("configured the ingress server for {}", users(clients.users.len())))
    }
}

fn closed(message: &str) -> Fault {
    Fault::new(Reason::OutsideClosed, message)
}

/// Fails with the names of any client entries that could not be parsed.
fn makes_sense(clients: &Clients) -> Result<(), Fault> {
    if clients.unreadable.is_empty() {
        return Ok(());
    }
    let names = clients.unreadable.join(", ");
    let fault = closed(&format!(
        "these external users have invalid entries and cannot connect: {names}"
    ));
    Err(fault.advise("run `morpheus user remove FOREST NAME`, then add the user again with `morpheus user add`"))
}

/// Returns the last error or fatal message in a server log.
fn last_words(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let from = file.metadata().ok()?.len().saturating_sub(TAIL);
    file.seek(SeekFrom::Start(from)).ok()?;
    let mut bytes = Vec::new();
    file.take(TAIL).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let complaint = |line: &str| {
        ["[FTL] ", "[ERR] "].into_iter().find_map(|mark| Some(line.split_once(mark)?.1.to_owned()))
    };
    text.lines().rev().find_map(complaint)
}

fn absent(front: ChildView, is_told: bool, why: &str) -> Verdict<Deed> {
    if front == ChildView::default() || is_told && front.stopped {
        return Verdict::Stands(why.to_owned());
    }
    Verdict::Due(Fault::new(Reason::OutsideClosed, format!("stopping the ingress server: {why}")), Deed::Stop)
}

fn runs(front: ChildView, is_prepared: bool, count: usize) -> Verdict<Deed> {
    let fault = |message| Fault::new(Reason::OutsideClosed, message);
    match front.pid {
        _ if !is_prepared || front.stopped => {
            Verdict::Due(fault("the ingress server has not loaded the current users and configuration yet"), Deed::Run)
        }
        // The caller checks next whether the server responds.
        _ => Verdict::Stands(format!("the ingress server accepts {}", users(count))),
    }
}

fn users(count: usize) -> String {
    if count == 1 { "1 user".to_owned() } else { format!("{count} users") }
}

impl Step for FrontStep {
    fn look(&self, seen: Seen) -> BoxFuture<'static, Looked> {
        self.clone().looked(seen).boxed()
    }

    fn act(&self, seen: Seen) -> BoxFuture<'static, Result<String, Fault>> {
        self.clone().make_so(seen).boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIVES: ChildView = ChildView { pid: Some(7), active: true, stopped: false };
    const ENDED: ChildView = ChildView { pid: None, active: false, stopped: true };

    fn deed(verdict: &Verdict<Deed>) -> Option<Deed> {
        match verdict {
            Verdict::Due(_, deed) => Some(*deed),
            Verdict::Stands(_) | Verdict::Waits(_) => None,
        }
    }

    #[test]
    fn unneeded_ingress_server_is_stopped_even_if_a_previous_agent_started_it() {
        assert_eq!(deed(&absent(ChildView::default(), false, "")), None);
        assert_eq!(deed(&absent(LIVES, false, "")), Some(Deed::Stop));
        assert_eq!(deed(&absent(LIVES, true, "")), Some(Deed::Stop), "the server has not exited yet");
        assert_eq!(deed(&absent(ENDED, true, "")), None);
    }

    #[test]
    fn ingress_server_is_in_sync_once_it_has_loaded_its_configuration() {
        assert_eq!(deed(&runs(LIVES, false, 1)), Some(Deed::Run));
        assert_eq!(deed(&runs(ENDED, true, 1)), Some(Deed::Run), "a stopped server must be started again");
        assert!(matches!(runs(LIVES, true, 1), Verdict::Stands(_)));
    }
}
