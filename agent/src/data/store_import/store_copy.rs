//! Prepares and reads the disposable copy of a standalone store. It never touches the original.
//!
//! Each stream is moved into an account of its own, where its sources and its mirror find no origin. The temporary
//! server therefore moves no messages between streams, and all snapshots show the same moment: when the old server
//! stopped.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use forest_core::nats_monitor::{ConsumerConfig, StreamConfig};
use forest_core::reason::Reason;
use forest_jetstream::snapshot::StreamBackupRecord;

use crate::data::store_import::preflight::IMPORTABLE_ACCOUNT;
use crate::fault::Fault;
use crate::host::engine_dir::{EngineOwnedDir, if_exists};
use crate::servers::engine::store::STORE_SUBDIR;

/// The file in which nats-server 2.15 records how far a stream has read its sources. No API reports these positions.
const SOURCE_RECORD_FILE_NAME: &str = "sources.db";

/// A stream in the copy of the store.
#[derive(Debug, Clone)]
pub struct IsolatedStream {
    /// The account that holds only this stream.
    pub account: String,
    /// The copy's `store_dir`.
    copy: Arc<EngineOwnedDir>,
    /// The stream's directory, relative to the copy.
    path: String,
    /// Whether it is an interest stream that other streams read. See [`remove_sourcing_consumers`].
    pub is_sourced_interest_stream: bool,
}

/// Moves each of the streams `names` into its own account, in the copy whose `store_dir` is `copy`.
///
/// # Errors
/// Fails with `data_dir` if a directory cannot be moved.
pub fn isolate_streams<'a>(
    copy: &Arc<EngineOwnedDir>,
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, IsolatedStream>, Fault> {
    let move_stream = |name: &str, account: &str| {
        let accounts = copy.subdir(STORE_SUBDIR)?;
        let target = accounts.create_subdir(account)?.create_subdir("streams")?;
        accounts.subdir(&format!("{IMPORTABLE_ACCOUNT}/streams"))?.rename(name, &target, name)?;
        if_exists(target.subdir(name))?.map_or(Ok(false), |dir| remove_sourcing_consumers(&dir))
    };
    let mut streams = BTreeMap::new();
    for (index, name) in names.enumerate() {
        let account = format!("store-import-{index}");
        let path = format!("{STORE_SUBDIR}/{account}/streams/{name}");
        let is_sourced_interest_stream = move_stream(name, &account).map_err(|err| {
            let dir = copy.untrusted_path().join(&path);
            Fault::new(Reason::DataDir, format!("failed to prepare {}: {err}", dir.display()))
        })?;
        let stream = IsolatedStream { account, copy: Arc::clone(copy), path, is_sourced_interest_stream };
        streams.insert(name.clone(), stream);
    }
    Ok(streams)
}

/// Removes the consumers through which other streams read an interest stream, if it also has ordinary consumers.
/// Returns whether it is an interest stream that other streams read.
///
/// When a standalone nats-server 2.15.1 loads such a consumer, it deletes the messages that this consumer has
/// acknowledged, although consumers that it loads later still need them. The forest creates these consumers again.
fn remove_sourcing_consumers(stream_dir: &EngineOwnedDir) -> io::Result<bool> {
    let read = |path: &str| stream_dir.read(path).unwrap_or_default();
    let config: StreamConfig = serde_json::from_slice(&read("meta.inf")).unwrap_or_default();
    if config.retention.as_deref() != Some("interest") {
        return Ok(false);
    }
    let Some(consumers) = if_exists(stream_dir.subdir("obs"))? else { return Ok(false) };
    let is_sourcing = |name: &String| {
        let config = serde_json::from_slice::<ConsumerConfig>(&read(&format!("obs/{name}/meta.inf")));
        config.is_ok_and(|config| config.sourcing == Some(true))
    };
    let (sourcing, ordinary): (Vec<String>, Vec<String>) =
        consumers.list()?.into_iter().partition(is_sourcing);
    if !ordinary.is_empty() {
        sourcing.iter().try_for_each(|name| consumers.remove(name))?;
    }
    Ok(!sourcing.is_empty())
}

impl IsolatedStream {
    /// Adds the exact positions of the stream's consumers and sources to `record`, which no API reports. The temporary
    /// server must have stopped, because it completes their files on exit.
    ///
    /// # Errors
    /// Fails with `store_import_refused` if one of these files exists and cannot be read.
    pub fn add_stored_positions(&self, record: &mut StreamBackupRecord) -> Result<(), Fault> {
        let refusal = |err: io::Error| {
            let dir = self.copy.untrusted_path().join(&self.path);
            Fault::new(
                Reason::StoreImportRefused,
                format!("failed to read the positions in {}: {err}", dir.display()),
            )
        };
        let read = |file: &str| if_exists(self.copy.read(&format!("{}/{file}", self.path))).map_err(refusal);
        for consumer in &mut record.consumers {
            if let Some(file) = read(&format!("obs/{}/o.dat", consumer.name))? {
                consumer.adopt_stored_state(&file, record.contents.last_seq);
            }
        }
        if !record.sources.is_empty()
            && let Some(file) = read(SOURCE_RECORD_FILE_NAME)?
        {
            record.adopt_stored_source_positions(&file).map_err(refusal)?;
        }
        Ok(())
    }
}
