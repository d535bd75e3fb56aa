//! Gives each new machine its user data and, where possible, its own Storage Box subaccount. Also replaces and deletes
//! those accounts.

use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secret::Secret;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use serde_json::json;

use super::accounts::{Account, Accounts, LABEL, is_settled};
use super::api::subaccounts::Subaccount;
use super::api::wire::Server;
use super::fell::fell_all;
use super::labels::Mark;
use super::provider::DELETING;
use super::raise::{Instruct, Told};
use super::record::Plan;
use super::site::Site;
use super::told::Telling;
use crate::failure::Failure;
use crate::forest::provider::Forest;
use crate::forest::teardown::Fate;
use crate::plain;
use crate::ui::progress::Progress;

/// Builds the user data for each new machine.
pub(super) struct Instructions<'a> {
    pub(super) site: &'a Site,
    pub(super) telling: Telling<'a>,
    pub(super) accounts: Option<&'a Accounts>,
    pub(super) mark: Mark,
}

impl Instruct for Instructions<'_> {
    fn instruct<'a>(&'a self, node: &'a NodeId) -> LocalBoxFuture<'a, Result<Told, Failure>> {
        let told = async move {
            let Some(accounts) = self.accounts else {
                let user_data = self.telling.user_data(node, &self.site.share, &self.site.place)?;
                return Ok(Told { user_data, account: None });
            };
            let account = accounts.open(&self.mark, node).await?;
            let user_data = self.telling.user_data(node, &account.share, &account.place)?;
            Ok(Told { user_data, account: Some(account.id) })
        };
        told.boxed_local()
    }
}

impl Site {
    /// Deletes the accounts that this command left unused. A failure is only logged, because the account is deleted
    /// with its node later.
    pub(super) async fn tidy(&self, accounts: &Accounts, mark: &Mark, before: &[Subaccount]) {
        let tidied = async {
            let servers = self.api()?.servers(&mark.forest_selector()).await?;
            Ok::<_, Failure>(accounts.tidy(&servers, before).await?)
        };
        if let Err(err) = tidied.await {
            tracing::warn!("failed to delete unused Storage Box subaccounts: {}", err.message);
        }
    }

    /// Deletes the accounts of the nodes for which `is_gone` returns true. A failure to list Storage Boxes is only
    /// logged if the servers' labels show that no node has an account.
    pub(super) async fn end_accounts(
        &self,
        mark: &Mark,
        servers: &[Server],
        is_gone: impl Fn(&str) -> bool,
    ) -> Result<(), Failure> {
        let accounts = match self.accounts().await {
            Err(err) if !may_have_accounts(servers) => {
                tracing::warn!(
                    "failed to check whether the nodes had Storage Box subaccounts: {}",
                    err.message
                );
                return Ok(());
            }
            accounts => accounts?,
        };
        let Some(accounts) = accounts else { return Ok(()) };
        let gone = accounts.of_nodes(mark).await?.into_iter().filter(|account| is_gone(account.node()));
        Ok(accounts.end(gone.map(|account| account.id).collect()).await?)
    }

    /// Moves a node to a new account on the share. The node remounts with the new account before the old one is
    /// deleted.
    pub(super) async fn new_account(
        &self,
        forest: &Forest<'_, Self>,
        node: &NodeId,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let mark = forest.plan.mark();
        let accounts = self.accounts().await?.ok_or_else(|| {
            let message = format!(
                "cannot create node subaccounts: the API token's project has no Storage Box with the \
                 account {}",
                self.share.username
            );
            Failure::new(Reason::NotSupported, message)
        })?;
        // Create no account for a node that is unreachable or would refuse `remount`.
        forest.exec(node, &["check-state"], node, progress).await?;
        progress.at(node.as_str(), "creating a Storage Box subaccount");
        let before = accounts.of_nodes(&mark).await?;
        let Account { id, share, .. } = accounts.open(&mark, node).await?;
        let told = json!({
            "source": share.source, "username": share.username, "password": share.password.expose(),
        });
        // If this fails, the remount may still have happened, so the new account is kept.
        let told = forest.tell(node, &["remount"], &Secret::from(told.to_string()), progress).await?;
        self.name_account(&mark, node, id).await?;
        let replaced = told["replaced"].as_str().unwrap_or_default();
        let is_old = |account: &Subaccount| {
            account.node() == node.as_str()
                && (account.username.as_deref() == Some(replaced) || is_settled(account))
        };
        accounts
            .end(before.iter().filter(|account| is_old(account)).map(|account| account.id).collect())
            .await?;
        let had_its_own = before.iter().any(|account| account.username.as_deref() == Some(replaced));
        let knows = match had_its_own || replaced.is_empty() || replaced == share.username {
            true => String::new(),
            false => format!("; the node also knew the password of {}, so change that password", plain::line(replaced)),
        };
        progress.end(node.as_str(), &format!("share mounted as {}{knows}", share.username));
        Ok(())
    }

    /// Records the account's ID in a label on the node's server.
    async fn name_account(&self, mark: &Mark, node: &NodeId, account: u64) -> Result<(), Failure> {
        let api = self.api()?;
        let servers = api.servers(&mark.forest_selector()).await?;
        let is_its = |server: &&Server| server.name == node.as_str() && mark.is_on(&server.labels);
        let Some(server) = servers.iter().find(is_its) else { return Ok(()) };
        let mut labels = server.labels.clone();
        labels.insert(LABEL.to_owned(), account.to_string());
        Ok(api.set_labels(server.id, &labels).await?)
    }

    /// Destroys all of a forest's cloud resources: servers, supporting resources and Storage Box accounts.
    pub(super) async fn fell_whole(&self, registry: &Registry, plan: &Plan) -> Result<Vec<Fate>, Failure> {
        let (api, mark) = (self.api()?, plan.mark());
        let servers = api.servers(&mark.forest_selector()).await?;
        let fates = fell_all(api, registry, plan, DELETING).await?;
        self.end_accounts(&mark, &servers, |_| true).await?;
        Ok(fates)
    }
}

/// Returns whether nodes may have Storage Box subaccounts. Machines that use the shared account carry no account label.
/// Without any machine the answer is unknown, so this returns `true`.
pub(super) fn may_have_accounts(servers: &[Server]) -> bool {
    servers.is_empty() || servers.iter().any(|server| server.labels.contains_key(LABEL))
}
