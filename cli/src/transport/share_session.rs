//! A run of `forest-agent rpc` that answers requests to the built-in share, each in one round trip.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use forest_core::rpc::{self, AnyAgentRequest, OpenShare, RpcMessage, ShareRequest};
use forest_shared_file::RegistryBackendErrorKind;
use forest_shared_file::remote::{ShareFailure, ShareResponse};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::rpc::skip_to_greeting;

/// Timeout of a request, which may carry several megabytes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A session with one node. It ends when it is dropped.
pub(crate) struct ShareSession {
    _child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    is_open: bool,
}

impl ShareSession {
    /// Starts `command`, which runs `forest-agent rpc`.
    pub(crate) fn start(mut command: Command) -> Result<Self, ShareFailure> {
        let failure = |err: io::Error| ShareFailure::no_host(format!("failed to run ssh: {err}"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn().map_err(failure)?;
        let (input, output) = child
            .stdin
            .take()
            .zip(child.stdout.take())
            .ok_or_else(|| failure(io::ErrorKind::BrokenPipe.into()))?;
        Ok(Self { _child: child, input, output: BufReader::new(output), is_open: false })
    }

    /// Sends `request`, and returns its response.
    ///
    /// # Errors
    /// Returns the node's failure. After one of the kind `Ambiguous`, the session must not be used again.
    pub(crate) async fn request<T: DeserializeOwned>(
        &mut self,
        request: &ShareRequest,
    ) -> Result<T, ShareFailure> {
        let cause = match tokio::time::timeout(REQUEST_TIMEOUT, self.exchange(request)).await {
            Ok(Ok(response)) => return response,
            Ok(Err(_)) if !self.is_open => {
                "forest-agent is not installed there, or does not start".to_owned()
            }
            Ok(Err(err)) => format!("the connection to forest-agent was lost ({})", err.kind()),
            Err(_) => format!("forest-agent did not respond in {} s", REQUEST_TIMEOUT.as_secs()),
        };
        Err(ShareFailure::new(RegistryBackendErrorKind::Ambiguous, cause))
    }

    /// Sends `request` and reads the response. It fails if none arrives, in which case the effect is unknown.
    async fn exchange<T: DeserializeOwned>(
        &mut self,
        request: &ShareRequest,
    ) -> io::Result<ShareResponse<T>> {
        let mut lines = Vec::new();
        if !self.is_open {
            skip_to_greeting(&mut self.output).await?;
            rpc::write_line(&mut lines, &AnyAgentRequest::from(OpenShare))?;
        }
        rpc::write_line(&mut lines, request)?;
        self.input.write_all(&lines).await?;
        loop {
            let mut line = Vec::new();
            (&mut self.output).take(rpc::MAX_MESSAGE_BYTES).read_until(b'\n', &mut line).await?;
            match RpcMessage::parse(&line) {
                Ok(RpcMessage::Error(error)) => return Ok(Err(ShareFailure::no_host(error.message))),
                Ok(_) => self.is_open = true,
                Err(_) => return Ok(serde_json::from_slice(&line)?),
            }
        }
    }
}
