use std::os::unix::fs::PermissionsExt as _;

use forest_basics::testing::{assert_json_includes, read_sample, sample_path};
use forest_core::spec::server_config::StartOnlyOptions;
use forest_core::streams::{BacklogTracker, StreamHistory};

use super::*;
use crate::acme::schedule::AcmeState;
use crate::host::share_volume::ShareVolumeRecord;
use crate::membership::join_marker::MetaGroupJoinProgress;
use crate::membership::leave::request::NodeLeaveRequest;
use crate::membership::removal_marker::{NodeRemovedMarkerFile, RemovalMarker};
use crate::membership::store_identity::ExpectedStoreIdentity;
use crate::node::{BackupHistory, GateRecord};
use crate::reconciler::probe::binaries::StartedEngineBinary;
use crate::servers::engine::certificate::NodeCertificate;
use crate::servers::engine::downgrade_guard::StoreWriterVersions;
use crate::servers::engine::launch_digest::RunningEngineConfigHash;
use crate::servers::engine::restart_request::EngineRestartRequest;
use crate::servers::engine::store::options::MemoryStreamDemand;
use crate::servers::engine::tls_files::TlsFilesDigest;

/// Returns settings for `grove-node-1` that use `dir` for the state, runtime and data directories.
pub(crate) fn settings(dir: &Path) -> AgentSettings {
    let text = "{forest_id: grove, node_id: grove-node-1}";
    let mut settings = AgentSettings::parse(text, Path::new("agent.yaml")).unwrap();
    settings.engine.data_dir = dir.to_owned();
    AgentSettings { state_dir: dir.to_owned(), runtime_dir: dir.to_owned(), ..settings }
}

/// Checks that the sample `name` is read from its place, is written back with all of its values, and counts as damaged when
/// truncated. The name is that of the file, or has a further extension.
#[track_caller]
pub(crate) fn assert_reads_sample<T: AgentStateFileContents>(name: &str) {
    let text = read_sample(&format!("0.1/node/{name}"));
    let dir = tempfile::tempdir().unwrap();
    let file = AgentStateFile::<T>::new(&settings(dir.path()));
    let stem = T::KIND.name().trim_end_matches(".json");
    assert!(name.starts_with(stem), "{name} is now called {}", T::KIND.name());

    fs::write(file.path(), &text).unwrap();
    let value = file.try_read().unwrap().unwrap_or_else(|| panic!("failed to parse {name}"));
    file.remove().unwrap();
    assert!(file.try_read().unwrap().is_none());

    file.write(&value).unwrap();
    assert_json_includes(&fs::read_to_string(file.path()).unwrap().parse().unwrap(), &text.parse().unwrap());
    assert_eq!(fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, 0o600);

    fs::write(file.path(), &text[..text.len() - 1]).unwrap();
    assert!(file.try_read().unwrap().is_none(), "{name}");
}

#[test]
fn sample_state_files_lose_nothing() {
    assert_reads_sample::<AcmeState>("acme.json");
    assert_reads_sample::<BacklogTracker>("backlogs.json");
    assert_reads_sample::<BackupHistory>("backup-history.json");
    assert_reads_sample::<NodeCertificate>("certificate.json");
    assert_reads_sample::<MetaGroupJoinProgress>("cluster.json");
    assert_reads_sample::<StoreWriterVersions>("engine-version.json");
    assert_reads_sample::<StoreWriterVersions>("engine-version.downgraded.json");
    assert_reads_sample::<GateRecord>("gate.json");
    assert_reads_sample::<NodeLeaveRequest>("leave.json");
    assert_reads_sample::<MemoryStreamDemand>("memory-streams.json");
    assert_reads_sample::<NodeRemovedMarkerFile>("removed");
    assert_reads_sample::<EngineRestartRequest>("restart.json");
    assert_reads_sample::<ShareVolumeRecord>("share-volume.json");
    assert_reads_sample::<ExpectedStoreIdentity>("store.json");
    assert_reads_sample::<ExpectedStoreIdentity>("store.on-volume.json");
    assert_reads_sample::<StreamHistory>("stream-history.json");
}

#[test]
fn sample_runtime_files_lose_nothing() {
    assert_reads_sample::<StartedEngineBinary>("engine-binary.json");
    assert_reads_sample::<RunningEngineConfigHash>("launch-digest.json");
    assert_reads_sample::<StartOnlyOptions>("nats-server.options.json");
    assert_reads_sample::<TlsFilesDigest>("nats-server.tls.json");
}

#[test]
fn state_file_of_another_node_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let marker = RemovalMarker::new(&settings(dir.path()));
    marker.record("2026-11-22T20:16:55Z").unwrap();
    assert_eq!(marker.removed_at().as_deref(), Some("2026-11-22T20:16:55Z"));
    let text = fs::read_to_string(marker.path()).unwrap();
    fs::write(marker.path(), text.replace("grove-node-1", "grove-node-2")).unwrap();
    assert_eq!(marker.removed_at(), None);
    marker.remove().unwrap();
    marker.remove().unwrap();
}

#[test]
fn sample_state_directory_is_accepted() {
    let dir = sample_path("0.1/node");
    assert_eq!(format::check(&dir), Ok(()));
    assert_eq!(forest_host::instance_id::load(&dir).unwrap(), Some(read_sample("0.1/node/instance")));
}
