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
use forest_core::rpc::ExportDocument;
use forest_core::signed_document::{
    DocumentRejection, ForestDocument, SignedDocumentVersion, SignedForestDocument, TrustedDocument,
};
use futures::future::join_all;

use crate::error::CliError;
use crate::machines::discovery::LocatedForest;
use crate::ui::progress::ProgressReporter;

/// Maximum wait for a node's copy of the document.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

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
fn confirms(reported: Option<&SignedDocumentVersion>, wanted: &SignedDocumentVersion) -> bool {
    reported
        .is_some_and(|reported| reported.instance == wanted.instance && reported.counter >= wanted.counter)
}

/// Returns the content of a node's own copy. It is not verified, so it may only be compared with a verified document.
fn exported_content(file: SignedForestDocument) -> Option<ForestDocument> {
    TrustedDocument::from_own_copy(file).ok().map(|document| document.content().clone())
}

/// Returns whether most of the nodes' documents have the content of `own`. The fields that a recovery replaces are not
/// compared, so that an interrupted recovery can be run again.
fn most_have_content(own: &ForestDocument, of_nodes: Vec<ForestDocument>) -> bool {
    let total = of_nodes.len();
    let recovered = of_nodes.into_iter().map(|mut document| {
        document.instance.clone_from(&own.instance);
        document.counter = own.counter;
        document.operators.clone_from(&own.operators);
        // No command waits until the nodes have seen its record end, and a recovery resumes none of them.
        document.operations.clone_from(&own.operations);
        document
    });
    recovered.filter(|document| document == own).count() * 2 > total
}

impl LocatedForest<'_> {
    /// Fetches any newer signed document from the nodes, publishes the newest one on the share, and tries to remove
    /// unsigned changes from the cluster record. It needs no operator key.
    ///
    /// # Errors
    /// Returns a [`CliError`] if no document can be verified, if most nodes follow one that this machine cannot verify,
    /// or if the share cannot be written.
    pub(crate) async fn refresh_signed_document(&self) -> Result<(), CliError> {
        let id = &self.record.id;
        let unverified = self.import_signed_documents().await?;
        if let Some(rejection) = unverified
            .first()
            .filter(|_| unverified.len() * 2 > self.nodes.targets.len() + self.unregistered_members().count())
        {
            let message = format!(
                "most nodes of {id} follow a signed document that this machine cannot accept, because {rejection}; \
                 run `sudo forest-agent pin` on a node to see its keys, then `morpheus operator trust {id} KEY`; if this \
                 error remains, delete secrets/.{id}.signed.last-good.json and secrets/{id}.signed.json from the \
                 share, so that the nodes restore theirs, and trust the key again; \
                 nothing was changed"
            );
            return Err(CliError::new(Reason::OperatorKey, message));
        }
        let registry_client = self.provider.registry_client();
        registry_client.update_signed(id, |_| Ok(()))?;
        // Nodes ignore these changes, so a record that was padded until it cannot be written must not stop the command.
        if let Err(err) = registry_client.remove_unsigned_changes(id) {
            tracing::warn!(error = err.message.as_str(), "failed to remove unsigned changes from the share");
        }
        Ok(())
    }

    /// Returns the newest verified document, and the reports of the nodes that respond. It writes nothing to the share,
    /// and runs no command on a node unless one reports a newer document.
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
        if reports.iter().any(is_ahead) {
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
            states.chain(self.unregistered_members().map(|_| NodeDocumentState::Unknown)).collect();
        let nodes = self.nodes.targets.iter().map(|target| &target.node).chain(self.unregistered_members());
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

    /// Returns the members that have a machine but cannot be probed. A client of the share may have deleted their entries.
    fn unregistered_members(&self) -> impl Iterator<Item = &NodeId> + Clone {
        self.record
            .members
            .iter()
            .filter(|node| self.host(node).is_ok() && self.target(node.as_str()).is_err())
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
        if most_have_content(&registry_client.read_signed(id)?, of_nodes) {
            return Ok(());
        }
        let message = format!(
            "the nodes of {id} do not confirm the content of this machine's signed document, which may be a \
             replayed one; make sure that they are reachable, run `sudo forest-agent pin` on a node to see its keys, \
             then `morpheus operator trust {id} KEY`, or discard all users, variables and credentials with \
             `morpheus operator recover {id} --from-scratch`; nothing was changed"
        );
        Err(CliError::new(Reason::OperatorKey, message))
    }

    /// Returns those of `nodes` that do not confirm that they follow the version `wanted` or a successor.
    pub(crate) async fn unconfirmed_nodes<'n>(
        &self,
        nodes: BTreeSet<&'n NodeId>,
        wanted: &SignedDocumentVersion,
    ) -> BTreeSet<&'n NodeId> {
        let versions = join_all(nodes.iter().map(|node| self.followed_version(node))).await;
        let reports = nodes.into_iter().zip(versions);
        reports.filter(|(_, version)| !confirms(version.as_ref(), wanted)).map(|(node, _)| node).collect()
    }

    /// Returns the version that `node` follows. Its machine is asked if its `/health` is unavailable.
    async fn followed_version(&self, node: &NodeId) -> Option<SignedDocumentVersion> {
        let health = match self.target(node.as_str()) {
            Ok(target) => self.provider.http().health(&target).await.ok(),
            Err(_) => None,
        };
        match health {
            Some(health) => health.report.signed_document,
            None => Some(exported_content(self.export_document(node).await?)?.version()),
        }
    }

    async fn export_document(&self, node: &NodeId) -> Option<SignedForestDocument> {
        let mut progress = ProgressReporter::silent();
        let export = self.call(node, ExportDocument, &mut progress);
        tokio::time::timeout(EXPORT_TIMEOUT, export).await.ok()?.ok()?
    }
}

#[cfg(test)]
mod tests {
    use forest_core::cluster_record::ForestCredentials;
    use forest_core::signed_document::OperatorKey;

    use super::NodeDocumentState::{Newer, NotNewer, Unknown};
    use super::*;

    #[test]
    fn recovery_signs_only_the_content_that_most_nodes_follow() {
        let key = || OperatorKey::generate().unwrap().public_key().clone();
        let credentials = ForestCredentials::generate(None);
        let own = ForestDocument::new("grove".parse().unwrap(), "a".to_owned(), key(), credentials);
        let mut same = own.clone();
        same.instance = "b".to_owned();
        same.counter = 7;
        same.operators = vec![key()];
        let mut other = own.clone();
        other.env.insert("TOKEN".to_owned(), "1".into());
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
