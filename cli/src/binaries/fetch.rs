//! Downloads a binary that is configured by URL and SHA-256.

use std::time::Duration;

use forest_core::binary::{Sha256, redact_url};
use forest_core::reason::Reason;

use crate::binaries::download;
use crate::config::BinaryDownloadUrlAndDigest;
use crate::error::CliError;
use crate::ui::progress::ProgressReporter;

/// Timeout for connecting and for each read while downloading the engine binary.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// Downloads the engine binary, and returns its contents after verifying them against the configured SHA-256.
pub(crate) async fn download_verified(
    name: &str,
    source: &BinaryDownloadUrlAndDigest,
    progress: &mut ProgressReporter,
) -> Result<Vec<u8>, CliError> {
    let display_url = redact_url(&source.url);
    let download_error = |cause: &str| {
        let message = format!("failed to download {name} from {display_url}: {cause}");
        CliError::with_remedy(Reason::DownloadFailed, message)
    };
    let bytes = match source.url.scheme() {
        "file" => {
            let path =
                source.url.to_file_path().map_err(|()| download_error("the URL is not a local file path"))?;
            std::fs::read(path).map_err(|err| download_error(&err.to_string()))?
        }
        _ => {
            let label = format!("downloading {name}");
            let body = download::get(&source.url, NETWORK_TIMEOUT, |received, total| {
                progress.set_transfer_progress(&label, received, total);
            })
            .await;
            body.map_err(|err| download_error(&err.to_string()))?
        }
    };
    let sha256 = Sha256::digest(&bytes);
    if sha256 != source.sha256 {
        let message = format!(
            "checksum mismatch for {name}: {display_url} has the SHA-256 {sha256}, but engine.sha256 is {}",
            source.sha256
        );
        return Err(CliError::new(Reason::DownloadSha256, message));
    }
    Ok(bytes)
}
