//! Helpers for the WebDAV tests. They build on the registry test suite of forest-core.

pub(crate) mod cli;
pub(crate) mod contention;
pub(crate) mod dav;
