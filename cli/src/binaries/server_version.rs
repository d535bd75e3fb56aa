//! Reads the nats-server version of a binary, and refuses one that is too old.

use std::path::Path;

use forest_basics::platform;
use forest_basics::version::{NatsVersion, UnsupportedNatsVersion};
use forest_basics::version_command::read_version_line;
use forest_core::nats::quirks::has_known_data_losses;
use memchr::memmem;
use tokio::task::spawn_blocking;

use crate::error::CliError;

/// The line of Go build information that identifies a binary as nats-server itself. It is a prefix for `/v2` builds.
const NATS_SERVER_MAIN_PACKAGE: &[u8] = b"path\tgithub.com/nats-io/nats-server";
/// The struct tag of a stream setting that was added in the minimum supported version. It is present in 2.12.8 and
/// 2.15.1, and absent from 2.9.10. Change it together with [`forest_basics::version::MIN_SUPPORTED_VERSION`].
const MIN_VERSION_MARKER: &[u8] = b"json:\"allow_atomic";
/// A subject that was added in the first version without [known data losses](has_known_data_losses). It is present in
/// 2.15.1, and absent from 2.12.8 and 2.14.6.
const SAFE_VERSION_MARKER: &[u8] = b"JS.API.META.RESCUE";

/// Returns the version of the nats-server at `path`, or `None` if it prints none or cannot run on this machine.
pub async fn query_binary_version(path: &Path) -> Option<NatsVersion> {
    NatsVersion::from_version_output(&print_version(path).await?)
}

/// Checks the contents of a nats-server or NimsForest binary, which may be for another architecture, without executing it.
///
/// `source` is the path or URL that the error names. Many nats-server builds record no version, so those are recognized by
/// a stream setting. A binary that reveals nothing passes, and the agent checks it again before it starts it.
///
/// # Errors
/// `engine_unsupported` if the binary is, or embeds, a nats-server that is too old.
pub fn require_supported_contents(source: &str, contents: &[u8]) -> Result<(), CliError> {
    if let Ok(Some(version)) = NatsVersion::from_go_build_info(contents) {
        return Ok(version.require_supported(source)?);
    }
    let contains = |text| memmem::find(contents, text).is_some();
    if contains(NATS_SERVER_MAIN_PACKAGE) && !contains(MIN_VERSION_MARKER) {
        return Err(UnsupportedNatsVersion { binary: source.to_owned(), version: None }.into());
    }
    Ok(())
}

/// Returns whether `contents` is a nats-server with [known data losses](has_known_data_losses), without executing it.
pub(super) fn has_known_data_losses_in(contents: &[u8]) -> bool {
    if let Ok(Some(version)) = NatsVersion::from_go_build_info(contents) {
        return has_known_data_losses(version);
    }
    let contains = |text| memmem::find(contents, text).is_some();
    contains(NATS_SERVER_MAIN_PACKAGE) && !contains(SAFE_VERSION_MARKER)
}

/// Returns the line that the program at `path` prints for `--version`, or `None` if it does not run on this machine.
pub(super) async fn print_version(path: &Path) -> Option<String> {
    // Every program that morpheus handles is for Linux.
    if !platform::is_linux() {
        return None;
    }

    let binary = path.to_owned();
    spawn_blocking(move || read_version_line(&binary)).await.ok()?.ok()
}
