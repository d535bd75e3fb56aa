//! Renders the script that downloads and installs the agent. cloud-init runs it at every boot, and it deletes itself
//! once the agent is installed, so a reboot during the first boot loses nothing.
//!
//! The script retries the download without a limit, and starts a new curl each time. curl's own `--retry` does not
//! cover a 401, and curl 8.23 caches an unknown host name across its retries.

use forest_core::binary::BinaryDownloadUrlAndDigest;
use forest_core::storage_box::{LOGIN_RETRY_STEP, MAX_LOGIN_RETRY_DELAY, main_host};

/// cloud-init runs every executable in this directory at every boot. Unlike `runcmd`, this does not replace the
/// commands in the provider's vendor data.
pub(crate) const SCRIPT_PATH: &str = "/var/lib/cloud/scripts/per-boot/install-forest-agent";
pub(crate) const CURL_CONFIG_PATH: &str = "/etc/morpheus/agent.curl";
/// The path to which a new machine downloads the agent. /run would be too small.
const DOWNLOAD_PATH: &str = "/usr/local/bin/forest-agent.new";
const AGENT_PATH: &str = "/usr/local/bin/forest-agent";

const CURL_OPTIONS: &str = "--proto =https --globoff --fail --silent --connect-timeout 10 --max-time 600";
/// A curl `write-out` format that prints the HTTP status to stdout. On failure it also prints the URL to stderr,
/// because curl's own message omits it.
const CURL_OUTPUT_FORMAT: &str =
    r"%{http_code}%{onerror}%{stderr}failed to download forest-agent from %{url_effective}: %{errormsg}\n";

/// Returns the installation script. Its only variable parts are a hexadecimal digest and the result of [`main_host`],
/// neither of which needs quoting.
pub(crate) fn render(agent: &BinaryDownloadUrlAndDigest) -> String {
    // If a subaccount's name does not resolve (curl's exit code 6), the next attempt connects to its Storage Box. curl
    // still requests and verifies the subaccount's name. An empty `$via` leaves the destination unchanged.
    let on_unknown_host =
        agent.url.host_str().and_then(main_host).map(|host| format!("6:*:) via={host} ;; "));
    let on_unknown_host = on_unknown_host.unwrap_or_default();
    let step = LOGIN_RETRY_STEP.as_secs();
    let max = MAX_LOGIN_RETRY_DELAY.as_secs();
    let sha256 = &agent.sha256;
    // The last line prints the node's status on the console. A node that is not healthy yet is no failure of the
    // installation, because the agent keeps trying.
    format!(
        r#"#!/bin/sh -e
until status=$(curl --config {CURL_CONFIG_PATH} --output {DOWNLOAD_PATH} --connect-to "::$via:" {CURL_OPTIONS} --write-out '{CURL_OUTPUT_FORMAT}'); do
  case $?:$status:$via in {on_unknown_host}*:40[13]:*) via=; sleep $((delay += delay < {max} ? {step} : 0)) ;; *) via=; sleep 5 ;; esac
done
echo '{sha256}  {DOWNLOAD_PATH}' | sha256sum --check
install -m 0755 {DOWNLOAD_PATH} {AGENT_PATH}
sync {AGENT_PATH}
{AGENT_PATH} install
rm "$0" {CURL_CONFIG_PATH} {DOWNLOAD_PATH}
{AGENT_PATH} status --wait 60s || true
"#
    )
}
