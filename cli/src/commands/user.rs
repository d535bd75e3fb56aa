//! `morpheus user`: manages the users that external clients connect as.
//!
//! Each user has an nkey. The public key is stored in the forest's secrets, which all agents watch. The seed stays on
//! the operator's machine.

mod permissions;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use forest_core::authority::NO_CA_REMEDY;
use forest_core::health::{CheckName, HealthReport};
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;
use forest_core::secrets::{PublicKey, Secrets, User as Known, UserName};
use futures::future::join_all;
use ipnet::IpNet;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;

use self::permissions::PermissionFlags;
use crate::failure::Failure;
use crate::forest::diagnosis::complaint;
use crate::forest::keyring::Keyring;
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::provider::{Context, OnForest};
use crate::ui::Done;
use crate::ui::progress::Progress;
use crate::ui::table::table;

/// Maximum wait for the nodes to apply a change of users. It normally takes a second or two.
const FOLLOWING: Duration = Duration::from_secs(60);
/// Timeout for a TCP connection to a server.
const DIALING: Duration = Duration::from_secs(3);
/// Time after which an agent that does not respond is reported as unreachable.
const SILENCE: Duration = Duration::from_secs(10);
/// Interval between health probes.
const LOOK: Duration = Duration::from_millis(200);

/// Arguments of `morpheus user`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  morpheus user add grove shop
  morpheus user list grove")]
pub enum User {
    /// Add a user with its own key, or change a user's permissions
    ///
    /// A new user is unrestricted unless you pass permission flags, and then it gets only what they grant. An existing user
    /// keeps its key and its permissions, and each flag changes only its own part.
    Add(Add),
    /// Show a user's permissions and public key
    #[command(after_help = "Examples:\n  morpheus user show grove shop")]
    Show {
        /// Name of the forest
        forest: String,
        /// Name of the user
        #[arg(value_name = "NAME")]
        user: UserName,
    },
    /// List the users and their permissions
    #[command(after_help = "Examples:\n  morpheus user list grove")]
    List {
        /// Name of the forest
        forest: String,
    },
    /// Revoke a user and close its connections immediately
    #[command(after_help = "Examples:\n  morpheus user remove grove shop")]
    Remove {
        /// Name of the forest
        forest: String,
        /// Name of the user
        #[arg(value_name = "NAME")]
        user: String,
    },
    /// Set the networks that external clients may connect from
    #[command(after_help = "Examples:
  morpheus user from grove 192.0.2.0/24
  morpheus user from grove any")]
    From {
        /// Name of the forest
        forest: String,
        /// Networks or addresses, such as 192.0.2.0/24, or `any`
        #[arg(required = true, value_name = "NETWORK", value_parser = network)]
        networks: Vec<Source>,
    },
}

/// Arguments of `morpheus user add`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus user add grove shop
  morpheus user add grove shop --publish 'orders.>' --subscribe 'orders.status.*'")]
pub struct Add {
    /// Name of the forest
    pub forest: String,
    /// Name of the user
    #[arg(value_name = "NAME")]
    pub user: UserName,
    #[command(flatten)]
    permissions: PermissionFlags,
}

/// A network that clients may connect from. `None` means any address.
type Source = Option<IpNet>;

fn network(text: &str) -> Result<Source, String> {
    if text == "any" {
        return Ok(None);
    }
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map(Some).map_err(|_| "expected a network such as 192.0.2.0/24, an IP address, or `any`".to_owned())
}

impl User {
    /// Returns the name of the forest that the subcommand applies to.
    pub fn forest(&self) -> &str {
        match self {
            Self::Add(Add { forest, .. })
            | Self::Show { forest, .. }
            | Self::List { forest }
            | Self::Remove { forest, .. }
            | Self::From { forest, .. } => forest,
        }
    }
}

impl OnForest for User {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        match self {
            Self::List { .. } => Ok(listed(&plan.id, &provider.store().secrets(&plan.id)?)),
            Self::Show { user, .. } => show(&plan.id, &provider.store().secrets(&plan.id)?, user),
            Self::Add(add) => {
                let _lock = provider.hold(&plan.id, false)?;
                let forest = locate(provider, &registry, &plan.id).await?;
                add.run(&forest, &Keyring::of(&plan.id, cx.env)?, &mut cx.ui.progress()).await
            }
            Self::Remove { user, .. } => {
                let _lock = provider.hold(&plan.id, false)?;
                let forest = locate(provider, &registry, &plan.id).await?;
                remove(&forest, &Keyring::of(&plan.id, cx.env)?, user, &mut cx.ui.progress()).await
            }
            Self::From { networks, .. } => {
                let networks = allowed_networks(networks)?;
                let _lock = provider.hold(&plan.id, false)?;
                from(&locate(provider, &registry, &plan.id).await?, networks).await
            }
        }
    }
}

/// Locates the forest's nodes. It reads the plan again, because the plan may have changed before the caller took the lock.
async fn locate<'a, P: Provider>(
    provider: &'a P,
    registry: &Registry,
    id: &ForestId,
) -> Result<Forest<'a, P>, Failure> {
    let plan = Plan::live(&provider.read()?, id)?;
    Ok(Forest::locate(provider, registry, plan).await)
}

/// Returns the user called `name`, or `None` if the forest has no entry for it.
///
/// An invalid entry is an error. Treating it as absent would let `user add` replace a limited user with an unrestricted one.
fn find_user(forest: &ForestId, secrets: &Secrets, name: &UserName) -> Result<Option<Known>, Failure> {
    let user = secrets.clients().users.into_iter().find(|user| user.name == *name);
    if user.is_none() && secrets.has_user_entry(name) {
        let message = format!(
            "the stored entry of user {name} is invalid, so its permissions are unknown and it cannot connect; run `morpheus \
             user remove {forest} {name}`, then add it again with the permissions that it needs"
        );
        return Err(Failure::new(Reason::NameTaken, message));
    }
    Ok(user)
}

impl Add {
    /// Returns the entry to store, given the current `secrets`. `existed` says whether the user existed when `key` was chosen.
    ///
    /// This runs under the lease, so it never undoes a change that another operator made in the meantime.
    fn updated_user(
        &self,
        forest: &ForestId,
        secrets: &Secrets,
        key: &PublicKey,
        existed: bool,
    ) -> Result<Known, Failure> {
        let name = &self.user;
        let current = find_user(forest, secrets, name)?;
        if current.as_ref().map_or(existed, |user| user.key != *key) {
            let message = format!(
                "another command removed or replaced user {name} while this one ran, so its permissions were not changed; \
                 check with: morpheus user show {forest} {name}"
            );
            return Err(Failure::new(Reason::Busy, message));
        }
        let permissions = self.permissions.apply(current.as_ref().map(|user| &user.permissions))?;
        Ok(Known { name: name.clone(), key: key.clone(), permissions })
    }

    async fn run<P: Provider>(
        &self,
        forest: &Forest<'_, P>,
        ring: &Keyring,
        progress: &mut Progress,
    ) -> Result<Done, Failure> {
        let id = &forest.plan.id;
        let name = &self.user;
        let store = forest.provider.store();
        let secrets = store.secrets(id)?;
        fit(forest, &secrets).await?;
        let known = find_user(id, &secrets, name)?;
        let key = match (ring.key(name)?, &known) {
            // A removed user always gets a new key, because the old one may have been stolen.
            (_, None) => ring.make(name)?,
            (Some(key), Some(known)) if key == known.key => key,
            (_, Some(known)) => return Err(seed_is_elsewhere(id, known)),
        };
        let existed = known.is_some();
        store.update_secrets(id, |secrets| {
            Ok(secrets.with_user(&self.updated_user(id, secrets, &key, existed)?))
        })?;
        let secrets = store.secrets(id)?;
        let user = require_user(id, &secrets, name)?;
        // An unreachable node keeps the old permissions, so a command that may withdraw some needs every node to confirm.
        let revoked = (existed && self.permissions.changes_a_list()).then_some(name.as_str());
        let problem = followed(forest, &secrets, revoked, progress).await;
        if let Some(unreachable) =
            problem.as_ref().filter(|problem| problem.reason == Reason::AgentUnreachable)
        {
            return Err(unreachable.clone());
        }
        let (urls, contexts) = match (forest.tell_clients(ring).await, &problem) {
            (Err(_), Some(problem)) => return Err(problem.clone()),
            (told, _) => told?,
        };
        let context = contexts.into_iter().find(|context| *context == ring.context(name));
        let (seed, ca) = (ring.seed(name), ring.authority());
        let mut text = format!(
            "{name} can connect to {id} as an external client\n\
             servers:  {urls}\n\
             key:      {} (secret; give it only to {name})\n\
             ca:       {}\n\
             access:   {}",
            seed.display(),
            ca.display(),
            permissions::summary(&user.permissions)
        );
        if user.permissions.limits().is_some() {
            text.push_str(&format!("\ninbox:    {} (set this as the client's inbox prefix)", user.inbox()));
        }
        let warnings = self.permissions.warnings(&user.permissions);
        text.extend(warnings.iter().map(|warning| format!("\nwarning:  {warning}")));
        if !reaches_any(&urls).await {
            text.push_str(&format!(
                "\nnote:     none of the servers is reachable from this machine; if the provider's \
                 firewall blocks them, run `morpheus repair {id}`"
            ));
        }
        if let Some(context) = &context {
            let example = if user.permissions.limits().is_some() { "rtt" } else { "pub hello world" };
            text.push_str(&format!("\ntry:      nats --context {context} {example}"));
        }
        let json = json!({
            "forest_id": id.as_str(), "user": name.as_str(), "servers": urls, "key_file": seed, "ca_file": ca,
            "context": context, "inbox_prefix": user.inbox().as_str(),
            "permissions": user.permissions.to_json(), "warnings": warnings,
        });
        Ok(Done::new(json, text).with_problem(problem))
    }
}

/// Returns whether any of the comma-separated servers accepts a TCP connection from this machine.
async fn reaches_any(urls: &str) -> bool {
    let dials = urls.split(',').map(|url| async move {
        let at = url.trim_start_matches("tls://").to_owned();
        timeout(DIALING, TcpStream::connect(at)).await.is_ok_and(|dialed| dialed.is_ok())
    });
    join_all(dials).await.contains(&true)
}

/// Reports that the user's key was created on another machine.
fn seed_is_elsewhere(forest: &ForestId, user: &Known) -> Failure {
    let name = &user.name;
    let message = format!(
        "user {name} already exists, and its seed is not on this machine; to replace its key and keep its permissions, run \
         `morpheus user remove {forest} {name}`, then `{}`",
        permissions::add_command(forest, user)
    );
    Failure::new(Reason::NameTaken, message)
}

/// Checks that the forest can accept external clients: every reachable node runs nats-server, and there is a CA.
async fn fit<P: Provider>(forest: &Forest<'_, P>, secrets: &Secrets) -> Result<(), Failure> {
    let id = &forest.plan.id;
    let refuse =
        |message: String| Err(Failure::new(Reason::NotSupported, format!("{message}; nothing was changed")));
    let looks = forest.provider.http().look(&forest.nodes.targets).await;
    for look in &looks {
        let (node, Ok(health)) = (&look.target.node, &look.health) else { continue };
        if health.report.engine.kind != "nats-server" {
            let message =
                format!("{node} runs {}, which does not accept external clients", health.report.engine.kind);
            return refuse(format!("{message}; use an SSH tunnel instead (`morpheus connect {id}`)"));
        }
    }
    missing_ca(id, secrets).map_or(Ok(()), refuse)
}

/// Explains why the forest has no CA that clients could trust. Returns `None` if it has one.
fn missing_ca(id: &ForestId, secrets: &Secrets) -> Option<String> {
    match secrets.record() {
        None => {
            Some(format!("{id} has no certificate authority yet; wait until `morpheus status {id}` passes"))
        }
        // The CA is created together with the record or never.
        Some(record) if record.trust().is_none() => Some(format!(
            "{id} has no certificate authority, which external clients need; {NO_CA_REMEDY}, or use `morpheus connect {id}`"
        )),
        Some(_) => None,
    }
}

/// Waits until every node has applied the current list of users, and returns the failure if one has not.
///
/// An unreachable node applies the list when it comes back. That is reported as a failure only if no node responds, or
/// if the user `revoked` may have lost access or permissions.
async fn followed<P: Provider>(
    forest: &Forest<'_, P>,
    secrets: &Secrets,
    revoked: Option<&str>,
    progress: &mut Progress,
) -> Option<Failure> {
    let clients = secrets.clients();
    let due = (!clients.users.is_empty()).then(|| clients.digest());
    let begun = Instant::now();
    loop {
        let (mut behind, mut silent, mut why) = (Vec::new(), Vec::new(), String::new());
        for (target, report) in forest.nodes.targets.iter().zip(forest.reports().await) {
            let report = match report {
                Ok(report) => report,
                Err(err) => {
                    silent.push(target.node.to_string());
                    why = err;
                    continue;
                }
            };
            if report.outside.as_ref().map(|outside| &outside.users) != due.as_ref() {
                behind.push(format!("{}: {}", target.node, complaint(&report)));
                progress.at(target.node.as_str(), "reloading users");
            }
        }
        let some_answer = silent.len() < forest.nodes.targets.len();
        if behind.is_empty() && (silent.is_empty() || revoked.is_none() && some_answer) {
            return None;
        }
        if behind.is_empty() && begun.elapsed() > SILENCE {
            let (id, nodes) = (&forest.plan.id, silent.join(", "));
            let message = match revoked {
                Some(user) => format!(
                    "the agent on {nodes} is unreachable, so user {user} may keep its previous access \
                     there; run `morpheus repair {id}`"
                ),
                None => format!(
                    "all agents of forest {id} are unreachable: {why}; the change is saved and takes \
                     effect when they are back; run `morpheus repair {id}`, then this command again"
                ),
            };
            return Some(Failure::new(Reason::AgentUnreachable, message));
        }
        if begun.elapsed() > FOLLOWING {
            let message = format!("timed out waiting for all nodes to reload their users: {}", behind.join("; "));
            return Some(Failure::new(Reason::NotHealthy, message));
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn remove<P: Provider>(
    forest: &Forest<'_, P>,
    ring: &Keyring,
    name: &str,
    progress: &mut Progress,
) -> Result<Done, Failure> {
    let (id, store) = (&forest.plan.id, forest.provider.store());
    let clients = store.secrets(id)?.clients();
    let valid = clients.users.iter().map(|user| user.name.to_string());
    let known: Vec<String> = valid.chain(clients.unreadable).collect();
    let user: Option<UserName> = name.parse().ok();
    let is_here = user.as_ref().is_some_and(|user| ring.users().contains(user));
    if !known.iter().any(|known| known == name) && !is_here {
        return Err(Failure::unknown(Reason::UserUnknown, name, &known));
    }
    store.update_secrets(id, |secrets| Ok(secrets.without_user(name)))?;
    let problem = followed(forest, &store.secrets(id)?, Some(name), progress).await;
    user.map_or(Ok(()), |user| ring.forget(&user))?;
    let mut text = match problem {
        None => format!("revoked user {name} and deleted its key from this machine"),
        Some(_) => format!("removed user {name}, but not all nodes have revoked its access yet"),
    };
    // Keys are replaced by `remove` and `add`, and a plain `add` would create an unrestricted user.
    if let Some(removed) = clients.users.iter().find(|user| user.name.as_str() == name) {
        let command = permissions::add_command(id, removed);
        text.push_str(&format!("\nto add it again with a new key and the same permissions: {command}"));
    }
    Ok(Done::new(json!({"forest_id": id.as_str(), "user": name}), text).with_problem(problem))
}

/// Returns the networks to store, or `None` for `any`. Rejects `any` next to a network, because it would cancel the limit.
fn allowed_networks(sources: &[Source]) -> Result<Option<Vec<String>>, Failure> {
    if sources.contains(&None) && sources.iter().any(Option::is_some) {
        let message =
            "`any` allows every address and cannot be combined with networks; pass one or the other";
        return Err(Failure::new(Reason::Usage, message));
    }
    Ok(sources.iter().map(|source| source.map(|network| network.to_string())).collect())
}

async fn from<P: Provider>(forest: &Forest<'_, P>, nets: Option<Vec<String>>) -> Result<Done, Failure> {
    let (id, store) = (&forest.plan.id, forest.provider.store());
    store.update_secrets(id, |secrets| Ok(secrets.with_clients_from(nets.as_deref())))?;
    let from = nets.as_ref().map_or_else(|| "any address".to_owned(), |nets| nets.join(", "));
    let mut text =
        format!("clients of {id} may connect from {from}; the nodes update their firewalls within seconds");
    let has_none = |report: &HealthReport| report.checks[CheckName::FirewallRules].observed_value.is_null();
    let reports = forest.reports().await.into_iter().flatten();
    let open: Vec<String> = reports.filter(has_none).map(|report| report.node_id).collect();
    if !open.is_empty() {
        text.push_str(&format!(
            "\nnote:     forest-agent manages no firewall on {}, so clients can connect there from any \
             address",
            open.join(", ")
        ));
    }
    Ok(Done::new(json!({"forest_id": id.as_str(), "from": nets, "no_firewall": open}), text))
}

/// Returns the user called `name`, or an error that lists the forest's users.
fn require_user(forest: &ForestId, secrets: &Secrets, name: &UserName) -> Result<Known, Failure> {
    find_user(forest, secrets, name)?.ok_or_else(|| {
        let known: Vec<String> = secrets.clients().users.iter().map(|user| user.name.to_string()).collect();
        Failure::unknown(Reason::UserUnknown, name.as_str(), &known)
    })
}

/// Runs `user show`. The JSON is described in docs/schemas/user-show.json.
fn show(forest: &ForestId, secrets: &Secrets, name: &UserName) -> Result<Done, Failure> {
    let user = require_user(forest, secrets, name)?;
    let from = secrets.clients().from;
    let warnings = permissions::warnings(&user.permissions);
    let mut text = format!(
        "user:     {name}\n\
         nkey:     {}\n\
         access:   {}\n\
         inbox:    {}\n\
         from:     {}",
        user.key,
        permissions::summary(&user.permissions),
        user.inbox(),
        from.as_ref().map_or_else(|| "any address".to_owned(), |networks| networks.join(", "))
    );
    text.extend(warnings.iter().map(|warning| format!("\nwarning:  {warning}")));
    let json = json!({
        "forest_id": forest.as_str(), "user": name.as_str(), "nkey": user.key.as_str(),
        "permissions": user.permissions.to_json(), "inbox_prefix": user.inbox().as_str(), "from": from, "warnings": warnings,
    });
    Ok(Done::new(json, text))
}

fn listed(forest: &ForestId, secrets: &Secrets) -> Done {
    let clients = secrets.clients();
    let users = clients
        .users
        .iter()
        .map(|user| json!({"name": user.name.as_str(), "permissions": user.permissions.to_json()}));
    let json = json!({"forest_id": forest.as_str(), "users": users.collect::<Vec<_>>(), "from": clients.from, "unreadable": clients.unreadable});
    let left_out = match &clients.unreadable[..] {
        [] => String::new(),
        names => format!(
            "\nignored invalid user entries: {}; delete them with `morpheus user remove {forest} NAME`",
            names.join(", ")
        ),
    };
    if clients.users.is_empty() {
        let text = format!(
            "forest {forest} has no users; add one with `morpheus user add {forest} NAME`{left_out}"
        );
        return Done::new(json, text);
    }
    let rows =
        clients.users.iter().map(|user| vec![user.name.to_string(), permissions::summary(&user.permissions)]);
    let from = clients.from.as_ref().map_or_else(|| "any address".to_owned(), |from| from.join(", "));
    let text = format!("{}\nclients may connect from {from}{left_out}", table(&["user", "permissions"], rows));
    Done::new(json, text)
}

#[cfg(test)]
mod tests;
