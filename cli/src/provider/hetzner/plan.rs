//! Plans the creation of a forest's servers. A pure function maps the desired and the observed state to steps that can
//! run concurrently. An empty plan means that everything exists.

use std::collections::BTreeSet;

use forest_core::id::NodeId;
use forest_core::reason::Reason;

use super::api::wire::{Firewall, Rule, Server, ServerStatus, SshKey};
use super::api::{ApiError, Code};
use super::labels::Mark;
use super::seen::Seen;
use crate::failure::Failure;

/// The desired cloud resources.
#[derive(Debug, Clone, PartialEq)]
pub struct Wish {
    /// The forest instance that owns the resources.
    pub mark: Mark,
    /// The nodes that need a server.
    pub nodes: Vec<NodeId>,
    /// SSH key that may log in.
    pub key: Option<PublicKey>,
    /// Firewall rules.
    pub rules: Vec<Rule>,
}

/// The operator's SSH public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicKey {
    /// Name under which the key is uploaded, unless the project already has it under another name.
    pub name: String,
    /// The key in the format of a `.pub` file.
    pub text: String,
}

impl PublicKey {
    /// Finds this key in `keys` by its key data, ignoring name and comment.
    pub fn among<'a>(&self, keys: &'a [SshKey]) -> Option<&'a SshKey> {
        let data = |text: &str| text.split_whitespace().nth(1).map(str::to_owned);
        let own = data(&self.text)?;
        keys.iter().find(|key| data(&key.public_key).as_ref() == Some(&own))
    }
}

/// One step of the plan.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Key,
    Firewall,
    /// Set the rules of the firewall with this ID.
    Rules(u64),
    /// Create the placement group with this name.
    Group(String),
    /// Create a node's server.
    Server {
        node: NodeId,
        offer: usize,
        /// ID of the firewall to apply.
        firewall: u64,
        group: u64,
        /// ID of the SSH key that may log in.
        key: Option<u64>,
    },
    /// Power on the server with this ID.
    PowerOn(u64),
    /// Delete a server whose creation failed.
    Discard(u64),
    /// Wait and plan again, because a server is being deleted.
    Wait,
}

/// Failures that this command has encountered and that API listings do not reveal.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Learnt {
    /// Indexes of the offers that are sold out.
    pub sold_out: BTreeSet<usize>,
    /// Names that the API rejected as already in use.
    pub taken: BTreeSet<String>,
    /// IDs of the servers whose creation failed.
    pub failed: BTreeSet<u64>,
}

/// Reason why the plan cannot proceed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocked {
    /// The project has resources of another forest instance with the same name.
    #[error("the project has resources of another forest named {forest}: {}", .names.join(", "))]
    Strangers {
        forest: String,
        /// Names of those resources.
        names: Vec<String>,
    },
    /// A resource without this forest's labels already has the name.
    #[error("the project already has an unrelated resource named {0}")]
    Taken(String),
    /// All offers are sold out.
    #[error("all requested server types are sold out")]
    SoldOut,
}

impl From<Blocked> for Failure {
    fn from(blocked: Blocked) -> Self {
        let reason = match blocked {
            Blocked::Strangers { .. } | Blocked::Taken(_) => Reason::HetznerNameTaken,
            Blocked::SoldOut => Reason::HetznerUnavailable,
        };
        Self::new(reason, format!("Hetzner Cloud: {blocked}; {}", reason.remedy()))
    }
}

impl Learnt {
    /// Records a failed step. Returns `false` if planning again cannot help, in which case the command must fail.
    pub fn note(&mut self, wish: &Wish, step: &Step, err: &ApiError) -> bool {
        match (step, err.code()) {
            (Step::Server { offer, .. }, Some(Code::Unavailable)) => {
                self.sold_out.insert(*offer);
            }
            (_, Some(Code::Uniqueness)) => {
                let Some(name) = step.makes(wish) else { return false };
                self.taken.insert(name);
            }
            // The resource was deleted concurrently, which the next listing will show.
            (Step::PowerOn(_) | Step::Discard(_) | Step::Rules(_), Some(Code::NotFound)) => {}
            _ => return false,
        }
        true
    }
}

impl Step {
    /// Returns the name of the resource that the step creates.
    fn makes(&self, wish: &Wish) -> Option<String> {
        match self {
            Self::Key => wish.key.as_ref().map(|key| key.name.clone()),
            Self::Firewall => Some(wish.mark.firewall()),
            Self::Group(name) => Some(name.clone()),
            Self::Server { node, .. } => Some(node.to_string()),
            Self::Rules(_) | Self::PowerOn(_) | Self::Discard(_) | Self::Wait => None,
        }
    }
}

/// Returns the next steps, which can run concurrently. `offer_count` is the number of offers, which are tried in index
/// order.
pub fn steps(wish: &Wish, offers: usize, seen: &Seen, learnt: &Learnt) -> Result<Vec<Step>, Blocked> {
    let names = seen.strangers(&wish.mark);
    if !names.is_empty() {
        return Err(Blocked::Strangers { forest: wish.mark.forest.to_string(), names });
    }
    // Create the supporting resources first, so that servers are behind the firewall from the start.
    let steps = match Ground::find(wish, seen) {
        Ok(ground) => servers(wish, offers, seen, learnt, &ground)?,
        Err(missing) => missing,
    };
    let made = steps.iter().filter_map(|step| step.makes(wish));
    match made.into_iter().find(|name| learnt.taken.contains(name)) {
        Some(name) => Err(Blocked::Taken(name)),
        None => Ok(steps),
    }
}

/// The supporting resources that must exist before servers are created.
struct Ground<'a> {
    firewall: &'a Firewall,
    key: Option<u64>,
}

impl<'a> Ground<'a> {
    /// Returns the supporting resources, or the steps that are needed to complete them.
    fn find(wish: &Wish, seen: &'a Seen) -> Result<Self, Vec<Step>> {
        let mut missing = Vec::new();
        let key = wish.key.as_ref().map(|key| key.among(&seen.keys));
        if matches!(key, Some(None)) {
            missing.push(Step::Key);
        }
        let groups: BTreeSet<String> = wish.nodes.iter().map(|node| wish.mark.group(node)).collect();
        let is_there = |name: &String| seen.groups.iter().any(|group| group.name == *name);
        missing.extend(groups.into_iter().filter(|name| !is_there(name)).map(Step::Group));
        match seen.firewalls.first() {
            None => missing.push(Step::Firewall),
            Some(firewall) if !same_rules(&firewall.rules, &wish.rules) => {
                missing.push(Step::Rules(firewall.id));
            }
            Some(firewall) if missing.is_empty() => {
                return Ok(Self { firewall, key: key.flatten().map(|key| key.id) });
            }
            Some(_) => {}
        }
        Err(missing)
    }
}

fn servers(
    wish: &Wish,
    offers: usize,
    seen: &Seen,
    learnt: &Learnt,
    ground: &Ground<'_>,
) -> Result<Vec<Step>, Blocked> {
    let mut steps = Vec::new();
    for node in &wish.nodes {
        if let Some(server) = seen.servers.iter().find(|server| server.name == node.as_str()) {
            steps.extend(tend(server, learnt));
            continue;
        }
        let offer = (0..offers).find(|offer| !learnt.sold_out.contains(offer)).ok_or(Blocked::SoldOut)?;
        let group = wish.mark.group(node);
        let group = seen.groups.iter().find(|found| found.name == group).map_or(0, |found| found.id);
        let (firewall, key) = (ground.firewall.id, ground.key);
        steps.push(Step::Server { node: node.clone(), offer, firewall, group, key });
    }
    Ok(steps)
}

/// Returns the step that an existing server needs, if any.
fn tend(server: &Server, learnt: &Learnt) -> Option<Step> {
    match server.status {
        ServerStatus::Deleting => Some(Step::Wait),
        _ if learnt.failed.contains(&server.id) => Some(Step::Discard(server.id)),
        ServerStatus::Off => Some(Step::PowerOn(server.id)),
        _ => None,
    }
}

/// Compares rule sets, ignoring descriptions and the order of rules and source networks.
fn same_rules(one: &[Rule], other: &[Rule]) -> bool {
    let plain = |rules: &[Rule]| -> BTreeSet<Rule> {
        let plain = |rule: &Rule| {
            let mut rule = Rule { description: None, ..rule.clone() };
            rule.source_ips.sort();
            rule
        };
        rules.iter().map(plain).collect()
    };
    plain(one) == plain(other)
}

#[cfg(test)]
mod tests;
