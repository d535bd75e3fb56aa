//! Fuzz targets for the parsers of untrusted input. Each must finish quickly and in little memory for any bytes.
//!
//! `cli/tests/fuzz.rs` runs them on the corpus next to this file, and `make fuzz` runs them on libFuzzer's mutations of
//! it.

use std::path::Path;

use forest_core::id::{ForestId, NodeId};
use forest_core::registry::{Document, Holder, Registry};
use forest_core::secrets::Secrets;
use morpheus::testing::config::Config;
use morpheus::testing::environment::Environment;
use morpheus::testing::webdav::propfind;
use url::Url;

/// A fuzz target. It parses the bytes and panics if an invariant is violated.
pub(crate) type Read = fn(&[u8]);

/// All targets, keyed by the name of their corpus directory.
pub(crate) const ALL: &[(&str, Read)] = &[
    ("registry", registry),
    ("secrets", secrets),
    ("lease", lease),
    ("config", config),
    ("listing", listing),
];

fn ids() -> (ForestId, NodeId) {
    ("grove".parse().expect("a valid id"), "grove-node-1".parse().expect("a valid id"))
}

/// Fuzzes the parser of registry.json and its copies.
fn registry(bytes: &[u8]) {
    let Ok(registry) = Registry::parse(bytes) else { return };
    let (forest, node) = ids();
    let followed = registry.followed(&forest, &node);
    assert!(followed.names().len() <= 256 && followed.left_out.to_string().len() < 8192);
    assert!(followed.others.iter().all(|node| node.ports.cluster != 0));
    let _ = (registry.tombstone(&forest, &node), registry.every_node().len(), registry.forest_names().len());
    drop(followed);
    same(&registry, &registry.render());
}

/// Fuzzes the parser of the cluster record, `secrets/FOREST.json`.
fn secrets(bytes: &[u8]) {
    let Ok(secrets) = Secrets::parse(bytes) else { return };
    let (_, node) = ids();
    let now = jiff::Timestamp::UNIX_EPOCH;
    for next in
        [secrets.take_witness(&node), secrets.begin_rotation(None, now), secrets.begin_leaving(&node, now)]
    {
        // Every change must yield a valid record.
        assert!(next.is_none_or(|next| next.record().is_some()));
    }
    let _ = secrets.witnesses(["a", "b"]).take(100).count();
    same(&secrets, &secrets.render());
}

/// Fuzzes the parser of the lease holder's record.
fn lease(bytes: &[u8]) {
    assert!(Holder::read(bytes).to_string().len() < 32 << 10);
}

/// Fuzzes the parser of config.yaml. agent.yaml uses the same YAML reader.
fn config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Err(err) = Config::parse(text, Path::new("config.yaml"), &Environment::default()) {
        assert!(!err.to_string().contains('\n'));
    }
}

/// Fuzzes the parser of WebDAV directory listings.
fn listing(bytes: &[u8]) {
    let url = Url::parse("https://host/a%20b/").expect("a URL");
    let _ = propfind::modified(bytes, &url);
    let _ = propfind::names(bytes, &url);
}

/// Asserts that the rendered `text` parses back to `document`.
fn same<D: Document + PartialEq>(document: &D, text: &str) {
    // Pretty-printing may push the text over the size limit, so a parse error is allowed.
    if let Ok(read) = D::parse(text.as_bytes()) {
        assert!(read == *document, "the document changed in a render and parse round trip");
    }
}
