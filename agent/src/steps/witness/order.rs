//! Sends step-down and peer-remove requests about a witness to the meta leader.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_core::reason::Reason;
use forest_core::secrets::Record;
use futures::FutureExt;
use tokio::time::timeout;

use super::WitnessStep;
use super::decide::Order;
use crate::cluster::companion::Destination;
use crate::cluster::machine::{spares, staying};
use crate::cluster::situation::Situation;
use crate::fault::Fault;
use crate::jetstream::client::Api;
use crate::jetstream::monitor::Unanswered;
use crate::jetstream::removal::Remover;
use crate::jetstream::sys;
use crate::node::{Seen, SysAt};
use crate::settings::EngineKind;

/// Timeout for a request to the meta leader.
pub(super) const ORDER: Duration = Duration::from_secs(5);
/// Short timeout for a step-down, because no server responds during the election. The next check observes the new
/// leader.
const GIVES_UP: Duration = Duration::from_secs(1);

impl WitnessStep {
    pub(super) async fn order(
        &self,
        situation: &Situation,
        seen: &Seen,
        order: Order,
        name: &str,
    ) -> Result<String, Fault> {
        let failed = |err: Unanswered| Fault::new(Reason::WitnessDown, err.to_string());
        let Some(record) = situation.record.clone() else {
            return Err(Fault::new(Reason::SecretsMissing, "the forest's secrets are no longer available"));
        };
        let asked = (situation.nodes.clone(), record);
        let give = |api: Api| order.give(api, name.to_owned(), asked.clone(), self.remover.clone()).boxed();
        let by = if let Some(SysAt { at, sys, .. }) = SysAt::of(&self.settings, seen) {
            let mut link = self.link.lock().await;
            let api = link.to(at, Some(&sys), ORDER).await.map_err(failed)?;
            give(api).await.map_err(failed)?;
            ""
        } else {
            let destination = self.destination(situation, seen)?;
            self.program.fetch(seen).await?;
            self.companion.carry(destination, give).await?;
            ", through a temporary admin server"
        };
        Ok(match order {
            Order::StepDown => format!("asked witness {name} to step down as meta leader{by}"),
            Order::Remove => format!("peer-removed witness {name} from the meta group{by}"),
        })
    }

    /// Returns the cluster that the admin server must join. Only NimsForest clusters need one.
    fn destination<'a>(&self, situation: &'a Situation, seen: &'a Seen) -> Result<Destination<'a>, Fault> {
        let cluster = seen.view.cluster.as_str();
        match (&situation.record, seen.address) {
            (Some(record), Some(address))
                if self.settings.engine.kind == EngineKind::Nimsforest && !cluster.is_empty() =>
            {
                Ok(Destination { cluster, routes: &situation.routes, address, record })
            }
            _ => Err(Fault::new(Reason::SecretsMissing, "no local server accepts system account requests")),
        }
    }
}

impl Order {
    /// Sends the request about the server `name`. The meta group is queried again first, because the observed state may
    /// be one poll interval old. A server is not removed if it is now the leader or if `nodes` still need its vote.
    async fn give(
        self,
        api: Api,
        name: String,
        (nodes, record): (BTreeSet<String>, Record),
        remover: Remover,
    ) -> Result<(), Unanswered> {
        let refused = |why: &str| Unanswered { what: format!("peer-remove of {name}"), why: why.to_owned() };
        match self {
            // Step down only if the witness is still the leader, so that a new leader does not step down too.
            Self::StepDown => match sys::group(&api, GIVES_UP).await? {
                Some(group) if group.leader == name => {
                    timeout(GIVES_UP, sys::step_down(&api, ORDER)).await.unwrap_or(Ok(()))
                }
                _ => Ok(()),
            },
            Self::Remove => match sys::group(&api, ORDER).await?.map(|group| group.named(&nodes)) {
                None => Err(refused("no response from a meta leader")),
                Some(group) if group.leader == name => Err(refused("refused because it is now the meta leader")),
                Some(group) if !spares(&staying(&nodes, &record), &record, &group, &name) => {
                    Err(refused("refused because not all nodes are current"))
                }
                // An unassigned witness is removed only if it is dead. This one was merely behind, as a new member is.
                Some(group) if group.has_current(&name) && !is_kept(&record, &name) => {
                    Err(refused("refused because the server is alive and current"))
                }
                Some(group) => remover.remove(&api, &name, &group.leader, ORDER).await,
            },
        }
    }
}

/// Returns whether the cluster record assigns this witness to a node.
fn is_kept(record: &Record, name: &str) -> bool {
    let left = record.leaving.iter().filter_map(|leaving| leaving.witness.as_ref());
    record.witness.iter().chain(left).any(|duty| duty.name == name)
}
