//! Manages the Storage Box subaccounts that give access to the forests' directory. Each node has its own subaccount,
//! which is limited to that directory and is deleted with the node's machine. Each CLI host has one too.
//!
//! Only the node knows which account it uses, so passwords are never reset. An account is deleted only if its node is
//! gone or has a new machine, if the node has just confirmed that it uses another account, or if this command created
//! it for a machine that no longer needs it. An account that another command may be assigning to a node is left alone.
//!
//! A label holds a digest of each account's random password, so a command that has the password finds the account
//! again.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::secret::Secret;
use forest_basics::wait::Poller;
use forest_hetzner::storage::{StorageBox, StorageBoxAccessSettings, StorageBoxClient};
use forest_hetzner::subaccounts::StorageBoxSubaccount;
use forest_hetzner::types::{CloudServer, ResourceLabels};
use forest_hetzner::{HetznerApiError, endpoints};
use forest_webdav::WebDavRegistryUrl;
use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};

use super::labels::{ForestCloudLabels, MANAGED_BY_LABEL, node_label, to_labels};
use crate::config::registry::{SmbShare, smb_source};

/// Hetzner server label that holds the ID of the node's Storage Box subaccount.
pub const ACCOUNT_LABEL: &str = "account";
/// Storage Box subaccount label that identifies the CLI host that the account belongs to.
const CLI_HOST_LABEL: &str = "cli-host";
/// Storage Box subaccount label that identifies a node's account by its password.
const PASSWORD_DIGEST_LABEL: &str = "password-digest";
/// Timeout for creating a Storage Box subaccount, longer than any observed duration.
const ACCOUNT_CREATE_TIMEOUT: Duration = Duration::from_secs(300);
/// Access settings for the nodes' Storage Box subaccounts. Nodes are inside Hetzner's network, so their passwords need
/// not work from outside it.
const NODE_ACCESS_SETTINGS: StorageBoxAccessSettings =
    StorageBoxAccessSettings { reachable_externally: false, ..StorageBoxAccessSettings::REQUIRED };

/// The subaccounts for one directory of a Storage Box.
pub struct StorageBoxSubaccountManager {
    api: StorageBoxClient,
    pub(super) storage_box: StorageBox,
    /// The subaccounts' home directory, relative to the root of the Storage Box.
    home_dir: String,
    /// Storage Box subaccounts that this command created or reused. A retried server creation reuses the node's
    /// account.
    created: RefCell<BTreeMap<NodeId, ShareAccount>>,
}

/// A usable Storage Box subaccount, with its SMB and WebDAV access details.
#[derive(Debug, Clone)]
pub struct ShareAccount {
    pub id: u64,
    /// The SMB share that nodes mount.
    pub share: SmbShare,
    /// The registry's WebDAV location.
    pub location: WebDavRegistryUrl,
}

impl StorageBoxSubaccountManager {
    /// Finds the Storage Box subaccounts for the directory that `username` sees at `dir_segments`. Returns `None` if
    /// the box is not in the token's project, or if the directory is the root of the box, which only the main account
    /// can access.
    pub async fn find(
        api: StorageBoxClient,
        username: &str,
        dir_segments: &[String],
    ) -> Result<Option<Self>, HetznerApiError> {
        let main = main_account_name(username);
        let boxes = api.list_boxes().await?;
        let Some(candidate) = boxes.into_iter().find(|candidate| candidate.username.as_deref() == Some(main))
        else {
            return Ok(None);
        };

        let mut home = Vec::new();
        if main != username {
            let subaccounts = api.subaccounts(candidate.id, "").await?;
            let own_account =
                subaccounts.into_iter().find(|account| account.username.as_deref() == Some(username));
            let Some(own_account) = own_account else { return Ok(None) };
            home.extend(
                own_account.home_directory.split('/').filter(|part| !part.is_empty()).map(str::to_owned),
            );
        }

        home.extend(dir_segments.iter().cloned());
        let home = home.join("/");
        if home.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self::new(api, candidate, home)))
    }

    /// Returns the subaccount manager for the directory `home_dir` of a Storage Box.
    pub fn new(api: StorageBoxClient, storage_box: StorageBox, home_dir: String) -> Self {
        Self { api, storage_box, home_dir, created: RefCell::default() }
    }

    /// Returns placeholder access details for a node's Storage Box subaccount that does not exist yet, for dry runs.
    pub fn placeholder_account(&self, password: Secret) -> Option<(SmbShare, WebDavRegistryUrl)> {
        let main = self.storage_box.username.as_deref()?;
        let username = format!("{main}-subN");
        let location = registry_location(&self.storage_box.server.as_deref()?.replacen(main, &username, 1))?;
        Some((SmbShare { source: smb_source(location.host(), &username, &[]), username, password }, location))
    }

    /// Returns the node's Storage Box subaccount that has this password, and creates it if necessary. If this command
    /// already has an account for the node, returns that one.
    ///
    /// # Errors
    /// Returns an [`HetznerApiError`] if a request fails. The account may have been created anyway.
    pub async fn ensure_node_account(
        &self,
        forest_labels: &ForestCloudLabels,
        node: &NodeId,
        password: &Secret,
    ) -> Result<ShareAccount, HetznerApiError> {
        let created = self.created.borrow().get(node).cloned();
        if let Some(account) = created {
            return Ok(account);
        }
        let mut labels = forest_labels.node_labels(node);
        labels.insert(PASSWORD_DIGEST_LABEL.to_owned(), password_digest(password));
        let description = format!("node {node} of forest {}", forest_labels.forest);
        let account = self.ensure_account(&labels, &description, password, NODE_ACCESS_SETTINGS).await?;
        self.created.borrow_mut().insert(node.clone(), account.clone());
        Ok(account)
    }

    /// Returns the Storage Box subaccount of the CLI host that has this password, and creates it if necessary. The
    /// password must be unique to that host.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::ensure_node_account`].
    pub async fn ensure_cli_account(&self, password: &Secret) -> Result<ShareAccount, HetznerApiError> {
        let digest = password_digest(password);
        let labels = to_labels(&[MANAGED_BY_LABEL, (CLI_HOST_LABEL, digest.as_str())]);
        let description = format!("morpheus on {}", rustix::system::uname().nodename().to_string_lossy());
        self.ensure_account(&labels, &description, password, StorageBoxAccessSettings::REQUIRED).await
    }

    /// Returns the subaccount that has all of `labels`, and creates it if there is none.
    async fn ensure_account(
        &self,
        labels: &ResourceLabels,
        description: &str,
        password: &Secret,
        access_settings: StorageBoxAccessSettings,
    ) -> Result<ShareAccount, HetznerApiError> {
        let pairs: Vec<(&str, &str)> =
            labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
        let selector = endpoints::label_selector(&pairs);
        let poller = Poller::new(ACCOUNT_CREATE_TIMEOUT, self.api.poll_interval());
        let storage_box = self.storage_box.id;
        while let Some(existing) = self.api.subaccounts(storage_box, &selector).await?.into_iter().next() {
            if existing.username.is_some() && existing.server.is_some() {
                return self.to_share_account(existing, password.clone());
            }
            let cause = "timed out waiting for a subaccount to become ready";
            poller.pause_or(self.invalid_response_error(cause)).await?;
        }

        let (id, action) = self
            .api
            .create_subaccount(storage_box, &self.home_dir, description, password, labels, access_settings)
            .await?;
        self.api.wait_for_success(action, ACCOUNT_CREATE_TIMEOUT).await?;
        match self.api.subaccounts(storage_box, "").await?.into_iter().find(|account| account.id == id) {
            Some(created) => self.to_share_account(created, password.clone()),
            None => Err(self.invalid_response_error("Hetzner does not list the new Storage Box subaccount")),
        }
    }

    fn to_share_account(
        &self,
        subaccount: StorageBoxSubaccount,
        password: Secret,
    ) -> Result<ShareAccount, HetznerApiError> {
        let (Some(username), Some(server)) = (subaccount.username, subaccount.server) else {
            return Err(self.invalid_response_error("the new subaccount has no user name or no host name"));
        };
        let Some(location) = registry_location(&server) else {
            return Err(self.invalid_response_error("a subaccount has an invalid host name"));
        };
        let share = SmbShare { source: smb_source(location.host(), &username, &[]), username, password };
        Ok(ShareAccount { id: subaccount.id, share, location })
    }

    /// Deletes the Storage Box subaccounts that this command created but no server references, because another command
    /// created the server first or the node is no longer wanted. Those of the nodes in `unfinished` are kept for the
    /// next attempt. For each server that does use this command's account, also deletes the node's previous accounts
    /// listed in `previous`.
    pub async fn delete_unused(
        &self,
        servers: &[CloudServer],
        previous: &[StorageBoxSubaccount],
        unfinished: &[NodeId],
    ) -> Result<(), HetznerApiError> {
        let is_referenced =
            |id: u64| servers.iter().any(|server| server.labels.get(ACCOUNT_LABEL) == Some(&id.to_string()));
        let created: BTreeMap<String, u64> =
            self.created.borrow().iter().map(|(node, account)| (node.to_string(), account.id)).collect();
        let is_unfinished = |name: &str| unfinished.iter().any(|node| node.as_str() == name);
        let unused = created.iter().filter(|(node, id)| !is_referenced(**id) && !is_unfinished(node));
        let unused = unused.map(|(_, id)| *id);
        let is_replaced = |account: &&StorageBoxSubaccount| {
            created.get(node_label(&account.labels)).is_some_and(|id| is_referenced(*id) && *id != account.id)
        };
        let replaced = previous.iter().filter(is_replaced).map(|account| account.id);
        self.delete_accounts(unused.chain(replaced).collect()).await
    }

    /// Lists the nodes' Storage Box subaccounts of one forest instance.
    pub async fn list_node_accounts(
        &self,
        forest_labels: &ForestCloudLabels,
    ) -> Result<Vec<StorageBoxSubaccount>, HetznerApiError> {
        let mut accounts =
            self.api.subaccounts(self.storage_box.id, &forest_labels.forest_selector()).await?;
        accounts.retain(|account| {
            forest_labels.matches(&account.labels) && !node_label(&account.labels).is_empty()
        });
        Ok(accounts)
    }

    /// Deletes the given Storage Box subaccounts. An account that is already gone is not an error.
    pub async fn delete_accounts(&self, accounts: Vec<u64>) -> Result<(), HetznerApiError> {
        let mut failure = None;
        // The box runs one action at a time. A failure does not stop the remaining deletions.
        for account in accounts {
            let result = match self.api.delete_subaccount(self.storage_box.id, account).await {
                Ok(Some(action)) => self.api.wait_for_success(action, ACCOUNT_CREATE_TIMEOUT).await,
                result => result.map(drop),
            };
            failure = failure.or(result.err());
        }
        failure.map_or(Ok(()), Err)
    }

    fn invalid_response_error(&self, cause: &str) -> HetznerApiError {
        self.api.invalid_response_error(self.storage_box.id, cause)
    }
}

fn password_digest(password: &Secret) -> String {
    const_hex::encode(&Sha256::digest(password.expose())[..8])
}

/// Returns whether a Storage Box subaccount is too old for any command to still be assigning it to a node.
pub fn is_past_assignment_window(account: &StorageBoxSubaccount) -> bool {
    account
        .created
        .is_some_and(|created| Timestamp::now().duration_since(created) > SignedDuration::from_hours(1))
}

/// Returns the name of a Storage Box's main account, which is the prefix of its subaccounts' names.
pub fn main_account_name(username: &str) -> &str {
    username.split("-sub").next().unwrap_or(username)
}

/// Returns the registry's WebDAV URL on a Storage Box subaccount's host, which serves the account's directory as its
/// root.
fn registry_location(server: &str) -> Option<WebDavRegistryUrl> {
    WebDavRegistryUrl::parse(&format!("https://{server}/registry.json")).ok()
}
