//! The requests to a built-in share. Each is one line of JSON, and so is its response, a `Result` with a [`ShareFailure`].
//! morpheus sends them after [`OpenShare`], and agents send them over mutual TLS.

use forest_basics::id::ForestId;
use forest_shared_file::remote::{FileOperation, FileReply, ShareFailure};
use forest_shared_file::{MAX_SHARED_FILE_BYTES, SharedFilePaths};
use serde::{Deserialize, Serialize};

use crate::cluster_record;
use crate::signed_document::{self, SignedForestDocument};

/// Maximum size in bytes of a line between two agents, which holds at most one document in Base64.
pub const MAX_SHARE_LINE_BYTES: u64 = MAX_SHARED_FILE_BYTES * 3 / 2;

/// Makes the agent answer each further line as a [`ShareRequest`], until its input ends. The daemon need not run.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenShare;

/// Stores the proposal or the confirmation of a move. It fails unless the node then has exactly this document.
#[derive(Debug, Serialize, Deserialize)]
pub struct MoveShare {
    /// The document that names the new location.
    pub document: SignedForestDocument,
    /// The first content of the new directory.
    pub copies: ShareCopies,
}

/// Unverified copies of the files that nodes write to the share.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ShareCopies {
    /// The text of registry.json.
    pub registry: Option<String>,
    /// The text of the cluster record.
    pub cluster_record: Option<String>,
}

/// A request to a node. It executes one that names a generation only if it is the host of that generation.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShareRequest {
    /// Executes an operation in this generation. The response is a [`FileReply`].
    File(u64, FileOperation),
    /// Returns a text that changes whenever one of the [documents](document_files) in this generation does.
    Stamp(u64),
    /// Returns the [`ShareOverview`] of this generation.
    Overview(u64),
    /// Returns the node's signed document if its counter is higher than this one, or else `null`.
    DocumentAfter(u64),
}

/// All that a command usually reads, in one round trip.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShareOverview {
    /// The node is the host, and these are the results of [`overview_operations`].
    Served(Vec<Result<FileReply, ShareFailure>>),
    /// The node does not serve the share.
    Cached {
        /// The reason for that.
        cause: ShareFailure,
        /// The node's signed document, which may name a later generation.
        document: SignedForestDocument,
        /// What the node has last read from the share.
        copies: ShareCopies,
    },
}

/// Returns the paths of the registry, the cluster record and the signed document on a built-in share.
#[must_use]
pub fn document_files(forest: &ForestId) -> [String; 3] {
    [SharedFilePaths::default(), cluster_record::file_paths(forest), signed_document::document_paths(forest)]
        .map(|paths| paths.file)
}

/// Returns the operations whose results are in an overview.
pub fn overview_operations(forest: &ForestId) -> impl Iterator<Item = FileOperation> + use<> {
    document_files(forest).into_iter().map(FileOperation::Read).chain([FileOperation::List(String::new())])
}
