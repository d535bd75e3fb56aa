//! Reconciles the agent's firewall rules on this machine: compares them with the policy, applies it, and removes them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use parking_lot::Mutex;

use super::conflicts::{OtherRules, PeerPath};
use super::policy::FirewallPolicy;
use super::table::{self, NftTable, TABLE_FAMILY};
use super::tools::FirewallSystemOperations;
use super::{conflicts, ufw};

/// The state of ufw. The default is that of a machine without it.
#[derive(Default)]
struct ObservedUfw {
    is_active: bool,
    rules: ufw::UfwRules,
}

/// Manages the nftables table and the ufw rules that are identified by one tag.
#[derive(Clone)]
pub struct NftablesAndUfwRuleManager {
    tag: Arc<str>,
    tools: Arc<dyn FirewallSystemOperations>,
    listing_mismatch: Arc<Mutex<Option<NftTableReadbackMismatch>>>,
}

/// A mismatch between the nftables table that was written and how nft then listed it. Other nft versions may list it
/// differently.
///
/// A single mismatch could also be a concurrent change by another process. If the next write gives the same mismatch,
/// it is accepted as nft's normal output.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NftTableReadbackMismatch {
    written: NftTable,
    listed: NftTable,
    repeated: bool,
}

impl NftTableReadbackMismatch {
    /// Returns the mismatch after the nftables table `written` was written and then listed as `listed`, or `None` if
    /// the two are equal.
    fn detect(last: Option<&Self>, written: NftTable, listed: NftTable) -> Option<Self> {
        if written == listed {
            return None;
        }

        let repeated = last.is_some_and(|last| last.written == written && last.listed == listed);
        Some(Self { written, listed, repeated })
    }

    fn confirms(&self, desired: &NftTable, actual: &NftTable) -> bool {
        self.repeated && self.written == *desired && self.listed == *actual
    }
}

/// The difference between the agent's observed and desired firewall rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallDiff {
    desired: NftTable,
    observed: Option<NftTable>,
    pub table_in_sync: bool,
    /// Whether the installed table filters every restricted port and rejects the right local users, so that a server
    /// may start.
    pub is_protected: bool,
    ufw: ufw::UfwPlan,
    ufw_rules: usize,
    /// The reason why ufw's rules could not be read. The table protects the ports without them.
    pub ufw_fault: Option<Fault>,
}

impl FirewallDiff {
    /// Returns whether both the nftables table and ufw, if it is readable, are in sync with the policy.
    pub fn is_in_sync(&self) -> bool {
        self.table_in_sync && self.ufw.is_empty()
    }

    /// Returns the number of the agent's rules that exist in nftables and in an active ufw.
    pub fn rule_count(&self) -> usize {
        self.observed.as_ref().map_or(0, NftTable::rule_count) + self.ufw_rules
    }

    /// Returns the addresses that the installed table admits as peers, and the policy does not.
    pub fn former_peers(&self) -> Vec<IpAddr> {
        let installed = self.observed.as_ref().map(NftTable::peers).unwrap_or_default();
        installed.difference(&self.desired.peers()).filter_map(|ip| ip.parse().ok()).collect()
    }

    /// Describes the changes that applying the firewall policy would make.
    pub fn describe_changes(&self, tag: &str) -> String {
        let mut changes = Vec::new();
        if !self.table_in_sync {
            changes.push(self.describe_table_changes(tag));
        }
        if !self.ufw.is_empty() {
            let add = self.ufw.add.len();
            let delete = self.ufw.delete.len();
            changes.push(format!("would add {add} and delete {delete} ufw rules"));
        }
        changes.join("; ")
    }

    /// Describes the changes to a table that is not in sync.
    fn describe_table_changes(&self, tag: &str) -> String {
        let Some(observed) = &self.observed else {
            let rules = self.desired.rule_count();
            return format!("table {TABLE_FAMILY} {tag} is missing; would create it with {rules} rules");
        };

        let list = |all: BTreeSet<&str>, excluded: &BTreeSet<&str>| {
            all.difference(excluded).copied().collect::<Vec<_>>().join(", ")
        };
        let allowed = list(self.desired.peers(), &observed.peers());
        let blocked = list(observed.peers(), &self.desired.peers());

        let mut changes = Vec::new();
        if !allowed.is_empty() {
            changes.push(format!("the firewall would allow {allowed}"));
        }
        if !blocked.is_empty() {
            changes.push(format!("the firewall would block {blocked}"));
        }
        if changes.is_empty() {
            return format!("table {TABLE_FAMILY} {tag} has drifted; would replace its rules");
        }
        changes.join("; ")
    }
}

impl NftablesAndUfwRuleManager {
    pub fn new(tag: &str, tools: Arc<dyn FirewallSystemOperations>) -> Self {
        Self { tag: tag.into(), tools, listing_mismatch: Arc::default() }
    }

    /// Returns the tag that identifies the agent's firewall rules.
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// Compares the machine's firewall rules with the rules that `policy` requires.
    pub async fn compare(&self, policy: &FirewallPolicy) -> Result<FirewallDiff, Fault> {
        let mut desired = NftTable::from_policy(&self.tag, policy);
        let observed = self.read_table().await?;
        if policy.keeps_local_user_rules
            && let Some(installed) = &observed
        {
            desired.keep_local_user_rules(installed);
        }

        let mismatch = self.listing_mismatch.lock().clone();
        let confirmed =
            |actual: &NftTable| mismatch.as_ref().is_some_and(|mismatch| mismatch.confirms(&desired, actual));
        let same = |actual: &NftTable| *actual == desired || confirmed(actual);
        let table_in_sync = observed.as_ref().is_some_and(same);
        let is_protected = table_in_sync
            || observed.as_ref().is_some_and(|table| {
                table.filters_restricted_ports(policy) && table.rejects_same_local_users(&desired)
            });

        let (ufw, ufw_rules, ufw_fault) = match self.read_ufw() {
            Ok(ObservedUfw { is_active: true, rules: actual }) => {
                (actual.plan(&ufw::desired_rules(policy)), actual.managed.len(), None)
            }
            // An inactive ufw drops nothing. Its rules are compared again once it is active.
            Ok(ObservedUfw { is_active: false, .. }) => (ufw::UfwPlan::default(), 0, None),
            Err(fault) => (ufw::UfwPlan::default(), 0, Some(fault)),
        };
        Ok(FirewallDiff { desired, observed, table_in_sync, is_protected, ufw, ufw_rules, ufw_fault })
    }

    /// Applies `policy` where the firewall rules have drifted, and returns a one-line summary.
    pub async fn apply(&self, policy: &FirewallPolicy) -> Result<String, Fault> {
        let diff = self.apply_table(policy).await?;
        for command in diff.ufw.commands(&self.tag) {
            self.ufw(&command).await?;
            // ufw takes up to half a second for each rule, and a table that is deleted meanwhile cannot wait for them all.
            self.apply_table(policy).await?;
        }
        Ok(format!("{} rules active in table {TABLE_FAMILY} {}", diff.desired.rule_count(), self.tag))
    }

    /// Replaces the nftables table if it has drifted from `policy`. Returns the differences that were found.
    async fn apply_table(&self, policy: &FirewallPolicy) -> Result<FirewallDiff, Fault> {
        let diff = self.compare(policy).await?;
        if !diff.table_in_sync {
            self.tools.run("nft", &["-j", "-f", "-"], diff.desired.replace_transaction()).await?;
            let listed = self.read_table().await?;
            let mut mismatch = self.listing_mismatch.lock();
            *mismatch = listed.and_then(|listed| {
                NftTableReadbackMismatch::detect(mismatch.as_ref(), diff.desired.clone(), listed)
            });
        }
        Ok(diff)
    }

    /// Removes all of the agent's firewall rules and no others. Returns whether there was anything to remove.
    pub async fn remove_rules(&self) -> Result<bool, Fault> {
        let table_exists = self.read_table().await?.is_some();
        if table_exists {
            self.tools.run("nft", &["-j", "-f", "-"], table::delete_transaction(&self.tag)).await?;
        }
        let plan = self.read_ufw()?.rules.plan(&BTreeSet::new());
        for command in plan.commands(&self.tag) {
            self.ufw(&command).await?;
        }
        Ok(table_exists || !plan.is_empty())
    }

    /// Returns whether the agent's nftables table or any of its ufw rules exists.
    pub async fn has_rules(&self) -> Result<bool, Fault> {
        Ok(self.read_table().await?.is_some() || !self.read_ufw()?.rules.managed.is_empty())
    }

    /// Finds out whether a third-party nftables chain drops traffic which `policy` allows.
    ///
    /// # Errors
    /// Fails if the rule set cannot be listed or parsed.
    pub async fn judge_other_rules(
        &self,
        policy: &FirewallPolicy,
        path: &PeerPath,
    ) -> Result<OtherRules, Fault> {
        // `-s` omits counters, and `-t` omits the elements of sets, which can be large in third-party tables.
        let listing = self.tools.run("nft", &["-j", "-s", "-t", "list", "ruleset"], String::new()).await?;
        conflicts::judge(&listing, &self.tag, policy, path).map_err(|err| parse_fault(&err))
    }

    async fn read_table(&self) -> Result<Option<NftTable>, Fault> {
        let args = ["-j", "-s", "list", "table", TABLE_FAMILY, &self.tag];
        match self.tools.run("nft", &args, String::new()).await {
            Ok(listing) => NftTable::parse(&self.tag, &listing).map_err(|err| parse_fault(&err)),
            Err(err) if err.is_not_found() => Ok(None),
            Err(err) => Err(err.into()),
        }
    }

    /// Returns whether ufw is active, and its current rules.
    fn read_ufw(&self) -> Result<ObservedUfw, Fault> {
        let Some(files) = self.tools.read_ufw_state()? else { return Ok(ObservedUfw::default()) };
        Ok(ObservedUfw { is_active: files.enabled, rules: ufw::UfwRules::parse(&files.rules, &self.tag) })
    }

    async fn ufw(&self, command: &[String]) -> Result<(), Fault> {
        let args: Vec<&str> = command.iter().map(String::as_str).collect();
        self.tools.run("ufw", &args, String::new()).await?;
        Ok(())
    }
}

fn parse_fault(err: &serde_json::Error) -> Fault {
    Fault::new(Reason::FirewallFailed, format!("failed to parse nft output as JSON: {err}"))
}
