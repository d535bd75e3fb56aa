//! Renders the script that downloads and installs the agent. cloud-init runs it at every boot, and it deletes itself
//! once the agent is installed, so a reboot during the first boot loses nothing.
//!
//! The script retries the download without a limit, because morpheus may still be uploading the agent. It starts a new
//! curl each time. curl's own `--retry` does not cover a 401, and curl 8.23 caches an unknown host name across its retries.

use forest_basics::binary::{BinaryDownloadUrlAndDigest, COMPRESSED_SUFFIX};
use forest_basics::storage_box::{LOGIN_RETRY_STEP, MAX_LOGIN_RETRY_DELAY, main_host};

/// cloud-init runs every executable in this directory at every boot. Unlike `runcmd`, this does not replace the
/// commands in the provider's vendor data.
pub(crate) const SCRIPT_PATH: &str = "/var/lib/cloud/scripts/per-boot/install-forest-agent";
pub(crate) const CURL_CONFIG_PATH: &str = "/etc/morpheus/agent.curl";
/// The path to which a new machine downloads the agent. /run would be too small.
const DOWNLOAD_PATH: &str = "/usr/local/bin/forest-agent.new";
const AGENT_PATH: &str = "/usr/local/bin/forest-agent";

/// Returns the file that curl writes. It keeps the suffix of a compressed agent, which gzip then removes.
pub(crate) fn curl_output(agent: &BinaryDownloadUrlAndDigest) -> String {
    let suffix = if is_compressed(agent) { COMPRESSED_SUFFIX } else { "" };
    format!("{DOWNLOAD_PATH}{suffix}")
}

fn is_compressed(agent: &BinaryDownloadUrlAndDigest) -> bool {
    agent.url.path().ends_with(COMPRESSED_SUFFIX)
}

/// Returns the installation script. Its only variable parts are a hexadecimal digest and the result of [`main_host`],
/// neither of which needs quoting.
pub(crate) fn render(agent: &BinaryDownloadUrlAndDigest) -> String {
    // If a subaccount's name does not resolve (curl's exit code 6), the next attempt connects to its Storage Box. curl
    // still requests and verifies the subaccount's name. An empty `$via` leaves the destination unchanged.
    let loop_start = match agent.url.host_str().and_then(main_host) {
        Some(host) => format!(
            r#"until status=$(curl --config {CURL_CONFIG_PATH} --connect-to "::$via:"); do
  # If the name does not resolve yet, try the Storage Box's main address.
  if [ $? = 6 ] && [ -z "$via" ]; then via={host}; continue; fi
  via="#
        ),
        None => format!("until status=$(curl --config {CURL_CONFIG_PATH}); do"),
    };

    let step = LOGIN_RETRY_STEP.as_secs();
    let max = MAX_LOGIN_RETRY_DELAY.as_secs();
    let sha256 = &agent.sha256;
    let unpack =
        if is_compressed(agent) { format!("gzip -df {}\n", curl_output(agent)) } else { String::new() };

    // The last line prints the node's status on the console. A node that is not healthy yet is no failure of the
    // installation, because the agent keeps trying.
    format!(
        r#"#!/bin/sh -e
{loop_start}
  case $status in
    401|403) sleep $((delay += delay < {max} ? {step} : 0)) ;;  # Back off after a refused login.
    *) sleep 5 ;;
  esac
done
{unpack}echo '{sha256}  {DOWNLOAD_PATH}' | sha256sum --check
install -m 0755 {DOWNLOAD_PATH} {AGENT_PATH}
sync {AGENT_PATH}
{AGENT_PATH} install --security-updates
rm "$0" {CURL_CONFIG_PATH} {DOWNLOAD_PATH}
{AGENT_PATH} status --wait 60s || true
"#
    )
}
