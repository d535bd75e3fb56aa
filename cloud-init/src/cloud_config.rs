//! Renders the cloud-config: files that contain the values, and the script that installs the agent.

use forest_basics::secret::Secret;
use forest_basics::yaml::to_yaml;
use forest_core::node_files::agent_yaml::DEFAULT_SHARE_PASSWORD_FILE;
use serde::Serialize;
use serde_saphyr::{DoubleQuoted, FlowMap, LitStr};

use crate::plan::{CloudInitInputs, CloudInitRenderError};
use crate::script::{self, CURL_CONFIG_PATH, SCRIPT_PATH};
use crate::{agent_yaml, curl};

const AGENT_YAML_PATH: &str = "/etc/morpheus/agent.yaml";
const NODE_KEY_PATH: &str = "/var/lib/forest-agent/node.key";
const HEADER: &str =
    "#cloud-config\n# Installs and starts forest-agent, which sets up the rest of the node.\n";

#[derive(Serialize)]
struct CloudConfig<'a> {
    write_files: Vec<CloudInitFileEntry<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ssh_keys: Option<FlowMap<CloudInitSshHostKeys<'a>>>,
}

/// Host keys that replace those that cloud-init would generate. It derives the public key itself (`cc_ssh.py`).
#[derive(Serialize)]
struct CloudInitSshHostKeys<'a> {
    ed25519_private: DoubleQuoted<&'a str>,
}

#[derive(Serialize)]
struct CloudInitWriteFile<Content> {
    path: &'static str,
    permissions: DoubleQuoted<&'static str>,
    content: Content,
}

/// An item of `write_files`. Its content is always quoted or a block scalar, because cloud-init uses YAML 1.1, which would
/// parse a plain `yes` or `2026-11-22` as another type.
#[derive(Serialize)]
#[serde(untagged)]
enum CloudInitFileEntry<'a> {
    Block(CloudInitWriteFile<LitStr<'a>>),
    Quoted(FlowMap<CloudInitWriteFile<DoubleQuoted<&'a str>>>),
}

/// Renders the cloud-init user data for `inputs`.
pub(crate) fn render(inputs: &CloudInitInputs) -> Result<Secret, CloudInitRenderError> {
    let lines = |path, permissions, text| {
        CloudInitFileEntry::Block(CloudInitWriteFile {
            path,
            permissions: DoubleQuoted(permissions),
            content: LitStr(text),
        })
    };
    let secret = |path, text| {
        CloudInitFileEntry::Quoted(FlowMap(CloudInitWriteFile {
            path,
            permissions: DoubleQuoted("0600"),
            content: DoubleQuoted(text),
        }))
    };

    let agent = agent_yaml::render(inputs)?;
    let curl = curl::render_config(inputs);
    let script = script::render(&inputs.agent.download);
    let mut write_files = vec![
        lines(AGENT_YAML_PATH, "0600", agent.as_str()),
        secret(DEFAULT_SHARE_PASSWORD_FILE, inputs.share.password.expose()),
        lines(CURL_CONFIG_PATH, "0600", curl.expose()),
        lines(SCRIPT_PATH, "0700", &script),
    ];
    if let Some(key) = &inputs.node_key {
        write_files.push(secret(NODE_KEY_PATH, key.expose()));
    }

    let config = CloudConfig {
        write_files,
        ssh_keys: inputs
            .ssh_host_key
            .as_ref()
            .map(|key| FlowMap(CloudInitSshHostKeys { ed25519_private: DoubleQuoted(key.expose()) })),
    };
    Ok([HEADER, Secret::from(to_yaml(&config)?).expose()].concat().into())
}
