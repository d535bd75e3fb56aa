use std::os::unix::fs::PermissionsExt as _;

use forest_basics::testing::sample_path;

use super::*;
use crate::acme::schedule::AcmeState;
use crate::host::share_volume::ShareVolumeRecord;
use crate::membership::join_marker::MetaGroupJoinProgress;
use crate::membership::leave::request::NodeLeaveRequest;
use crate::membership::removal_marker::{NodeRemovedMarkerFile, RemovalMarker};
use crate::membership::store_identity::ExpectedStoreIdentity;
use crate::nimsforest::lost_work::LostWorkWarning;
use crate::servers::engine::downgrade_guard::StoreWriterVersions;
use crate::servers::engine::launch_digest;
use crate::servers::engine::nimsforest::standby::ReportedEmbeddedNatsVersion;
use crate::servers::engine::restart_request::EngineRestartRequest;
use crate::servers::engine::store::options::MemoryStreamDemand;

/// Returns settings for `grove-node-1` that use `dir` for the state, runtime and data directories.
pub(crate) fn settings(dir: &Path) -> AgentSettings {
    let text = "{forest_id: grove, node_id: grove-node-1}";
    let mut settings = AgentSettings::parse(text, Path::new("agent.yaml")).unwrap();
    settings.engine.data_dir = dir.to_owned();
    AgentSettings { state_dir: dir.to_owned(), runtime_dir: dir.to_owned(), ..settings }
}

/// Checks that `text` parses, is written back byte for byte, and counts as damaged when truncated.
fn assert_round_trip<T: AgentStateFileContents>(name: &str, text: &str) {
    let dir = tempfile::tempdir().unwrap();
    let file = AgentStateFile::<T>::new(&settings(dir.path()));
    let path = dir.path().join(name);
    fs::write(&path, text).unwrap();
    let value = file.try_read().unwrap().unwrap_or_else(|| panic!("failed to parse {name}"));
    file.remove().unwrap();
    assert!(file.try_read().unwrap().is_none());
    file.write(&value).unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), text);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(&path, &text[..text.len() - 1]).unwrap();
    assert!(file.try_read().unwrap().is_none(), "{name}");
}

#[test]
fn agent_state_files_round_trip_through_the_json_of_the_current_format_version() {
    assert_round_trip::<MetaGroupJoinProgress>(
        "cluster.json",
        r#"{"bootstrap_id":"NKhIHEz8XFfU","phase":"member"}"#,
    );
    assert_round_trip::<LostWorkWarning>("lost-work.json", r#"{"message":"NimsForest was stopped"}"#);
    assert_round_trip::<AcmeState>(
        "acme.json",
        r#"{"certificate":{"directory":"https://ca.example.org/dir","identifiers":["192.0.2.1"],"chain_and_key":"PEM","not_before":"2027-01-01T00:00:00Z","not_after":"2027-01-07T16:00:00Z"},"settings_digest":"0a1b","attempts":[2,"2027-01-04T08:00:05Z"],"failure":{"reason":"acme_order_failed","message":"timed out","since":"2027-01-04T08:00:00Z","last_at":"2027-01-04T08:00:05Z"},"directory":"https://ca.example.org/dir","failed_validation_at":null,"issuances":[{"at":"2027-01-01T00:00:00Z","identifiers":["192.0.2.1"]}]}"#,
    );
    assert_round_trip::<ShareVolumeRecord>(
        "share-volume.json",
        r#"{"dir":"/mnt/nfs/forest","mountpoint":"/mnt/nfs"}"#,
    );
    assert_round_trip::<MemoryStreamDemand>("memory-streams.json", r#"{"bytes":16777216}"#);
    assert_round_trip::<ExpectedStoreIdentity>(
        "store.json",
        r#"{"id":"967bf7ab08e3ca95","starts":1,"data_dir":"/var/jetstream"}"#,
    );
    assert_round_trip::<ExpectedStoreIdentity>(
        "store.json",
        r#"{"id":"967bf7ab08e3ca95","starts":0,"data_dir":"/data","volume":{"mountpoint":"/data","source":"/dev/sdb"},"loss_accepted_at":"2026-11-22T20:16:55Z"}"#,
    );
    assert_round_trip::<StoreWriterVersions>("engine-version.json", r#"{"newest":"2.15.1"}"#);
    assert_round_trip::<StoreWriterVersions>(
        "engine-version.json",
        r#"{"newest":"2.15.1","accepted":"2.12.8"}"#,
    );
    assert_round_trip::<ReportedEmbeddedNatsVersion>(
        "nimsforest-version.json",
        r#"{"version":"2.12.8","file":"12 4096 1763842615.7"}"#,
    );
    assert_round_trip::<NodeRemovedMarkerFile>(
        "removed",
        r#"{"forest_id":"grove","node_id":"grove-node-1","time":"2026-11-22T20:16:55Z"}"#,
    );
    assert_round_trip::<NodeLeaveRequest>(
        "leave.json",
        r#"{"forest_id":"grove","node_id":"grove-node-1","request":"fcdca58d18917963","force":false,"state":"refused","reason":"leave_last_node","message":"grove-node-1 is the forest's only node","moved":[],"scaled_down":[],"lost":[],"evacuated":false}"#,
    );
    assert_round_trip::<EngineRestartRequest>("restart.json", r#"{"engine":750,"witness":null}"#);
    assert_round_trip::<launch_digest::RunningEngineConfigHash>(
        "launch-digest.json",
        r#"{"pid":750,"digest":"07f1c2397b27cc73"}"#,
    );
    assert_round_trip::<crate::reconciler::probe::binaries::StartedEngineBinary>(
        "engine-binary.json",
        &format!(r#"{{"pid":750,"sha256":"{}"}}"#, "0f".repeat(32)),
    );
    assert_round_trip::<crate::servers::engine::tls_files::TlsFilesDigest>(
        "nats-server.tls.json",
        r#"{"sha256":"07f1"}"#,
    );
    assert_round_trip::<forest_core::spec::server_config::StartOnlyOptions>(
        "nats-server.options.json",
        r#"{"digests":{"max_pending":"07f1"},"mapped_subjects":["orders.new"]}"#,
    );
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
    assert_eq!(format::check(&sample_path("0.1/node")), Ok(()));
}
