//! Sends step-down and peer-remove requests about a witness to the meta leader.

use std::collections::BTreeSet;
use std::time::Duration;

use forest_basics::fault::Fault;
use forest_basics::reason::Reason;
use forest_core::cluster_record::SharedClusterRecord;
use forest_jetstream::error::{NatsResult, NatsServerRequestError};
use forest_jetstream::meta_leader::MetaLeaderClient;
use forest_jetstream::peer_remove::PeerRemover;
use tokio::time::timeout;

use super::QuorumWitnessReconcileStep;
use super::decide::WitnessStepDownOrRemoval;
use crate::membership::inputs::MembershipPlanWithInputs;
use crate::membership::meta_leader;
use crate::membership::plan::{can_remove_witness, remaining_nodes};
use crate::node::ObservedClusterMember;
use crate::timeouts::OPERATION_REQUEST_TIMEOUT;

/// Short timeout for a meta leader step-down request, because no server responds during the election. The next check
/// observes the new leader.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);

impl QuorumWitnessReconcileStep {
    pub(super) async fn send_meta_request(
        &self,
        membership: &MembershipPlanWithInputs,
        observed: &ObservedClusterMember,
        request: WitnessStepDownOrRemoval,
        name: &str,
    ) -> Result<String, Fault> {
        let to_fault = |err: NatsServerRequestError| Fault::new(Reason::WitnessDown, err.to_string());
        let Some(record) = &membership.record else {
            return Err(Fault::new(Reason::SecretsMissing, "the cluster record is no longer available"));
        };
        let client = meta_leader::connect(&self.settings, observed).await.map_err(to_fault)?;
        request.send(&client, name, &membership.nodes, record, &self.remover).await.map_err(to_fault)?;

        Ok(match request {
            WitnessStepDownOrRemoval::StepDown => format!("asked witness {name} to step down as meta leader"),
            WitnessStepDownOrRemoval::PeerRemove => {
                format!("peer-removed witness {name} from the meta group")
            }
        })
    }
}

impl WitnessStepDownOrRemoval {
    /// Sends the step-down or peer-remove request for the witness `name`. The meta group is queried again first,
    /// because the observed state may be one poll interval old. A server is not removed if it is now the leader or if
    /// `nodes` still need its vote.
    async fn send(
        self,
        client: &MetaLeaderClient,
        name: &str,
        nodes: &BTreeSet<String>,
        record: &SharedClusterRecord,
        remover: &PeerRemover,
    ) -> NatsResult<()> {
        let refusal = |cause: &str| NatsServerRequestError::new(format!("peer-remove of {name}"), cause);

        match self {
            // Step down only if the witness is still the leader, so that a new leader does not step down too.
            Self::StepDown => match client.fetch_group(STEP_DOWN_TIMEOUT).await? {
                Some(group) if group.leader == name => {
                    timeout(STEP_DOWN_TIMEOUT, client.step_down(OPERATION_REQUEST_TIMEOUT))
                        .await
                        .unwrap_or(Ok(()))
                }
                _ => Ok(()),
            },
            Self::PeerRemove => match client
                .fetch_group(OPERATION_REQUEST_TIMEOUT)
                .await?
                .map(|group| group.resolve_names(nodes))
            {
                None => Err(refusal("no response from a meta leader")),
                Some(group) if group.leader == name => {
                    Err(refusal("not removing the witness because it is now the meta leader"))
                }
                Some(group) if !can_remove_witness(&remaining_nodes(nodes, record), record, &group, name) => {
                    Err(refusal(
                        "not removing the witness because not all nodes are current in the meta group",
                    ))
                }
                // An unassigned witness is removed only if it is dead. This one was merely behind, as a new member is.
                Some(group) if group.has_current_member(name) && !is_assigned(record, name) => {
                    Err(refusal("not removing the witness because it is alive and current in the meta group"))
                }
                Some(group) => remover.remove(client, name, &group.leader, OPERATION_REQUEST_TIMEOUT).await,
            },
        }
    }
}

/// Returns whether the cluster record assigns this witness to a node.
fn is_assigned(record: &SharedClusterRecord, name: &str) -> bool {
    let leaving_witnesses = record.leaving.iter().filter_map(|leaving| leaving.witness.as_ref());
    record.witness.iter().chain(leaving_witnesses).any(|assignment| assignment.name == name)
}
