//! The node's host firewall, which restricts access to the forest's ports on this machine.
//!
//! ```text
//! settings, registry ──► policy ──► table   (the agent's own nftables table)
//!                          │   └──► ufw     (ufw rules with the agent's comment, if ufw is active)
//!                          └──────► conflicts (detects other rules that drop traffic that the agent allows)
//! ```
//!
//! The modules in the diagram are pure. [`sync`] compares and applies the rules, and only [`tools`] runs commands.
//!
//! Inbound rules cover only the forest's ports and the unused ones that NimsForest may pick. Outbound
//! rules cover only the same ports ([`local_users`]) and the cloud metadata service, so ssh and SMB are never blocked.
//! The table is replaced as a whole, in one transaction.

pub mod conflicts;
pub mod local_users;
pub mod policy;
pub mod simulate;
pub mod sync;
pub mod table;
pub mod tools;
pub mod ufw;

/// The beginning of every [`rule_tag`].
pub const RULE_TAG_PREFIX: &str = "forest_agent_";

/// Returns the tag that identifies the agent's rules: the name of the nftables table and the comment on its ufw rules.
///
/// Each installation has its own tag, so that two agents on one machine do not change each other's rules.
pub fn rule_tag(instance: &str) -> String {
    format!("{RULE_TAG_PREFIX}{instance}")
}
