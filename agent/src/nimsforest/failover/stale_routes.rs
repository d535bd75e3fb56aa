//! Closes this host's route connections to a node that is down or no longer a member, with `ss -K`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::timeout;

use crate::config::AgentSettings;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// Closes the route connections between this host and the one with the route address `node`, for all servers.
///
/// # Errors
/// Fails if `ss` cannot be run, exits with an error or leaves a connection open.
pub async fn close_routes(node: SocketAddr, settings: &AgentSettings) -> anyhow::Result<()> {
    // Without brackets, `ss` takes the end of an IPv6 address for a port.
    let ip = node.ip();
    let remote_ip = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
    let remote_port = node.port();
    let local_port = settings.listen.cluster.port();
    // The other node is assumed to use the same ports for its ingress server and witness as this one.
    let ingress_port = settings.ingress_listen().cluster.port();
    let witness_port = settings.witness_listen().cluster.port();
    let filter = format!(
        "dst {remote_ip} and ( dport = :{remote_port} or sport = :{local_port} \
         or dport = :{ingress_port} or sport = :{ingress_port} or dport = :{witness_port} or sport = :{witness_port} )"
    );
    let established = format!("state established {filter}");

    let before = run_ss("-Htn", &established).await?.stdout;
    let messages = run_ss("-HtnK", &filter).await?.stderr;
    // `ss -K` also exits with 0 if it lacks permission, or if the kernel cannot close sockets (iproute2 6.1).
    let after = run_ss("-Htn", &established).await?.stdout;
    let open_count = endpoints(&before).intersection(&endpoints(&after)).count();
    ensure!(open_count == 0, "`ss -K` left {open_count} connections open: {}", messages.trim());
    Ok(())
}

struct SsOutput {
    stdout: String,
    stderr: String,
}

/// Runs `ss` on the connections that match `filter`.
async fn run_ss(options: &str, filter: &str) -> anyhow::Result<SsOutput> {
    let mut command = tokio::process::Command::new("ss");
    command.arg(options).args(filter.split(' ')).kill_on_drop(true);
    let output = timeout(COMMAND_TIMEOUT, command.output()).await.context("`ss` timed out")?;
    let output = output.context("failed to run `ss`, which is in the package iproute2")?;
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    ensure!(output.status.success(), "`ss {options}` failed ({}): {}", output.status, stderr.trim());
    Ok(SsOutput { stdout, stderr })
}

/// Returns the local and remote address of each connection in the output of `ss`. They follow the two queue lengths.
fn endpoints(listing: &str) -> BTreeSet<Vec<&str>> {
    listing.lines().map(|line| line.split_whitespace().skip(2).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_is_recognized_by_its_addresses_although_its_queues_change() {
        let before = endpoints("0 0 [fd00::1]:6222 [fd00::2]:40000\n0 0 [fd00::1]:6222 [fd00::2]:40001\n");
        let after = endpoints("0 512 [fd00::1]:6222 [fd00::2]:40000\n0 0 [fd00::1]:6222 [fd00::2]:40002\n");
        assert_eq!(before.intersection(&after).count(), 1);
    }

    #[tokio::test]
    async fn failure_of_ss_is_an_error() {
        assert!(run_ss("-Htn", "dport =").await.is_err());
    }
}
