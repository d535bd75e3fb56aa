//! The share that the node uses, once it is ready.

use forest_host::share::ShareDir;

/// The place of the registry, as the `share` step has found it.
#[derive(Debug)]
pub enum OpenedShare {
    /// A local or mounted directory.
    Directory(ShareDir),
    /// The built-in share, whose host is looked up for each request.
    BuiltIn,
}
