//! `forest-agent import-store`: imports the streams of a standalone store into the forest. If it is killed, running it
//! again resumes the import.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use forest_core::health::CheckName;
use forest_core::reason::Reason;
use forest_core::registry::{InstanceError, InstanceLock};
use jiff::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::output::{explain, print, print_json};
use super::{CommandResult, Failure, block_on, status};
use crate::cli::Common;
use crate::cluster::take_over::journal::{Carried, Extent, Journal, JournalFile, Progress, SNAPSHOTS, Stage};
use crate::cluster::take_over::machine::{Found, Next, World, next};
use crate::cluster::take_over::streams;
use crate::engine::store;
use crate::fault::{Fault, chain};
use crate::files::own_dir;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::settings::{EngineKind, Settings};

mod positions;
mod reading;
mod report;

const ASK: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum wait for the node to bootstrap or join its forest.
const CLUSTER: Duration = Duration::from_secs(300);
/// Maximum wait for a partly restored stream to complete, and for consumers to appear after their stream.
const SETTLES: Duration = Duration::from_secs(30);

pub(super) fn run(settings: &Settings, common: &Common, leave_behind: &[String]) -> CommandResult {
    if settings.engine.kind == EngineKind::Nimsforest {
        let message = "importing a store is not supported with the NimsForest engine";
        return Err(Fault::new(Reason::NotSupported, message).into());
    }
    own_dir(&settings.runtime_dir)?;
    own_dir(&settings.state_dir)?;
    let _lock = lock(settings)?;
    let behind: BTreeSet<String> = leave_behind.iter().cloned().collect();
    let command = TakeOver { settings, file: JournalFile::new(settings), behind, undone: Cell::default() };
    let done = block_on(async {
        tokio::select! {
            done = command.run() => done,
            err = interrupted() => Err(err),
        }
    })??;
    if common.json {
        print_json(&report::json(settings, done.as_ref()));
    } else {
        print(&report::text(settings, done.as_ref()));
    }
    Ok(ExitCode::SUCCESS)
}

/// Takes the lock that allows only one import at a time.
fn lock(settings: &Settings) -> Result<InstanceLock, Failure> {
    InstanceLock::acquire(&settings.state_dir.join("store-import.lock")).map_err(|err| match err {
        InstanceError::Held { .. } => {
            Failure::new(Reason::Busy.code(), anyhow!("another `forest-agent import-store` is already running: {err}"))
        }
        InstanceError::Io { .. } => Fault::new(Reason::StateDir, chain(&err)).into(),
    })
}

/// Waits for SIGTERM or SIGINT. Handling them lets the temporary server stop together with this command.
async fn interrupted() -> Failure {
    let wait = async {
        let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        tokio::select! { _ = term.recv() => {}, _ = int.recv() => {} }
        std::io::Result::Ok(())
    };
    let why = match wait.await {
        Ok(()) => anyhow!("import interrupted; run `forest-agent import-store` again to resume"),
        Err(err) => anyhow!("failed to install signal handlers: {err}"),
    };
    Failure::new(Reason::Interrupted.code(), why)
}

struct TakeOver<'a> {
    settings: &'a Settings,
    file: JournalFile,
    /// Streams that the operator excluded from the import.
    behind: BTreeSet<String>,
    /// Number of restores that have been undone for a retry.
    undone: Cell<u32>,
}

impl TakeOver<'_> {
    fn snapshots(&self) -> PathBuf {
        self.settings.engine.data_dir.join(SNAPSHOTS)
    }

    /// Runs the import to completion. Returns `None` if there is nothing to import.
    async fn run(&self) -> Result<Option<Journal>, Failure> {
        let mut journal = self.file.read()?;
        let streams = journal.iter().flat_map(|journal| &journal.streams);
        let mut unconfirmed: BTreeSet<_> =
            streams.filter(|it| it.is_unconfirmed()).map(|it| it.name.clone()).collect();
        if let Some(journal) = &mut journal {
            journal.doubt();
        }
        self.leave_behind(journal.as_mut())?;
        let mut forest: Option<(Api, BTreeMap<String, Found>)> = None;
        loop {
            let aside = journal.as_ref().map(|journal| &journal.aside);
            let world = World {
                journal: journal.as_ref(),
                store: store::look(&self.settings.engine.data_dir)?,
                aside_stands: aside.is_some_and(|aside| !aside.as_os_str().is_empty() && aside.exists()),
                streams: forest.as_ref().map(|(_, streams)| streams),
            };
            let due = next(&world);
            match (due, &mut journal, &mut forest) {
                (Next::Nothing, ..) => return Ok(None),
                (Next::Read, journal, _) => *journal = Some(self.read().await?),
                (Next::Already, Some(journal), _) => {
                    self.clear();
                    return Ok(Some(journal.clone()));
                }
                (Next::Moved, Some(journal), _) => {
                    explain(&format!(
                        "moved the old store to {}; the node now joins the forest with an empty store",
                        journal.aside.display()
                    ));
                    journal.stage = Stage::Restoring;
                    self.file.write(journal)?;
                }
                (Next::Ask, Some(journal), forest) => *forest = Some(self.forest(journal).await?),
                (Next::Restore(name), Some(journal), Some((api, found))) => {
                    found.extend(self.restore(api, journal, &name).await?);
                }
                (Next::Replace(name), Some(journal), Some((api, found))) => {
                    self.settle(api, journal, found, &name).await?;
                }
                (Next::Accept(name), Some(journal), Some((_, found))) if is_ahead(journal, found, &name) => {
                    // Skip verifying the consumers, because clients that already write to the stream may have changed
                    // them.
                    self.progress(journal, &name, Progress::Restored)?;
                }
                (Next::Accept(name), Some(journal), Some((_, found)))
                    if unconfirmed.contains(&name) && is_unread(found, &name) =>
                {
                    unconfirmed.remove(&name);
                    self.progress(journal, &name, Progress::Undoing)?;
                }
                (Next::Accept(name), Some(journal), Some((api, _))) => {
                    self.verify(api, journal, &name).await?;
                }
                (Next::Undo(name), Some(journal), forest) => {
                    if let Some((api, _)) = forest.take() {
                        self.undo(&api, journal, &name).await?;
                    }
                }
                (Next::Finish, Some(journal), _) => {
                    // Servers do not sync their files immediately.
                    self.sync()?;
                    journal.ended = Some(Timestamp::now());
                    journal.stage = Stage::Done;
                    self.file.write(journal)?;
                }
                (due, journal, _) => return Err(self.stands_in_the_way(&due, journal.as_ref())),
            }
        }
    }

    /// Removes the excluded streams from an import that is already restoring.
    fn leave_behind(&self, journal: Option<&mut Journal>) -> Result<(), Failure> {
        let Some(journal) = journal.filter(|journal| journal.stage == Stage::Restoring) else {
            return Ok(());
        };
        let goes = |stream: &Carried| self.behind.contains(&stream.name);
        let names: Vec<_> =
            journal.streams.iter().filter(|stream| goes(stream)).map(|stream| stream.name.clone()).collect();
        if names.is_empty() {
            return Ok(());
        }
        journal.streams.retain(|stream| !names.contains(&stream.name));
        journal.left_behind.extend(names);
        Ok(self.file.write(journal)?)
    }

    /// Builds the error for a conflict that the operator must resolve.
    fn stands_in_the_way(&self, due: &Next, journal: Option<&Journal>) -> Failure {
        let store = self.settings.engine.data_dir.join("jetstream");
        let store = store.display();
        let fault = match due {
            Next::Conflict(streams) => {
                let text: Vec<_> = streams
                    .iter()
                    .map(|(name, last)| format!("{name} (last sequence {last})"))
                    .collect();
                let message = format!("the forest already has different streams with the same names: {}", text.join(", "));
                Fault::new(Reason::TakeOverConflict, message)
            }
            Next::Another => Fault::new(
                Reason::TakeOverFailed,
                format!("a standalone server created a new store at {store} during the import"),
            )
            .advise("stop that server, move its store aside, then run `forest-agent import-store` again"),
            _ => {
                let message = format!("the store at {store} disappeared during the import");
                let advice = format!(
                    "move the store back, or delete {} to abandon the import",
                    self.file.path().display()
                );
                Fault::new(Reason::TakeOverFailed, message).advise(advice)
            }
        };
        let aside = journal.map(|journal| &journal.aside).filter(|aside| aside.exists());
        match aside {
            Some(aside) => {
                let kept = format!("{}; the old store is kept at {}", fault.message, aside.display());
                Fault { message: kept, ..fault }.into()
            }
            None => fault.into(),
        }
    }

    fn sync(&self) -> Result<(), Failure> {
        let dir = &self.settings.engine.data_dir;
        let synced = fs::File::open(dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
        synced.map_err(|err| {
            Fault::new(Reason::DataDir, format!("failed to sync the file system of {}: {err}", dir.display()))
                .into()
        })
    }

    /// Deletes the snapshots.
    fn clear(&self) {
        let dir = self.snapshots();
        if let Err(err) = fs::remove_dir_all(&dir)
            && err.kind() != std::io::ErrorKind::NotFound
        {
            explain(&format!("failed to delete the snapshots in {}: {err}", dir.display()));
        }
    }

    /// Waits until the node has joined its forest, then queries the state of the imported streams.
    async fn forest(&self, journal: &Journal) -> Result<(Api, BTreeMap<String, Found>), Failure> {
        let names = journal.streams.iter().map(|stream| stream.name.clone()).collect();
        let (until, mut said) = (Instant::now() + CLUSTER, String::new());
        loop {
            let why = match self.ask(&names).await {
                Ok(found) => return Ok(found),
                Err(why) => why,
            };
            if why != said {
                explain(&format!("waiting for this node to join the forest: {why}"));
                said = why;
            }
            if Instant::now() >= until {
                let message =
                    format!("timed out after {} s waiting for this node to join the forest: {said}", CLUSTER.as_secs());
                return Err(Fault::new(Reason::TakeOverFailed, message).into());
            }
            sleep(PAUSE).await;
        }
    }

    async fn ask(&self, names: &BTreeSet<String>) -> Result<(Api, BTreeMap<String, Found>), String> {
        let health = status::ask(self.settings).await.map_err(|failure| format!("{:#}", failure.error))?;
        let jetstream = &health.checks[CheckName::NatsJetstream];
        let mine = jetstream.reason.is_none() || jetstream.is(Reason::TakingOver);
        if health.engine.pid.is_none() || !mine {
            // Drop the remedy after the semicolon, which does not apply while this command is waiting.
            return Err(jetstream.output.split(';').next().unwrap_or_default().to_owned());
        }
        let api = Api::connect(self.settings.listen.client, ASK).await.map_err(|err| err.to_string())?;
        let server = api.client().server_info().server_name;
        if server != self.settings.node.as_str() {
            return Err(format!("a different server ({server}) is listening at {}", self.settings.listen.client));
        }
        let found = streams::found(&api, names).await.map_err(|err| err.to_string())?;
        Ok((api, found))
    }

    /// Restores and verifies one stream, and returns its resulting state.
    async fn restore(
        &self,
        api: &Api,
        journal: &mut Journal,
        name: &str,
    ) -> Result<Option<(String, Found)>, Failure> {
        self.progress(journal, name, Progress::Begun)?;
        let Some(stream) = journal.streams.iter().find(|stream| stream.name == name) else { return Ok(None) };
        explain(&format!("restoring stream {name}: {} messages", stream.extent.messages));
        let restored = streams::restore(api, stream, &self.snapshots()).await?;
        compare(stream, &restored).map_err(Failure::from)?;
        self.verify(api, journal, name).await?;
        Ok(Some((name.to_owned(), Found::There { extent: restored, consumers: BTreeSet::new() })))
    }

    fn progress(&self, journal: &mut Journal, name: &str, progress: Progress) -> Result<(), Failure> {
        for stream in journal.streams.iter_mut().filter(|stream| stream.name == name) {
            stream.progress = progress;
        }
        Ok(self.file.write(journal)?)
    }

    /// Handles an interrupted restore. Waits for it to complete by itself, and otherwise deletes the stream so that it
    /// is restored again.
    async fn settle(
        &self,
        api: &Api,
        journal: &Journal,
        found: &mut BTreeMap<String, Found>,
        name: &str,
    ) -> Result<(), Failure> {
        explain(&format!("the previous restore of stream {name} was interrupted"));
        let until = Instant::now() + SETTLES;
        let names = BTreeSet::from([name.to_owned()]);
        while Instant::now() < until {
            let now = streams::found(api, &names).await.map_err(|err| unanswered(&err))?;
            found.remove(name);
            found.extend(now);
            let store = store::look(&self.settings.engine.data_dir)?;
            let world = World { journal: Some(journal), store, aside_stands: true, streams: Some(found) };
            if next(&world) != Next::Replace(name.to_owned()) {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
        streams::delete(api, name).await.map_err(|err| unanswered(&err))?;
        found.remove(name);
        Ok(())
    }
}

fn unanswered(err: &Unanswered) -> Failure {
    Fault::new(Reason::TakeOverFailed, chain(err)).into()
}

/// Returns whether the stream exists and has no durable consumers.
fn is_unread(found: &BTreeMap<String, Found>, name: &str) -> bool {
    matches!(found.get(name), Some(Found::There { consumers, .. }) if consumers.is_empty())
}

/// Returns whether messages were written to the stream after it was restored.
fn is_ahead(journal: &Journal, found: &BTreeMap<String, Found>, name: &str) -> bool {
    let noted = journal.streams.iter().find(|stream| stream.name == name);
    match (noted, found.get(name)) {
        (Some(noted), Some(Found::There { extent, .. })) => extent.last_seq > noted.extent.last_seq,
        _ => false,
    }
}

/// Checks that the restored stream matches the journal. A stream with `max_age` may have fewer messages, because some
/// may have expired.
fn compare(stream: &Carried, restored: &Extent) -> Result<(), Fault> {
    let noted = &stream.extent;
    let ages = stream.config.get("max_age").and_then(serde_json::Value::as_u64).is_some_and(|age| age > 0);
    let all = restored.messages == noted.messages || (ages && restored.messages < noted.messages);
    if restored.last_seq == noted.last_seq && all {
        return Ok(());
    }
    let message = format!(
        "restored stream {} has {} messages and last sequence {}, but the original had {} messages and last \
         sequence {}",
        stream.name, restored.messages, restored.last_seq, noted.messages, noted.last_seq
    );
    Err(Fault::new(Reason::TakeOverFailed, message))
}
