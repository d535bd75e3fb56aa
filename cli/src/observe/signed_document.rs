//! Reads the signed document from a forest's members, and delivers it to them. `majority` has the rule, and
//! `execute::commit` is the counterpart.
//!
//! A client of the share can replace the document with an older one, and a machine without a newer copy cannot notice
//! that. The nodes can, so they are asked. What they send is verified like any other file, and a minority of them
//! cannot make a command fail.

use std::collections::{BTreeMap, BTreeSet};

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_core::rpc;
use forest_core::signed_document::{
    ForestDocument, SignedDocumentVersion, SignedForestDocument, TrustedDocument,
};
use futures::future::join_all;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::machines::new_operators::report_new_operators;
use crate::observe::majority::DocumentReading;
use crate::record::{deployment, node_number};
use crate::share::new_signer::endorsed_by_members;
use crate::transport::probe::{NodeProbeResult, reports};
use crate::ui::Ui;

/// The treatment of agents that report no document, if the others are no majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SilentAgents<'a> {
    Skip,
    /// Logs in to their machines, because a stopped agent has still stored its document.
    AskMachines,
    /// Logs in to all of them except that of this node, which is compromised.
    AskMachinesExcept(&'a NodeId),
}

/// Returns whether a node that `reported` this version follows `wanted` or a successor.
pub(crate) fn confirms(reported: Option<&SignedDocumentVersion>, wanted: &SignedDocumentVersion) -> bool {
    reported
        .is_some_and(|reported| reported.instance == wanted.instance && reported.counter >= wanted.counter)
}

/// Returns the content of a node's own copy. It is not verified, so it may only be compared with a verified document.
fn exported_content(file: SignedForestDocument) -> Option<ForestDocument> {
    TrustedDocument::from_own_copy(file).ok().map(|document| document.content().clone())
}

/// Returns whether most of the nodes' documents have the public content of `own`. The fields that a recovery replaces are
/// not compared, so that an interrupted recovery can be run again.
fn most_have_content(own: &ForestDocument, of_nodes: Vec<ForestDocument>) -> bool {
    let total = of_nodes.len();
    // A newer version may differ in its secrets alone.
    let is_not_newer =
        |document: &ForestDocument| document.instance != own.instance || document.counter <= own.counter;
    let recovered = of_nodes.into_iter().filter(is_not_newer).map(|mut document| {
        document.instance.clone_from(&own.instance);
        document.counter = own.counter;
        document.operators.clone_from(&own.operators);
        document.former_operators.clone_from(&own.former_operators);
        document.next_root.clone_from(&own.next_root);
        document
    });
    recovered.filter(|document| document == own).count() * 2 > total
}

impl LocatedForest<'_> {
    /// Asks the members which document is current. It writes nothing to the share, and needs no operator key.
    ///
    /// # Errors
    /// Fails if no document can be verified, or if this machine's copy cannot be written.
    pub(crate) async fn read_document(&self, silent: SilentAgents<'_>) -> Result<DocumentReading, CliError> {
        self.read_document_from(&self.provider.http().probe_agents(&self.nodes.targets).await, silent).await
    }

    /// Like [`Self::read_document`], for a caller that has just probed the nodes.
    pub(crate) async fn read_document_from(
        &self,
        probes: &[NodeProbeResult],
        silent: SilentAgents<'_>,
    ) -> Result<DocumentReading, CliError> {
        let share = self.provider.registry_client();
        let mut stored: BTreeMap<_, _> = reports(probes)
            .filter_map(|report| Some((report.node_id.clone(), report.stored_document.clone()?)))
            .collect();

        // If a node has another document, the share is read after it, so that a concurrent change does not make the node
        // seem to be ahead.
        let copy = share.own_copies.read_sealed_copy(&self.record.id).map(|copy| copy.summary());
        if stored.is_empty() || stored.values().any(|held| Some(held) != copy.as_ref()) {
            share.recent.forget();
        }
        let own = self.read_any_document().await?;
        let mut fetched = Vec::new();
        let mut unverified_files = Vec::new();
        if stored.values().any(|held| held.counter > own.content().counter) {
            unverified_files.extend(share.documents().offered_by_unknown_signer(&self.record.id));
        }

        let mut asked: BTreeSet<NodeId> =
            probes.iter().filter(|probe| probe.is_silent()).map(|probe| probe.target.node.clone()).collect();
        if let SilentAgents::AskMachinesExcept(compromised) = silent {
            asked.insert(compromised.clone());
        }

        // A fetched document may list further members. No node is asked twice.
        let mut access_failure = None;
        loop {
            let mut reading = DocumentReading::new(&own, &fetched, &stored);
            let known = reading.current.content();
            // A forged record in the registry can lead to the machines of another forest, which endorse nobody.
            if deployment::require_same_forest(known, &self.record).is_ok() {
                let endorsed = endorsed_by_members(known, &reading.voters, &stored, &unverified_files);
                if let Some(document) = endorsed.into_iter().find(|document| !fetched.contains(document)) {
                    report_new_operators(known, document.content());
                    fetched.push(document);
                    continue;
                }
            }

            let mut wanted: BTreeSet<&NodeId> = reading.unverified.keys().collect();
            if silent != SilentAgents::Skip && !reading.has_majority() {
                let nodes = reading.voters.0.iter().chain(self.unknown_machines());
                wanted.extend(nodes.filter(|node| !reading.has_answer_from(node)));
            }
            wanted.retain(|node| !asked.contains(*node));
            if wanted.is_empty() {
                share.own_copies.replace_own_copy(&own, &reading.current)?;
                if reading.is_contradicted() {
                    reading.access_failure = access_failure.or_else(|| share.storage.outage());
                }
                return Ok(reading);
            }

            asked.extend(wanted.iter().copied().cloned());
            let files = join_all(wanted.iter().map(|node| self.try_export_document(node))).await;
            for (node, file) in wanted.into_iter().zip(files) {
                let file = match file {
                    Ok(file) => file,
                    Err(error) => {
                        if matches!(error.reason, Reason::SshFailed | Reason::AgentUnreachable) {
                            access_failure = access_failure.or(Some(error));
                        }
                        continue;
                    }
                };

                let Some(Ok(claimed)) = file.map(TrustedDocument::from_own_copy) else { continue };
                stored.insert(node.clone(), claimed.summary());
                fetched.extend(share.documents().verify_rival(known, claimed.file()));
                unverified_files.push(claimed.file().clone());
            }
        }
    }

    /// Returns the current document for a command that only shows it, and says so if no majority confirms it.
    ///
    /// # Errors
    /// Fails like [`Self::read_document`].
    pub(crate) async fn read_document_for_display(&self, ui: &Ui) -> Result<ForestDocument, CliError> {
        if let Some(note) = self.read_document(SilentAgents::Skip).await?.staleness_note() {
            ui.print_warning(&note);
        }
        self.provider.registry_client().documents().read_signed(&self.record.id)
    }

    /// Returns a verified document from which a reading can start: the share's, this machine's or else a node's.
    async fn read_any_document(&self) -> Result<TrustedDocument, CliError> {
        let id = &self.record.id;
        let share = self.provider.registry_client();
        if let Ok(own) = share.documents().read_trusted(id) {
            return Ok(own);
        }
        let nodes = self.record.members.iter().chain(self.unknown_machines());
        let files = join_all(nodes.map(|node| self.export_document(node))).await;
        for file in files.iter().flatten() {
            _ = share.documents().import_signed(id, file)?;
        }
        share.documents().read_trusted(id)
    }

    /// Sends the newest verified document to the machines of `nodes`, concurrently and without waiting for the share.
    /// Returns an error for each node that has not stored that version or a later one.
    pub(crate) async fn deliver_document(&self, nodes: &[NodeId]) -> Vec<CliError> {
        let newest = self.provider.registry_client().documents().read_last_verified(&self.record.id);
        let deliver = async |node: &NodeId| {
            let newest = newest.as_ref().map_err(Clone::clone)?;
            let request = rpc::DeliverDocument(newest.file().clone());
            let stored = self.query_machine(node, request).await?;
            if confirms(Some(&stored), &newest.content().version()) {
                return Ok(());
            }

            let message = format!("{node} follows another signed document");
            let next = format!("run `morpheus doctor {}`", self.record.id);
            Err(CliError::new(Reason::DocumentForeign, message).or_next(next))
        };
        join_all(nodes.iter().map(&deliver)).await.into_iter().filter_map(Result::err).collect()
    }

    /// Returns the machines with names that this machine's document has not given out yet.
    pub(crate) fn unknown_machines(&self) -> impl Iterator<Item = &NodeId> + Clone {
        self.nodes.machines.keys().filter(|node| node_number(node.as_str()) >= Some(self.record.next_node))
    }

    /// Fetches the members' documents, and checks that a recovery would sign the content that they already follow.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no document can be verified, or unless most nodes that send one have its content.
    pub(crate) async fn check_document_for_recovery(&self) -> Result<(), CliError> {
        let id = &self.record.id;
        let registry_client = self.provider.registry_client();
        let nodes: BTreeSet<&NodeId> = self.record.members.iter().collect();
        let files = join_all(nodes.iter().map(|node| self.export_document(node))).await;

        let mut of_nodes = Vec::new();
        for file in files.into_iter().flatten() {
            // A rejected document still counts in the comparison below.
            _ = registry_client.documents().import_signed(id, &file)?;
            of_nodes.extend(exported_content(file));
        }

        let sealed = exported_content(registry_client.documents().read_trusted(id)?.file().clone());
        if sealed.is_some_and(|own| most_have_content(&own, of_nodes)) {
            return Ok(());
        }

        let message = format!(
            "the nodes of {id} do not confirm the content of this machine's signed document, which may be a replayed \
             one; nothing was changed"
        );
        let next = format!(
            "make sure that they are reachable, run `sudo forest-agent pin` on a node to see its keys, then \
             `morpheus auth operator trust {id} KEY`, or discard all users and variables with \
             `morpheus auth operator recover {id} --from-scratch`"
        );
        Err(CliError::new(Reason::OperatorKey, message).with_next(next))
    }

    /// Returns the version that `node` follows. Its machine is asked if its `/health` is unavailable.
    pub(crate) async fn followed_version(&self, node: &NodeId) -> Option<SignedDocumentVersion> {
        if let Ok(target) = self.target(node.as_str())
            && let Ok(health) = self.provider.http().health(&target).await
        {
            return health.report.signed_document;
        }
        Some(exported_content(self.export_document(node).await?)?.version())
    }
}

#[cfg(test)]
mod tests {
    use forest_core::keys::OperatorKey;
    use forest_core::keys::ca::RootCa;

    use super::*;

    #[test]
    fn recovery_signs_only_the_content_that_most_nodes_follow() {
        let key = || OperatorKey::generate().unwrap().public_key().clone();
        let root = RootCa::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap();
        let own = ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), key(), root);
        let mut same = own.clone();
        same.instance = "b".to_owned();
        same.counter = 7;
        same.set_operators(vec![key()]);
        let mut other = own.clone();
        other.spec.nodes = Some(5);
        let mut newer = own.clone();
        newer.counter += 1;
        assert!(!most_have_content(&own, vec![newer]));
        assert!(most_have_content(&own, vec![same.clone(), same.clone(), other.clone()]));
        assert!(!most_have_content(&own, vec![same, other]));
        assert!(!most_have_content(&own, Vec::new()));
    }

    #[test]
    fn node_confirms_a_document_only_by_reporting_it_or_a_successor() {
        let version =
            |instance: &str, counter| SignedDocumentVersion { instance: instance.to_owned(), counter };
        let wanted = version("a", 2);
        let reports = [version("a", 1), version("a", 2), version("a", 3), version("b", 3)];
        assert_eq!(reports.map(|reported| confirms(Some(&reported), &wanted)), [false, true, true, false]);
        assert!(!confirms(None, &wanted));
    }
}
