//! Compares the share with what the nodes report, for `status` and `doctor`.
//!
//! Signatures expose a forgery, but not a deleted or replayed file. The nodes remember the newest version of each, so a
//! report takes their document if it can. While they still contradict this machine's view, it advises nothing that
//! removes a node or data.

use forest_basics::id::{ForestId, NodeId};
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::cluster_record::{ClusterRecordProblem, VerifiedClusterRecord};
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy, RemedyAction};
use forest_core::registry::Registry;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus};
use forest_shared_file::{SystemClock, overdue_lease_holder};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::error::CliError;
use crate::host::environment::EnvironmentVariables;
use crate::machines::context::OpenedForest;
use crate::machines::discovery::LocatedForest;
use crate::observe::majority::DocumentReading;
use crate::observe::signed_document::SilentAgents;
use crate::observe::state::{is_listed_by_peers, node_names};
use crate::record::{ForestRecord, deployment};
use crate::share::operation_lock::describe_lock_holder;
use crate::share::registry_client::RegistryClient;
use crate::transport::probe::{NodeProbeError, NodeProbeResult, reports};

/// The state of a forest's files on the share.
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub struct ShareAudit {
    /// The files that are forged, missing or outdated.
    pub findings: Vec<Problem>,
    /// The locks that delay changes, and who controls a hand-made forest, for people.
    pub notes: Vec<String>,

    /// The member that keeps the built-in share, or `null`.
    pub host: Option<NodeId>,
    /// Whether this machine's view of the members may be wrong.
    #[serde(skip)]
    pub(crate) is_view_doubtful: bool,
}

/// A forest as a report sees it.
pub(crate) struct AuditedForest<'a> {
    pub(crate) forest: LocatedForest<'a>,
    pub(crate) registry: Registry,
    pub(crate) cluster: Option<VerifiedClusterRecord>,
    pub(crate) probes: Vec<NodeProbeResult>,
    pub(crate) reading: Result<DocumentReading, CliError>,
    pub(crate) audit: ShareAudit,
}

impl<'a> AuditedForest<'a> {
    /// Probes the nodes and audits the share, to which it writes nothing.
    ///
    /// # Errors
    /// Fails if the share is not accessible, or like [`LocatedForest::require_known_signer`] if no node reports.
    pub(crate) async fn read(opened: &'a OpenedForest) -> Result<Self, CliError> {
        let provider = &opened.provider;
        let share = provider.registry_client();
        let id = &opened.record.id;

        let early_read = {
            let share = share.clone();
            let id = id.clone();
            let env = provider.env.clone();
            // Only a WebDAV server, which has a recent registry, is slow enough to be worth a thread.
            share
                .recent
                .registry()
                .map(|file| spawn_blocking(move || ShareFiles::read(&share, file, &id, &env)))
        };
        let mut forest = opened.locate().await;
        let mut probes = provider.http().probe_for_display(&forest.nodes.targets).await;
        let own_copy = || share.own_copies.read_sealed_copy(id).map(|copy| copy.summary());
        let located_by = own_copy();
        let mut reading = read_document(&forest, &probes).await;

        // Files that are older than the probes can only confirm a healthy forest, because anything else may be a change
        // in progress. A node may also have restored the document on the share since the forest was opened.
        let mut early_files = None;
        if let Some(task) = early_read {
            early_files =
                task.await.ok().filter(|_| own_copy() == located_by && is_at_rest(&forest, &probes));
        }
        let mut files = match early_files {
            Some(files) if files.lists_all_members(share, &forest.record) => files,
            _ => ShareFiles::read(share, share.read_unverified()?, id, &provider.env),
        };

        let registry = share.view_of(files.registry.clone(), id);
        if let Some(record) = ForestRecord::read(share, &registry, id)?
            && (own_copy() != located_by || record != forest.record)
        {
            forest = LocatedForest::locate(provider, &registry, record).await;
            probes = provider.http().probe_for_display(&forest.nodes.targets).await;
            reading = read_document(&forest, &probes).await;
            files = ShareFiles::read(share, share.read_unverified()?, id, &provider.env);
        }

        if reports(&probes).next().is_none() {
            forest.require_known_signer()?;
        }
        let audit = ShareAudit::read(&forest, &registry, &files, &probes, reading.as_ref())?;
        Ok(Self { forest, registry, cluster: files.cluster, probes, reading, audit })
    }
}

/// The content of the share that a report needs, apart from the signed document.
struct ShareFiles {
    /// The registry as any client of the share may have written it.
    registry: Registry,
    cluster: Option<VerifiedClusterRecord>,
    lock_notes: Vec<String>,
}

impl ShareFiles {
    fn read(share: &RegistryClient, registry: Registry, id: &ForestId, env: &EnvironmentVariables) -> Self {
        Self {
            registry,
            cluster: share.read_cluster_record(id).ok(),
            lock_notes: describe_locks(share, id, env),
        }
    }

    fn lists_all_members(&self, share: &RegistryClient, record: &ForestRecord) -> bool {
        let registry = share.view_of(self.registry.clone(), &record.id);
        let is_listed = |node: &NodeId| {
            registry.entry(&record.id, node).is_some() && registry.tombstone(&record.id, node).is_none()
        };
        record.members.iter().all(is_listed)
    }
}

/// Returns whether all members have responded, and none has anything to report.
fn is_at_rest(forest: &LocatedForest<'_>, probes: &[NodeProbeResult]) -> bool {
    reports(probes).filter(|report| report.status == HealthStatus::Pass).count()
        == forest.record.members.len()
}

impl ShareAudit {
    fn read(
        forest: &LocatedForest<'_>,
        registry: &Registry,
        files: &ShareFiles,
        probes: &[NodeProbeResult],
        reading: Result<&DocumentReading, &CliError>,
    ) -> Result<Self, CliError> {
        let share = forest.provider.registry_client();
        let id = &forest.record.id;
        let mut audit = Self { notes: files.lock_notes.clone(), ..Self::default() };
        let (document, reading) = match (forest.record.document(share), reading.map_err(Clone::clone)) {
            (Ok(document), Ok(reading)) => (document, reading),
            (Err(error), _) | (_, Err(error)) => {
                audit.add_error(id, &error);
                audit.is_view_doubtful = true;
                if forest.record.status == ForestLifecycleStatus::Removing {
                    audit.notes.push("the registry says that the forest is being removed, which any client of the share can write".to_owned());
                }
                return Ok(audit);
            }
        };

        audit.host = document.share_host().ok().cloned();
        if !reading.has_majority() && forest.nodes.shutdown.is_none() {
            audit.notes.extend(reading.staleness_note());
        }

        let is_unconfirmed = reading.is_contradicted() || may_be_replayed(reading, forest, probes);
        if is_unconfirmed
            && (reading.may_be_behind() || share.documents().offered_by_unknown_signer(id).is_some())
        {
            let message =
                "the nodes seem to follow a newer signed document, which this machine cannot fetch or verify";
            let next = format!(
                "ask the operator who last changed the forest for their public key, and run {}",
                reading.trust_advice()
            );
            audit.add(id, Reason::OperatorKey, message, &next);
            audit.is_view_doubtful = true;
            // The entries of the members that have joined since would seem to be forged.
            return Ok(audit);
        }

        if is_unconfirmed {
            let message =
                "the nodes do not confirm this machine's signed document, which may be a replayed one";
            let next =
                format!("run `morpheus auth operator sign {id}` on the machine that last changed the forest");
            audit.add(id, Reason::DocumentOutdated, message, &next);
            audit.is_view_doubtful = true;
        } else if let Err(error) = reading.require_no_fork() {
            audit.add_error(id, &error);
        } else if let Some(outage) = share.storage.outage() {
            audit.add_error(id, &outage);
        } else if let Err(error) = share.documents().check_offered_document(id) {
            audit.add_error(id, &error);
        }

        // The forest may have been opened with a forged copy of its record, and therefore with the wrong provider.
        audit.is_view_doubtful |= !deployment::is_planted(&document) && forest.provider.kind().is_some();
        audit.check_statements(forest, &document, registry, files, probes)?;
        if document.open_key.is_some() {
            audit
                .notes
                .push("the forest is hand-made, so every client of the share can add nodes".to_owned());
        }
        Ok(audit)
    }

    fn check_statements(
        &mut self,
        forest: &LocatedForest<'_>,
        document: &ForestDocument,
        registry: &Registry,
        files: &ShareFiles,
        probes: &[NodeProbeResult],
    ) -> Result<(), CliError> {
        let share = forest.provider.registry_client();
        let id = &document.forest;
        let verified = share.verify_registry(&files.registry, id)?;
        if let Some(message) = verified.describe_unsigned_entries() {
            self.add(id, Reason::EntryUnsigned, &message, Reason::EntryUnsigned.remedy());
        }

        let mut forged = verified.tampering;
        if files.cluster.as_ref().is_some_and(|record| record.problem == Some(ClusterRecordProblem::Forged)) {
            forged.push("the cluster record".to_owned());
        }
        if !forged.is_empty() {
            let message = format!(
                "the share was tampered with; ignoring what no member has signed: {}",
                forged.join(", ")
            );
            self.add(id, Reason::ShareTampered, &message, Reason::ShareTampered.remedy());
        }

        let is_hidden = |node: &&NodeId| {
            (registry.entry(&forest.record.id, node).is_none() || registry.tombstone(id, node).is_some())
                && is_listed_by_peers(node, reports(probes))
        };
        let hidden = node_names(document.admitted_nodes().filter(is_hidden));
        if !hidden.is_empty() {
            let message =
                format!("the registry no longer lists {}, but the nodes still do", hidden.join(", "));
            self.add(id, Reason::RegistryRolledBack, &message, Reason::RegistryRolledBack.remedy());
            self.is_view_doubtful = true;
        }
        Ok(())
    }

    fn add_error(&mut self, id: &ForestId, error: &CliError) {
        self.add(id, error.reason, &error.message, error.next_step().unwrap_or(error.reason.remedy()));
    }

    fn add(&mut self, id: &ForestId, reason: Reason, message: &str, next: &str) {
        let remedy = Remedy::for_reason(id.as_str(), reason, next);
        let problem = Problem::new(ProblemSubject::Share, reason, message, Problem::SHARE_EFFECT, remedy);
        self.findings.push(Problem { suspects: node_names(&self.host), ..problem });
    }
}

impl LocatedForest<'_> {
    /// Returns the next step for a forest whose document says that it is being torn down. Unless a node confirms that,
    /// the share may have replayed the last document of an earlier forest of this name, which had other machines.
    pub(crate) fn teardown_remedy(&self, probes: &[NodeProbeResult]) -> Remedy {
        let name = self.record.id.as_str();
        if self.provider.is_local() || reports(probes).next().is_some() {
            return Remedy::run(name, RemedyAction::FinishTeardown).followed_by(" to finish");
        }
        Remedy::manual(
            name,
            "no node confirms this; if an operator did begin to remove the forest, let them run that command again",
        )
    }

    /// Returns those of `nodes` that have an entry in `registry`, or whose peers remember one that was deleted.
    pub(crate) async fn registered_among(&self, nodes: &[NodeId], registry: &Registry) -> Vec<NodeId> {
        let (mut registered, mut others): (Vec<_>, Vec<_>) =
            nodes.iter().cloned().partition(|node| registry.entry(&self.record.id, node).is_some());
        others.retain(|node| registry.tombstone(&self.record.id, node).is_none());
        if !others.is_empty() {
            let probes = self.probe_all().await;
            registered.extend(others.into_iter().filter(|node| is_listed_by_peers(node, reports(&probes))));
        }
        registered
    }
}

/// Reads the document. A report logs in to silent machines only if they may belong to other members than it knows.
async fn read_document(
    forest: &LocatedForest<'_>,
    probes: &[NodeProbeResult],
) -> Result<DocumentReading, CliError> {
    let silent =
        if may_have_other_members(forest, probes) { SilentAgents::AskMachines } else { SilentAgents::Skip };
    forest.read_document_from(probes, silent).await
}

/// Returns whether there are signs of a running forest, although none of the known members confirms the document.
fn may_be_replayed(
    reading: &DocumentReading,
    forest: &LocatedForest<'_>,
    probes: &[NodeProbeResult],
) -> bool {
    may_have_other_members(forest, probes)
        && !forest.nodes.machines.keys().any(|node| reading.has_answer_from(node))
        && (forest.unknown_machines().next().is_some() || probes.iter().any(|probe| probe.varz.is_ok()))
}

/// Returns whether no known member responds, although there are other machines, or agents with other keys.
fn may_have_other_members(forest: &LocatedForest<'_>, probes: &[NodeProbeResult]) -> bool {
    let has_unknown_key = |probe: &NodeProbeResult| {
        probe.health.as_ref().is_err_and(NodeProbeError::is_unauthenticated_response)
    };
    reports(probes).next().is_none()
        && (probes.iter().any(has_unknown_key) || forest.unknown_machines().next().is_some())
}

/// Returns whether a command is working on the unfinished operations of `document`. Otherwise they were interrupted.
pub(crate) fn is_command_running(
    share: &RegistryClient,
    document: &ForestDocument,
    env: &EnvironmentVariables,
) -> bool {
    let forest = &document.forest;
    if document.unfinished_operations().next().is_none() {
        return false;
    }
    if describe_lock_holder(share, forest, env.state_dir().ok().as_deref()).is_some() {
        return true;
    }

    // The command may have finished and released its lock since the document was read.
    share.recent.forget();
    share.documents().read_signed(forest).is_ok_and(|newest| newest.version() != document.version())
}

fn describe_locks(share: &RegistryClient, forest: &ForestId, env: &EnvironmentVariables) -> Vec<String> {
    let state_dir = env.state_dir().ok();
    let holders = [
        ("the operation lock", describe_lock_holder(share, forest, state_dir.as_deref())),
        (
            "the registry lease",
            overdue_lease_holder(share.storage.backend(), &SystemClock)
                .map(|holder| format!("{:.120}", holder.to_string())),
        ),
    ];
    let describe = |(lock, holder): (&str, Option<String>)| {
        Some(format!("changes must wait, because {lock} is held by {}", holder?))
    };
    holders.into_iter().filter_map(describe).collect()
}
