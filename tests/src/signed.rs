//! Reads and writes the signed documents of test forests.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use forest_basics::id::{ForestId, NodeId};
use forest_basics::yaml::raw;
use forest_core::keys::ca::RootCa;
use forest_core::keys::{NODE_KEY_FILE, NodeKey, OperatorKey};
use forest_core::signed_document::{
    self, ForestDocument, Member, MemberState, SignedForestDocument, TrustedDocument,
};
use forest_shared_file::SharedFile as _;
use jiff::Timestamp;

/// The operator key of the simulated operator machines in this test process.
pub static OPERATOR_KEY: LazyLock<OperatorKey> =
    LazyLock::new(|| OperatorKey::generate().expect("failed to generate an operator key"));

fn forest_id(forest: &str) -> ForestId {
    forest.parse().expect("invalid forest id")
}

/// Returns the content of a forest's signed document in the registry's directory `share`, without verifying it.
/// It is unsealed if the forest is open, or if its operator is [`OPERATOR_KEY`] or the [local one](local_operator_key).
///
/// # Panics
/// Panics if the document is missing or invalid.
#[must_use]
pub fn read_document(share: &Path, forest: &str) -> ForestDocument {
    try_read_document(share, forest).expect("the signed document is missing or invalid")
}

/// Like [`read_document`], but returns `None` instead of panicking.
#[must_use]
pub fn try_read_document(share: &Path, forest: &str) -> Option<ForestDocument> {
    let path = share.join(signed_document::document_paths(&forest.parse().ok()?).file);
    let file = SignedForestDocument::parse(&fs::read(path).ok()?).ok()?;
    let sealed = TrustedDocument::from_own_copy(file).ok()?;
    let keys = [sealed.content().open_key.clone(), local_operator_key(share), Some(OPERATOR_KEY.clone())];
    let key = keys.into_iter().flatten().find(|key| sealed.content().operators.contains(key.public_key()));
    Some(key.iter().fold(sealed, |document, key| document.unseal(key)).content().clone())
}

/// Returns the operator key that morpheus has created in the home directory of the local forests in `share`.
#[must_use]
pub fn local_operator_key(share: &Path) -> Option<OperatorKey> {
    let home = share.parent()?.parent()?;
    ["config/morpheus/config.yaml", ".morpheus/config.yaml", "config.yaml"].into_iter().find_map(|file| {
        let config = raw::parse(&fs::read_to_string(home.join(file)).ok()?).ok()?;
        config.find("secrets.operator_key")?.text()?.parse().ok()
    })
}

/// Returns the names and digests of the binaries in a forest's signed document.
///
/// # Panics
/// Panics if the document is missing or invalid, or names no binaries.
#[must_use]
pub fn read_binaries(share: &Path, forest: &str) -> serde_json::Value {
    read_document(share, forest).deployment["binaries"].clone()
}

/// Returns the stage of the newest unfinished operation in a forest's signed document, if there is one.
///
/// # Panics
/// Panics if the document cannot be unsealed.
#[must_use]
pub fn unfinished_stage(share: &Path, forest: &str) -> Option<String> {
    let document = try_read_document(share, forest)?;
    assert!(!document.is_sealed(), "no known key unseals the operations");
    Some(document.unfinished_operations().last()?.stage.clone())
}

/// Returns the key of the node whose agent has `state_dir`.
///
/// # Panics
/// Panics if the key is missing or invalid.
#[must_use]
pub fn read_node_key(state_dir: &Path) -> NodeKey {
    let text = fs::read_to_string(state_dir.join(NODE_KEY_FILE)).expect("failed to read the node's key");
    text.parse().expect("the node's key is invalid")
}

/// Admits `node` with the key in its `state_dir`, which is created if necessary, and returns that key. A new member is
/// joining, as in a plant.
///
/// # Panics
/// Panics if the key cannot be written or admitted.
pub fn admit(document: &mut ForestDocument, node: &str, state_dir: &Path) -> NodeKey {
    if !state_dir.join(NODE_KEY_FILE).exists() {
        let key = NodeKey::generate().expect("failed to generate a key");
        write_private(&state_dir.join(NODE_KEY_FILE), key.to_secret().expose());
    }
    let key = read_node_key(state_dir);
    let node: NodeId = node.parse().expect("invalid node id");
    if document.membership.state_of(&node).is_none() {
        document.membership.members.push(Member::new(node.clone(), MemberState::Joining, None));
    }
    document.admit(&node, key.public_key()).expect("the key was refused");
    key
}

/// Returns a first document for `forest`, whose operator is [`OPERATOR_KEY`].
///
/// # Panics
/// Panics if the CA cannot be generated.
#[must_use]
pub fn new_document(forest: &str) -> ForestDocument {
    let forest = forest_id(forest);
    let root = RootCa::generate(&forest, Timestamp::now()).expect("failed to generate a CA");
    ForestDocument::new(forest, signed_document::generate_instance(), OPERATOR_KEY.public_key().clone(), root)
}

/// Signs `document` with `key`, and atomically writes it to the registry's directory `share`.
///
/// # Panics
/// Panics if the file cannot be written.
pub fn write_document(share: &Path, document: &ForestDocument, key: &OperatorKey) {
    let path = share.join(signed_document::document_paths(&document.forest).file);
    write_private(&path, &document.sign(key).expect("invalid document").file().render());
}

fn write_private(path: &Path, text: &str) {
    let dir = path.parent().expect("the path has no parent directory");
    fs::create_dir_all(dir).expect("failed to create a directory");
    let file = tempfile::NamedTempFile::new_in(dir).expect("failed to create a temporary file");
    fs::write(&file, text).expect("failed to write");
    file.persist(path).expect("failed to replace the file");
}
