//! Manages the Storage Box subaccounts that give access to the forests' directory. Each node has its own subaccount,
//! which is limited to that directory and is deleted with the node's machine. Each CLI host has one too.
//!
//! Only the node knows which account it uses, so passwords are never reset. An account is deleted only if its node is
//! gone or has a new machine, if the node has just confirmed that it uses another account, or if this command created
//! it for a machine that was then not created. An account that another command may be assigning to a node is left
//! alone.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use forest_core::id::NodeId;
use forest_core::secret::Secret;
use jiff::{SignedDuration, Timestamp};
use sha2::{Digest as _, Sha256};

use super::api::storage::{Storage, StorageBox, Switches};
use super::api::subaccounts::{NewSubaccount, Subaccount};
use super::api::wire::{Action, Labels, Server};
use super::api::{ApiError, calls};
use super::labels::{MANAGED, Mark};
use super::storage_box::new_password;
use crate::config::registry::{Share, source};
use crate::webdav::Place;

/// Server label that holds the ID of the node's subaccount.
pub const LABEL: &str = "account";
/// Subaccount label that identifies the CLI host that the account belongs to.
const LAPTOP: &str = "cli-host";
/// Timeout for creating an account, longer than any observed duration.
const MAKING: Duration = Duration::from_secs(300);
/// Access settings for node accounts. Nodes are inside Hetzner's network, so their passwords need not work from outside
/// it.
const DOORS: Switches = Switches { reachable_externally: false, ..Switches::NEEDED };

/// The subaccounts for one directory of a Storage Box.
pub struct Accounts {
    api: Storage,
    storage_box: StorageBox,
    /// The directory, relative to the root of the box.
    home: String,
    /// Accounts that this command created. A retried server creation reuses the node's account.
    made: RefCell<BTreeMap<NodeId, Account>>,
}

/// A usable subaccount, with its SMB and WebDAV access details.
#[derive(Debug, Clone)]
pub struct Account {
    pub id: u64,
    /// The SMB share that nodes mount.
    pub share: Share,
    /// The registry's WebDAV location.
    pub place: Place,
}

impl Accounts {
    /// Finds the accounts for the directory that `username` sees at `dir_segments`. Returns `None` if the box is not in
    /// the token's project, or if the directory is the root of the box, which only the main account can access.
    pub async fn find(api: Storage, username: &str, folders: &[String]) -> Result<Option<Self>, ApiError> {
        let main = main_account(username);
        let boxes = api.boxes().await?;
        let Some(found) = boxes.into_iter().find(|found| found.username.as_deref() == Some(main)) else {
            return Ok(None);
        };
        let mut home = Vec::new();
        if main != username {
            let all = api.subaccounts(found.id, "").await?;
            let own = all.into_iter().find(|account| account.username.as_deref() == Some(username));
            let Some(own) = own else { return Ok(None) };
            home.extend(own.home_directory.split('/').filter(|part| !part.is_empty()).map(str::to_owned));
        }
        home.extend(folders.iter().cloned());
        let home = home.join("/");
        Ok((!home.is_empty()).then(|| Self::of(api, found, home)))
    }

    /// Returns the accounts for the directory `home` of a box.
    pub fn of(api: Storage, storage_box: StorageBox, home: String) -> Self {
        Self { api, storage_box, home, made: RefCell::default() }
    }

    /// Returns placeholder access details for a node account that does not exist yet, for previews.
    pub fn example(&self, password: Secret) -> Option<(Share, Place)> {
        let main = self.storage_box.username.as_deref()?;
        let username = format!("{main}-subN");
        let place = registry_at(&self.storage_box.server.as_deref()?.replacen(main, &username, 1))?;
        Some((Share { source: source(place.host(), &username, &[]), username, password }, place))
    }

    /// Creates an account for a node, or returns the one that this command already created for it.
    ///
    /// # Errors
    /// Returns an [`ApiError`] if a request fails. The account may have been created anyway.
    pub async fn open(&self, mark: &Mark, node: &NodeId) -> Result<Account, ApiError> {
        let made = self.made.borrow().get(node).cloned();
        if let Some(account) = made {
            return Ok(account);
        }
        let (labels, what) = (mark.node_labels(node), format!("node {node} of forest {}", mark.forest));
        let account = self.add(labels, what, new_password(), DOORS).await?;
        self.made.borrow_mut().insert(node.clone(), account.clone());
        Ok(account)
    }

    /// Returns the account of the CLI host that has this password, and creates it if necessary. The password must be
    /// unique to that host.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::open`].
    pub async fn laptop(&self, password: &Secret) -> Result<Account, ApiError> {
        let name = const_hex::encode(Sha256::digest(password.expose()));
        let (own, begun) = ([MANAGED, (LAPTOP, &name[..16])], Instant::now());
        loop {
            let found = self.api.subaccounts(self.storage_box.id, &calls::selector(&own)).await?;
            match found.into_iter().next() {
                Some(found) if found.username.is_some() && found.server.is_some() => {
                    return self.usable(found, password.clone());
                }
                Some(_) if begun.elapsed() < MAKING => tokio::time::sleep(self.api.pause()).await,
                Some(_) => return Err(self.strange("timed out waiting for a subaccount to become ready")),
                None => {
                    let labels = own.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
                    let what =
                        format!("morpheus on {}", rustix::system::uname().nodename().to_string_lossy());
                    return self.add(labels, what, password.clone(), Switches::NEEDED).await;
                }
            }
        }
    }

    async fn add(
        &self,
        labels: Labels,
        description: String,
        password: Secret,
        doors: Switches,
    ) -> Result<Account, ApiError> {
        let (home_directory, storage_box) = (self.home.as_str(), self.storage_box.id);
        let new = NewSubaccount { home_directory, description, password: &password, labels, doors };
        let (id, action) = self.api.add_subaccount(storage_box, &new).await?;
        self.ended(Some(action)).await?;
        let all = self.api.subaccounts(storage_box, "").await?;
        let made = all.into_iter().find(|account| account.id == id);
        made.map_or_else(
            || Err(self.strange("the new subaccount is missing from the listing")),
            |made| self.usable(made, password),
        )
    }

    fn usable(&self, found: Subaccount, password: Secret) -> Result<Account, ApiError> {
        let (Some(username), Some(server)) = (found.username, found.server) else {
            return Err(self.strange("the new subaccount has no user name or no host name"));
        };
        let Some(place) = registry_at(&server) else {
            return Err(self.strange("a subaccount has an invalid host name"));
        };
        let share = Share { source: source(place.host(), &username, &[]), username, password };
        Ok(Account { id: found.id, share, place })
    }

    /// Deletes the accounts that this command created but no server references, because another command created the
    /// server first or no server was created. For each server that does use this command's account, also deletes the
    /// node's previous accounts listed in `previous`.
    pub async fn tidy(&self, servers: &[Server], before: &[Subaccount]) -> Result<(), ApiError> {
        let is_named =
            |id: u64| servers.iter().any(|server| server.labels.get(LABEL) == Some(&id.to_string()));
        let made: BTreeMap<String, u64> =
            self.made.borrow().iter().map(|(node, account)| (node.to_string(), account.id)).collect();
        let in_vain = made.values().copied().filter(|id| !is_named(*id));
        let has_another = |account: &&Subaccount| made.get(account.node()).is_some_and(|id| is_named(*id));
        let of_before = before.iter().filter(has_another).map(|account| account.id);
        self.end(in_vain.chain(of_before).collect()).await
    }

    /// Lists the node accounts of one forest instance.
    pub async fn of_nodes(&self, mark: &Mark) -> Result<Vec<Subaccount>, ApiError> {
        let all = self.api.subaccounts(self.storage_box.id, &mark.forest_selector()).await?;
        Ok(all
            .into_iter()
            .filter(|account| mark.is_on(&account.labels) && !account.node().is_empty())
            .collect())
    }

    /// Deletes these accounts. An account that is already gone is not an error.
    pub async fn end(&self, accounts: Vec<u64>) -> Result<(), ApiError> {
        let mut failure = None;
        // The box runs one action at a time. A failure does not stop the remaining deletions.
        for account in accounts {
            let ended = match self.api.remove_subaccount(self.storage_box.id, account).await {
                Ok(action) => self.ended(action).await,
                Err(err) => Err(err),
            };
            failure = failure.or(ended.err());
        }
        failure.map_or(Ok(()), Err)
    }

    async fn ended(&self, action: Option<Action>) -> Result<(), ApiError> {
        let Some(action) = action else { return Ok(()) };
        let ended = self.api.ended(action, MAKING).await?;
        ended.values().find_map(Action::failure).map_or(Ok(()), Err)
    }

    fn strange(&self, why: &str) -> ApiError {
        self.api.strange(self.storage_box.id, why)
    }
}

/// Returns whether the account is too old for any command to still be assigning it to a node.
pub fn is_settled(account: &Subaccount) -> bool {
    account
        .created
        .is_some_and(|created| Timestamp::now().duration_since(created) > SignedDuration::from_hours(1))
}

/// Returns the main account's name, which is the prefix of its subaccounts' names.
pub fn main_account(username: &str) -> &str {
    username.split("-sub").next().unwrap_or(username)
}

/// Returns the registry's location on a subaccount's host, which serves the account's directory as its root.
fn registry_at(server: &str) -> Option<Place> {
    Place::parse(&format!("https://{server}/registry.json")).ok()
}
