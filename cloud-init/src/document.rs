//! Renders the cloud-config document: files that contain the values, and commands that are identical on every machine.

use forest_core::agent_yaml::SHARE_PASSWORD;
use forest_core::secret::Secret;
use forest_core::yaml::write;
use serde::Serialize;
use serde_saphyr::{DoubleQuoted, FlowSeq, LitStr};

use crate::plan::{RenderError, UserData};
use crate::{agent_yaml, curl};

const AGENT_YAML: &str = "/etc/morpheus/agent.yaml";
/// This file and the checksum are in /run, because they are needed only during the first boot.
const CURL_CONFIG: &str = "/run/forest-plant/agent.curl";
const CHECKSUM: &str = "/run/forest-plant/agent.sha256";
/// The download path. It is next to the final path, because the file is moved there, and /run is small and may be
/// mounted noexec.
const FETCHED: &str = "/usr/local/bin/forest-agent.new";
const AGENT: &str = "/usr/local/bin/forest-agent";
const HEAD: &str =
    "#cloud-config\n# Installs and starts forest-agent, which sets up the rest of the node.\n";

/// The commands that cloud-init runs as one `sh` script. `set -e` stops the script at the first failure.
const COMMANDS: [&[&str]; 7] = [
    &["set", "-e"],
    &[
        "curl",
        "--config",
        CURL_CONFIG,
        "--output",
        FETCHED,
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
    &["sha256sum", "--check", CHECKSUM],
    &["chmod", "0755", FETCHED],
    &["mv", FETCHED, AGENT],
    &[AGENT, "install"],
    // Print the node's status at the end of the console output and the cloud-init log.
    &[AGENT, "status", "--wait", "60s"],
];

#[derive(Serialize)]
struct CloudConfig<'a> {
    write_files: [File<'a>; 4],
    runcmd: Vec<FlowSeq<&'static [&'static str]>>,
}

#[derive(Serialize)]
struct File<'a> {
    path: &'static str,
    permissions: DoubleQuoted<&'static str>,
    content: Content<'a>,
}

/// File content, always quoted or a block scalar. cloud-init uses YAML 1.1, which would parse a plain `yes` or
/// `2026-11-22` as another type.
#[derive(Serialize)]
#[serde(untagged)]
enum Content<'a> {
    Lines(LitStr<'a>),
    Word(DoubleQuoted<&'a str>),
}

/// Renders the user data for `inputs`.
pub(crate) fn render(plan: &UserData) -> Result<Secret, RenderError> {
    let file = |path, content| File { path, permissions: DoubleQuoted("0600"), content };
    let lines = |text| Content::Lines(LitStr(text));
    let (agent, curl) = (agent_yaml::render(plan)?, curl::config(plan));
    let checksum = format!("{}  {FETCHED}\n", plan.agent.download.sha256);
    let config = CloudConfig {
        write_files: [
            file(AGENT_YAML, lines(&agent)),
            file(SHARE_PASSWORD, Content::Word(DoubleQuoted(plan.share.password.expose()))),
            file(CURL_CONFIG, lines(curl.expose())),
            file(CHECKSUM, lines(&checksum)),
        ],
        runcmd: COMMANDS.map(FlowSeq).into(),
    };
    Ok([HEAD, Secret::from(write(&config)?).expose()].concat().into())
}
