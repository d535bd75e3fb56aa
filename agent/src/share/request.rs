//! Protocol between the agent and the mount helper (`forest-share.service`), the only process that is allowed to mount.
//! Connecting to the helper's socket is the whole request, because the helper reads the share from `agent.yaml`. The
//! response is one JSON object.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use forest_core::reason::Reason;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::fault::Fault;

/// Request timeout. It exceeds the helper's own timeouts, even for a server with several addresses.
const PATIENCE: Duration = Duration::from_secs(90);
/// Maximum response size in bytes.
const LONGEST: u64 = 64 << 10;

/// The helper's response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Answer {
    Mounted(String),
    Failed { reason: String, message: String, advice: Option<String>, public: Option<String> },
}

/// Asks the helper at `socket` to mount the share, and returns a description of the mount.
///
/// # Errors
/// Returns the helper's fault, or `share_mount_failed` if the helper gives no valid response.
pub async fn ask(socket: &Path) -> Result<String, Fault> {
    let asked = async {
        let stream = UnixStream::connect(socket).await?;
        let mut text = Vec::new();
        stream.take(LONGEST).read_to_end(&mut text).await?;
        Ok::<_, std::io::Error>(text)
    };
    let silent = |why: String| {
        let message = format!("request to the mount helper at {} failed: {why}", socket.display());
        Fault::new(Reason::ShareMountFailed, message).advise("check `systemctl status forest-share.service`")
    };
    let text = match timeout(PATIENCE, asked).await {
        Ok(Ok(text)) => text,
        Ok(Err(err)) => return Err(silent(err.to_string())),
        Err(_) => return Err(silent(format!("timed out after {} s", PATIENCE.as_secs()))),
    };
    match serde_json::from_slice(&text) {
        Ok(Answer::Mounted(what)) => Ok(what),
        Ok(Answer::Failed { reason, message, advice, public }) => {
            let reason = Reason::of_code(&reason).unwrap_or(Reason::ShareMountFailed);
            Err(Fault { reason, message, advice, public })
        }
        Err(err) => Err(silent(format!("invalid response: {err}"))),
    }
}

/// Sends the result of a mount to the requester.
///
/// # Errors
/// Fails if the requester has disconnected.
pub fn answer(asker: &mut impl Write, result: Result<String, Fault>) -> std::io::Result<()> {
    let answer = match result {
        Ok(what) => Answer::Mounted(what),
        Err(Fault { reason, message, advice, public }) => {
            Answer::Failed { reason: reason.code().to_owned(), message, advice, public }
        }
    };
    asker.write_all(&serde_json::to_vec(&answer)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    async fn told(result: Option<Result<String, Fault>>) -> Result<String, Fault> {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let answering = std::thread::spawn(move || {
            let (mut asker, _) = listener.accept().unwrap();
            if let Some(result) = result {
                answer(&mut asker, result).unwrap();
            }
        });
        let told = ask(&socket).await;
        answering.join().unwrap();
        told
    }

    #[tokio::test]
    async fn result_and_fault_reach_the_requester_unchanged() {
        assert_eq!(told(Some(Ok("mounted".into()))).await, Ok("mounted".into()));
        let fault = Fault::new(Reason::ShareWrongPassword, "no").advise("another").withhold("hidden");
        assert_eq!(told(Some(Err(fault.clone()))).await, Err(fault));
    }

    #[tokio::test]
    async fn missing_or_unresponsive_helper_is_named_in_the_error() {
        for fault in [told(None).await.unwrap_err(), ask(Path::new("/nowhere/socket")).await.unwrap_err()] {
            assert_eq!(fault.reason, Reason::ShareMountFailed);
            assert!(fault.message.contains("socket") && fault.remedy().contains("forest-share"), "{fault}");
        }
    }
}
