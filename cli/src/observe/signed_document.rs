//! Compares this machine's signed document with those of a forest's nodes before a command changes it.
//!
//! A client of the share can replace the document with an older one, and a machine without a newer copy cannot notice
//! that. The nodes can, so they are asked. What they send is verified like any other file, and a minority of them
//! cannot make a command fail.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::health::HealthReport;
use forest_core::id::NodeId;
use forest_core::reason::Reason;
use forest_core::rpc::{self, ExportDocument};
use forest_core::signed_document::{
    DocumentRejection, ForestDocument, SignedDocumentVersion, SignedForestDocument, TrustedDocument,
};
use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::record::node_number;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for a node's copy of the document.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which an urgent command waits for the next copy, once it has one.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(300);

/// What a node's `/health` says about its signed document, compared with this machine's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeDocumentState {
    /// The node has no newer document.
    NotNewer,
    /// The node has a newer document or one of another instance.
    Newer,
    /// The node did not respond.
    Unknown,
}

impl NodeDocumentState {
    fn compare(own: Option<&SignedDocumentVersion>, reported: Option<&SignedDocumentVersion>) -> Self {
        let is_newer = reported.is_some_and(|reported| {
            own.is_none_or(|own| own.instance != reported.instance || own.counter < reported.counter)
        });
        if is_newer { Self::Newer } else { Self::NotNewer }
    }

    /// Returns whether to fetch the document of a node in this state, given the states of `all` nodes. A silent node is
    /// probably down, so it is tried only if no majority confirms this machine's document.
    fn needs_fetch(self, all: &[Self]) -> bool {
        let confirmations = all.iter().filter(|state| **state == Self::NotNewer).count();
        self == Self::Newer || self == Self::Unknown && confirmations * 2 <= all.len()
    }
}

/// Returns whether a node that `reported` this version follows `wanted` or a successor.
pub(crate) fn confirms(reported: Option<&SignedDocumentVersion>, wanted: &SignedDocumentVersion) -> bool {
    reported
        .is_some_and(|reported| reported.instance == wanted.instance && reported.counter >= wanted.counter)
}

/// Returns the content of a node's own copy. It is not verified, so it may only be compared with a verified document.
pub(super) fn exported_content(file: SignedForestDocument) -> Option<ForestDocument> {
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
        document.next_root.clone_from(&own.next_root);
        document
    });
    recovered.filter(|document| document == own).count() * 2 > total
}

impl LocatedForest<'_> {
    /// Fetches any newer signed document from the nodes, and publishes the newest one on the share. It needs no
    /// operator key.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no document can be verified, if most nodes follow one that this machine cannot verify,
    /// or if the share cannot be written.
    pub(crate) async fn refresh_signed_document(&self) -> Result<(), CliError> {
        let id = &self.record.id;
        let unverified = self.import_signed_documents().await?;
        if let Some(rejection) = unverified
            .first()
            .filter(|_| unverified.len() * 2 > self.nodes.targets.len() + self.unprobed_nodes().count())
        {
            let message = format!(
                "most nodes of {id} follow a signed document that this machine cannot accept, because {rejection}; \
                 run `sudo forest-agent pin` on a node to see its keys, then `morpheus auth operator trust {id} KEY`; if this \
                 error remains, delete secrets/.{id}.signed.last-good.json and secrets/{id}.signed.json from the \
                 share, so that the nodes restore theirs, and trust the key again; \
                 nothing was changed"
            );
            return Err(CliError::new(Reason::OperatorKey, message));
        }
        let registry_client = self.provider.registry_client();
        registry_client.update_signed(id, |_| Ok(())).map(drop)
    }

    /// Returns the newest verified document, and the reports of the nodes that respond. It writes nothing to the share,
    /// and runs no command on a node without a sign of a newer document.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no document can be verified.
    pub(crate) async fn read_newest_document(&self) -> Result<(ForestDocument, Vec<HealthReport>), CliError> {
        let registry_client = self.provider.registry_client();
        let reports: Vec<HealthReport> = self.health_reports().await.into_iter().flatten().collect();
        let mut document = registry_client.read_signed(&self.record.id);
        let own = document.as_ref().ok().map(ForestDocument::version);
        let is_ahead = |report: &HealthReport| {
            NodeDocumentState::compare(own.as_ref(), report.signed_document.as_ref())
                == NodeDocumentState::Newer
        };
        if reports.iter().any(is_ahead) || reports.is_empty() && self.unknown_machines().next().is_some() {
            self.import_signed_documents().await?;
            document = registry_client.read_signed(&self.record.id);
        }
        Ok((document?, reports))
    }

    /// Makes the newest verified document of any node this machine's copy. Returns one rejection for each node whose
    /// document is not verified.
    ///
    /// # Errors
    /// Returns a [`CliError`] if the configuration is invalid or the copy cannot be written.
    pub(crate) async fn import_signed_documents(&self) -> Result<Vec<DocumentRejection>, CliError> {
        let id = &self.record.id;
        let registry_client = self.provider.registry_client();
        let own = registry_client.read_signed(id).ok().map(|document| document.version());
        let states = self.health_reports().await.into_iter().map(|report| {
            report.map_or(NodeDocumentState::Unknown, |report| {
                NodeDocumentState::compare(own.as_ref(), report.signed_document.as_ref())
            })
        });
        let states: Vec<_> =
            states.chain(self.unprobed_nodes().map(|_| NodeDocumentState::Unknown)).collect();
        let nodes = self.nodes.targets.iter().map(|target| &target.node).chain(self.unprobed_nodes());
        let wanted = nodes.zip(&states).filter(|(_, state)| state.needs_fetch(&states));
        let files = join_all(wanted.clone().map(|(node, _)| self.export_document(node))).await;
        // A replayed document may predate the SSH inventory, and must not be signed just because no node can be asked.
        let inaccessible =
            wanted.filter(|(node, state)| **state == NodeDocumentState::Newer && self.host(node).is_err());
        let mut unverified: Vec<_> = inaccessible.map(|_| DocumentRejection::Unreadable).collect();
        for file in files.iter().flatten() {
            match registry_client.import_signed(id, file)? {
                Ok(()) | Err(DocumentRejection::Outdated { .. }) => {}
                Err(rejection) => unverified.push(rejection),
            }
        }
        Ok(unverified)
    }

    /// Sends the newest verified document to the machines of `nodes`, concurrently and without waiting for the share.
    /// A node has succeeded once it has stored that version or a later one.
    pub(crate) async fn deliver_document(&self, nodes: &[NodeId]) -> Vec<(NodeId, Result<(), CliError>)> {
        let newest = self.provider.registry_client().read_last_verified(&self.record.id);
        let deliver = async |node: &NodeId| {
            let newest = newest.as_ref().map_err(Clone::clone)?;
            let request = rpc::DeliverDocument(newest.file().clone());
            let stored = self.query_machine(node, request).await?;
            let message =
                format!("{node} follows another signed document; run `morpheus doctor {}`", self.record.id);
            let is_stored = confirms(Some(&stored), &newest.content().version());
            is_stored.then_some(()).ok_or(CliError::new(Reason::DocumentForeign, message))
        };
        nodes.iter().cloned().zip(join_all(nodes.iter().map(&deliver)).await).collect()
    }

    /// Like [`Self::import_signed_documents`], but does not wait for slow nodes, because members pass newer documents on
    /// to each other. Returns whether this machine's copy has changed.
    pub(crate) async fn import_from_fastest_nodes(&self) -> Result<bool, CliError> {
        let id = &self.record.id;
        let share = self.provider.registry_client();
        let version = || share.read_signed(id).ok().map(|document| document.version());
        let before = version();
        let mut exports: FuturesUnordered<_> =
            self.record.members.iter().map(|node| self.export_document(node)).collect();
        let mut timeout = EXPORT_TIMEOUT;
        while let Ok(Some(file)) = tokio::time::timeout(timeout, exports.next()).await {
            if let Some(file) = file {
                _ = share.import_signed(id, &file)?;
                timeout = STRAGGLER_TIMEOUT;
            }
        }
        Ok(version() != before)
    }

    /// Returns the nodes that have a machine but are not probed. A replayed document may not know them yet.
    fn unprobed_nodes(&self) -> impl Iterator<Item = &NodeId> + Clone {
        let nodes = self.record.members.iter().chain(self.unknown_machines());
        nodes.filter(|node| self.host(node).is_ok() && self.target(node.as_str()).is_err())
    }

    /// Returns the machines with names that this machine's document has not given out yet.
    pub(crate) fn unknown_machines(&self) -> impl Iterator<Item = &NodeId> + Clone {
        self.nodes.machines.keys().filter(|node| node_number(node.as_str()) >= Some(self.record.next_node))
    }

    /// Fetches the documents of `nodes`, and checks that a recovery would sign the content that they already follow.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no document can be verified, or unless most nodes that send one have its content.
    pub(crate) async fn check_document_for_recovery(
        &self,
        nodes: &BTreeSet<&NodeId>,
    ) -> Result<(), CliError> {
        let id = &self.record.id;
        let registry_client = self.provider.registry_client();
        let files = join_all(nodes.iter().map(|node| self.export_document(node))).await;
        let mut of_nodes = Vec::new();
        for file in files.into_iter().flatten() {
            // A rejected document still counts in the comparison below.
            _ = registry_client.import_signed(id, &file)?;
            of_nodes.extend(exported_content(file));
        }
        let sealed = exported_content(registry_client.read_trusted(id)?.file().clone());
        if sealed.is_some_and(|own| most_have_content(&own, of_nodes)) {
            return Ok(());
        }
        let message = format!(
            "the nodes of {id} do not confirm the content of this machine's signed document, which may be a \
             replayed one; make sure that they are reachable, run `sudo forest-agent pin` on a node to see its keys, \
             then `morpheus auth operator trust {id} KEY`, or discard all users and variables with \
             `morpheus auth operator recover {id} --from-scratch`; nothing was changed"
        );
        Err(CliError::new(Reason::OperatorKey, message))
    }

    /// Returns the instance of this machine's document if most members still follow it. No other instance can then be
    /// the current one, whatever the share holds.
    pub(crate) async fn confirmed_instance(&self) -> Option<String> {
        let instance = self.provider.registry_client().read_signed(&self.record.id).ok()?.instance;
        let members = &self.record.members;
        let versions = join_all(members.iter().map(|node| self.followed_version(node))).await;
        let followers = versions.iter().flatten().filter(|version| version.instance == instance).count();
        (followers * 2 > members.len()).then_some(instance)
    }

    /// Returns the version that `node` follows. Its machine is asked if its `/health` is unavailable.
    pub(crate) async fn followed_version(&self, node: &NodeId) -> Option<SignedDocumentVersion> {
        let health = match self.target(node.as_str()) {
            Ok(target) => self.provider.http().health(&target).await.ok(),
            Err(_) => None,
        };
        match health {
            Some(health) => health.report.signed_document,
            None => Some(exported_content(self.export_document(node).await?)?.version()),
        }
    }

    /// Returns the unverified copy of `node`, or `None` if it has none or does not respond.
    pub(crate) async fn export_document(&self, node: &NodeId) -> Option<SignedForestDocument> {
        let mut progress = ProgressReporter::silent();
        let export = self.call(node, ExportDocument, &mut progress);
        tokio::time::timeout(EXPORT_TIMEOUT, export).await.ok()?.ok()?
    }
}

#[cfg(test)]
mod tests {
    use forest_core::ca::RootCa;
    use forest_core::signed_document::OperatorKey;

    use super::NodeDocumentState::{Newer, NotNewer, Unknown};
    use super::*;

    #[test]
    fn recovery_signs_only_the_content_that_most_nodes_follow() {
        let key = || OperatorKey::generate().unwrap().public_key().clone();
        let root = RootCa::generate(&"grove".parse().unwrap(), jiff::Timestamp::now()).unwrap();
        let own = ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), key(), root);
        let mut same = own.clone();
        same.instance = "b".to_owned();
        same.counter = 7;
        same.operators = vec![key()];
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

    #[test]
    fn document_is_fetched_from_nodes_that_are_ahead_and_from_silent_ones_unless_a_majority_confirms() {
        let version =
            |instance: &str, counter| SignedDocumentVersion { instance: instance.to_owned(), counter };
        let own = version("a", 2);
        let states = [version("a", 1), version("a", 2), version("a", 3), version("b", 1)]
            .map(|reported| NodeDocumentState::compare(Some(&own), Some(&reported)));
        assert_eq!(states, [NotNewer, NotNewer, Newer, Newer]);
        assert_eq!(NodeDocumentState::compare(None, Some(&own)), Newer);
        assert!(Newer.needs_fetch(&[NotNewer, NotNewer, Newer]));
        assert!(!Unknown.needs_fetch(&[NotNewer, NotNewer, Unknown]));
        assert!(Unknown.needs_fetch(&[NotNewer, Unknown, Unknown]));
    }
}
