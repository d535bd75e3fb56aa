//! Observes a forest for [`diagnose`], on behalf of the commands that report its problems. It changes nothing.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use forest_basics::id::NodeId;
use forest_basics::reason::{HealthStatus, Reason};
use forest_basics::wait::Poller;
use forest_core::diagnosis::node_hosts::NodeHosts;
use forest_core::diagnosis::{
    Diagnosis, ForestState, MachineState, NodeObservation, NodeState, Problem, ProblemSubject, Remedy,
    RemedyAction, describe_operation, diagnose,
};
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus, MemberState};
use forest_core::spec::MachineProviderKind;
use forest_core::streams::StreamHealthReport;
use jiff::Timestamp;
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::args::NodeBinaryAndMachineArgs;
use crate::clients::https_urls::identifier_addresses;
use crate::error::CliError;
use crate::execute::logins::LoginAttempts;
use crate::machines::MachineDrift;
use crate::machines::context::OpenedForest;
use crate::machines::discovery::{LocatedForest, NodeWithoutAddress, OrphanedResource};
use crate::machines::ssh::is_refused_login;
use crate::observe::drift::find_drift;
use crate::observe::share::{AuditedForest, ShareAudit, is_command_running};
use crate::observe::state::{ObservedForest, is_listed_by_peers, is_working_member, reports_meta_leader};
use crate::observe::streams::{fresh_stream_health, reported_stream_health};
use crate::plan::task::Task;
use crate::plan::{Operation, journal};
use crate::record::node_number;
use crate::transport::probe::NodeProbeResult;
use crate::ui::{Ui, format_node_list};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two observations of a forest whose state is still changing.
const SETTLING_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a quick report waits for a new inventory.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for the inspection of the machines. It outlasts a login that times out.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(45);
/// That limit if the peers report the machines as silent. It lets a provider's API answer, but no login time out.
const SILENT_INSPECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for the logins to the cloud servers, for which a network that blocks ssh must not delay a report.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Everything that morpheus has observed of a forest.
pub(super) struct Examination<'a> {
    pub(super) forest: LocatedForest<'a>,
    pub(super) probes: Vec<NodeProbeResult>,
    pub(super) audit: ShareAudit,
    pub(super) streams: Option<StreamHealthReport>,
    /// The problems that the command has found with checks of its own.
    pub(super) other_problems: Vec<Problem>,
    pub(super) is_command_running: bool,
    /// `None` if no signed document can be verified.
    observed: Option<ObservedForest>,
    probed_at: Timestamp,
}

impl<'a> Examination<'a> {
    /// Probes the nodes and audits the share. It inspects the machines only if that needs no request.
    ///
    /// # Errors
    /// Fails if the share is not accessible.
    pub(super) async fn read(opened: &'a OpenedForest) -> Result<Self, CliError> {
        let AuditedForest { forest, registry, cluster, probes, reading, audit } =
            AuditedForest::read(opened).await?;
        let provider = forest.provider;
        let observed = reading
            .and_then(|reading| {
                ObservedForest::from_probes(&forest, &registry, cluster.as_ref(), reading, &probes)
            })
            .ok();
        let is_command_running = observed.as_ref().is_some_and(|observed| {
            is_command_running(provider.registry_client(), &observed.document, &provider.env)
        });

        let mut examination = Self {
            streams: reported_stream_health(&probes),
            other_problems: Vec::new(),
            probed_at: Timestamp::now(),
            forest,
            probes,
            audit,
            is_command_running,
            observed,
        };
        examination.inspect_without_delay().await;
        Ok(examination)
    }

    /// Observes the forest until a restart, a repair or a failure that has just happened has shown its outcome.
    pub(super) async fn read_until_settled(opened: &'a OpenedForest, ui: &Ui) -> Result<Self, CliError> {
        let started_at = Instant::now();
        let mut notice = Some("the forest's state is changing; waiting for the outcome");
        loop {
            let mut examination = Self::read(opened).await?;
            // Without a meta leader, a new inventory would only wait for its timeouts.
            if examination.state().has_quorum() || ui.shows_full_lists() && examination.lacks_names() {
                examination.streams = fresh_stream_health(opened.provider.http(), &examination.probes).await;
            }
            if started_at.elapsed() >= examination.diagnose().settling_time {
                return Ok(examination);
            }

            if let Some(notice) = notice.take() {
                ui.print_info(notice);
            }
            Poller::without_timeout(SETTLING_INTERVAL).pause().await;
        }
    }

    fn lacks_names(&self) -> bool {
        let mut problems = self.streams.iter().flat_map(|health| &health.problems);
        problems.any(|problem| problem.is_abridged() && !problem.is_notice())
    }

    /// Asks the agents to read the streams again if they report a problem or a doubt, which may just have ended, or if
    /// the caller `needs_all_names` and the health reports have only the first.
    pub(super) async fn confirm_stream_problems(&mut self, needs_all_names: bool) {
        let has_problem =
            self.streams.iter().flat_map(|health| &health.problems).any(|problem| !problem.is_notice());
        if needs_all_names && self.lacks_names() {
            self.streams = fresh_stream_health(self.forest.provider.http(), &self.probes).await;
        } else if (has_problem || self.diagnose().is_inconclusive)
            && self.faulty_nodes().is_empty()
            && let Ok(fresh) =
                timeout(CONFIRMATION_TIMEOUT, fresh_stream_health(self.forest.provider.http(), &self.probes))
                    .await
        {
            self.streams = fresh;
        }
    }

    /// Inspects the machines if the result is known at once.
    pub(super) async fn inspect_without_delay(&mut self) {
        let provider = self.forest.provider;
        if provider.is_local()
            || provider.kind() == Some(MachineProviderKind::Ssh) && self.are_faulty_nodes_silent()
        {
            self.inspect_machines().await;
        }
    }

    /// Inspects the nodes that do not work, so that their remedies can be exact.
    pub(super) async fn inspect_machines(&mut self) {
        let Self { forest, is_command_running, .. } = &*self;
        let is_needed = !self.faulty_nodes().is_empty() || !forest.nodes.orphans.is_empty();
        let are_silent = self.are_faulty_nodes_silent();
        if !is_needed || *is_command_running || self.halt().is_some() {
            return;
        }
        let Some(observed) = self.observed.as_mut().filter(|observed| observed.drift.is_none()) else {
            return;
        };

        let binaries = NodeBinaryAndMachineArgs::default();
        let inspection = Box::pin(find_drift(&self.forest, observed, &binaries));
        let drift = async {
            match self.forest.provider.kind()? {
                // A machine that does not answer cannot be started from here.
                MachineProviderKind::Ssh if are_silent => Some(MachineDrift::default()),
                MachineProviderKind::Hetzner if are_silent => timeout(SILENT_INSPECTION_TIMEOUT, inspection)
                    .await
                    .unwrap_or(Ok(MachineDrift::default()))
                    .ok(),
                _ => timeout(INSPECTION_TIMEOUT, inspection).await.ok()?.ok(),
            }
        };
        observed.drift = drift.await;
    }

    /// Adds a problem for each foreign rule of the cloud firewall that exposes a port. Returns a note if the managed rules
    /// are outdated or unknown.
    pub(super) async fn review_firewall(&mut self) -> Option<String> {
        let firewall = self.forest.provider.services.firewall.as_ref()?;
        let review = match firewall.review(&self.forest, self.document()?).await {
            Ok(review) => review,
            Err(error) => return Some(format!("the cloud firewall was not checked: {error}")),
        };

        let name = self.forest.record.id.as_str();
        for message in &review.exposures {
            let effect = "only the nodes' own firewalls protect the port";
            let remedy = Remedy::manual(name, Reason::PortExposed.remedy());
            self.other_problems.push(Problem::new(
                ProblemSubject::Forest,
                Reason::PortExposed,
                message,
                effect,
                remedy,
            ));
        }

        let changes = review.changes.join(", and ");
        if changes.is_empty() || self.is_command_running || self.halt().is_some() {
            return None;
        }
        Some(format!("the cloud firewall differs from the spec; `morpheus node repair {name}` {changes}"))
    }

    /// Adds a problem for each host name with automatic certificates that leads both to nodes and elsewhere, as after a
    /// replacement in a zone that morpheus does not manage. Nothing else shows that before a renewal fails.
    pub(super) async fn find_foreign_addresses(&mut self) {
        let Some(document) = self.document().filter(|document| has_certified_nodes_in_dns(document)) else {
            return;
        };
        if self.is_command_running || self.halt().is_some() {
            return;
        }

        let mut known = Vec::new();
        for probe in &self.probes {
            // A silent node has a problem of its own, and its addresses are not all known.
            let Some(acme) = probe.report().and_then(|report| report.acme.as_ref()) else { return };
            known.extend(identifier_addresses(acme));
            known.extend(self.forest.nodes.client_addresses(&probe.target.node));
        }

        let mut problems = Vec::new();
        for hostname in &document.spec.clients.hostnames {
            let found = resolve(hostname).await;
            problems.extend(foreign_address_problem(document.forest.as_str(), hostname, &found, &known));
        }
        self.other_problems.extend(problems);
    }

    /// Adds a problem for the nodes that have their automatic certificates, but are missing from a managed host name.
    /// Returns notes on those that are left out until they have one.
    pub(super) async fn review_dns(&mut self) -> Vec<String> {
        let Some(document) = self.document().filter(|document| has_certified_nodes_in_dns(document)) else {
            return Vec::new();
        };
        let hostnames = &document.spec.clients.hostnames;
        if hostnames.is_empty() || self.is_command_running || self.halt().is_some() {
            return Vec::new();
        }
        let managed =
            match self.forest.provider.services.managed_hostnames(&self.forest.record, hostnames).await {
                Ok(managed) => managed,
                Err(error) => return vec![format!("the DNS records were not checked: {error}")],
            };

        let mut certified = Vec::new();
        let mut uncertified = Vec::new();
        for probe in &self.probes {
            let node = &probe.target.node;
            let Some(acme) = probe.report().and_then(|report| report.acme.as_ref()) else { continue };
            let Some(addresses) = self.forest.nodes.public_addresses.get(node) else { continue };
            let is_listed =
                managed.addresses.values().all(|listed| addresses.iter().any(|ip| listed.contains(ip)));
            if is_listed || document.membership.state_of(node) != Some(MemberState::Active) {
                continue;
            }

            if acme.has_usable_certificate(self.probed_at) {
                certified.push(node.to_string());
            } else {
                uncertified.push(node);
            }
        }

        let name = self.forest.record.id.as_str();
        let mut notes = Vec::new();
        if !uncertified.is_empty() {
            notes.push(format!(
                "DNS leaves out {} for lack of a certificate; once that has arrived, run `morpheus node repair {name}`",
                format_node_list(&uncertified)
            ));
        }
        if !certified.is_empty() {
            let problem = Problem::new(
                ProblemSubject::Forest,
                Reason::DnsRecords,
                "the node has its certificate, but is missing from the DNS records of clients.hostnames",
                "clients that use the host names do not reach the node",
                Remedy::run(name, RemedyAction::Repair { accept_data_loss: false }),
            );
            self.other_problems.push(Problem { nodes: certified, ..problem });
        }
        notes
    }

    /// Adds a problem if only some cloud servers accept this machine's ssh key. Returns a note if none does, which may be
    /// intended.
    pub(super) async fn review_logins(&mut self) -> Option<String> {
        if self.forest.provider.kind() != Some(MachineProviderKind::Hetzner) || self.is_command_running {
            return None;
        }

        let mut attempts =
            timeout(LOGIN_TIMEOUT, LoginAttempts::make(&self.forest, &self.probes)).await.ok()?;
        attempts.failed.retain(|(_, error)| is_refused_login(error));
        let failure = attempts.failure()?;
        if attempts.accepted.is_empty() {
            return Some(failure.to_string());
        }

        let advice = "on a computer that can log in there, list this machine's key under hetzner.ssh_keys, and run \
                      `morpheus apply -f FILE`";
        let problem = Problem::new(
            ProblemSubject::Forest,
            Reason::SshFailed,
            "this machine's ssh key is refused, although other nodes accept it",
            "this machine cannot restart or upgrade the forest, or change its operators",
            Remedy::manual(self.forest.record.id.as_str(), advice),
        );
        let nodes = attempts.failed.iter().map(|(node, _)| node.to_string()).collect();
        self.other_problems.push(Problem { nodes, ..problem });
        None
    }

    fn faulty_nodes(&self) -> Vec<NodeState<'_>> {
        let mut nodes = node_states(&self.probes, &self.forest.nodes.absent);
        nodes.retain(|node| !node.observation.report().is_some_and(is_working_member));
        nodes
    }

    fn are_faulty_nodes_silent(&self) -> bool {
        let state = self.state();
        let is_silent = |node: &NodeState<'_>| {
            matches!(node.observation, NodeObservation::Silent) && state.is_reported_silent(node.name)
        };
        self.faulty_nodes().iter().map(is_silent).min() == Some(true)
    }

    pub(super) fn document(&self) -> Option<&ForestDocument> {
        self.observed.as_ref().map(|observed| &observed.document)
    }

    pub(super) fn diagnose(&self) -> Diagnosis {
        let mut diagnosis = diagnose_known_forest(&self.state());
        if let Some(document) = self.document() {
            advise_on_failed_bucket_test(&mut diagnosis, document);
        }
        diagnosis
    }

    /// Returns the input of the diagnosis.
    pub(super) fn state(&self) -> ForestState<'_> {
        let LocatedForest { provider, record, nodes } = &self.forest;
        let name = record.id.as_str();
        let unlisted = nodes.hosts.as_ref().err().map(|error| {
            let message = format!("failed to list the forest's machines: {}", error.message);
            let remedy = Remedy::manual(name, error.next_step().unwrap_or(error.reason.remedy()));
            Problem::new(
                ProblemSubject::Forest,
                error.reason,
                &message,
                "no machine can be changed from here",
                remedy,
            )
        });
        let others = self.other_problems.iter().chain(&self.audit.findings).cloned();
        let orphans = nodes.orphans.iter().map(|orphan| self.orphan_problem(orphan));

        let mut state = ForestState {
            is_command_running: self.is_command_running,
            streams: self.streams.as_ref(),
            hosts: record.hosts.clone(),
            halt: self.halt(),
            other_problems: unlisted.into_iter().chain(others).chain(orphans).collect(),
            is_view_doubtful: self.audit.is_view_doubtful,
            now: self.probed_at,
            ..ForestState::new(name, provider.kind(), node_states(&self.probes, &nodes.absent))
        };
        if let Some(observed) = &self.observed {
            add_members(&mut state, observed);
        }
        state
    }

    fn halt(&self) -> Option<Problem> {
        let LocatedForest { record, nodes, .. } = &self.forest;
        let name = record.id.as_str();
        match record.status {
            ForestLifecycleStatus::Removing if !self.audit.is_view_doubtful => {
                let message = format!("forest {name} is partly torn down");
                let remedy = self.forest.teardown_remedy(&self.probes);
                let effect = "the remaining machines may still run and cost money";
                Some(
                    Problem::new(
                        ProblemSubject::Operation,
                        Reason::OperationInterrupted,
                        &message,
                        effect,
                        remedy,
                    )
                    .failing(),
                )
            }
            ForestLifecycleStatus::Active if self.probes.iter().all(|probe| probe.health.is_err()) => {
                nodes.shutdown.map(|shutdown| shutdown.to_problem(name))
            }
            _ => None,
        }
    }

    fn orphan_problem(&self, orphan: &OrphanedResource) -> Problem {
        let name = self.forest.record.id.as_str();
        let drift = self.observed.as_ref().and_then(|observed| observed.drift.as_ref());
        let remedy = match drift.is_none_or(|drift| drift.leftovers.contains(orphan)) {
            true => Remedy::run(name, RemedyAction::Repair { accept_data_loss: false }),
            false => Remedy::manual(
                name,
                "find out what uses it, because it is not deleted automatically while it runs",
            ),
        };
        let message = format!("orphaned {} {} belongs to no node", orphan.kind, orphan.id);
        Problem::new(ProblemSubject::Forest, Reason::OrphanedMachine, &message, Problem::NO_EFFECT, remedy)
    }

    /// Returns the remarks on the share and on running commands, which require no action.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.is_command_running
            && let Some(document) = self.document()
        {
            notes.extend(document.unfinished_operations().map(|record| describe_operation(record, true)));
        }

        for problem in self.diagnose().expected {
            if problem.status == HealthStatus::Fail {
                notes.push(format!("{}; meanwhile, {}", problem.describe(), problem.effect));
            }
        }

        if self.document().is_some_and(ForestDocument::is_sealed) {
            let note = "this machine has no operator key of the forest, so unfinished operations stay sealed and are not shown";
            notes.push(note.to_owned());
        }
        notes.extend(self.audit.notes.iter().cloned());
        notes
    }
}

fn has_certified_nodes_in_dns(document: &ForestDocument) -> bool {
    document.spec.uses_acme() && !document.spec.hetzner.load_balancer
}

/// Returns the addresses of `hostname`, or none after any failure.
async fn resolve(hostname: &str) -> Vec<IpAddr> {
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((hostname, 0))).await else { return Vec::new() };
    found.map(|address| address.ip()).collect()
}

/// Like [`diagnose`], but reports only the problems of the share if this machine seems to know an earlier forest of the
/// same name. By that forest's document, every healthy node would have lost its key.
fn diagnose_known_forest(state: &ForestState<'_>) -> Diagnosis {
    let mut diagnosis = diagnose(state);

    let is_foreign = diagnosis.problems.iter().any(|problem| {
        problem.subject == ProblemSubject::Share && problem.has_reason(Reason::DocumentForeign)
    });
    if is_foreign && state.is_view_doubtful && state.reports().next().is_none() {
        diagnosis.problems.retain(|problem| problem.subject == ProblemSubject::Share);
    }
    diagnosis
}

/// Advises `apply` for an operation whose test of the bucket has failed. A repair would use the same credentials again.
fn advise_on_failed_bucket_test(diagnosis: &mut Diagnosis, document: &ForestDocument) {
    let has_failed = document.unfinished_operations().next().is_some_and(|record| record.error.is_some());
    if !has_failed || journal::resumable(document).next() != Some(Operation::Task(Task::CheckBucket)) {
        return;
    }

    for problem in &mut diagnosis.problems {
        if problem.has_reason(Reason::OperationInterrupted)
            && matches!(problem.remedy.action(), Some(RemedyAction::Repair { .. }))
        {
            problem.remedy = Remedy::run(document.forest.as_str(), RemedyAction::Apply)
                .after("check the section `backup` of the spec and the variables that it names");
        }
    }
}

/// Returns the nodes that were probed and those without an address, in the order of their numbers.
pub(super) fn node_states<'a>(
    probes: &'a [NodeProbeResult],
    absent: &'a [NodeWithoutAddress],
) -> Vec<NodeState<'a>> {
    let probed = probes.iter().map(|probe| NodeState {
        error: probe.health.as_ref().err().map(ToString::to_string),
        ..NodeState::new(probe.target.node.as_str(), probe.observation())
    });
    let absent = absent.iter().map(|node| NodeState {
        error: Some(node.error.clone()),
        ..NodeState::new(&node.node_id, NodeObservation::Silent)
    });
    let mut nodes: Vec<_> = probed.chain(absent).collect();
    nodes.sort_by_key(|node| node_number(node.name).unwrap_or(u64::MAX));
    nodes
}

/// Adds the document, the machines and the votes to `state`, as the planner would see them.
pub(super) fn add_members<'a>(state: &mut ForestState<'a>, observed: &'a ObservedForest) {
    let has_left = |id: &&NodeId| {
        let node = observed.node(id);
        node.is_departing && !node.is_registered && !is_listed_by_peers(id, observed.reports())
    };
    let is_rescuing =
        journal::resumable(&observed.document).any(|operation| matches!(operation, Operation::Rescue(_)));

    state.document = Some(&observed.document);
    state.hosts = NodeHosts::of(&observed.document);
    state.departed = observed.nodes.keys().filter(has_left).map(NodeId::as_str).collect();
    state.witness_host = observed.witness_host().map(NodeId::as_str);

    // The count of votes depends on the cluster record, which may have been deleted or replayed.
    state.lost_quorum = if is_rescuing || observed.reports().any(reports_meta_leader) {
        None
    } else {
        observed.lost_quorum()
    };
    if let Some(lost) = &mut state.lost_quorum {
        // An agent does not respond while it reloads, but its server does.
        for node in &state.nodes {
            let is_missing = lost.missing.iter().any(|name| name == node.name);
            if is_missing && matches!(node.observation, NodeObservation::ServerOnly) {
                lost.unread.push(node.name.to_owned());
            }
        }
    }

    let Some(drift) = &observed.drift else { return };
    for node in &mut state.nodes {
        let is_this = |id: &NodeId| id.as_str() == node.name;
        node.machine = match drift.unrepairable.iter().find(|(id, _)| is_this(id)) {
            _ if drift.without_store.iter().any(is_this) => MachineState::WithoutStore,
            _ if observed.unlisted_keys().any(|(id, _)| is_this(id)) => MachineState::KeyLost,
            _ if drift.stopped.iter().any(is_this) => MachineState::Startable,
            Some((_, error)) => MachineState::Unrepairable(error.to_string()),
            None => MachineState::NothingToStart,
        };
    }
}

/// Returns the problem of `hostname` if it was `found` at some of the `known` addresses of the nodes, and at others.
fn foreign_address_problem(
    forest: &str,
    hostname: &str,
    found: &[IpAddr],
    known: &[IpAddr],
) -> Option<Problem> {
    let foreign: BTreeSet<&IpAddr> = found.iter().filter(|ip| !known.contains(ip)).collect();
    // A name that leads to no node is reported by the nodes, and this machine's resolver may have a view of its own.
    if foreign.is_empty() || !found.iter().any(|ip| known.contains(ip)) {
        return None;
    }

    let addresses = foreign.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Some(Problem::new(
        ProblemSubject::Forest,
        Reason::AcmeForeignAddress,
        &format!("{hostname} also leads to {addresses}, which no node has"),
        "senders that pick such an address fail, and so can the renewal of every node's certificate",
        Remedy::manual(
            forest,
            &format!("delete the DNS records of {hostname} for {addresses}, and wait for their TTL"),
        ),
    ))
}

#[cfg(test)]
mod cause_tests;
#[cfg(test)]
mod certificate_tests;
mod load_balancer;
#[cfg(test)]
mod remedy_tests;
#[cfg(test)]
mod tests;
