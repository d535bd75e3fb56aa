//! The members' reports about themselves, and the registry entries that follow from them. Pure.

use std::collections::BTreeMap;

use forest_core::id::NodeId;
use forest_core::output::SelfReportOutput;
use forest_core::reason::Reason;
use forest_core::registry::RegistryNodeEntry;
use serde_json::{Value, json};

use crate::error::CliError;

/// The responses of a forest's machines, other than the compromised one, to `forest-agent self-report`.
#[derive(Debug, Default)]
pub(crate) struct MemberSurvey {
    reports: Vec<(NodeId, SelfReportOutput)>,
    unreachable: Vec<(NodeId, CliError)>,
    /// The machines whose nodes have left the forest.
    departed: Vec<NodeId>,
}

impl MemberSurvey {
    pub(super) fn new(responses: Vec<(NodeId, Result<SelfReportOutput, CliError>)>) -> Self {
        let mut survey = Self::default();
        for (node, response) in responses {
            match response {
                Ok(report) if report.has_left => survey.departed.push(node),
                Ok(report) => survey.reports.push((node, report)),
                Err(error) => survey.unreachable.push((node, error)),
            }
        }
        survey
    }

    /// Returns the members that responded.
    pub(crate) fn responding(&self) -> impl Iterator<Item = &NodeId> {
        self.reports.iter().map(|(node, _)| node)
    }

    pub(super) fn departed(&self) -> &[NodeId] {
        &self.departed
    }

    /// Returns the server names in the meta group, as often as members report them.
    pub(crate) fn voters(&self) -> impl Iterator<Item = &String> {
        self.reports.iter().flat_map(|(_, report)| &report.voters)
    }

    /// Returns the members on whose route ports neither certificates nor the agent's firewall rules stop other servers.
    pub(crate) fn unprotected(&self) -> impl Iterator<Item = &NodeId> {
        self.reports.iter().filter(|(_, report)| !report.are_routes_protected).map(|(node, _)| node)
    }

    /// Returns the first member that has joined the forest, and the bootstrap id that its store belongs to.
    pub(super) fn bootstrap(&self) -> Result<(&NodeId, &str), CliError> {
        let joined =
            self.reports.iter().find_map(|(node, report)| Some((node, report.bootstrap_id.as_deref()?)));
        joined.ok_or_else(|| {
            let no_member =
                || CliError::new(Reason::RevocationUnfinished, "no other node has joined the forest");
            self.require_complete().err().unwrap_or_else(no_member)
        })
    }

    /// Fails if a member did not respond, because its servers may still have routes to the compromised node.
    pub(super) fn require_complete(&self) -> Result<(), CliError> {
        let Some((node, error)) = self.unreachable.first() else { return Ok(()) };
        let message = format!(
            "{node} was not restarted, because it is unreachable ({}); restore or remove it",
            error.message
        );
        Err(CliError::new(Reason::RevocationUnfinished, message))
    }

    /// Returns the nodes in the registry's `entries` or in the meta group that are not on one of the provider's
    /// machines, each with the address that the registry gives. Witnesses and the `compromised` node are left out.
    pub(crate) fn unknown_nodes(
        &self,
        entries: &[RegistryNodeEntry],
        compromised: &NodeId,
    ) -> BTreeMap<String, String> {
        let voters = self.voters().filter(|name| !name.starts_with("w-") && name.parse::<NodeId>().is_ok());
        let voters = voters.map(|name| (name.clone(), String::new()));
        let mut unknown: BTreeMap<_, _> =
            voters.chain(entries.iter().map(|entry| (entry.id.clone(), entry.ip.clone()))).collect();
        let unreachable = self.unreachable.iter().map(|(node, _)| node);
        for node in self.responding().chain(unreachable).chain(&self.departed).chain([compromised]) {
            unknown.remove(node.as_str());
        }
        unknown
    }

    /// Returns the forest's new registry entries. The `kept` nodes keep their `stored` ones. An unreachable member gets
    /// an entry without an address, so that it still counts as a node, and its agent completes the entry when it returns.
    pub(super) fn entries(&self, stored: &[RegistryNodeEntry], kept: &[NodeId]) -> Vec<Value> {
        let without_address = |node: &NodeId| json!({"id": node, "ip": ""});
        let kept = kept.iter().map(|node| match stored.iter().find(|entry| entry.id == node.as_str()) {
            Some(RegistryNodeEntry { id, ip, forest_id, metadata, .. }) => {
                json!({"id": id, "ip": ip, "forest_id": forest_id, "metadata": metadata})
            }
            None => without_address(node),
        });
        let reported = self.reports.iter().map(|(_, report)| report.entry.clone());
        reported.chain(self.unreachable.iter().map(|(node, _)| without_address(node))).chain(kept).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebuilt_entries_come_from_the_members_and_everything_else_is_listed_as_unknown() {
        let node = |name: &str| -> NodeId { name.parse().unwrap() };
        let report = SelfReportOutput {
            entry: json!({"id": "n1", "ip": "192.0.2.1"}),
            voters: ["n1", "n3", "w-n1-1", "unlisted"].map(str::to_owned).into(),
            ..SelfReportOutput::default()
        };
        let survey = MemberSurvey::new(vec![
            (node("n1"), Ok(report)),
            (node("n2"), Err(CliError::new(Reason::SshFailed, "timed out"))),
            (node("n4"), Ok(SelfReportOutput { has_left: true, ..SelfReportOutput::default() })),
        ]);
        let stored = ["n1", "n2", "n3", "n4", "canary", "own"].map(|id| RegistryNodeEntry {
            id: id.to_owned(),
            ip: "198.51.100.9".to_owned(),
            ..RegistryNodeEntry::default()
        });

        let unknown: Vec<_> = survey.unknown_nodes(&stored, &node("n3")).into_keys().collect();
        assert_eq!(unknown, ["canary", "own", "unlisted"]);
        let entries = survey.entries(&stored, &[node("own")]);
        let addresses: Vec<_> = entries.iter().map(|entry| json!([entry["id"], entry["ip"]])).collect();
        assert_eq!(json!(addresses), json!([["n1", "192.0.2.1"], ["n2", ""], ["own", "198.51.100.9"]]));
        assert_eq!(survey.require_complete().unwrap_err().reason, Reason::RevocationUnfinished);
    }
}
