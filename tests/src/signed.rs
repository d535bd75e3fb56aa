//! Reads and writes the signed documents of test forests.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use forest_core::ca::CertificateAuthority;
use forest_core::cluster_record::{self, ClusterRecordDocument, ForestCredentials, SharedClusterRecord};
use forest_core::id::ForestId;
use forest_core::registry::SharedDocument as _;
use forest_core::signed_document::{
    self, ForestDocument, OperatorKey, SignedForestDocument, TrustedDocument,
};
use jiff::Timestamp;

/// The operator key of the simulated operator machines in this test process.
pub static OPERATOR_KEY: LazyLock<OperatorKey> =
    LazyLock::new(|| OperatorKey::generate().expect("failed to generate an operator key"));

fn forest_id(forest: &str) -> ForestId {
    forest.parse().expect("invalid forest id")
}

/// Returns the content of a forest's signed document in the registry's directory `share`, without verifying it.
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
    Some(TrustedDocument::from_own_copy(file).ok()?.content().clone())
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
#[must_use]
pub fn unfinished_stage(share: &Path, forest: &str) -> Option<String> {
    Some(try_read_document(share, forest)?.unfinished_operations().last()?.stage.clone())
}

/// Returns the cluster record of a signed forest, with the credentials of its signed document.
///
/// # Panics
/// Panics if either file is missing or invalid.
#[must_use]
pub fn read_record(share: &Path, forest: &str) -> SharedClusterRecord {
    let bytes = fs::read(share.join(cluster_record::document_paths(&forest_id(forest)).file));
    let record = ClusterRecordDocument::parse(&bytes.expect("failed to read the cluster record"));
    let record = record.expect("the cluster record is invalid");
    let record = record.with_signed_credentials(&read_document(share, forest).credentials);
    record.record().expect("the forest is not bootstrapped").clone()
}

/// Returns a first document for `forest`, whose operator is [`OPERATOR_KEY`].
///
/// # Panics
/// Panics if the CA cannot be generated.
#[must_use]
pub fn new_document(forest: &str) -> ForestDocument {
    let forest = forest_id(forest);
    let ca = CertificateAuthority::generate(&forest, Timestamp::now()).expect("failed to generate a CA");
    let credentials = ForestCredentials::generate(Some(ca));
    ForestDocument::new(
        forest,
        signed_document::generate_instance(),
        OPERATOR_KEY.public_key().clone(),
        credentials,
    )
}

/// Signs `document` with `key`, and atomically writes it to the registry's directory `share`.
///
/// # Panics
/// Panics if the file cannot be written.
pub fn write_document(share: &Path, document: &ForestDocument, key: &OperatorKey) {
    let dir = share.join(cluster_record::RECORD_DIR);
    fs::create_dir_all(&dir).expect("failed to create the directory of the secrets");
    let file = tempfile::NamedTempFile::new_in(dir).expect("failed to create a temporary file");
    fs::write(&file, document.sign(key).expect("invalid document").file().render()).expect("failed to write");
    let path = share.join(signed_document::document_paths(&document.forest).file);
    file.persist(path).expect("failed to replace the signed document");
}
