//! Writes signed entries and tombstones to the registry of the test forest `grove`, whether it is open or closed.

use std::path::Path;

use forest_core::keys::{NodeKey, OperatorKey};
use forest_core::registry::{self, NodeRegistration, Registry};
use forest_core::signed_document::{ForestDocument, StatementKey};
use forest_core::testing::unique_registration;
use forest_shared_file::{
    FileUpdateOptions, FsRegistryBackend, ProcessIdentity, RegistryTimeouts, SystemClock,
};
use jiff::Timestamp;

use crate::signed::{OPERATOR_KEY, read_document, write_document};

/// Admits a node without an agent, and registers it at `ip`. Returns its key.
///
/// # Panics
/// Panics if the document or the `registry` cannot be changed.
pub fn add_member(registry: &Path, node: &str, ip: &str) -> NodeKey {
    let key = NodeKey::generate().expect("failed to generate a key");
    update(registry, |before, mut document, operator| {
        let now = Timestamp::now();
        let address = ip.parse().expect("invalid address");
        let registration = NodeRegistration { address, ..unique_registration(&document.forest, node, now) };
        document.admit(&registration.node, key.public_key()).expect("the key was refused");
        document.counter += 1;
        write_document(registry.parent()?, &document, operator);
        let after = registry::register(before, &registration).expect("the entry conflicts").registry?;
        Some(after.with_signed_entry(before, &document, &registration.node, &key, now))
    });
    key
}

/// Gives `node` a tombstone that the operator has signed, and leaves its entry in place.
///
/// # Panics
/// Panics if the `registry` cannot be changed.
pub fn add_tombstone(registry: &Path, node: &str) {
    let node = node.parse().expect("invalid node id");
    update(registry, |before, document, operator| {
        registry::add_signed_tombstone(
            before,
            &document,
            StatementKey::Operator(operator),
            &node,
            Timestamp::now(),
        )
    });
}

fn update(path: &Path, change: impl Fn(&Registry, ForestDocument, &OperatorKey) -> Option<Registry>) {
    let share = path.parent().expect("the registry has no directory");
    let backend = FsRegistryBackend::open(share, None).expect("failed to open the share");
    let change = |before: &Registry| {
        let document = read_document(share, "grove");
        let operator = document.open_key.clone().unwrap_or_else(|| OPERATOR_KEY.clone());
        Ok::<_, !>(change(before, document, &operator))
    };
    let owner = ProcessIdentity::current("test");
    let options = FileUpdateOptions::default();
    forest_shared_file::update(
        &backend,
        &SystemClock,
        &owner,
        &RegistryTimeouts::default(),
        &options,
        change,
    )
    .expect("failed to update the registry");
}
