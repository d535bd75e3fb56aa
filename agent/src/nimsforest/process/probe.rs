//! Probes the NimsForest application without adding a line to its log.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forest_jetstream::error::{NatsRequestErrorCause, NatsResult, NatsServerRequestError};
use forest_jetstream::monitor::dial_address;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::node::nimsforest::runs::{NimsforestApplicationProbeResult, NimsforestRunHistory};
use crate::servers::engine::nimsforest::log_patterns::OPERATIONAL_PATTERN;

/// Time after which a process that has not reported the end of its start is examined. The tested version starts within
/// seven seconds.
const EXPECTED_START_DURATION: Duration = Duration::from_secs(10);

/// Probes the engine process `pid` if it is NimsForest. Returns `None` if there is nothing to find out.
pub async fn probe_application(
    runs: &NimsforestRunHistory,
    pid: Option<u32>,
    now: Instant,
    timeout: Duration,
) -> Option<NimsforestApplicationProbeResult> {
    let pid = pid.filter(|pid| runs.pid() == Some(*pid))?;
    let startup = runs.startup()?;
    if !startup.operational && runs.uptime(now) >= EXPECTED_START_DURATION {
        // Examine the running file, because the configured one may be a script that starts it.
        let scan = tokio::task::spawn_blocking(move || can_report_operational(&format!("/proc/{pid}/exe")));
        if matches!(scan.await, Ok(Ok(false))) {
            return Some(NimsforestApplicationProbeResult::UnrecognizedBinary);
        }
    }
    Some(NimsforestApplicationProbeResult::Api(check_api(startup.api_address?, timeout).await))
}

/// Returns whether the executable at `path` contains the line with which the tested NimsForest ends its start.
fn can_report_operational(path: &str) -> io::Result<bool> {
    const CHUNK_BYTES: u64 = 256 << 10;
    let mut file = std::fs::File::open(path)?;
    let mut window = Vec::new();
    while io::copy(&mut io::Read::take(&mut file, CHUNK_BYTES), &mut window)? > 0 {
        if memchr::memmem::find(&window, OPERATIONAL_PATTERN.as_bytes()).is_some() {
            return Ok(true);
        }
        // Keep the end, because the line may continue in the next chunk.
        window.drain(..window.len().saturating_sub(OPERATIONAL_PATTERN.len()));
    }
    Ok(false)
}

/// Checks that the management API at `address` responds.
///
/// NimsForest logs every request that reaches its handlers, and its `/health` returns a constant. Go's HTTP server
/// answers `OPTIONS *` before any handler (<https://pkg.go.dev/net/http#Server>, `DisableGeneralOptionsHandler`).
async fn check_api(address: SocketAddr, timeout: Duration) -> NatsResult<()> {
    let address = dial_address(address);
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream
            .write_all(
                format!("OPTIONS * HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes(),
            )
            .await?;
        let mut start = [0; 5];
        stream.read_exact(&mut start).await?;
        Ok::<_, io::Error>(start)
    };
    let cause = match tokio::time::timeout(timeout, exchange).await {
        Ok(Ok(start)) if start == *b"HTTP/" => return Ok(()),
        Ok(Ok(_)) => NatsRequestErrorCause::from("the response is not HTTP"),
        Ok(Err(err)) => NatsRequestErrorCause::from(err.to_string()),
        Err(_) => NatsRequestErrorCause::TimedOut(timeout),
    };
    Err(NatsServerRequestError::new(format!("http://{address}"), cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operational_line_is_found_in_a_binary_even_across_two_chunks() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let scan = |text: &str| {
            std::fs::write(&file, "x".repeat((256 << 10) - 5) + text).unwrap();
            can_report_operational(file.path().to_str().unwrap()).unwrap()
        };
        assert!(scan(OPERATIONAL_PATTERN));
        assert!(!scan("NimsForest is up"));
    }
}
