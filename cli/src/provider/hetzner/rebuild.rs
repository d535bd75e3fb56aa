//! Repairs members whose server exists but whose agent is not working.
//!
//! A server whose first boot failed is rebuilt instead of replaced, because another one may not be available. A rebuild
//! erases the disk, so only the machine itself can clear it: it must report over ssh that it holds no store. The
//! registry merely selects the machines to ask, because every node can write to it.

use std::process::Stdio;
use std::time::Duration;

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use futures::future::join_all;

use super::accounts::ACCOUNT_LABEL;
use super::api::types::{CloudServer, CloudServerStatus, HetznerAction};
use super::context::HetznerProvider;
use super::create::CloudInitUserDataGenerator;
use super::host_key::is_host_key_label;
use super::hosts::probe_target;
use super::record::HetznerForestRecord;
use crate::error::CliError;
use crate::sanitize;
use crate::ui::Ui;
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

impl HetznerProvider {
    /// Examines the members that have a server but do not respond or have never registered. Powers on the servers that
    /// are off, and starts the agent where a store exists. Returns each node whose server [`Self::rebuild_servers`]
    /// rebuilds, or an error for a node that cannot be helped.
    pub(super) async fn find_failed_boots(
        &self,
        registry: &Registry,
        record: &HetznerForestRecord,
        servers: &[CloudServer],
        ui: &Ui,
    ) -> Vec<Result<NodeId, CliError>> {
        let entries = registry.entries(&record.id);
        let forest_labels = record.forest_labels();
        let examine = async |server: &CloudServer| {
            let target = probe_target(server).filter(|_| forest_labels.matches(&server.labels))?;
            let node = target.node.clone();
            if !record.members.contains(&node) {
                return None;
            }
            if server.status == CloudServerStatus::Off {
                return self.power_on(server, ui).await.err().map(Err);
            }
            let responds = self.http.filter_unreachable(vec![target]).await.is_empty();
            if responds && entries.iter().any(|entry| entry.id == node.as_str()) {
                return None;
            }
            let cause = match self.has_store(record, server).await {
                Ok(false) => return Some(Ok(node)),
                _ if responds => return None,
                Ok(true) => match self.run_script(record, server, "systemctl start forest-agent").await {
                    Ok(_) => {
                        ui.print_info(&format!("note: started the agent of {node}, which holds a store"));
                        return None;
                    }
                    Err(err) => format!("it holds a store, and its agent failed to start: {err}"),
                },
                Err(err) => format!(
                    "it may hold a store: {err}; check its console in the Hetzner Cloud Console, and if it never \
                     served, delete the server there and run `morpheus repair {}`",
                    record.id
                ),
            };
            Some(Err(CliError::new(Reason::NotHealthy, format!("{node} is not rebuilt, because {cause}"))))
        };
        let results: Vec<_> = join_all(servers.iter().map(examine)).await.into_iter().flatten().collect();
        self.failed_boots.replace(results.iter().flatten().cloned().collect());
        results
    }

    /// Rebuilds the servers that [`Self::find_failed_boots`] found, from the OS image `image` and with new user data. A
    /// machine that has created a store since then is left alone.
    pub(super) async fn rebuild_servers(
        &self,
        record: &HetznerForestRecord,
        image: u64,
        user_data_source: &dyn CloudInitUserDataGenerator,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let api = self.api()?;
        let forest_labels = record.forest_labels();
        for node in self.failed_boots.take() {
            let server = api.server_by_name(node.as_str()).await?;
            let Some(server) = server.filter(|server| forest_labels.matches(&server.labels)) else {
                continue;
            };
            // Creating the account takes time, so the last check for a store comes after it.
            let inputs = user_data_source.user_data_for(&node).await?;
            if self.has_store(record, &server).await? {
                continue;
            }
            progress.set_status(node.as_str(), "rebuilding the server, which holds no store");
            // Label first. If the response to the rebuild is lost, the account that the machine uses must not look
            // unused, and ssh must accept the machine whether or not it was rebuilt.
            let mut labels = server.labels.clone();
            labels.extend(inputs.account.map(|account| (ACCOUNT_LABEL.to_owned(), account.to_string())));
            labels.extend(inputs.host_key_label.clone());
            api.set_labels(server.id, &labels).await?;
            let action = api.rebuild_server(server.id, image, &inputs.user_data).await?;
            let finished = api.wait_for_actions([action], REBUILD_TIMEOUT).await?;
            if let Some(failure) = finished.values().find_map(HetznerAction::failure) {
                return Err(failure.into());
            }
            labels.retain(|name, _| !is_host_key_label(name));
            labels.extend(inputs.host_key_label);
            api.set_labels(server.id, &labels).await?;
        }
        Ok(())
    }

    /// Powers a server on, without waiting for it to boot.
    async fn power_on(&self, server: &CloudServer, ui: &Ui) -> Result<(), CliError> {
        self.api()?.power_on(server.id).await?;
        ui.print_info(&format!("note: powered on the server of {}", server.name));
        Ok(())
    }

    /// Returns `false` only if the machine states that it holds no store.
    async fn has_store(&self, record: &HetznerForestRecord, server: &CloudServer) -> Result<bool, CliError> {
        let output = self.run_script(record, server, FIND_STORE_SCRIPT).await?;
        Ok(!output.lines().any(|line| line == "no-store"))
    }

    /// Runs a shell script on a server and returns its standard output.
    async fn run_script(
        &self,
        record: &HetznerForestRecord,
        server: &CloudServer,
        script: &str,
    ) -> Result<String, CliError> {
        let failure = |cause: &str| {
            let message =
                format!("a command over ssh failed on {}: {}", server.name, sanitize::line(cause.trim()));
            CliError::new(Reason::SshFailed, message)
        };
        let mut command = self.ssh_client(record, server)?.command(&[], &["sh", "-c", script]);
        let output =
            tokio::time::timeout(SCRIPT_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output());
        let output =
            output.await.map_err(|_| failure("timed out"))?.map_err(|err| failure(&err.to_string()))?;
        if !output.status.success() {
            return Err(failure(&String::from_utf8_lossy(&output.stderr)));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
