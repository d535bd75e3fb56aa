//! First phase of an import: takes snapshots of all streams, then moves the store aside. Nothing is changed before the
//! move, and an earlier failure leaves nothing behind.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use forest_core::reason::Reason;

use super::{ASK, TakeOver};
use crate::cluster::take_over::journal::{Carried, Journal, Stage};
use crate::cluster::take_over::obstacles::{Obstacle, Survey, carried};
use crate::cluster::take_over::server::{self, StoreServer};
use crate::cluster::take_over::streams;
use crate::commands::output::explain;
use crate::commands::{Failure, status};
use crate::engine::limits::free_space;
use crate::engine::program::Versions;
use crate::engine::{store, written};
use crate::fault::{Fault, chain};
use crate::files::private_dir;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::dialable;
use crate::node::Limits;
use crate::settings::Settings;

impl TakeOver<'_> {
    pub(super) async fn read(&self) -> Result<Journal, Failure> {
        // The daemon must be running, because it starts the engine afterwards.
        status::ask(self.settings).await?;
        self.nobody_serves_it().await?;
        let mut journal = self.file.begin(self.behind.iter().cloned().collect());
        self.file.write(&journal)?;
        match self.snapshots_of_all().await {
            Ok(streams) => journal.streams = streams,
            Err(failure) => {
                self.clear();
                let _ = fs::remove_file(self.file.path());
                return Err(failure);
            }
        }
        let dir = &self.settings.engine.data_dir;
        journal.aside = store::free_name(dir, "standalone");
        journal.stage = Stage::Moving;
        self.file.write(&journal)?;
        store::move_to(dir, &journal.aside)?;
        Ok(journal)
    }

    /// Fails if a server is still running on the store, because it would keep writing to it.
    async fn nobody_serves_it(&self) -> Result<(), Failure> {
        let others = server::others(self.settings).await?;
        let at = self.settings.listen.client;
        let api = Api::connect(at, ASK).await.ok();
        let who = match (others.first(), &api) {
            (Some(other), _) => format!("process {} ({}) is using the store", other.pid, other.command),
            (None, Some(_)) => format!("a NATS server is running at {}", dialable(at)),
            (None, None) => return Ok(()),
        };
        let mut message = format!("{who}, and its further writes would be lost");
        let listed = match &api {
            Some(api) => streams::list(api).await.unwrap_or_default(),
            None => Vec::new(),
        };
        let in_memory = listed.iter().map(streams::told).filter(|told| told.in_memory);
        let in_memory: Vec<String> = in_memory.map(|told| told.name).collect();
        if !in_memory.is_empty() {
            message.push_str(&format!("; stopping it discards these memory streams: {}", in_memory.join(", ")));
        }
        let advice = "stop and disable that server (for example `systemctl disable --now nats-server`), \
             then run `forest-agent import-store` again";
        Err(Fault::new(Reason::TakeOverRefused, message).advise(advice).into())
    }

    async fn snapshots_of_all(&self) -> Result<Vec<Carried>, Failure> {
        let (binary, data_dir) = (&self.settings.engine.binary, &self.settings.engine.data_dir);
        reads_all(self.settings)?;
        let dir = self.snapshots();
        // Remove any snapshots left by a killed run.
        self.clear();
        private_dir(&dir)?;
        // The free space must hold the copy and the snapshots, and later the snapshots and the restored streams.
        let free = free_space(data_dir)?;
        // Work on a copy, so that the old store stays unchanged and readable by the old server.
        let copy = dir.join("copy");
        explain(&format!("starting a temporary server on a copy of {}", data_dir.display()));
        let (from, to) = (data_dir.join("jetstream"), copy.join("jetstream"));
        copied(from, to).await?;
        let (server, api) = StoreServer::start(self.settings, binary, &copy).await?;
        let listed =
            streams::list(&api).await.map_err(|err| Fault::new(Reason::EngineStore, err.to_string()))?;
        let survey = Survey {
            on_disk: store::streams(data_dir)?,
            told: listed.iter().map(streams::told).collect(),
            free,
            limit: Limits::kept_or_derived(self.settings)?.max_file,
        };
        let names = self.chosen(&survey)?;
        let mut all = Vec::new();
        for (index, stream) in listed.iter().enumerate() {
            let told = streams::told(stream);
            if names.contains(&told.name) {
                explain(&format!("taking a snapshot of stream {}: {} MiB", told.name, told.bytes.div_ceil(1 << 20)));
                all.push(streams::snapshot(&api, stream, &dir, &format!("{index}.snapshot")).await?);
            }
        }
        let unsynced =
            |err: io::Error| Fault::new(Reason::DataDir, format!("failed to sync {}: {err}", dir.display()));
        fs::File::open(&dir).and_then(|dir| dir.sync_all()).map_err(unsynced)?;
        server.stop().await?;
        // Free the space for the restored streams. Anything left is deleted with the snapshots.
        let _ = fs::remove_dir_all(&copy);
        Ok(all)
    }

    /// Returns the names of the streams to import.
    fn chosen(&self, survey: &Survey) -> Result<BTreeSet<String>, Failure> {
        let on_disk = survey.on_disk.values().flatten();
        let of_accounts = survey
            .on_disk
            .iter()
            .flat_map(|(account, streams)| streams.iter().map(move |stream| format!("{account}/{stream}")));
        let known: BTreeSet<String> = survey
            .told
            .iter()
            .map(|told| told.name.clone())
            .chain(on_disk.cloned())
            .chain(of_accounts)
            .collect();
        if let Some(unknown) = self.behind.iter().find(|name| !known.contains(*name)) {
            let names: Vec<_> = survey.told.iter().map(|told| told.name.as_str()).collect();
            let message = format!("the store has no stream {unknown} (found: {})", names.join(", "));
            return Err(Fault::new(Reason::TakeOverRefused, message)
                .advise("pass one of these streams to --leave-behind")
                .into());
        }
        carried(survey, &self.behind).map(|names| names.into_iter().collect()).map_err(|obstacles| {
            let texts: Vec<_> = obstacles.iter().map(Obstacle::text).collect();
            let message = format!("cannot import the whole store: {}", texts.join("; "));
            let flags =
                obstacles.iter().filter_map(|obstacle| Some(format!("--leave-behind {}", obstacle.name()?)));
            let flags: Vec<_> = flags.collect();
            let fault = Fault::new(Reason::TakeOverRefused, message);
            let advice = match &flags[..] {
                [] => "free up disk space, or skip streams with --leave-behind STREAM; nothing was changed"
                    .to_owned(),
                flags => format!(
                    "to skip these streams, run `forest-agent import-store {}`; nothing was changed",
                    flags.join(" ")
                ),
            };
            fault.advise(advice).into()
        })
    }
}

/// Checks that the engine is new enough for the old store. An engine that is too old would silently lose messages.
fn reads_all(settings: &Settings) -> Result<(), Fault> {
    let (binary, dir) = (&settings.engine.binary, &settings.engine.data_dir);
    let Some(engine) = Versions::default().supported(binary, settings.engine.kind)? else { return Ok(()) };
    let why = match written::at_least(dir)? {
        Some(writer) if engine < writer => format!("version {writer} or newer wrote"),
        _ => match written::above(dir, engine.level())? {
            streams if streams.is_empty() => return Ok(()),
            streams => format!("it cannot read streams {} of", streams.join(", ")),
        },
    };
    let message = format!("{} is version {engine}, but {why} the store in {}", binary.display(), dir.display());
    let advice = "install an engine that is at least as new as the standalone server; nothing was changed";
    Err(Fault::new(Reason::EngineDowngrade, message).advise(advice))
}

async fn copied(from: PathBuf, to: PathBuf) -> Result<(), Fault> {
    let copied = tokio::task::spawn_blocking(move || copy_all(&from, &to)).await;
    copied.map_err(|err| Fault::new(Reason::DataDir, err.to_string()))?
}

/// Copies a directory recursively, without using extra space if the file system supports reflinks.
fn copy_all(from: &Path, to: &Path) -> Result<(), Fault> {
    let failed = |err: io::Error| {
        let message = format!("failed to copy {} to {}: {err}", from.display(), to.display());
        Fault::new(Reason::DataDir, message).advise("free up disk space for a copy of the store; nothing was changed")
    };
    private_dir(to).map_err(|err| Fault::new(Reason::DataDir, chain(&err)))?;
    for entry in fs::read_dir(from).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let target = to.join(entry.file_name());
        if entry.file_type().map_err(failed)?.is_dir() {
            copy_all(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target).map_err(failed)?;
        }
    }
    Ok(())
}
