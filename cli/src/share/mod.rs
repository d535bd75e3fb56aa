//! The storage that morpheus shares with the nodes and with other operators.
//!
//! [`registry_client`] reads and updates the registry and the signed document, on a file system, over WebDAV or at a
//! member. It signs only the content of a document that it has verified. [`operation_lock`] lets one command at a time
//! change a forest, and [`bucket`] opens the storage of backups that are kept outside the share.

pub mod bucket;
pub(crate) mod earlier_files;
pub(crate) mod new_signer;
pub mod operation_lock;
pub mod registry_client;
pub(crate) mod voters;
mod webdav_backups;
