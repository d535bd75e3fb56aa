//! Shell scripts that install a node on a machine and uninstall it. Each script is safe to interrupt and run again.

use std::path::Path;
use std::sync::Arc;

use forest_core::agent_yaml::{AgentYaml, DEFAULT_SHARE_PASSWORD_FILE, EngineSection, ShareSection};
use forest_core::id::NodeId;
use forest_core::reason::Reason;

use super::{NodeRegistryAccessMethod, SshForestRecord, SshProvider};
use crate::args::MonitoringPortAccess;
use crate::error::CliError;
use crate::forest::artifacts::{NodeBinariesOnShare, ShareArtifactRef};
use crate::forest::launch_options::StoredEngineLaunchOptions;
use crate::sanitize;

/// Directory on a machine from which its agent fetches binaries.
pub(super) const REMOTE_ARTIFACT_DIR: &str = "/opt/nimsforest/binaries";
/// Path of the agent's configuration file.
const AGENT_CONFIG_PATH: &str = "/etc/morpheus/agent.yaml";

/// Preflight script. Prints the architecture, the user ID, the init system, whether the directory `$1` exists, and the
/// IDs of any installed node.
const GATHER_FACTS_SCRIPT: &str = "uname -m; id -u; test -d /run/systemd/system && echo systemd || echo none
test -d \"$1\" && echo exists || echo missing
sed -n 's/^forest_id: *//p; s/^node_id: *//p' /etc/morpheus/agent.yaml 2>/dev/null | tr -d '\"' | tr '\\n' ' '";

/// Script that waits up to 60 s for the file `$2` to contain `$1`, because writes to a network share may appear with a
/// delay. A timeout means that the machine has a different file at that path.
const WAIT_FOR_REGISTRY_SCRIPT: &str = r#"n=0
until grep -qs -- "$1" "$2"; do
    n=$((n + 1))
    [ $n -lt 60 ] || { echo "$2 is not the registry that the CLI uses; mount the same shared directory at that path" >&2; exit 1; }
    sleep 1
done"#;

/// Script that atomically writes stdin to the path `$1` with mode `$2`. It checks for `$3` bytes because an interrupted
/// ssh just ends the input early.
const WRITE_FILE_SCRIPT: &str = r#"set -e
dir=$(dirname "$1") new=$(dirname "$1")/.$(basename "$1").new
# The service user must be able to traverse the directory, regardless of root's umask.
umask 022
mkdir -p "$dir"
umask 077
cat >"$new"
[ "$(wc -c <"$new")" -eq "$3" ] || { echo "upload of $1 is incomplete" >&2; exit 1; }
chmod "$2" "$new"
mv "$new" "$1""#;

/// Script that moves a previous node's store and state aside before a fresh install. Nothing is deleted, and
/// `uninstall --data` recognizes the new names.
const MOVE_OLD_DATA_ASIDE_SCRIPT: &str = r#"set -e
[ ! -e /etc/morpheus/agent.yaml ] || exit 0
data=/var/lib/nimsforest/jetstream state=/var/lib/forest-agent
before=$data/jetstream.before-$(date +%s)
[ ! -e "$data/jetstream" ] || mv "$data/jetstream" "$before"
[ ! -e "$data/forest-store.json" ] || mv "$data/forest-store.json" "$before.json"
[ -d "$data" ] || before=$state.before-$(date +%s)
[ ! -e "$state" ] || mv "$state" "$before.state""#;

/// Prints the reason if the agent `$1` cannot read the machine's state. Fails if the agent does not run at all.
const CHECK_STATE_SCRIPT: &str = r#"set -e
"$1" --version >/dev/null
output=$("$1" check-state /var/lib/forest-agent 2>&1) || printf '%s\n' "${output:-exit status $?}""#;

/// Installs the agent binary `$1` over any previous one, and starts it.
const INSTALL_AGENT_SCRIPT: &str = r#"set -e
cp "$1" /usr/local/bin/.forest-agent.new
mv /usr/local/bin/.forest-agent.new /usr/local/bin/forest-agent
/usr/local/bin/forest-agent install"#;

/// Uninstalls the node `$1`, and deletes its data if `$2` is `--data`. A machine that hosts a different node is left
/// unchanged.
const UNINSTALL_SCRIPT: &str = r#"set -e
agent=/usr/local/bin/forest-agent config=/etc/morpheus/agent.yaml
if [ -e "$config" ]; then
    grep -Eqx "node_id: *\"?$1\"?" "$config" || exit 0
    [ ! -x "$agent" ] || "$agent" uninstall $2 >&2
fi
rm -rf /opt/nimsforest/binaries
rm -f /etc/morpheus/storagebox.password /etc/morpheus/node-info.json "$config" "$agent"
rmdir /opt/nimsforest/bin /opt/nimsforest /etc/morpheus 2>/dev/null || true"#;

/// What an SSH probe found on a machine: its CPU architecture and any installed node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MachineArchAndInstalledNode {
    /// CPU architecture, as printed by `uname -m`.
    pub(super) architecture: String,
    /// Forest ID and node ID of the installed node, if there is one.
    pub(super) installed_node: Option<String>,
}

impl SshProvider {
    /// Gathers a machine's architecture and installed node over SSH, and checks that `forest-agent` can run there.
    pub(super) async fn gather_facts(
        &self,
        destination: &str,
    ) -> Result<MachineArchAndInstalledNode, CliError> {
        let dir = match &self.node_access {
            NodeRegistryAccessMethod::SmbShare(_) => Path::new("/"),
            NodeRegistryAccessMethod::MountedPath(registry) => registry.parent().unwrap_or(Path::new("/")),
        };
        let text =
            self.ssh.run_script(destination, GATHER_FACTS_SCRIPT, &[&dir.display().to_string()], b"").await?;
        parse_facts(destination, &text, dir)
    }

    /// Uploads a binary to the directory from which the machine's agent fetches it, unless it is already there.
    pub(super) async fn upload_binary(
        &self,
        destination: &str,
        file: &str,
        bytes: &[u8],
    ) -> Result<(), CliError> {
        let exists_script = format!("test -e {REMOTE_ARTIFACT_DIR}/\"$1\" && echo yes || true");
        if self.ssh.run_script(destination, &exists_script, &[file], b"").await?.is_empty() {
            self.write_remote_file(destination, &format!("{REMOTE_ARTIFACT_DIR}/{file}"), "755", bytes)
                .await?;
        }
        Ok(())
    }

    /// Atomically writes a file on the machine.
    async fn write_remote_file(
        &self,
        destination: &str,
        path: &str,
        mode: &str,
        bytes: &[u8],
    ) -> Result<(), CliError> {
        self.ssh
            .run_script(destination, WRITE_FILE_SCRIPT, &[path, mode, &bytes.len().to_string()], bytes)
            .await
            .map(drop)
    }

    /// Installs a node on a machine, or reinstalls and starts an existing one.
    pub(super) async fn install(
        &self,
        destination: &str,
        (instance_id, config): (&str, &AgentYaml),
        agent: &ShareArtifactRef,
        files: &[(ShareArtifactRef, Arc<Vec<u8>>)],
    ) -> Result<(), CliError> {
        if let NodeRegistryAccessMethod::MountedPath(registry) = &self.node_access {
            self.ssh
                .run_script(
                    destination,
                    WAIT_FOR_REGISTRY_SCRIPT,
                    &[instance_id, &registry.display().to_string()],
                    b"",
                )
                .await?;
        }
        for (artifact, bytes) in files {
            self.upload_binary(destination, &artifact.file, bytes).await?;
        }
        self.ssh.run_script(destination, MOVE_OLD_DATA_ASIDE_SCRIPT, &[], b"").await?;
        let agent = format!("{REMOTE_ARTIFACT_DIR}/{}", agent.file);
        self.check_state(destination, &agent).await?;
        if let NodeRegistryAccessMethod::SmbShare(share) = &self.node_access {
            let password = share.password.expose().as_bytes();
            self.write_remote_file(destination, DEFAULT_SHARE_PASSWORD_FILE, "600", password).await?;
        }
        let text = config.to_yaml().map_err(|err| CliError::new(Reason::ConfigInvalid, err.to_string()))?;
        self.write_remote_file(destination, AGENT_CONFIG_PATH, "600", text.as_bytes()).await?;
        self.ssh.run_script(destination, INSTALL_AGENT_SCRIPT, &[&agent], b"").await.map(drop)
    }

    /// Checks that the binary at the path `agent` on the machine `destination` can read the node state on that machine.
    async fn check_state(&self, destination: &str, agent: &str) -> Result<(), CliError> {
        let refusal = self.ssh.run_script(destination, CHECK_STATE_SCRIPT, &[agent], b"").await?;
        let Some(cause) = refusal.lines().next() else { return Ok(()) };
        let message = format!(
            "{destination}: the new forest-agent cannot read the node's state ({}); the installed agent and its settings were kept: \
             pass one that reads the format with --agent-binary",
            sanitize::line(cause)
        );
        Err(CliError::new(Reason::StateFormat, message))
    }

    /// Uninstalls a node from its machine. With `delete_data`, also deletes its data.
    pub(super) async fn uninstall(
        &self,
        destination: &str,
        node: &str,
        delete_data: bool,
    ) -> Result<(), CliError> {
        self.ssh
            .run_script(destination, UNINSTALL_SCRIPT, &[node, if delete_data { "--data" } else { "" }], b"")
            .await
            .map(drop)
    }

    /// Builds a node's agent configuration.
    pub(super) fn agent_config(
        &self,
        record: &SshForestRecord,
        node: &NodeId,
        binaries: &NodeBinariesOnShare,
        launch_options: &StoredEngineLaunchOptions,
    ) -> Result<AgentYaml, CliError> {
        let engine = EngineSection::new(binaries.engine_kind).with_launch_options(
            &launch_options.secrets,
            &launch_options.agent_yaml_files(REMOTE_ARTIFACT_DIR)?,
        );
        let engine =
            EngineSection { download: Some(binaries.engine.to_download(REMOTE_ARTIFACT_DIR)?), ..engine };
        let witness = binaries
            .witness
            .as_ref()
            .map(|artifact| artifact.to_download(REMOTE_ARTIFACT_DIR))
            .transpose()?;
        let (share, registry) = match &self.node_access {
            NodeRegistryAccessMethod::SmbShare(smb_share) => {
                (Some(ShareSection::new(smb_share.source.clone(), smb_share.username.clone())), None)
            }
            NodeRegistryAccessMethod::MountedPath(path) => (None, Some(path.clone())),
        };
        let node = AgentYaml::new(record.id.clone(), node.clone()).with_jetstream(record.jetstream);
        Ok(AgentYaml { share, registry, ..node }.with_binaries(
            engine,
            witness,
            record.monitoring == MonitoringPortAccess::Closed,
        ))
    }
}

fn parse_facts(destination: &str, text: &str, dir: &Path) -> Result<MachineArchAndInstalledNode, CliError> {
    let unsupported = |cause: &str| CliError::new(Reason::NotSupported, format!("{destination}: {cause}"));
    let mut lines = text.lines().map(str::trim);
    let mut next = || lines.next().unwrap_or_default().to_owned();
    let architecture = next();
    let user = next();
    let init = next();
    let dir_status = next();
    let node = next();
    if user != "0" {
        return Err(unsupported(
            "installing forest-agent requires root; log in as root, for example root@host",
        ));
    }
    if init != "systemd" {
        return Err(unsupported("the machine does not run systemd, which forest-agent requires"));
    }
    if dir_status != "exists" {
        let dir = dir.display();
        return Err(unsupported(&format!(
            "the registry directory {dir} does not exist; mount the shared directory at that path"
        )));
    }
    Ok(MachineArchAndInstalledNode {
        architecture,
        installed_node: Some(node).filter(|node| !node.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineKind;
    use crate::environment::EnvironmentVariables;

    #[test]
    fn agent_config_for_an_ssh_host_names_the_shared_storage_binaries_and_monitoring_access() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join("config.yaml");
        let text = "registry: { type: storagebox, url: 'https://u1.example.org/m/registry.json', username: u1, \
                    password: secret, storagebox_host: u1.example.org }";
        std::fs::write(&config, text).unwrap();
        std::fs::set_permissions(&config, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        std::fs::write(home.path().join("ssh"), "").unwrap();
        let path = home.path().to_str().unwrap();
        let provider =
            SshProvider::open(Some(&config), &EnvironmentVariables::from([("HOME", path), ("PATH", path)]))
                .unwrap();
        let stored = serde_json::json!({
            "id": "grove", "provider": "ssh", "status": "active", "next_node": 2, "members": ["grove-node-1"],
            "monitoring": "closed",
        });
        let record: SshForestRecord = serde_json::from_value(stored).unwrap();
        let artifact = |file: &str| ShareArtifactRef { file: file.to_owned(), sha256: "a".repeat(64) };
        let binaries = NodeBinariesOnShare {
            architecture: "x86_64".to_owned(),
            agent: artifact("agent"),
            engine_kind: EngineKind::NatsServer,
            engine: artifact("nats"),
            witness: None,
        };
        let agent_yaml = provider
            .agent_config(&record, &record.members[0], &binaries, &StoredEngineLaunchOptions::default())
            .unwrap();
        let agent_yaml = agent_yaml.to_yaml().unwrap();
        for part in [
            "share:\n  source: //u1.example.org/backup/m\n  username: u1\n  password_file: /etc/morpheus/storagebox.password\n",
            "url: file:///opt/nimsforest/binaries/nats,",
            "monitoring_from:\n  - peers\n",
        ] {
            assert!(agent_yaml.contains(part), "{agent_yaml}");
        }
    }

    #[test]
    fn ssh_install_rejects_a_machine_without_root_systemd_or_the_shared_directory_and_says_why() {
        let facts = |text| parse_facts("elm", text, Path::new("/mnt/forest"));
        let parsed = facts("x86_64\n0\nsystemd\nexists\n").unwrap();
        assert_eq!((parsed.architecture.as_str(), parsed.installed_node), ("x86_64", None));
        let parsed = facts("x86_64\n0\nsystemd\nexists\nelm elm-node-1 ").unwrap();
        assert_eq!(parsed.installed_node.as_deref(), Some("elm elm-node-1"));
        for (text, cause) in [
            ("x86_64\n1000\nsystemd\nexists\n", "root@host"),
            ("x86_64\n0\nnone\nexists\n", "systemd"),
            ("x86_64\n0\nsystemd\nmissing\n", "/mnt/forest does not exist"),
        ] {
            assert!(facts(text).unwrap_err().message.contains(cause), "{text}");
        }
    }
}
