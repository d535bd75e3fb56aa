//! Reconciles the agent's firewall rules on this machine: compares them with the policy, applies it, and removes them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use forest_core::reason::Reason;

use super::blocker;
use super::policy::Policy;
use super::table::{self, FAMILY, Table};
use super::tools::{ToolError, Tools};
use super::ufw;
use crate::fault::Fault;

/// Manages the nftables table and the ufw rules that are identified by one tag.
#[derive(Clone)]
pub struct Keeper {
    tag: Arc<str>,
    tools: Arc<dyn Tools>,
    echo: Arc<Mutex<Option<Echo>>>,
}

/// A mismatch between the table that was written and how nft then listed it. Other nft versions may list it
/// differently.
///
/// A single mismatch could also be a concurrent change by another process. If the next write gives the same mismatch,
/// it is accepted as nft's normal output.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Echo {
    written: Table,
    heard: Table,
    again: bool,
}

impl Echo {
    /// Returns the mismatch after `written` was written and then listed as `listed`, or `None` if the two are equal.
    fn after(last: Option<&Self>, written: Table, heard: Table) -> Option<Self> {
        let again = last.is_some_and(|last| last.written == written && last.heard == heard);
        (written != heard).then_some(Self { written, heard, again })
    }

    fn confirms(&self, wanted: &Table, found: &Table) -> bool {
        self.again && self.written == *wanted && self.heard == *found
    }
}

/// The difference between the agent's observed and desired firewall rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    wanted: Table,
    standing: Option<Table>,
    table_stands: bool,
    ufw: ufw::Plan,
    ufw_rules: usize,
}

impl Comparison {
    /// Returns whether both the nftables table and ufw are in sync with the policy.
    pub fn stands(&self) -> bool {
        self.table_stands && self.ufw.is_empty()
    }

    /// Returns the number of the agent's rules that exist in nftables and in an active ufw.
    pub fn rules(&self) -> usize {
        self.standing.as_ref().map_or(0, Table::rules) + self.ufw_rules
    }

    /// Describes the changes that applying the policy would make.
    pub fn changes(&self, tag: &str) -> String {
        let mut changes = Vec::new();
        match &self.standing {
            _ if self.table_stands => {}
            None => {
                let rules = self.wanted.rules();
                changes.push(format!("table {FAMILY} {tag} is missing; would create it with {rules} rules"));
            }
            Some(standing) => {
                let list = |all: BTreeSet<&str>, but: &BTreeSet<&str>| {
                    all.difference(but).copied().collect::<Vec<_>>().join(", ")
                };
                let let_in = list(self.wanted.peers(), &standing.peers());
                let shut_out = list(standing.peers(), &self.wanted.peers());
                changes.extend((!let_in.is_empty()).then(|| format!("would allow {let_in}")));
                changes.extend((!shut_out.is_empty()).then(|| format!("would block {shut_out}")));
                if changes.is_empty() {
                    changes.push(format!("table {FAMILY} {tag} has drifted; would replace its rules"));
                }
            }
        }
        if !self.ufw.is_empty() {
            let (add, delete) = (self.ufw.add.len(), self.ufw.delete.len());
            changes.push(format!("would add {add} and delete {delete} ufw rules"));
        }
        changes.join("; ")
    }
}

impl Keeper {
    pub fn new(tag: &str, tools: Arc<dyn Tools>) -> Self {
        Self { tag: tag.into(), tools, echo: Arc::default() }
    }

    /// Returns the tag that identifies the agent's rules.
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// Compares the observed rules with the rules that `policy` requires.
    pub async fn compare(&self, policy: &Policy) -> Result<Comparison, Fault> {
        let wanted = Table::of(&self.tag, policy);
        let standing = self.table().await?;
        let echo = self.echo();
        let confirmed = |found: &Table| echo.as_ref().is_some_and(|echo| echo.confirms(&wanted, found));
        let same = |found: &Table| *found == wanted || confirmed(found);
        let table_stands = standing.as_ref().is_some_and(same);
        let (ufw, ufw_rules) = match self.ufw()? {
            (true, found) => (found.plan(&ufw::wanted(policy)), found.ours.len()),
            // An inactive ufw drops nothing. Its rules are compared again once it is active.
            (false, _) => (ufw::Plan::default(), 0),
        };
        Ok(Comparison { wanted, standing, table_stands, ufw, ufw_rules })
    }

    /// Applies `policy` where the rules have drifted, and returns a one-line summary.
    pub async fn enforce(&self, policy: &Policy) -> Result<String, Fault> {
        let found = self.compare(policy).await?;
        if !found.table_stands {
            self.nft(&["-j", "-f", "-"], found.wanted.transaction()).await?;
            let heard = self.table().await?;
            let echo = heard.and_then(|heard| Echo::after(self.echo().as_ref(), found.wanted.clone(), heard));
            *self.echo.lock().unwrap_or_else(PoisonError::into_inner) = echo;
        }
        self.change_ufw(&found.ufw).await?;
        Ok(format!("{} rules active in table {FAMILY} {}", found.wanted.rules(), self.tag))
    }

    /// Removes all of the agent's rules and no others. Returns whether there was anything to remove.
    pub async fn take_out(&self) -> Result<bool, Fault> {
        let there = self.table().await?.is_some();
        if there {
            self.nft(&["-j", "-f", "-"], table::removal(&self.tag)).await?;
        }
        let plan = self.ufw()?.1.plan(&BTreeSet::new());
        self.change_ufw(&plan).await?;
        Ok(there || !plan.is_empty())
    }

    /// Returns whether the agent's table or any of its ufw rules exists.
    pub async fn is_there(&self) -> Result<bool, Fault> {
        Ok(self.table().await?.is_some() || !self.ufw()?.1.ours.is_empty())
    }

    /// Checks that no third-party chain drops traffic which `policy` allows.
    ///
    /// # Errors
    /// Fails with `firewall_blocked_by_other` and the name of the chain if one does. Also fails if the rule set cannot
    /// be listed or parsed.
    pub async fn unblocked(&self, policy: &Policy, own: Option<IpAddr>) -> Result<(), Fault> {
        // `-s` omits counters, and `-t` omits the elements of sets, which can be large in third-party tables.
        let listing = self.nft(&["-j", "-s", "-t", "list", "ruleset"], String::new()).await?;
        let Some(found) = blocker::find(&listing, &self.tag, policy, own).map_err(|err| unreadable(&err))?
        else {
            return Ok(());
        };
        let ports: Vec<_> = found.ports.iter().map(ToString::to_string).collect();
        let blocker::Blocker { family, table, chain, .. } = found;
        let message = format!(
            "third-party chain {chain} in table {family} {table} drops inbound traffic to TCP {}",
            ports.join(", ")
        );
        Err(Fault::new(Reason::FirewallBlockedByOther, message))
    }

    fn echo(&self) -> Option<Echo> {
        self.echo.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn table(&self) -> Result<Option<Table>, Fault> {
        match self.run(&["-j", "-s", "list", "table", FAMILY, &self.tag], String::new()).await {
            Ok(listing) => Table::parse(&self.tag, &listing).map_err(|err| unreadable(&err)),
            Err(err) if err.is_not_found() => Ok(None),
            Err(err) => Err(err.into()),
        }
    }

    async fn nft(&self, args: &[&str], input: String) -> Result<String, Fault> {
        Ok(self.run(args, input).await?)
    }

    async fn run(&self, args: &[&str], input: String) -> Result<String, ToolError> {
        self.tools.run("nft", args, input).await
    }

    /// Returns whether ufw is active, and its current rules.
    fn ufw(&self) -> Result<(bool, ufw::Standing), Fault> {
        let found = self.tools.ufw()?;
        Ok(found.map(|(active, text)| (active, ufw::Standing::parse(&text, &self.tag))).unwrap_or_default())
    }

    async fn change_ufw(&self, plan: &ufw::Plan) -> Result<(), Fault> {
        for command in plan.commands(&self.tag) {
            let args: Vec<&str> = command.iter().map(String::as_str).collect();
            self.tools.run("ufw", &args, String::new()).await?;
        }
        Ok(())
    }
}

fn unreadable(err: &serde_json::Error) -> Fault {
    Fault::new(Reason::FirewallFailed, format!("failed to parse nft output as JSON: {err}"))
}
