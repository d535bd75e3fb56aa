//! Downloads NimsForest from the operator's URL.
//!
//! The file stays in memory until a plan is executed. A plan can therefore not run it, and leaves nothing behind.

use forest_basics::binary::Sha256;
use forest_basics::binary_location::BinaryUrl;
use forest_basics::reason::Reason;

use crate::binaries::download::{self, NETWORK_TIMEOUT};
use crate::binaries::elf;
use crate::error::CliError;
use crate::ui::Ui;

const PROGRESS_LABEL: &str = "downloading NimsForest";

/// Returns the file at `source` and its digest. The caller checks that the file suits the nodes.
///
/// # Errors
/// Fails with `download_failed` if the transfer fails or yields no complete ELF file, and with `download_sha256` if
/// `source` states another digest.
pub(super) async fn fetch(source: &BinaryUrl, ui: &Ui) -> Result<(Vec<u8>, Sha256), CliError> {
    let url = &source.url;
    let mut progress = ui.progress();
    let result = download::get(url, NETWORK_TIMEOUT, |received, total| {
        progress.set_transfer_progress(PROGRESS_LABEL, received, total);
    })
    .await;
    progress.finish(PROGRESS_LABEL, if result.is_ok() { "done" } else { "failed" });

    let bytes = result.map_err(|err| {
        let message = format!("failed to download NimsForest from {url}: {err}; nothing was changed");
        let next = err
            .next_step()
            .unwrap_or("check the URL, or download the file yourself and give its path instead");
        CliError::new(Reason::DownloadFailed, message).with_next(next)
    })?;

    if !elf::is_complete(&bytes) {
        let message = format!("{url} is {}; nothing was changed", describe_unusable_file(&bytes));
        let next = "use the URL of the uncompressed binary for Linux";
        return Err(CliError::new(Reason::DownloadFailed, message).with_next(next));
    }

    let digest = Sha256::digest(&bytes);
    if let Some(expected) = source.sha256
        && expected != digest
    {
        let message = format!("{url} has the SHA-256 {digest} instead of {expected}; nothing was changed");
        let next = "check the digest, or give the path or URL of the expected release with --forest-binary \
                    or engine.binary";
        return Err(CliError::new(Reason::DownloadSha256, message).with_next(next));
    }
    Ok((bytes, digest))
}

/// Says what a server has sent instead of an executable. A release's page and its archive are the usual mistakes.
fn describe_unusable_file(bytes: &[u8]) -> &'static str {
    match bytes.trim_ascii_start() {
        [b'<', ..] => "a web page, not an ELF executable",
        [0x1f, 0x8b, ..] | [b'P', b'K', ..] => "an archive, not an ELF executable",
        _ => "not a complete 64-bit ELF executable",
    }
}
