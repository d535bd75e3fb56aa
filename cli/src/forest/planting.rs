//! Provisions nodes that have been recorded, and waits until they are healthy.
//!
//! Predictable failures are caught earlier, in [`Provider::prepare`]. Nothing is rolled back once the nodes are
//! recorded: the operator can inspect what exists, and running the same command again resumes the work.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use forest_core::id::{ForestId, NodeId};
use forest_core::reason::Reason;
use jiff::Timestamp;

use super::diagnosis::Due;
use super::gifts::Brought;
use super::probe::{Target, has_ipv6};
use super::provider::Provider;
use super::ready::{End, Patience};
use super::record::{self, Plan};
use crate::failure::Failure;
use crate::ui::counted;
use crate::ui::progress::Progress;

/// The result of provisioning, overall and for each node.
pub(crate) struct Outcome {
    forest: ForestId,
    /// The nodes that were to be provisioned.
    pub(crate) nodes: Vec<NodeId>,
    /// The addresses of those nodes, where known.
    pub(crate) addresses: BTreeMap<NodeId, IpAddr>,
    /// The result of waiting for each node. It is empty if provisioning failed before the wait.
    pub(crate) ends: BTreeMap<NodeId, End>,
    /// The error that aborted provisioning.
    pub(crate) failure: Option<Failure>,
}

/// The inputs for provisioning nodes.
pub(crate) struct Planting<'a, P: Provider> {
    pub(crate) provider: &'a P,
    /// The result of the provider's preflight checks.
    pub(crate) prepared: &'a P::Prepared,
    /// The launch options for the engines of a new forest.
    pub(crate) brought: &'a Brought,
    /// Maximum wait for the nodes to become healthy.
    pub(crate) limit: Duration,
}

impl<P: Provider> Planting<'_, P> {
    /// Provisions the recorded nodes and waits for them to become healthy.
    pub(crate) async fn run(
        &self,
        (mut plan, nodes): (Plan<P::Programs>, Vec<NodeId>),
        progress: &mut Progress,
    ) -> Outcome {
        let here = nodes.iter().filter_map(|node| Some((node.clone(), plan.address(node)?.into())));
        let (forest, addresses) = (plan.id.clone(), here.collect());
        let mut outcome = Outcome { forest, nodes, addresses, ends: BTreeMap::new(), failure: None };
        if !outcome.nodes.is_empty() {
            outcome.failure = self.steps(&mut plan, &mut outcome, progress).await.err();
        }
        outcome
    }

    async fn steps(
        &self,
        plan: &mut Plan<P::Programs>,
        outcome: &mut Outcome,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let Self { provider, prepared, brought, limit } = *self;
        let made = provider.provision(plan, &outcome.nodes, prepared, brought, progress).await?;
        outcome.addresses = made.iter().map(|one| (one.target.node.clone(), one.target.ip)).collect();
        let peers = known(plan, &outcome.nodes).saturating_sub(1);
        let away = self.away(&plan.id, &outcome.nodes).await?;
        let due = Due { peers, away };
        let patience = Patience { http: provider.http(), limit, hint: P::hint };
        outcome.ends = patience.wait(made, &due, progress).await;
        let is_ready = |(node, end): (&NodeId, &End)| (*end == End::Ready).then(|| node.clone());
        let healthy: Vec<NodeId> = outcome.ends.iter().filter_map(is_ready).collect();
        provider.update(&mut |registry| {
            Ok(record::settle::<P::Programs>(registry, &plan.id, &healthy, Timestamp::now()))
        })
    }

    /// Returns the existing nodes that are unreachable. The new nodes are not expected to reach them either.
    async fn away(&self, forest: &ForestId, new: &[NodeId]) -> Result<Vec<NodeId>, Failure> {
        let entries = self.provider.read()?.entries(forest);
        // Without local IPv6 connectivity, a failed probe of an IPv6 node does not mean that it is down.
        let is_asked = |other: &Target| !new.contains(&other.node) && (other.ip.is_ipv4() || has_ipv6());
        let others = entries.iter().filter_map(Target::of).filter(is_asked).collect();
        let silent = self.provider.http().silent(others).await;
        Ok(silent.into_iter().map(|other| other.node).collect())
    }
}

/// Returns how many nodes each of `nodes` must know, including itself. Nodes that another command is still creating do
/// not count.
fn known<P>(plan: &Plan<P>, nodes: &[NodeId]) -> usize {
    let of_others =
        |node: &&NodeId| !nodes.contains(node) && plan.pending.iter().any(|pending| pending.id() == *node);
    plan.members.len() - plan.members.iter().filter(of_others).count()
}

impl Outcome {
    /// Returns the nodes that became healthy.
    pub(crate) fn ready(&self) -> impl Iterator<Item = &NodeId> {
        self.ends.iter().filter(|(_, end)| **end == End::Ready).map(|(node, _)| node)
    }

    /// Returns the error, if any, with the next steps. `resume` is the command that continues the work.
    pub(crate) fn problem(&self, resume: &str) -> Option<Failure> {
        let forest = &self.forest;
        let next = format!("resume with `{resume}`, or destroy the forest with `morpheus teardown {forest}`");
        if let Some(failure) = &self.failure {
            if failure.reason == Reason::TornDown {
                return Some(failure.clone());
            }
            return Some(Failure::new(failure.reason, format!("{}\nnext: {next}", failure.message)));
        }
        let why = |(id, end): (&NodeId, &End)| Some(format!("\n  {id}: {}", end.why()?));
        let ill: Vec<String> = self.ends.iter().filter_map(why).collect();
        if ill.is_empty() {
            return None;
        }
        // Logs cannot be fetched from a node that never responded.
        let speaks = |end: &End| !matches!(end, End::Ready | End::Late(None, _));
        let look = self.ends.iter().find(|(_, end)| speaks(end));
        let look = look.map(|(node, _)| format!("check `morpheus logs {forest} {node}`; "));
        let (count, look) = (counted(self.ends.len(), "node"), look.unwrap_or_default());
        let message =
            format!("{} of {count} did not become healthy in time:{}\nnext: {look}{next}", ill.len(), ill.concat());
        Some(Failure::new(Reason::NotHealthy, message))
    }
}
