use std::os::unix::fs::PermissionsExt as _;

use super::*;
use crate::cluster::leave::intent::Intent;
use crate::cluster::marker::Marker;
use crate::cluster::own_store::Twin;
use crate::cluster::take_over::journal::Journal;
use crate::cluster::witness::note::Note;
use crate::engine::behind::Behind;
use crate::engine::plain::Heard;
use crate::engine::restart::Restart;
use crate::engine::started;
use crate::engine::writer::Writer;
use crate::node::Limits;
use crate::removal::{Removal, RemovalMarker};

/// Returns settings for `grove-node-1` that use `dir` for the state, runtime and data directories.
pub(crate) fn settings(dir: &Path) -> Settings {
    let text = "{forest_id: grove, node_id: grove-node-1}";
    let mut settings = Settings::parse(text, Path::new("agent.yaml")).unwrap();
    settings.engine.data_dir = dir.to_owned();
    Settings { state_dir: dir.to_owned(), runtime_dir: dir.to_owned(), ..settings }
}

/// Checks that `text` parses, is written back byte for byte, and counts as damaged when truncated.
fn golden<T: Kept>(name: &str, text: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (file, path) = (StateFile::<T>::new(&settings(dir.path())), dir.path().join(name));
    fs::write(&path, text).unwrap();
    let said = file.look().unwrap().unwrap_or_else(|| panic!("failed to parse {name}"));
    file.remove().unwrap();
    assert!(file.look().unwrap().is_none());
    file.write(&said).unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), text);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(&path, &text[..text.len() - 1]).unwrap();
    assert!(file.look().unwrap().is_none() && file.is_damaged(), "{name}");
}

#[test]
fn state_files_match_the_current_format_version() {
    golden::<Marker>("cluster.json", r#"{"bootstrap_id":"NKhIHEz8XFfU","phase":"member"}"#);
    golden::<Limits>("limits.json", r#"{"max_memory":4294967296,"max_file":52159315968}"#);
    golden::<Twin>("store.json", r#"{"id":"967bf7ab08e3ca95","starts":1,"data_dir":"/var/jetstream"}"#);
    golden::<Twin>(
        "store.json",
        r#"{"id":"967bf7ab08e3ca95","starts":0,"data_dir":"/data","volume":{"mountpoint":"/data","source":"/dev/sdb"},"accepted":"2026-11-22T20:16:55Z"}"#,
    );
    golden::<Writer>("engine-version.json", r#"{"newest":"2.15.1"}"#);
    golden::<Writer>("engine-version.json", r#"{"newest":"2.15.1","accepted":"2.12.8"}"#);
    golden::<Heard>("nimsforest-version.json", r#"{"version":"2.12.8","file":"12 4096 1763842615.7"}"#);
    golden::<Removal>(
        "removed",
        r#"{"forest_id":"grove","node_id":"grove-node-1","time":"2026-11-22T20:16:55Z"}"#,
    );
    golden::<Intent>(
        "leave.json",
        r#"{"forest_id":"grove","node_id":"grove-node-1","request":"fcdca58d18917963","force":false,"state":"refused","reason":"leave_last_node","message":"grove-node-1 is the forest's only node","pinned":{},"moved":[],"lowered":[],"lost":[],"emptied":false}"#,
    );
    golden::<Restart>("restart.json", r#"{"engine":750,"witness":null}"#);
    golden::<Journal>(
        "store-import.json",
        r#"{"forest_id":"grove","node_id":"grove-node-1","begun":"2026-11-22T20:16:55Z","ended":null,"stage":"reading","aside":"","streams":[],"left_behind":["old"]}"#,
    );
    golden::<started::Note>("launch-digest.json", r#"{"pid":750,"digest":"07f1c2397b27cc73"}"#);
    golden::<Behind>("pending-routes.json", r#"{"pid":750,"digest":"07f1c2397b27cc73"}"#);
    golden::<Note>("witness-credentials.json", r#"{"digest":"bf49678599c3ad34","stale":null}"#);
}

#[test]
fn state_file_of_another_node_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let marker = RemovalMarker::new(&settings(dir.path()));
    marker.note("2026-11-22T20:16:55Z").unwrap();
    assert_eq!(marker.since().as_deref(), Some("2026-11-22T20:16:55Z"));
    let text = fs::read_to_string(marker.path()).unwrap();
    fs::write(marker.path(), text.replace("grove-node-1", "grove-node-2")).unwrap();
    assert_eq!(marker.since(), None);
    marker.remove().unwrap();
    marker.remove().unwrap();
}
