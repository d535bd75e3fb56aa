//! Renders the cloud-config document: files that contain the values, and commands that are identical on every machine.

use forest_core::agent_yaml::DEFAULT_SHARE_PASSWORD_FILE;
use forest_core::secret::Secret;
use forest_core::yaml::to_yaml;
use serde::Serialize;
use serde_saphyr::{DoubleQuoted, FlowSeq, LitStr};

use crate::plan::{CloudInitInputs, CloudInitRenderError};
use crate::{agent_yaml, curl};

const AGENT_YAML_PATH: &str = "/etc/morpheus/agent.yaml";
/// The curl config file and the agent's checksum file are in /run, because they are needed only during the first boot.
const CURL_CONFIG_PATH: &str = "/run/forest-plant/agent.curl";
const CHECKSUM_PATH: &str = "/run/forest-plant/agent.sha256";
/// The path to which a new machine downloads the agent. It is next to the final path, because the file is moved there,
/// and /run is small and may be mounted noexec.
const DOWNLOAD_PATH: &str = "/usr/local/bin/forest-agent.new";
const AGENT_PATH: &str = "/usr/local/bin/forest-agent";
const HEADER: &str =
    "#cloud-config\n# Installs and starts forest-agent, which sets up the rest of the node.\n";

/// The commands that cloud-init runs as one `sh` script. `set -e` stops the script at the first failure.
const COMMANDS: [&[&str]; 7] = [
    &["set", "-e"],
    &[
        "curl",
        "--config",
        CURL_CONFIG_PATH,
        "--output",
        DOWNLOAD_PATH,
        "--proto",
        "=https",
        "--globoff",
        "--fail",
        "--silent",
        "--retry",
        "5",
        "--connect-timeout",
        "10",
        "--max-time",
        "600",
    ],
    &["sha256sum", "--check", CHECKSUM_PATH],
    &["chmod", "0755", DOWNLOAD_PATH],
    &["mv", DOWNLOAD_PATH, AGENT_PATH],
    &[AGENT_PATH, "install"],
    // Print the node's status at the end of the console output and the cloud-init log.
    &[AGENT_PATH, "status", "--wait", "60s"],
];

#[derive(Serialize)]
struct CloudInitConfigDocument<'a> {
    write_files: [CloudInitWriteFile<'a>; 4],
    runcmd: Vec<FlowSeq<&'static [&'static str]>>,
}

#[derive(Serialize)]
struct CloudInitWriteFile<'a> {
    path: &'static str,
    permissions: DoubleQuoted<&'static str>,
    content: CloudInitFileContent<'a>,
}

/// File content, always quoted or a block scalar. cloud-init uses YAML 1.1, which would parse a plain `yes` or
/// `2026-11-22` as another type.
#[derive(Serialize)]
#[serde(untagged)]
enum CloudInitFileContent<'a> {
    Block(LitStr<'a>),
    Quoted(DoubleQuoted<&'a str>),
}

/// Renders the cloud-init user data for `inputs`.
pub(crate) fn render(inputs: &CloudInitInputs) -> Result<Secret, CloudInitRenderError> {
    let file = |path, content| CloudInitWriteFile { path, permissions: DoubleQuoted("0600"), content };
    let lines = |text| CloudInitFileContent::Block(LitStr(text));
    let agent = agent_yaml::render(inputs)?;
    let curl = curl::render_config(inputs);
    let checksum = format!("{}  {DOWNLOAD_PATH}\n", inputs.agent.download.sha256);
    let config = CloudInitConfigDocument {
        write_files: [
            file(AGENT_YAML_PATH, lines(&agent)),
            file(
                DEFAULT_SHARE_PASSWORD_FILE,
                CloudInitFileContent::Quoted(DoubleQuoted(inputs.share.password.expose())),
            ),
            file(CURL_CONFIG_PATH, lines(curl.expose())),
            file(CHECKSUM_PATH, lines(&checksum)),
        ],
        runcmd: COMMANDS.map(FlowSeq).into(),
    };
    Ok([HEADER, Secret::from(to_yaml(&config)?).expose()].concat().into())
}
