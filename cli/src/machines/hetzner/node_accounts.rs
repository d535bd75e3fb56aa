//! Gives each new machine its user data and, where possible, its own Storage Box subaccount. Also replaces and deletes
//! those accounts.

use std::collections::BTreeMap;

use async_trait::async_trait;
use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::keys::NodeKey;
use forest_core::output::RemountOutput;
use forest_core::rpc::{CheckState, Remount};
use forest_hetzner::subaccounts::StorageBoxSubaccount;
use forest_hetzner::types::CloudServer;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;

use super::accounts::{ACCOUNT_LABEL, ShareAccount, StorageBoxSubaccountManager, is_past_assignment_window};
use super::activation::retry_until_active;
use super::context::HetznerProvider;
use super::create::{CloudInitUserDataGenerator, NodeUserData};
use super::host_key::GeneratedSshHostKey;
use super::labels::{ForestCloudLabels, node_label};
use super::node_keys::NODE_KEY_LABEL;
use super::pending_passwords::{PendingSubaccountPasswords, SubaccountDelivery};
use super::user_data::CloudInitDataInputs;
use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::machines::services::ShareAccounts;
use crate::sanitize;
use crate::ui::progress::ProgressReporter;

/// Builds the cloud-init user data for each new machine.
pub(super) struct CloudInitDataBuilder<'a> {
    pub(super) provider: &'a HetznerProvider,
    pub(super) inputs: CloudInitDataInputs<'a>,
    /// The key of each node. Every attempt to create its server uses the same one.
    pub(super) keys: &'a BTreeMap<NodeId, NodeKey>,
    pub(super) accounts: Option<&'a StorageBoxSubaccountManager>,
    pub(super) forest_labels: &'a ForestCloudLabels,
}

impl CloudInitUserDataGenerator for CloudInitDataBuilder<'_> {
    fn admit(&self, nodes: &[&NodeId]) -> Result<(), CliError> {
        let keys: Vec<_> =
            nodes.iter().map(|&node| (node.clone(), self.keys[node].public_key().clone())).collect();
        self.provider.registry_client.documents().admit(self.inputs.forest, &keys).map(drop)
    }

    fn user_data_for<'a>(&'a self, node: &'a NodeId) -> LocalBoxFuture<'a, Result<NodeUserData, CliError>> {
        let future = async move {
            let GeneratedSshHostKey { private_key, label } = GeneratedSshHostKey::generate()?;
            let key = &self.keys[node];
            let mut labels =
                BTreeMap::from([label, (NODE_KEY_LABEL.to_owned(), key.public_key().fingerprint())]);
            let mut account = None;
            if let Some(accounts) = self.accounts {
                let password = PendingSubaccountPasswords::new(&self.provider.env, self.forest_labels)?
                    .load_or_generate(node, SubaccountDelivery::UserData)?;
                account = Some(accounts.ensure_node_account(self.forest_labels, node, &password).await?);
            }
            let (share, location) = match &account {
                Some(account) => (&account.share, &account.location),
                None => (&self.provider.share, &self.provider.location),
            };
            let text = self.inputs.render(node, share, location, private_key, key.to_secret())?;
            labels.extend(account.map(|account| (ACCOUNT_LABEL.to_owned(), account.id.to_string())));
            Ok(NodeUserData { text, labels })
        };
        future.boxed_local()
    }
}

impl HetznerProvider {
    /// Deletes the Storage Box subaccounts that this command left unused, and the saved passwords that servers have
    /// received. Those of `wanted_nodes` that still have no server keep their accounts for the next attempt. A failure
    /// is only logged, because the account is deleted with its node later.
    pub(super) async fn clean_up_unused_accounts(
        &self,
        accounts: &StorageBoxSubaccountManager,
        forest_labels: &ForestCloudLabels,
        previous: &[StorageBoxSubaccount],
        wanted_nodes: &[NodeId],
    ) {
        let cleanup = async {
            let servers = self.api()?.servers(&forest_labels.forest_selector()).await?;
            let has_server = |node: &NodeId| servers.iter().any(|server| server.name == node.as_str());
            let (finished, unfinished): (Vec<_>, Vec<_>) = wanted_nodes.iter().cloned().partition(has_server);
            let passwords = PendingSubaccountPasswords::new(&self.env, forest_labels)?;
            for node in &finished {
                passwords.delete(node, SubaccountDelivery::UserData)?;
            }
            Ok::<_, CliError>(accounts.delete_unused(&servers, previous, &unfinished).await?)
        };
        if let Err(err) = cleanup.await {
            tracing::warn!("failed to delete unused Storage Box subaccounts: {err}");
        }
    }

    /// Deletes the Storage Box subaccounts of the nodes for which `is_gone` returns true. A failure to list Storage
    /// Boxes is only logged if the servers' labels show that no node has an account.
    pub(super) async fn delete_node_accounts(
        &self,
        forest_labels: &ForestCloudLabels,
        servers: &[CloudServer],
        is_gone: impl Fn(&str) -> bool,
    ) -> Result<(), CliError> {
        let accounts = match self.accounts().await {
            Err(err) if !may_have_accounts(servers) => {
                tracing::warn!("failed to check whether the nodes had Storage Box subaccounts: {err}");
                return Ok(());
            }
            accounts => accounts?,
        };
        let Some(accounts) = accounts else { return Ok(()) };
        let obsolete = accounts
            .list_node_accounts(forest_labels)
            .await?
            .into_iter()
            .filter(|account| is_gone(node_label(&account.labels)));
        Ok(accounts.delete_accounts(obsolete.map(|account| account.id).collect()).await?)
    }
}

#[async_trait(?Send)]
impl ShareAccounts for HetznerProvider {
    /// Moves a node to a new account on the share. The node remounts with the new account before the old one is
    /// deleted. If an earlier attempt on this CLI host did not finish, its account is used.
    async fn rotate(
        &self,
        forest: &LocatedForest<'_>,
        node: &NodeId,
        progress: &mut ProgressReporter,
    ) -> Result<(), CliError> {
        let forest_labels = forest.record.forest_labels();
        let accounts = self.accounts().await?.ok_or_else(|| {
            let message = format!(
                "cannot create node subaccounts: the API token's project has no Storage Box with the \
                 account {}",
                self.share.username
            );
            CliError::new(Reason::NotSupported, message)
        })?;

        // Create no account for a node that is unreachable or would refuse `remount`.
        forest.call(node, CheckState::default(), progress).await?;

        progress.set_status(node.as_str(), "creating a Storage Box subaccount");
        let previous = accounts.list_node_accounts(&forest_labels).await?;
        let passwords = PendingSubaccountPasswords::new(&self.env, &forest_labels)?;
        let password = passwords.load_or_generate(node, SubaccountDelivery::Rotation)?;
        let ShareAccount { id, share, .. } =
            accounts.ensure_node_account(&forest_labels, node, &password).await?;

        let request = Remount {
            source: share.source.clone(),
            username: share.username.clone(),
            password: share.password.clone(),
        };
        let remount =
            async |progress: &mut ProgressReporter| forest.call(node, request.clone(), progress).await;
        // If this fails, the remount may still have happened, so the new account is kept.
        let RemountOutput { replaced, .. } =
            retry_until_active(&self.env, node.as_str(), progress, remount).await?;

        // If an earlier attempt has already remounted, only the server's label still names the old account.
        let server = self.api()?.server_by_name(node.as_str()).await?;
        let labelled = server.and_then(|server| server.labels.get(ACCOUNT_LABEL)?.parse::<u64>().ok());
        let is_old = |account: &&StorageBoxSubaccount| {
            node_label(&account.labels) == node.as_str()
                && account.id != id
                && (account.username.as_ref() == Some(&replaced)
                    || Some(account.id) == labelled
                    || is_past_assignment_window(account))
        };
        accounts.delete_accounts(previous.iter().filter(is_old).map(|account| account.id).collect()).await?;

        let servers = self.list_servers(&forest.record).await?;
        if let Some(mut server) = servers.into_iter().find(|server| server.name == node.as_str()) {
            server.labels.insert(ACCOUNT_LABEL.to_owned(), id.to_string());
            self.api()?.set_labels(server.id, &server.labels).await?;
        }
        passwords.delete(node, SubaccountDelivery::Rotation)?;

        let had_own_account = previous.iter().any(|account| account.username.as_ref() == Some(&replaced));
        let warning = if had_own_account || replaced.is_empty() || replaced == share.username {
            String::new()
        } else {
            format!(
                "; the node also knew the password of {}, so change that password",
                sanitize::line(&replaced)
            )
        };
        progress.finish(node.as_str(), &format!("share mounted as {}{warning}", share.username));
        Ok(())
    }
}

/// Returns whether nodes may have Storage Box subaccounts. Machines that use the shared account carry no account label.
/// Without any machine the answer is unknown, so this returns `true`.
pub(super) fn may_have_accounts(servers: &[CloudServer]) -> bool {
    servers.is_empty() || servers.iter().any(|server| server.labels.contains_key(ACCOUNT_LABEL))
}
