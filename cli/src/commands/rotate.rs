//! `morpheus rotate-secrets`: rotates a forest's internal passwords, its CA, or the share accounts of its nodes.

use clap::Args;
use forest_core::id::ForestId;
use forest_core::registry::Registry;

use crate::args::Timeout;
use crate::failure::Failure;
use crate::forest::keyring::Keyring;
use crate::forest::outside::tell_clients_anew;
use crate::forest::probe::Target;
use crate::forest::provider::{Forest, Provider};
use crate::forest::record::Plan;
use crate::forest::report::{ActionReport, NodeAction};
use crate::forest::rotation::Rotator;
use crate::provider::{Context, OnForest};
use crate::ui::Done;
use crate::ui::interrupt::Halfway;

/// Arguments of `morpheus rotate-secrets`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus rotate-secrets grove
  morpheus rotate-secrets grove --ca")]
pub struct RotateSecrets {
    /// Name of the forest
    pub forest: String,
    /// Also replace the certificate authority (CA)
    #[arg(long)]
    pub ca: bool,
    /// Rotate the share credentials instead: give each node a new Storage Box account and revoke its old one
    #[arg(long, conflicts_with_all = ["ca", "limit"])]
    pub share: bool,
    /// How long to wait until every node has completed the rotation
    #[command(flatten)]
    pub timeout: Timeout,
}

impl OnForest for RotateSecrets {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        _: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let id = &plan.id;
        let _held = provider.hold(id, false)?;
        let registry = provider.read()?;
        let forest = Forest::locate(provider, &registry, Plan::live(&registry, id)?).await;
        let asked = forest.all()?;
        if self.share {
            return renew_accounts(&forest, cx).await;
        }
        let targets = || {
            let registry = provider.read()?;
            // Reuse the addresses found at the start, but do not wait for a node that has left since.
            let stays = |target: &Target| registry.tombstone(id, &target.node).is_none();
            let known = asked.iter().filter(|target| stays(target)).cloned().collect();
            Ok(with_strangers(&registry, id, known))
        };
        let (store, http, authority) = (provider.store(), provider.http(), self.ca);
        // A resumed rotation that includes a new CA still replaces the CA, even without `--ca`.
        let under_way = store.secrets(id)?.record().and_then(|record| record.rotation.clone());
        let brings = authority || under_way.is_some_and(|rotation| rotation.authority.is_some());
        let rotator = Rotator { forest: id, store, http, targets: &targets, authority };
        let mut progress = cx.ui.progress().leaving(Halfway {
            rest: "the cluster keeps working, and its nodes accept both the old and the new passwords".to_owned(),
            next: format!("morpheus rotate-secrets {id}{}", if brings { " --ca" } else { "" }),
            undo: None,
        });
        let limit = self.timeout.or(P::PLANTING);
        let (asked, end) = rotator.run(limit, &mut progress).await?;
        let has_users = !store.secrets(id)?.clients().users.is_empty();
        if end.is_ok() && brings && has_users {
            tell_clients_anew(provider, id, cx.env, cx.ui).await;
            let ca = Keyring::of(id, cx.env)?.authority();
            cx.ui.tell(&format!(
                "external clients need the new CA certificate {}; the nats contexts on this machine \
                 already use it",
                ca.display()
            ));
        }
        let nodes = asked.iter().map(|target| acted_on(target, end.is_ok())).collect();
        let report = ActionReport::new(id, "rotate-secrets", nodes, end.as_ref().err());
        Ok(Done::new(super::json(&report), report.table()).with_problem(end.err()))
    }
}

async fn renew_accounts<P: Provider>(forest: &Forest<'_, P>, cx: &Context<'_>) -> Result<Done, Failure> {
    let id = &forest.plan.id;
    let mut progress = cx.ui.progress().leaving(Halfway {
        rest: "every node can still mount the share, with either its old or its new account".to_owned(),
        next: format!("morpheus rotate-secrets {id} --share"),
        undo: None,
    });
    let (mut nodes, mut problem) = (Vec::new(), None);
    // An unreachable node must not block the others.
    for target in forest.all()? {
        let renewed = forest.provider.renew_account(forest, &target.node, &mut progress).await;
        nodes.push(acted_on(target, renewed.is_ok()));
        problem = problem.or(renewed.err());
    }
    let report = ActionReport::new(id, "rotate-secrets", nodes, problem.as_ref());
    Ok(Done::new(super::json(&report), report.table()).with_problem(problem))
}

fn acted_on(target: &Target, well: bool) -> NodeAction {
    NodeAction {
        node_id: target.node.to_string(),
        ip: target.ip.to_string(),
        status: if well { "pass" } else { "failed" }.to_owned(),
    }
}

/// Adds the self-registered nodes to the known ones, because they use the same secrets.
fn with_strangers(registry: &Registry, forest: &ForestId, mut known: Vec<Target>) -> Vec<Target> {
    for target in registry.entries(forest).iter().filter_map(Target::of) {
        let is_known = known.iter().any(|known| known.node == target.node);
        if !is_known && registry.tombstone(forest, &target.node).is_none() {
            known.push(target);
        }
    }
    known
}
