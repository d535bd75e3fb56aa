//! `morpheus teardown`: destroys a forest and removes it from the registry.

use clap::Args;
use forest_core::id::ForestId;
use forest_core::reason::Reason;
use forest_core::registry::Registry;

use crate::environment::Environment;
use crate::failure::Failure;
use crate::forest::keyring::Keyring;
use crate::forest::provider::{Provider, Taking};
use crate::forest::record::Plan;
use crate::forest::report::{ActionReport, actions};
use crate::forest::teardown::{Fate, teardown, traces};
use crate::provider::{Context, OnForest};
use crate::ui::interrupt::Halfway;
use crate::ui::{Done, by_name};

/// Arguments of `morpheus teardown`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus teardown grove
  morpheus teardown grove --data --yes")]
pub struct Teardown {
    /// Name of the forest
    pub forest: String,
    /// For SSH forests: also delete the nodes' data
    #[arg(long)]
    pub data: bool,
    /// For SSH forests: skip machines that are unreachable
    #[arg(long)]
    pub force: bool,
}

impl OnForest for Teardown {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        registry: Registry,
        plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let (id, name) = (&plan.id, plan.id.as_str());
        let nodes = by_name(&plan.members);
        let what = match P::KEEPS_DATA && !self.data {
            true => {
                format!("forest {name} will be permanently removed; the data of {nodes} stays on the machines")
            }
            false => format!("forest {name} and the data of {nodes} will be permanently deleted"),
        };
        cx.ui.confirm(&what, name)?;
        let how = Taking { data: self.data, force: self.force };
        let mut progress = cx.ui.progress().leaving(Halfway {
            rest: format!("the remaining nodes of forest {name} keep running"),
            next: format!("morpheus teardown {name}"),
            undo: None,
        });
        let _held = provider.hold(id, false)?;
        let fell = async |registry: &Registry, plan: &Plan<_>| {
            provider.fell(registry, plan, how, &mut progress).await
        };
        let (fates, problem) = match teardown(provider, id, fell).await {
            Ok(fates) => match problem(name, &fates) {
                None => {
                    let forgotten = provider.forget(&plan).await;
                    (fates, forgotten.and_then(|()| forget_keys(id, cx.env)).err())
                }
                problem => (fates, problem),
            },
            Err(err) if err.reason == Reason::ForestUnknown => return Err(err),
            Err(err) => {
                let failed = |(node, ip)| (node, ip, Err(err.clone()));
                let fates = traces(&registry, &plan).into_iter().map(failed).collect();
                (fates, Some(again(name, err.reason, &err.message)))
            }
        };
        let report = ActionReport::new(id, "teardown", actions(&fates, "removed"), problem.as_ref());
        let mut text = match problem {
            None => format!("{name} has been torn down"),
            Some(_) => report.table(),
        };
        let report = report.billed(provider.bill().await, &mut text);
        Ok(Done::new(super::json(&report), text).with_problem(problem))
    }
}

/// Deletes the forest's client keys from this machine. Without a home directory there are none to delete.
fn forget_keys(forest: &ForestId, env: &Environment) -> Result<(), Failure> {
    Keyring::of(forest, env).map_or(Ok(()), |ring| ring.forget_all())
}

/// Combines the failures of all nodes into one error.
fn problem(name: &str, fates: &[Fate]) -> Option<Failure> {
    let failures: Vec<&Failure> = fates.iter().filter_map(|(_, _, end)| end.as_ref().err()).collect();
    let all: Vec<&str> = failures.iter().map(|failure| failure.message.as_str()).collect();
    Some(again(name, failures.first()?.reason, &all.join("; ")))
}

fn again(name: &str, reason: Reason, message: &str) -> Failure {
    Failure::new(reason, format!("{message}\nnext: run `morpheus teardown {name}` again"))
}
