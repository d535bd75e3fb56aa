//! Fuzz targets for the parsers of untrusted input. Each must finish quickly and in little memory for any bytes.
//!
//! `cli/tests/fuzz.rs` runs them on the corpus next to this file, and `make fuzz` runs them on libFuzzer's mutations of
//! it.

use std::path::Path;

use forest_basics::id::{ForestId, NodeId};
use forest_core::cluster_record::ClusterRecordFile;
use forest_core::registry::Registry;
use forest_shared_file::{RegistryLeaseHolder, SharedFile};
use forest_webdav::propfind;
use morpheus::testing::{CliConfig, EnvironmentVariables};
use url::Url;

/// A fuzz target. It parses the bytes and panics if an invariant is violated.
pub(crate) type FuzzTarget = fn(&[u8]);

/// All targets, keyed by the name of their corpus directory.
pub(crate) const TARGETS: &[(&str, FuzzTarget)] = &[
    ("registry", fuzz_registry),
    ("secrets", fuzz_cluster_record),
    ("lease", fuzz_lease),
    ("config", fuzz_config),
    ("listing", fuzz_listing),
];

fn ids() -> (ForestId, NodeId) {
    ("grove".parse().expect("a valid id"), "grove-node-1".parse().expect("a valid id"))
}

/// Fuzzes the parser of registry.json and its copies.
fn fuzz_registry(bytes: &[u8]) {
    let Ok(registry) = Registry::parse(bytes) else { return };
    let (forest, node) = ids();
    let peer_set = registry.peer_set(&forest, &node);
    assert!(peer_set.node_ids().len() <= 256 && peer_set.skipped.to_string().len() < 8192);
    assert!(peer_set.peers.iter().all(|node| node.ports.cluster != 0));
    let _ =
        (registry.tombstone(&forest, &node), registry.all_node_ids().len(), registry.forest_names().len());
    drop(peer_set);
    assert_round_trip(&registry, &registry.render());
}

/// Fuzzes the parser of the cluster record, `secrets/FOREST.json`.
fn fuzz_cluster_record(bytes: &[u8]) {
    let Ok(file) = ClusterRecordFile::parse(bytes) else { return };
    let (_, node) = ids();
    let now = jiff::Timestamp::UNIX_EPOCH;
    for next in [file.assign_witness(&node), file.begin_leave(&node, now)] {
        // Every change must yield a valid record.
        assert!(next.is_none_or(|next| next.record().is_some()));
    }
    let _ = file.possible_witness_names(["a", "b"]).take(100).count();
    assert_round_trip(&file, &file.render());
}

/// Fuzzes the parser of the lease holder's record.
fn fuzz_lease(bytes: &[u8]) {
    assert!(RegistryLeaseHolder::parse(bytes).to_string().len() < 32 << 10);
}

/// Fuzzes the parser of config.yaml. agent.yaml uses the same YAML reader.
fn fuzz_config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Err(err) = CliConfig::parse(text, Path::new("config.yaml"), &EnvironmentVariables::default()) {
        assert!(!err.to_string().contains('\n'));
    }
}

/// Fuzzes the parser of WebDAV directory listings.
fn fuzz_listing(bytes: &[u8]) {
    let url = Url::parse("https://host/a%20b/").expect("a URL");
    let _ = propfind::parse_modified(bytes, &url);
    let _ = propfind::parse_names(bytes, &url);
}

/// Asserts that the rendered `text` parses back to `document`.
fn assert_round_trip<D: SharedFile + PartialEq>(document: &D, text: &str) {
    // Pretty-printing may push the text over the size limit, so a parse error is allowed.
    if let Ok(parsed) = D::parse(text.as_bytes()) {
        assert!(parsed == *document, "the document changed in a render and parse round trip");
    }
}
