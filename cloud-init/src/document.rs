//! Renders the cloud-config document: files that contain the values, and the script that installs the agent.

use forest_core::agent_yaml::DEFAULT_SHARE_PASSWORD_FILE;
use forest_core::secret::Secret;
use forest_core::yaml::to_yaml;
use serde::Serialize;
use serde_saphyr::{DoubleQuoted, FlowMap, LitStr};

use crate::plan::{CloudInitInputs, CloudInitRenderError};
use crate::script::{CURL_CONFIG_PATH, SCRIPT_PATH};
use crate::{agent_yaml, curl, script};

const AGENT_YAML_PATH: &str = "/etc/morpheus/agent.yaml";
const HEADER: &str =
    "#cloud-config\n# Installs and starts forest-agent, which sets up the rest of the node.\n";

#[derive(Serialize)]
struct CloudInitConfigDocument<'a> {
    write_files: [CloudInitWriteFile<'a>; 4],
    #[serde(skip_serializing_if = "Option::is_none")]
    ssh_keys: Option<FlowMap<CloudInitSshHostKeys<'a>>>,
}

/// Host keys that replace those that cloud-init would generate. It derives the public key itself (`cc_ssh.py`).
#[derive(Serialize)]
struct CloudInitSshHostKeys<'a> {
    ed25519_private: DoubleQuoted<&'a str>,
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
    let script = script::render(&inputs.agent.download);
    let config = CloudInitConfigDocument {
        write_files: [
            file(AGENT_YAML_PATH, lines(&agent)),
            file(
                DEFAULT_SHARE_PASSWORD_FILE,
                CloudInitFileContent::Quoted(DoubleQuoted(inputs.share.password.expose())),
            ),
            file(CURL_CONFIG_PATH, lines(curl.expose())),
            CloudInitWriteFile { permissions: DoubleQuoted("0700"), ..file(SCRIPT_PATH, lines(&script)) },
        ],
        ssh_keys: inputs
            .ssh_host_key
            .as_ref()
            .map(|key| FlowMap(CloudInitSshHostKeys { ed25519_private: DoubleQuoted(key.expose()) })),
    };
    Ok([HEADER, Secret::from(to_yaml(&config)?).expose()].concat().into())
}
