//! Shell scripts that install a node on a machine and uninstall it. Each script is safe to interrupt and run again.

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::NodePublicKey;
use forest_core::node_files::OPERATOR_LOGINS_PATH;
use forest_core::node_files::agent_yaml::{
    AgentYaml, DEFAULT_SHARE_PASSWORD_FILE, EngineSection, ShareSection,
};
use forest_core::rpc::{AgentRequest, CheckState, Install, SUBCOMMAND, ShowKey, Uninstall};

use super::connection::SshConnection;
use super::inventory::SshMachine;
use super::paths::{AGENT_CONFIG_PATH, REMOTE_ARTIFACT_DIR};
use super::survey::MachinePlan;
use super::{NodeRegistryAccessMethod, SshProvider};
use crate::binaries::cache::ArtifactCache;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::record::artifacts::{NodeBinaries, ShareArtifactRef};
use crate::transport::rpc::{self, RpcFileAccess};
use crate::transport::ssh::AGENT_PATH;
use crate::ui::progress::ProgressReporter;

const AGENT_STATE_DIR: &str = "/var/lib/forest-agent";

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

/// Script that moves a previous node's state and its store in `$1` aside before a node's first installation. Nothing is
/// deleted, and `uninstall --data` recognizes the new names. Root takes the directory over first, because the
/// engine's user could otherwise redirect the moves with links.
const MOVE_OLD_DATA_ASIDE_SCRIPT: &str = r#"set -e
[ ! -e /etc/morpheus/agent.yaml ] || exit 0
data=$1 state=/var/lib/forest-agent
before=$data/jetstream.before-$(date +%s)
[ ! -d "$data" ] || { chown 0 "$data"; chmod go-w "$data"; }
[ ! -e "$data/jetstream" ] || mv -T "$data/jetstream" "$before"
[ ! -e "$data/forest-store.json" ] || mv -T "$data/forest-store.json" "$before.json"
[ -d "$data" ] || before=$state.before-$(date +%s)
[ ! -e "$state" ] || mv -T "$state" "$before.state""#;

/// Installs the agent binary `$1` over any previous one.
const INSTALL_AGENT_SCRIPT: &str = r#"set -e
cp "$1" /usr/local/bin/.forest-agent.new
mv /usr/local/bin/.forest-agent.new /usr/local/bin/forest-agent"#;

/// Adds the user who has run sudo to the file `$1`, and prints that line if it is new. The agent knows only the names in
/// /etc/passwd, so any other user is listed by its ID.
const RECORD_LOGIN_SCRIPT: &str = r#"set -e
login=${SUDO_UID:-0}
[ "$login" != 0 ] || exit 0
! cut -d: -f1 /etc/passwd | grep -qxF -- "$SUDO_USER" || login=$SUDO_USER
! grep -qsxF -- "$login" "$1" || exit 0
echo "$login" >>"$1"
echo "$login""#;

/// Makes a running agent read agent.yaml again. systemd restarts it, and the new agent adopts the running engine.
const RESTART_AGENT_SCRIPT: &str = r#"systemctl is-active --quiet forest-agent || exit 0
systemctl kill --kill-who=main --signal=KILL forest-agent"#;

/// Prints `other` if the machine hosts a node other than `$1`, and `agent` if it has an agent that can uninstall `$1`.
const FIND_INSTALLATION_SCRIPT: &str = r#"config=/etc/morpheus/agent.yaml
[ -e "$config" ] || exit 0
grep -Eq "^node_id: *[\"']?$1[\"']?( |\$)" "$config" || { echo other; exit 0; }
[ ! -x /usr/local/bin/forest-agent ] || echo agent"#;

/// Deletes the credentials, and then the agent. If that fails or `$1` is `keep-agent`, the agent, its configuration and
/// its record of child processes stay for the next attempt.
const DELETE_FILES_SCRIPT: &str = r#"status=0
agent=/usr/local/bin/forest-agent config=/etc/morpheus/agent.yaml
state=/var/lib/forest-agent run=/run/forest-agent
rm -rf /etc/morpheus/storagebox.password "$state"/secrets.* "$state"/signed-document.* "$state"/certificate.* \
    "$state"/node.* "$state/files" "$state/log" "$state/share" /opt/nimsforest/binaries || status=1
[ ! -d "$run" ] || find "$run" -mindepth 1 -maxdepth 1 ! -name 'children*' -exec rm -rf {} + || status=1
[ $status = 0 ] || exit 1
[ "$1" != keep-agent ] || exit 0
rm -rf "$run" /etc/morpheus/node-info.json /etc/morpheus/operator-logins "$config" "$agent" "$agent.before" || exit 1
rmdir /opt/nimsforest/bin /opt/nimsforest /etc/morpheus 2>/dev/null || true"#;

impl SshConnection {
    /// Atomically writes a file on the machine.
    pub(super) async fn write_file(&self, path: &str, mode: &str, bytes: &[u8]) -> Result<(), CliError> {
        self.run_script(WRITE_FILE_SCRIPT, &[path, mode, &bytes.len().to_string()], bytes).await.map(drop)
    }

    /// Lists the user of this connection among the operators' logins. Returns it, unless it is root or was listed already.
    pub(super) async fn record_login(&self) -> Result<Option<String>, CliError> {
        let printed = self.run_script(RECORD_LOGIN_SCRIPT, &[OPERATOR_LOGINS_PATH], b"").await?;
        Ok(printed.split_whitespace().next().map(str::to_owned))
    }

    /// Sends `request` to the forest-agent at the path `agent`.
    async fn call<R: AgentRequest>(&self, agent: &str, request: R) -> Result<R::Output, CliError> {
        let command = self.root_command(&[agent, SUBCOMMAND]);
        let progress = &mut ProgressReporter::silent();
        rpc::call(command, &self.target.destination, request, RpcFileAccess::None, progress).await
    }

    /// Checks that the binary at the path `agent` can read the node state on the machine.
    async fn check_state(&self, agent: &str) -> Result<(), CliError> {
        match self.call(agent, CheckState { state_dir: Some(AGENT_STATE_DIR.into()) }).await {
            Err(error) if error.reason == Reason::StateFormat => {
                let message = format!(
                    "the new forest-agent cannot read the node's state ({}); the installed agent and \
                     its settings were kept",
                    error.message
                );
                let next = "pass one that reads the format with --agent-binary";
                Err(CliError::new(error.reason, message).with_next(next))
            }
            result => result.map(drop),
        }
    }
}

impl MachinePlan {
    /// Enables and starts the installed agent.
    pub(super) async fn start_agent(&self) -> Result<(), CliError> {
        self.connection.call(AGENT_PATH, Install).await.map(drop)
    }

    /// Writes agent.yaml unless it has this text already, and restarts a running agent.
    pub(super) async fn write_config(&self, text: &str) -> Result<(), CliError> {
        if self.facts.config.as_ref().is_some_and(|installed| installed.text == text) {
            return Ok(());
        }
        self.connection.write_file(AGENT_CONFIG_PATH, "600", text.as_bytes()).await?;
        if self.facts.config.is_some() {
            self.connection.run_script(RESTART_AGENT_SCRIPT, &[], b"").await?;
        }
        Ok(())
    }
}

impl SshProvider {
    /// Uploads the signed files. Before a node's first installation, it also moves the data of earlier forests aside.
    pub(super) async fn prepare_machine(
        &self,
        record: &ForestRecord,
        plan: &MachinePlan,
        cache: &ArtifactCache,
    ) -> Result<(), CliError> {
        let connection = &plan.connection;
        if let NodeRegistryAccessMethod::MountedPath(registry) = &self.node_access {
            let registry = registry.display().to_string();
            connection
                .run_script(WAIT_FOR_REGISTRY_SCRIPT, &[&record.provisioning_id, &registry], b"")
                .await?;
        }
        for artifact in record.artifacts() {
            cache.stage(artifact, connection.as_ref(), &mut ProgressReporter::silent()).await?;
        }
        if !plan.machine.is_installed {
            let data_dir = plan.machine.data_dir().display().to_string();
            connection.run_script(MOVE_OLD_DATA_ASIDE_SCRIPT, &[&data_dir], b"").await?;
        }
        Ok(())
    }

    /// Installs the uploaded `agent` with the agent.yaml `config` on a prepared machine, without starting it.
    /// Returns the node's public key. The private one is created there and never leaves the machine.
    pub(super) async fn install(
        &self,
        plan: &MachinePlan,
        config: &str,
        agent: &ShareArtifactRef,
    ) -> Result<NodePublicKey, CliError> {
        let connection = &plan.connection;
        let agent = format!("{REMOTE_ARTIFACT_DIR}/{}", agent.file);
        connection.check_state(&agent).await?;
        if let NodeRegistryAccessMethod::SmbShare(share) = &self.node_access {
            // The operator may have given the node an account of its own.
            let username = plan.facts.config.as_ref().map(|installed| installed.value("share.username"));
            if username.is_none_or(|username| username.as_ref() == Some(&share.username)) {
                connection
                    .write_file(DEFAULT_SHARE_PASSWORD_FILE, "600", share.password.expose().as_bytes())
                    .await?;
            }
        }
        plan.write_config(config).await?;
        connection.record_login().await?;
        connection.run_script(INSTALL_AGENT_SCRIPT, &[&agent], b"").await?;
        connection.call(AGENT_PATH, ShowKey).await
    }

    /// Fails if `machine` runs another node than `node`, which suggests that this machine's inventory is outdated.
    pub(super) async fn require_no_other_node(
        &self,
        node: &NodeId,
        machine: &SshMachine,
    ) -> Result<(), CliError> {
        let Ok(connection) = self.ssh.connect_to_machine(node, machine).await else { return Ok(()) };
        if connection.run_script(FIND_INSTALLATION_SCRIPT, &[node.as_str()], b"").await?.trim() != "other" {
            return Ok(());
        }
        let message = format!(
            "the machine of {node} now runs another node, so this device has an outdated copy of the \
             forest; nothing was removed"
        );
        let next = "pass the spec file in place of the forest's name";
        Err(CliError::new(Reason::DocumentOutdated, message).with_next(next))
    }

    /// Uninstalls a node from its machine. With `delete_data`, also deletes its data.
    pub(super) async fn uninstall(
        &self,
        node: &NodeId,
        machine: &SshMachine,
        delete_data: bool,
    ) -> Result<(), CliError> {
        let connection = self.ssh.connect_to_machine(node, machine).await?;
        connection.identity.require_machine(node, machine)?;

        let installation = connection.run_script(FIND_INSTALLATION_SCRIPT, &[node.as_str()], b"").await?;
        let uninstalled = match installation.trim() {
            "other" => return Ok(()),
            "agent" => connection.call(AGENT_PATH, Uninstall { delete_data }).await.map(drop),
            _ => Ok(()),
        };

        // The credentials are deleted even if the agent's binary is gone or has failed.
        let mode = if uninstalled.is_ok() { "all" } else { "keep-agent" };
        let deleted = connection.run_script(DELETE_FILES_SCRIPT, &[mode], b"").await.map(drop);
        uninstalled.and(deleted)
    }

    /// Builds a node's agent configuration.
    pub(super) fn agent_config(
        &self,
        record: &ForestRecord,
        (node, machine): (&NodeId, &SshMachine),
        binaries: &NodeBinaries,
    ) -> Result<AgentYaml, CliError> {
        let engine = EngineSection::new(binaries.engine_kind).with_secrets(&record.launch_options.secrets);
        let download = Some(binaries.engine.to_download(REMOTE_ARTIFACT_DIR)?);
        let engine = EngineSection { download, data_dir: machine.data_dir.clone(), ..engine };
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
            NodeRegistryAccessMethod::BuiltIn => (None, None),
        };
        let built_in_share = if self.registry_client.storage.is_built_in() { Some(true) } else { None };

        let node = AgentYaml::new(record.id.clone(), node.clone());
        Ok(AgentYaml { address: machine.peer_address.ip(), share, built_in_share, registry, ..node }
            .with_binaries(engine, witness))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EngineKind;
    use crate::host::environment::EnvironmentVariables;

    #[test]
    fn agent_config_for_an_ssh_host_names_the_shared_storage_and_binaries() {
        let home = tempfile::tempdir().unwrap();
        let config = home.path().join("config.yaml");
        let text = "registry: { type: storagebox, url: 'https://u1.example.org/m/registry.json', username: u1, \
                    password: secret, storagebox_host: u1.example.org }";
        std::fs::write(&config, text).unwrap();
        std::fs::set_permissions(&config, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        std::fs::write(home.path().join("ssh"), "").unwrap();
        let path = home.path().to_str().unwrap();
        let provider =
            SshProvider::for_config(&config, &EnvironmentVariables::from([("HOME", path), ("PATH", path)]))
                .unwrap();
        let stored = serde_json::json!({
            "id": "grove", "provider": "ssh", "status": "active", "next_node": 2, "members": ["grove-node-1"],
        });
        let record: ForestRecord = serde_json::from_value(stored).unwrap();
        let artifact =
            |file: &str| ShareArtifactRef { file: file.to_owned(), sha256: "a".repeat(64).parse().unwrap() };
        let binaries = NodeBinaries {
            architecture: "x86_64".to_owned(),
            agent: artifact("agent"),
            engine_kind: EngineKind::NatsServer,
            engine: artifact("nats"),
            engine_url: None,
            witness: None,
        };
        let agent_yaml =
            provider.agent_config(&record, (&record.members[0], &SshMachine::default()), &binaries).unwrap();
        let agent_yaml = agent_yaml.to_yaml().unwrap();
        for part in [
            "share:\n  source: //u1.example.org/backup/m\n  username: u1\n  password_file: /etc/morpheus/storagebox.password\n",
            "url: file:///opt/nimsforest/binaries/nats,",
        ] {
            assert!(agent_yaml.contains(part), "{agent_yaml}");
        }
    }
}
