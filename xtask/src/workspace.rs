//! Locations in the checkout.

use std::path::{Path, PathBuf};

/// Returns the absolute path of the checkout that this program was built from.
pub(crate) fn root() -> PathBuf {
    let crate_directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    crate_directory.parent().expect("the xtask crate is inside the workspace").to_owned()
}
