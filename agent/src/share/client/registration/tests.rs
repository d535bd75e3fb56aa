use std::path::Path;

use forest_core::keys::OperatorKey;
use forest_core::keys::ca::RootCa;
use forest_core::signed_document::{ForestDocument, ForestLifecycleStatus};
use futures::FutureExt as _;

use super::*;
use crate::host::blocking::DiskThreadQuota;
use crate::host::node_key;
use crate::share::deliver_document;

/// Returns the client of the only member of a forest with this `status`. All its files are in `dir`.
pub(crate) fn member(dir: &Path, status: ForestLifecycleStatus) -> ShareClient {
    let mut settings =
        AgentSettings::parse("{forest_id: grove, node_id: n1}", Path::new("agent.yaml")).unwrap();
    settings.state_dir = dir.join("state");
    settings.runtime_dir = dir.to_owned();
    settings.registry = dir.join("share/registry.json");
    settings.engine.data_dir = dir.join("store");
    let key = node_key::load_or_create(&settings).unwrap();

    let operator = OperatorKey::generate().unwrap();
    let root = RootCa::generate(&settings.forest, Timestamp::now()).unwrap();
    let mut document =
        ForestDocument::new(settings.forest.clone(), "first".to_owned(), operator.public_key().clone(), root);
    document.admit(&settings.node, key.public_key()).unwrap();
    document.membership.status = status;
    document.counter = 1;

    settings.operator = document.pins();
    deliver_document(&settings, document.sign(&operator).unwrap().file()).unwrap();
    ShareClient::new(Arc::new(settings), RegistryTimeouts::default())
}

fn addresses() -> NodeAddresses {
    NodeAddresses {
        address: "192.0.2.1".parse().unwrap(),
        is_assigned: true,
        source_addresses: Vec::new().into(),
    }
}

#[tokio::test]
async fn registration_fails_if_the_forest_is_being_torn_down_when_its_change_is_computed() {
    let dir = tempfile::tempdir().unwrap();
    let share_client = member(dir.path(), ForestLifecycleStatus::Removing);
    let share = share_client.directory().open().await.unwrap();
    let mut verifier = share_client.verifier(&share).await.unwrap();
    let registration = share_client.registration(&addresses()).await.unwrap();
    let mut progress = RegistrationProgress { action: RegistryEntryAction::None, latest: Registry::empty() };

    let refusal = progress.compute_change(&Registry::empty(), &registration, &mut verifier).unwrap_err();

    assert_eq!(refusal.to_string(), "forest grove is being torn down");
}

#[tokio::test]
async fn planning_a_registration_reads_the_state_directory_on_the_disk_thread() {
    let dir = tempfile::tempdir().unwrap();
    let share_client = member(dir.path(), ForestLifecycleStatus::Active);
    let registry = Registry::empty();
    let addresses = addresses();
    let quota = DiskThreadQuota::default();
    let (release, gate) = std::sync::mpsc::channel::<()>();
    let stalled_read = run_blocking(move || Ok(gate.recv()));
    assert!(quota.clone().limit(stalled_read).now_or_never().is_none());

    let mut plan = Box::pin(quota.limit(share_client.plan(&registry, &addresses)));
    assert!(plan.as_mut().now_or_never().is_none());

    drop(release);
    assert_eq!(plan.await.unwrap().action, RegistryEntryAction::Add);
}
