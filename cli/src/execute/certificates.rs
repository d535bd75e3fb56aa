//! The part of a change that concerns the automatic certificates, which the agents obtain by themselves.
//!
//! Only [`verify_certificates`] returns a failure of the CA. Everything that runs within a plan warns instead, so that a
//! CA that is down never blocks a repair, and never leaves an operation unfinished.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::time::rfc3339;
use forest_core::health::{AcmeFailure, AcmeReport};
use forest_core::signed_document::{ForestDocument, MemberState};
use jiff::Timestamp;

use crate::clients::https_urls::identifier_addresses;
use crate::clients::url_check::automatic_certificate::verify_handshakes;
use crate::error::CliError;
use crate::execute::dns::publish_addresses;
use crate::execute::{Executor, load_balancer};
use crate::machines::ssh::destination_without_public_address;
use crate::observe::members::{Absence, MemberGap, MemberWait};
use crate::sanitize;
use crate::ui::format_node_list;
use crate::ui::progress::ProgressReporter;

/// Default wait for the certificates that `apply` has asked for. It covers the TTL of a managed name, and the longest pause
/// between an agent's lookups of it.
const ORDER_TIMEOUT: Duration = Duration::from_secs(150);
/// Maximum wait for the certificate of a new node. An order takes 2 to 10 s.
const NEW_NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait in a check that can only warn. A port presents a new certificate a moment after the report shows it.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(5);
const PHASE: &str = "waiting for its certificate";

/// How much a command depends on the certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateDemand {
    /// They are what the command is for, so it waits for them.
    Required,
    /// The command has changed something else.
    Incidental,
}

/// Refuses a `target` that needs an automatic certificate on a machine without a public address. Every cloud server has
/// one. A member that already needs a certificate is not checked, so that it cannot block a repair.
pub(super) fn require_public_addresses(
    current: &ForestDocument,
    target: &ForestDocument,
) -> Result<(), CliError> {
    if !target.spec.uses_acme() {
        return Ok(());
    }

    for member in &target.membership.members {
        let is_checked = current.spec.uses_acme() && current.membership.state_of(&member.id).is_some();
        if is_checked || member.state == MemberState::Leaving {
            continue;
        }
        if let Some(destination) = destination_without_public_address(target, &member.id) {
            let message = format!(
                "`certificate: auto` needs a public address on each machine, but {destination} has none; nothing was \
                 changed"
            );
            return Err(CliError::with_remedy(Reason::AcmeNoPublicAddress, message));
        }
    }
    Ok(())
}

/// Has the provider let the CA in, before the nodes get `target`. A failed validation is not repeated soon.
pub(super) async fn prepare_validation(executor: &Executor<'_>, target: &ForestDocument) {
    let forest = &executor.forest;
    let services = &forest.provider.services;
    let (Some(firewall), Some(dns)) = (&services.firewall, &services.dns) else { return };

    let prepare = async {
        firewall.open_challenge_port(&forest.record).await?;
        dns.publish_planned(&forest.record, target).await
    };
    if let Err(error) = prepare.await {
        executor.cx.ui.print_warning(&format!(
            "the CA may be unable to validate the nodes at first: {}",
            error.message
        ));
    }
}

/// Withdraws the dead nodes from DNS, and publishes those that may enter it, if the forest has automatic certificates.
pub(super) async fn refresh_dns(executor: &Executor<'_>) {
    if executor.document.spec.uses_acme()
        && let Err(error) = publish_addresses(executor, &[]).await
    {
        executor.cx.ui.print_warning(&format!("the DNS records were not updated: {}", error.message));
    }
}

/// Waits briefly for the certificates of `nodes`, which have just started, and warns of those that are missing.
pub(super) async fn await_new_certificates(
    executor: &Executor<'_>,
    nodes: &[NodeId],
    progress: &mut ProgressReporter,
) {
    if !executor.document.spec.uses_acme() {
        return;
    }

    let timeout = executor.options.timeout.unwrap_or(NEW_NODE_TIMEOUT).min(NEW_NODE_TIMEOUT);
    let wait = CertificateWait::new(executor, timeout);
    let problems = wait.run(nodes, Absence::Tolerated, progress, async |_, _| Ok(())).await;
    if let Some(error) = wait.describe(&problems).await {
        executor.cx.ui.print_warning(&error.to_string());
    }
}

/// Waits until each node presents its automatic certificate to this machine, and has those nodes enter DNS. Returns notes
/// on the URLs that are judged only by a node's report.
///
/// # Errors
/// Returns the cause and the next step for the nodes that do not. It leaves no operation unfinished.
pub(crate) async fn verify_certificates(
    executor: &Executor<'_>,
    demand: CertificateDemand,
) -> Result<Vec<String>, CliError> {
    let Executor { forest, document, .. } = executor;
    if !document.spec.uses_acme() {
        return Ok(Vec::new());
    }

    let mut wait = CertificateWait::new(executor, RECHECK_TIMEOUT);
    let mut absence = Absence::Tolerated;
    if demand == CertificateDemand::Required {
        refresh_dns(executor).await;
        wait.timeout = executor.options.timeout.unwrap_or(ORDER_TIMEOUT);
        wait.has_unmanaged_names = !HostnameOwners::find(executor).await.unmanaged.is_empty();
        absence = Absence::Unexpected;
    }

    let hidden = RefCell::new(Vec::new());
    let verify = async |node: &NodeId, acme: &AcmeReport| {
        let addresses = own_addresses(executor, node, acme);
        if addresses.is_empty() {
            hidden.borrow_mut().push(format!("{node} (it reports no address of its own)"));
            return Ok(());
        }

        let own_address = match forest.target(node.as_str()) {
            Ok(target) => forest.provider.http().source_of_direct_route(&target).await,
            Err(_) => None,
        };
        let urls = verify_handshakes(&document.spec, &addresses, own_address).await?;
        hidden.borrow_mut().extend(urls);
        Ok(())
    };
    let members = document.membership.in_state(MemberState::Active);
    let problems = wait.run(&members, absence, &mut executor.cx.ui.progress(), verify).await;
    refresh_dns(executor).await;

    if let Some(error) = wait.describe(&problems).await {
        return Err(error);
    }
    load_balancer::await_service(executor, &[], &mut executor.cx.ui.progress()).await?;

    let mut hidden = hidden.into_inner();
    if hidden.is_empty() {
        return Ok(Vec::new());
    }
    hidden.sort();
    Ok(vec![format!("only the node's own report confirms the certificate of {}", hidden.join(", "))])
}

/// The DNS names among the host names, by who maintains their records.
#[derive(Default)]
struct HostnameOwners {
    managed: Vec<String>,
    unmanaged: Vec<String>,
}

impl HostnameOwners {
    /// Asks the provider. Both lists are empty if it does not answer.
    async fn find(executor: &Executor<'_>) -> Self {
        let forest = &executor.forest;
        let mut names = executor.document.spec.clients.hostnames.clone();
        names.retain(|name| name.parse::<IpAddr>().is_err());
        if names.is_empty() {
            return Self::default();
        }

        let Ok(managed) = forest.provider.services.managed_hostnames(&forest.record, &names).await else {
            return Self::default();
        };
        names.retain(|name| !managed.names.contains(name));
        Self { managed: managed.names, unmanaged: names }
    }
}

/// Returns the public addresses of `node`. An address among the host names may belong to another machine.
fn own_addresses(executor: &Executor<'_>, node: &NodeId, acme: &AcmeReport) -> Vec<IpAddr> {
    let hostnames = &executor.document.spec.clients.hostnames;
    let located = executor.forest.nodes.client_addresses(node);
    let mut addresses = identifier_addresses(acme);
    addresses.retain(|ip| located.contains(ip) || hostnames.iter().all(|name| name.parse() != Ok(*ip)));
    addresses
}

/// The reason why a node is not known to present its certificate.
#[derive(Debug, Clone)]
enum CertificateProblem {
    /// Its last attempt has failed, and it makes the next one at the given time.
    Failed(AcmeFailure, Timestamp),
    /// It has the certificate, but a handshake has failed.
    Handshake(String),
    /// Its order is still open, or it has not applied the settings.
    Pending,
    Silent(String),
}

impl CertificateProblem {
    fn reason(&self) -> Reason {
        match self {
            Self::Failed(failure, _) => failure.reason.known().unwrap_or(Reason::AcmeOrderFailed),
            Self::Handshake(_) => Reason::ClientUrlFailed,
            Self::Pending => Reason::AcmeCertificateMissing,
            Self::Silent(_) => Reason::AgentUnreachable,
        }
    }

    fn cause(&self) -> String {
        match self {
            Self::Failed(failure, _) => sanitize::line(&failure.message),
            Self::Handshake(cause) | Self::Silent(cause) => sanitize::line(cause),
            Self::Pending => "its order has not finished".to_owned(),
        }
    }
}

/// One wait for the certificates of some nodes.
struct CertificateWait<'a> {
    executor: &'a Executor<'a>,
    timeout: Duration,
    started_at: Timestamp,
    /// Whether the operator must create DNS records, for which the wait then does not go on.
    has_unmanaged_names: bool,
    /// The public addresses that the nodes have reported.
    addresses: RefCell<BTreeMap<NodeId, Vec<IpAddr>>>,
}

impl<'a> CertificateWait<'a> {
    fn new(executor: &'a Executor<'a>, timeout: Duration) -> Self {
        Self {
            executor,
            timeout,
            started_at: Timestamp::now(),
            has_unmanaged_names: false,
            addresses: RefCell::default(),
        }
    }

    /// Waits until each of `nodes` has a certificate that passes `verify`, or cannot get one in time. Returns the problems.
    async fn run(
        &self,
        nodes: &[NodeId],
        absence: Absence,
        progress: &mut ProgressReporter,
        verify: impl AsyncFn(&NodeId, &AcmeReport) -> Result<(), CliError>,
    ) -> BTreeMap<NodeId, CertificateProblem> {
        // The latest result of each node. A node that has passed is not asked again, which spares it the handshakes.
        let results = RefCell::new(BTreeMap::<NodeId, Option<CertificateProblem>>::new());
        let check = async |node: &NodeId| {
            if matches!(results.borrow().get(node), Some(None)) {
                return Ok(());
            }

            let problem = self.find_problem(node, &verify).await?;
            results.borrow_mut().insert(node.clone(), problem.clone());
            match problem {
                Some(problem) if self.may_end(&problem) => Err(MemberGap::pending(problem.cause())),
                _ => Ok(()),
            }
        };
        let wait = MemberWait { members: nodes, timeout: self.timeout };
        let gaps = wait.until_each(absence, PHASE, progress, check).await;

        let mut results = results.into_inner();
        for (node, gap) in gaps {
            if let MemberGap::Silent(error) = gap {
                results.insert(node, Some(CertificateProblem::Silent(error.message)));
            }
        }

        let mut problems = BTreeMap::new();
        for (node, problem) in results {
            let status = if problem.is_some() { "certificate not confirmed" } else { "has its certificate" };
            progress.finish_if_shown(node.as_str(), status);
            problems.extend(problem.map(|problem| (node, problem)));
        }
        problems
    }

    async fn find_problem(
        &self,
        node: &NodeId,
        verify: &impl AsyncFn(&NodeId, &AcmeReport) -> Result<(), CliError>,
    ) -> Result<Option<CertificateProblem>, CliError> {
        let report = self.executor.forest.member_health(node).await?;
        let digest = self.executor.document.acme_settings_digest();
        let Some(acme) = report.acme.filter(|acme| Some(&acme.settings_digest) == digest.as_ref()) else {
            return Ok(Some(CertificateProblem::Pending));
        };
        self.addresses.borrow_mut().insert(node.clone(), own_addresses(self.executor, node, &acme));

        if acme.has_usable_certificate(Timestamp::now()) {
            return Ok(verify(node, &acme)
                .await
                .err()
                .map(|error| CertificateProblem::Handshake(error.message)));
        }
        Ok(Some(match acme.failure {
            Some(failure) => CertificateProblem::Failed(failure, acme.next_attempt_at),
            None => CertificateProblem::Pending,
        }))
    }

    /// Returns whether `problem` may end before the timeout.
    fn may_end(&self, problem: &CertificateProblem) -> bool {
        let CertificateProblem::Failed(failure, next_attempt_at) = problem else { return true };
        let until_next_attempt = next_attempt_at.duration_since(self.started_at);
        if Duration::try_from(until_next_attempt).is_ok_and(|delay| delay > self.timeout) {
            return false;
        }

        // The operator may just have removed such a cause, which only a new attempt shows.
        let needs_operator = match problem.reason() {
            Reason::AcmeNoPublicAddress | Reason::AcmePortUnavailable => true,
            Reason::AcmeNameUnresolved => self.has_unmanaged_names,
            _ => false,
        };
        !needs_operator || failure.last_at < self.started_at
    }

    /// Returns the causes of `problems` with one next step, or `None` if there are none.
    async fn describe(&self, problems: &BTreeMap<NodeId, CertificateProblem>) -> Option<CliError> {
        // A node that is down may be the reason why the others have failed.
        let first = problems.values().min_by_key(|problem| match problem {
            CertificateProblem::Silent(_) => 0,
            CertificateProblem::Failed(..) => 1,
            CertificateProblem::Handshake(_) => 2,
            CertificateProblem::Pending => 3,
        })?;

        let mut nodes_by_cause: BTreeMap<String, Vec<&NodeId>> = BTreeMap::new();
        for (node, problem) in problems {
            nodes_by_cause.entry(problem.cause()).or_default().push(node);
        }
        let mut message = "not every node presents a valid certificate:".to_owned();
        for (cause, nodes) in nodes_by_cause {
            message.push_str(&format!("\n  {}: {cause}", format_node_list(&nodes)));
        }

        let mut error = CliError::new(first.reason(), message);
        if let CertificateProblem::Failed(_, next_attempt_at) = first {
            error = error.with_note(format!(
                "the forest keeps running, and the agents finish by themselves; the next attempt is at {}",
                rfc3339(*next_attempt_at)
            ));
        } else {
            error = error.with_note("the forest keeps running, and the agents finish by themselves");
        }

        let document = &self.executor.document;
        let names = HostnameOwners::find(self.executor).await;
        if !names.managed.is_empty() && !document.spec.hetzner.load_balancer {
            error = error.with_note(format!(
                "a node that DNS leaves out for lack of a certificate enters it at the next `morpheus node repair {}`",
                document.forest
            ));
        }
        Some(error.with_next(self.next_step(first, &names.unmanaged)))
    }

    fn next_step(&self, problem: &CertificateProblem, unmanaged_names: &[String]) -> String {
        let forest = &self.executor.document.forest;
        let mut addresses = self.executor.document.balanced_addresses();
        if addresses.is_empty() {
            addresses.extend(self.addresses.borrow().values().flatten());
        }
        let records = format_records(unmanaged_names, &addresses);
        match problem {
            CertificateProblem::Failed(..) if problem.reason() == Reason::AcmeNameUnresolved && !records.is_empty() => {
                format!("create these DNS records:{records}")
            }
            CertificateProblem::Failed(..) => problem.reason().remedy().to_owned(),
            CertificateProblem::Handshake(_) => {
                "check that no firewall blocks the TLS port, and that acme.roots has the root of a CA that is not public"
                    .to_owned()
            }
            CertificateProblem::Pending => format!("run `morpheus status {forest} --wait`"),
            CertificateProblem::Silent(_) => format!("run `morpheus doctor {forest}`"),
        }
    }
}

/// Returns a line for each record that points one of `names` at one of `addresses`. Each line begins with a line break.
fn format_records(names: &[String], addresses: &[IpAddr]) -> String {
    let mut records = String::new();
    for name in names {
        for ip in addresses {
            let kind = if ip.is_ipv4() { "A" } else { "AAAA" };
            records.push_str(&format!("\n  {name} {kind} {ip}"));
        }
    }
    records
}
