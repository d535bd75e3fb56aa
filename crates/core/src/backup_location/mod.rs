//! The names by which a backup is found: the bucket of its repository, and its id there. The module is pure.
//!
//! The spec, the signed document and the stream reports refer to backups by these. [`crate::backup`] reads and writes them.

mod bucket;
mod id;

pub use bucket::{BUCKET_SCHEME, BucketAccess, BucketCredentials, BucketUrl};
pub use id::BackupId;
pub(crate) use id::DATA_DIR;
