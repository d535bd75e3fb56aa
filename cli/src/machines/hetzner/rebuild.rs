//! Repairs members whose server exists but whose agent is not working.
//!
//! A server whose first boot failed is rebuilt instead of replaced, because another one may not be available. A rebuild
//! erases the disk, so only the machine itself can clear it: it must report over ssh that it holds no store. The
//! registry merely selects the machines to ask, because every node can write to it.

use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::registry::Registry;
use forest_hetzner::types::{CloudServer, CloudServerStatus};

use super::context::HetznerProvider;
use super::create::CloudInitUserDataGenerator;
use super::create::plan::{SSH_KEYS_LABEL, SshPublicKey, digest_of_keys};
use super::destroy::{SERVER_DELETE_TIMEOUT, delete_servers};
use super::host_key::is_host_key_label;
use super::hosts::probe_target;
use super::node_keys::NODE_KEY_LABEL;
use crate::error::CliError;
use crate::record::ForestRecord;
use crate::ui::progress::ProgressReporter;

/// Timeout for a script on a machine, including the login.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a rebuild, far longer than creating a server takes.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(900);
/// Prints `no-store` if no server has ever started on the machine and the directory of the stores has no file. That
/// directory also holds the stores that were moved aside.
///
/// The script fails without agent.yaml, because a rescue system that accepts the same login has no store either.
/// The agent's `store.json` reveals a store on a volume that is not mounted. A machine on which the operator has set
/// `data_dir` counts as having a store, and so does an unreadable directory.
const FIND_STORE_SCRIPT: &str = "[ -e /etc/morpheus/agent.yaml ] || \
    { echo 'it has no /etc/morpheus/agent.yaml, so it may be running a rescue system' >&2; exit 1; }; \
    [ -e /var/lib/forest-agent/store.json ] && exit 0; \
    grep -qs data_dir /etc/morpheus/agent.yaml && exit 0; \
    [ -e /var/lib/nimsforest ] && find -H /var/lib/nimsforest ! -type d 2>&1 | grep -q . && exit 0; \
    echo no-store";

/// The state of a member's server.
pub(super) enum ServerCondition {
    Working,
    PoweredOff,
    /// The machine holds a store, but its agent does not respond.
    AgentStopped,
    /// The server is missing, or states that it holds no store.
    WithoutStore,
    /// Neither the agent nor ssh answers, for this reason.
    Silent(CliError),
}

impl HetznerProvider {
    /// Examines a member's server, and logs in to it if its agent does not respond or has never registered.
    pub(super) async fn examine_server(
        &self,
        registry: &Registry,
        record: &ForestRecord,
        server: &CloudServer,
    ) -> ServerCondition {
        let Some(target) = probe_target(server) else { return ServerCondition::Working };
        if server.status == CloudServerStatus::Off {
            return ServerCondition::PoweredOff;
        }
        let responds = self.http.filter_unreachable(vec![target]).await.is_empty();
        if responds && registry.entries(&record.id).iter().any(|entry| entry.id == server.name) {
            return ServerCondition::Working;
        }
        match self.has_store(record, server).await {
            Ok(false) => ServerCondition::WithoutStore,
            _ if responds => ServerCondition::Working,
            Ok(true) => ServerCondition::AgentStopped,
            Err(err) => ServerCondition::Silent(err),
        }
    }

    /// Starts the agents of those `nodes` that the last inspection found stopped on a running server.
    pub(super) async fn start_agents(&self, record: &ForestRecord, nodes: &[NodeId]) -> Result<(), CliError> {
        let stopped = self.drift.borrow().stopped.clone();
        let servers = stopped
            .iter()
            .filter(|node| nodes.contains(node))
            .filter_map(|node| self.located_server(record, node));
        for server in servers.filter(|server| server.status != CloudServerStatus::Off) {
            self.run_script(record, &server, "systemctl start forest-agent", &[]).await?;
        }
        Ok(())
    }

    /// Rebuilds the servers of those `nodes` on which the last inspection found no store, from the OS image `image` and
    /// with new user data. A machine that has created a store since then is left alone.
    ///
    /// A rebuild takes no ssh keys, and installs those of the original order. A server that was not ordered with `ssh_keys`
    /// is therefore deleted, and the caller creates another.
    pub(super) async fn rebuild_servers(
        &self,
        record: &ForestRecord,
        nodes: &[NodeId],
        image: u64,
        ssh_keys: &[SshPublicKey],
        user_data_source: &dyn CloudInitUserDataGenerator,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let api = self.api()?;
        let forest_labels = record.forest_labels();
        let without_store = self.drift.borrow().without_store.clone();
        for node in without_store.into_iter().filter(|node| nodes.contains(node)) {
            let server = api.server_by_name(node.as_str()).await?;
            let Some(server) = server.filter(|server| forest_labels.matches(&server.labels)) else {
                continue;
            };

            if server.labels.get(SSH_KEYS_LABEL) != Some(&digest_of_keys(ssh_keys)) {
                if !self.has_store(record, &server).await? {
                    progress.set_status(
                        node.as_str(),
                        "deleting the server, which holds no store and has outdated ssh keys",
                    );
                    delete_servers(api, &[server.id], SERVER_DELETE_TIMEOUT).await?;
                }
                continue;
            }

            // Creating the account takes time, so the last check for a store comes after it.
            let inputs = user_data_source.user_data_for(&node).await?;
            if self.has_store(record, &server).await? {
                continue;
            }

            progress.set_status(node.as_str(), "rebuilding the server, which holds no store");
            // Label first. If the response to the rebuild is lost, the account that the machine uses must not look
            // unused, and ssh must accept the machine whether or not it was rebuilt.
            let mut labels = server.labels.clone();
            labels.extend(inputs.labels.clone());
            labels.remove(NODE_KEY_LABEL);
            api.set_labels(server.id, &labels).await?;

            // If the rebuild does not happen, the next repair asks the machine for its key or rebuilds it.
            user_data_source.admit(&[&node])?;
            let action = api.rebuild_server(server.id, image, &inputs.text).await?;
            api.wait_for_success([action], REBUILD_TIMEOUT).await?;

            labels.retain(|name, _| !is_host_key_label(name) || inputs.labels.contains_key(name));
            api.set_labels(server.id, &labels).await?;
        }
        Ok(())
    }

    /// Returns `false` only if the machine states that it holds no store.
    async fn has_store(&self, record: &ForestRecord, server: &CloudServer) -> Result<bool, CliError> {
        let output = self.run_script(record, server, FIND_STORE_SCRIPT, &[]).await?;
        Ok(!output.lines().any(|line| line == "no-store"))
    }

    /// Runs a shell script with these `arguments` on a server and returns its standard output.
    pub(super) async fn run_script(
        &self,
        record: &ForestRecord,
        server: &CloudServer,
        script: &str,
        arguments: &[&str],
    ) -> Result<String, CliError> {
        let ssh = self.ssh_client(record, server)?;
        let run = async { self.connect(&record.id, &ssh).await?.run_script(script, arguments, b"").await };
        let result = tokio::time::timeout(SCRIPT_TIMEOUT, run).await;
        result.unwrap_or_else(|_| Err(CliError::new(Reason::SshFailed, "timed out"))).map_err(|error| {
            let error = CliError { reason: Reason::SshFailed, ..error };
            error.context(format!("a command over ssh failed on {}", server.name))
        })
    }
}
