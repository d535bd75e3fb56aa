use forest_core::signed_document::ForestLifecycleStatus;

use super::*;
use crate::share::client::registration::tests::member;

#[tokio::test]
async fn leave_is_not_reported_as_recorded_if_one_is_already_in_progress() {
    let dir = tempfile::tempdir().unwrap();
    let share_client = member(dir.path(), ForestLifecycleStatus::Active);
    let step = NodeLeaveReconcileStep::new(&share_client, None);
    let mut observed = ObservedNodeState::default();
    observed.share.dir = Some(share_client.directory().open().await.unwrap());
    let founder = share_client.settings.node.clone();
    let bootstrap = move |file: &ClusterRecordFile| file.bootstrap(&founder, "first", Timestamp::now());
    step.update_cluster_record(&observed.share, bootstrap).await.unwrap();
    assert_eq!(step.begin(&observed.share).await.unwrap(), "recorded that this node is leaving");

    let summary = step.begin(&observed.share).await.unwrap();

    assert!(summary.ends_with("nothing was written"), "{summary}");
}

#[test]
fn quorum_refusal_counts_the_leaving_node_as_a_voter() {
    let refusal = NodeLeaveRefusal::NoQuorum { reachable: 2, total: 3, unreachable: vec!["n3".to_owned()] };

    let (_, message) = describe_refusal(&refusal, "n4");

    assert!(message.contains("only 2 of 4 voters"), "{message}");
}
