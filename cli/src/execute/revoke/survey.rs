//! The members' reports about themselves, and the registry entries that follow from them. Pure.

use std::collections::BTreeMap;

use forest_core::id::NodeId;
use forest_core::output::SelfReportOutput;
use forest_core::reason::Reason;
use forest_core::registry::RegistryNodeEntry;
use forest_core::signed_document::{ForestDocument, SignedDocumentVersion};
use serde_json::{Value, json};

use crate::error::CliError;

/// The responses of a forest's machines, other than the compromised one, to a request for their self-reports.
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

    /// Returns the newest version of the signed document that the members know of, if it supersedes `own`. An interrupted
    /// recovery leaves members with different instances, and the most common one counts.
    pub(crate) fn version_ahead_of(&self, own: &SignedDocumentVersion) -> Option<&SignedDocumentVersion> {
        let versions = self.reports.iter().filter_map(|(_, report)| report.signed_document.as_ref());
        let newest = versions.clone().max_by_key(|version| {
            let followers = versions.clone().filter(|other| other.instance == version.instance).count();
            (followers, version.instance == own.instance, version.counter)
        });
        newest.filter(|newest| newest.instance != own.instance || newest.counter > own.counter)
    }

    /// Prepares `document` to be signed above any newer version that the members know of. That version may have removed
    /// any user or operator, so no user is kept, and only the operators that its members pin.
    pub(super) fn supersede_lost_version(&self, document: &mut ForestDocument) {
        let Some(lost) = self.version_ahead_of(&document.version()) else { return };
        document.instance.clone_from(&lost.instance);
        document.counter = lost.counter;
        document.retain_users(|_| false);
        // The lost version may have finished or cancelled these, and `repair` must not run them again.
        document.operations.retain(|record| record.outcome.is_some());
        for (_, report) in &self.reports {
            if report.signed_document.as_ref() == Some(lost) {
                document.operators.retain(|key| report.operator_keys.contains(&key.to_string()));
            }
            // Otherwise a rotation of the lost version could pass for the new one.
            let next_epoch = report.rotation.map_or(0, |rotation| rotation.epoch.saturating_add(1));
            document.credentials.rotations = document.credentials.rotations.max(next_epoch);
        }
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
    /// machines, each with the address that the registry gives. The `compromised` node and the machines'
    /// witnesses are left out.
    pub(crate) fn unknown_nodes(
        &self,
        entries: &[RegistryNodeEntry],
        compromised: &NodeId,
    ) -> BTreeMap<String, String> {
        let unreachable = self.unreachable.iter().map(|(node, _)| node);
        let known: Vec<_> =
            self.responding().chain(unreachable).chain(&self.departed).chain([compromised]).collect();
        let voters = self.voters().filter(|name| !known.iter().any(|node| is_voter_of(name, node)));
        let entries = entries.iter().filter(|entry| known.iter().all(|node| node.as_str() != entry.id));
        let voters = voters.map(|name| (name.clone(), String::new()));
        voters.chain(entries.map(|entry| (entry.id.clone(), entry.ip.clone()))).collect()
    }

    /// Returns the forest's new registry entries. The `kept` nodes and the unreachable members get entries without an
    /// address, because the attacker may have written the stored ones. They still count as nodes, and their agents
    /// complete the entries.
    pub(super) fn entries(&self, kept: &[NodeId]) -> Vec<Value> {
        let unreported = self.unreachable.iter().map(|(node, _)| node).chain(kept);
        let reported = self.reports.iter().map(|(_, report)| report.entry.clone());
        reported.chain(unreported.map(|node| json!({"id": node, "ip": ""}))).collect()
    }
}

/// Returns whether `server` is the name of the engine or of a witness of `node`.
pub(crate) fn is_voter_of(server: &str, node: &NodeId) -> bool {
    let epoch = server.strip_prefix(&format!("w-{node}-"));
    server == node.as_str() || epoch.is_some_and(|epoch| epoch.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use forest_core::cluster_record::ForestCredentials;
    use forest_core::signed_document::OperatorKey;

    use super::*;

    #[test]
    fn rebuilt_entries_come_from_the_members_and_everything_else_is_listed_as_unknown() {
        let node = |name: &str| -> NodeId { name.parse().unwrap() };
        let report = SelfReportOutput {
            entry: json!({"id": "n1", "ip": "192.0.2.1"}),
            voters: ["n1", "n3", "w-n1-1", "unlisted", "Not_An_Id", "w-canary"].map(str::to_owned).into(),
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
        assert_eq!(unknown, ["Not_An_Id", "canary", "own", "unlisted", "w-canary"]);
        let entries = survey.entries(&[node("own")]);
        let addresses: Vec<_> = entries.iter().map(|entry| json!([entry["id"], entry["ip"]])).collect();
        assert_eq!(json!(addresses), json!([["n1", "192.0.2.1"], ["n2", ""], ["own", ""]]));
        assert_eq!(survey.require_complete().unwrap_err().reason, Reason::RevocationUnfinished);
    }

    #[test]
    fn document_that_is_behind_a_member_takes_its_version_and_keeps_only_pinned_operators() {
        let [own, removed] = [1, 2].map(|_| OperatorKey::generate().unwrap().public_key().clone());
        let credentials = ForestCredentials::generate(None);
        let mut replayed =
            ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), own.clone(), credentials);
        replayed.counter = 5;
        replayed.operators.push(removed);
        let supersede = |versions: [(&str, u64); 2]| {
            let responses = versions.map(|(instance, counter)| {
                let report = SelfReportOutput {
                    signed_document: Some(SignedDocumentVersion { instance: instance.to_owned(), counter }),
                    operator_keys: vec![own.to_string()],
                    ..SelfReportOutput::default()
                };
                ("n1".parse().unwrap(), Ok(report))
            });
            let mut document = replayed.clone();
            MemberSurvey::new(responses.into()).supersede_lost_version(&mut document);
            (document.instance, document.counter, document.operators.len())
        };
        assert_eq!(supersede([("a", 5), ("a", 4)]), ("a".to_owned(), 5, 2));
        assert_eq!(supersede([("a", 5), ("b", 9)]), ("a".to_owned(), 5, 2));
        assert_eq!(supersede([("a", 7), ("a", 5)]), ("a".to_owned(), 7, 1));
        assert_eq!(supersede([("b", 2), ("b", 1)]), ("b".to_owned(), 2, 1));
    }
}
