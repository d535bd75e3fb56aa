//! Protocol between the agent and the mount helper (`forest-share.service`), the only process that is allowed to mount.
//! Connecting to the helper's socket is the whole request, because the helper reads the share from `agent.yaml`. The
//! response is one JSON object.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::{Reason, ReceivedReasonCode};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Timeout of a request to the mount helper. It exceeds the helper's own timeouts, even for a server with several
/// addresses.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum size of the mount helper's response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 64 << 10;

/// The response of the mount helper, the service that mounts the share for the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum MountHelperResponse {
    Mounted(String),
    Failed { reason: ReceivedReasonCode, message: String, advice: Option<String>, public: Option<String> },
}

/// Asks the mount helper at `socket` to mount the share, and returns a description of the mount.
///
/// # Errors
/// Returns the helper's fault, or `share_mount_failed` if the helper gives no valid response.
pub async fn request_mount(socket: &Path) -> Result<String, Fault> {
    let exchange = async {
        let stream = UnixStream::connect(socket).await?;
        let mut text = Vec::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut text).await?;
        Ok::<_, std::io::Error>(text)
    };
    let helper_fault = |cause: String| {
        let message = format!("request to the mount helper at {} failed: {cause}", socket.display());
        Fault::new(Reason::ShareMountFailed, message)
            .with_remedy("check `systemctl status forest-share.service`")
    };

    let text = match timeout(REQUEST_TIMEOUT, exchange).await {
        Ok(Ok(text)) => text,
        Ok(Err(err)) => return Err(helper_fault(err.to_string())),
        Err(_) => return Err(helper_fault(format!("timed out after {} s", REQUEST_TIMEOUT.as_secs()))),
    };

    match serde_json::from_slice(&text) {
        Ok(MountHelperResponse::Mounted(description)) => Ok(description),
        Ok(MountHelperResponse::Failed { reason, message, advice, public }) => {
            let reason = reason.known().unwrap_or(Reason::ShareMountFailed);
            Err(Fault { remedy_override: advice, public_override: public, ..Fault::new(reason, message) })
        }
        Err(err) => Err(helper_fault(format!("invalid response: {err}"))),
    }
}

/// Sends the result of a mount to the agent that requested it.
///
/// # Errors
/// Fails if the requester has disconnected.
pub fn send_response(connection: &mut impl Write, result: Result<String, Fault>) -> std::io::Result<()> {
    let response = match result {
        Ok(description) => MountHelperResponse::Mounted(description),
        Err(Fault { reason, message, remedy_override, public_override, .. }) => MountHelperResponse::Failed {
            reason: reason.into(),
            message,
            advice: remedy_override,
            public: public_override,
        },
    };
    connection.write_all(&serde_json::to_vec(&response)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    async fn round_trip(result: Option<Result<String, Fault>>) -> Result<String, Fault> {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let helper = std::thread::spawn(move || {
            let (mut connection, _) = listener.accept().unwrap();
            if let Some(result) = result {
                send_response(&mut connection, result).unwrap();
            }
        });
        let received = request_mount(&socket).await;
        helper.join().unwrap();
        received
    }

    #[tokio::test]
    async fn mount_helper_success_and_error_replies_reach_the_agent_unchanged() {
        assert_eq!(round_trip(Some(Ok("mounted".into()))).await, Ok("mounted".into()));
        let fault =
            Fault::new(Reason::ShareWrongPassword, "no").with_remedy("another").with_public_message("hidden");
        assert_eq!(round_trip(Some(Err(fault.clone()))).await, Err(fault));
    }

    #[tokio::test]
    async fn error_names_the_mount_helper_service_when_it_is_missing_or_does_not_reply() {
        for fault in [
            round_trip(None).await.unwrap_err(),
            request_mount(Path::new("/nowhere/socket")).await.unwrap_err(),
        ] {
            assert_eq!(fault.reason, Reason::ShareMountFailed);
            assert!(fault.message.contains("socket") && fault.remedy().contains("forest-share"), "{fault}");
        }
    }
}
