//! Downloads a binary that is configured by URL and SHA-256.

use std::time::Duration;

use forest_core::program::{Sha256, printable};
use forest_core::reason::Reason;

use crate::config::Download;
use crate::download;
use crate::failure::Failure;
use crate::ui::progress::Progress;

/// Timeout for connecting and for each read.
const STALL: Duration = Duration::from_secs(30);

/// Returns the contents of the binary after verifying them against the configured SHA-256.
pub(crate) async fn fetch(name: &str, from: &Download, progress: &mut Progress) -> Result<Vec<u8>, Failure> {
    let shown = printable(&from.url);
    let failed = |why: &str| {
        let message =
            format!("failed to download {name} from {shown}: {why}; {}", Reason::DownloadFailed.remedy());
        Failure::new(Reason::DownloadFailed, message)
    };
    let bytes = match from.url.scheme() {
        "file" => {
            let path = from.url.to_file_path().map_err(|()| failed("the URL is not a local file path"))?;
            std::fs::read(path).map_err(|err| failed(&err.to_string()))?
        }
        _ => {
            let label = format!("downloading {name}");
            let body =
                download::get(&from.url, STALL, |done, total| progress.part(&label, done, total)).await;
            body.map_err(|err| failed(&err.to_string()))?
        }
    };
    let sha256 = Sha256::of(&bytes);
    if sha256 != from.sha256 {
        let message = format!(
            "checksum mismatch for {name}: {shown} has the SHA-256 {sha256}, but engine.sha256 is {}",
            from.sha256
        );
        return Err(Failure::new(Reason::DownloadSha256, message));
    }
    Ok(bytes)
}
