//! Plants and tears down a forest with a file system registry. The commands are interrupted after each API call, or run
//! concurrently.

use std::path::PathBuf;

use forest_basics::id::ForestId;
use forest_basics::testing::sampling;
use forest_core::keys::OperatorKey;
use forest_core::registry::Registry;
use forest_core::signed_document::{Member, MemberState, Membership};
use forest_core::spec::MachineProviderKind;
use morpheus::testing::hetzner::destroy_forest;
use morpheus::testing::{
    EnvironmentVariables, ForestRecord, RegistryClient, RegistryConfig, publish_status,
    teardown as teardown_forest,
};
use tempfile::TempDir;

use super::*;

/// A temporary directory that acts as the share.
struct TempShare {
    dir: TempDir,
    client: RegistryClient,
}

impl TempShare {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("secrets")).unwrap();
        let config = RegistryConfig::Directory(dir.path().join("registry.json"));
        let key = OperatorKey::generate().unwrap();
        let env = EnvironmentVariables::from([
            ("HOME", dir.path().to_str().unwrap()),
            ("MORPHEUS_OPERATOR_KEY", key.seed().expose()),
        ]);
        Self { dir, client: RegistryClient::open_configured(config).unwrap().with_operator(None, &env) }
    }

    /// Signs a change to the members of the forest in `record`, and returns the new record.
    fn sign(
        &self,
        record: &ForestRecord,
        change: impl Fn(&mut Membership),
    ) -> Result<ForestRecord, CliError> {
        self.client.documents().ensure_signed(&record.id, Some(&record.provisioning_id), |_| true)?;
        let document = self.client.documents().update_signed(&record.id, |document| {
            record.write_identity(document);
            change(&mut document.membership);
            Ok(())
        })?;
        publish_status(&self.client, record, &document, Some("fsn1"))?;
        record.with_document(&document)
    }

    fn cluster_record_path(&self) -> PathBuf {
        self.dir.path().join("secrets/grove.json")
    }

    /// Writes the cluster record and a registry entry, as an agent would.
    fn simulate_agent_writes(&self) {
        std::fs::write(self.cluster_record_path(), "{}").unwrap();
        self.client
            .update(|registry| {
                let text = r#"{"id":"grove-node-1","ip":"2001:db8::1","forest_id":"grove"}"#;
                let mut value: serde_json::Value = serde_json::from_str(&render(registry)).unwrap();
                value["nodes"]["grove"] =
                    serde_json::json!([serde_json::from_str::<serde_json::Value>(text).unwrap()]);
                Ok(Some(parse(&value.to_string())))
            })
            .unwrap();
    }

    fn plan(&self) -> Option<ForestRecord> {
        ForestRecord::read(&self.client, &self.client.read(&forest_id()).unwrap(), &forest_id()).unwrap()
    }

    #[track_caller]
    fn assert_empty(&self) {
        let registry = self.client.read_unverified().unwrap();
        assert_eq!((registry.forest(&forest_id()), registry.entries(&forest_id()).len()), (None, 0));
        assert!(!self.cluster_record_path().exists());
    }
}

fn render(registry: &Registry) -> String {
    forest_shared_file::SharedFile::render(registry)
}

fn parse(text: &str) -> Registry {
    forest_shared_file::SharedFile::parse(text.as_bytes()).unwrap()
}

fn forest_id() -> ForestId {
    "grove".parse().unwrap()
}

/// Runs the steps of `plant`, which creates a cloud forest, except the wait for health. `command` is the id that
/// distinguishes one invocation from another.
async fn plant(
    fake: &FakeHetzner,
    share: &TempShare,
    offers: &[HetznerServerOffer],
    command: &str,
) -> Result<(), CliError> {
    let api = client(fake);
    let new = ForestRecord {
        provisioning_id: command.to_owned(),
        ..ForestRecord::new(&forest_id(), Some(MachineProviderKind::Hetzner))
    };
    let plan = share.plan().map_or_else(|| share.sign(&new, |membership| add_members(membership, 2)), Ok)?;
    create_servers(&api, &share.client, &plan, plan.members.clone(), offers).await
}

fn add_members(membership: &mut Membership, count: u8) {
    for _ in 0..count {
        let id = format!("grove-node-{}", membership.next_node).parse().unwrap();
        membership.members.push(Member::new(id, MemberState::Joining, None));
        membership.next_node += 1;
    }
}

async fn grow(
    fake: &FakeHetzner,
    share: &TempShare,
    offers: &[HetznerServerOffer],
    count: u8,
) -> Result<(), CliError> {
    let api = client(fake);
    let (plan, nodes) = record_growth(share, count)?;
    create_servers(&api, &share.client, &plan, nodes, offers).await
}

/// Signs `count` more members, and returns the new record and their names.
fn record_growth(share: &TempShare, count: u8) -> Result<(ForestRecord, Vec<NodeId>), CliError> {
    let before = share.plan().unwrap();
    let after = share.sign(&before, |membership| add_members(membership, count))?;
    let nodes = after.members[before.members.len()..].to_vec();
    Ok((after, nodes))
}

async fn create_servers(
    api: &HetznerClient,
    share: &RegistryClient,
    plan: &ForestRecord,
    nodes: Vec<NodeId>,
    offers: &[HetznerServerOffer],
) -> Result<(), CliError> {
    let firewall = CloudFirewallPolicy::read(share, plan)?;
    let desired =
        DesiredCloudResources { forest_labels: plan.forest_labels(), nodes, firewall, ..desired_servers(0) };
    let creation = CloudServerCreation {
        api,
        desired: &desired,
        offers,
        confirm_price: &|_| Ok(()),
        user_data_source: &KeylessUserData,
        ipv4: false,
        network: None,
        require_binaries: &|| Ok(()),
        check_membership: &|| NewNodesConcurrentRemovalStatus::read(share, plan, &desired.nodes),
    };
    creation.run(WAIT_TIMEOUT, &mut ProgressReporter::silent()).await.map(drop)
}

async fn teardown(fake: &FakeHetzner, share: &TempShare) -> Result<(), CliError> {
    let api = client(fake);
    let plan = share.plan().expect("the forest should exist");
    let destroy = async |registry: &Registry| {
        let outcomes = destroy_forest(&api, registry, &plan, WAIT_TIMEOUT).await?;
        outcomes.into_iter().try_for_each(|outcome| outcome.result)
    };
    teardown_forest(&share.client, &plan, destroy, |_, _| ()).await
}

#[tokio::test]
async fn cluster_creation_and_teardown_complete_when_rerun_after_a_kill_at_any_cloud_api_call() {
    let offers = server_offers().await;
    for calls in sampling::one_in(5, 0..) {
        let fake = FakeHetzner::start();
        let share = TempShare::new();
        let plant_killed = killed_after(&fake, calls, plant(&fake, &share, &offers, "first")).await;
        plant(&fake, &share, &offers, "second").await.unwrap();
        assert_complete(&fake, 2);
        let plan = share.plan().unwrap();
        assert_eq!((plan.members.len(), plan.next_node, plan.provisioning_id.as_str()), (2, 3, "first"));
        share.simulate_agent_writes();
        let teardown_killed = killed_after(&fake, calls, teardown(&fake, &share)).await;
        if teardown_killed {
            assert!(share.plan().is_some(), "the forest record should outlive the forest's resources");
            teardown(&fake, &share).await.unwrap();
        }
        assert_no_resources(&fake);
        share.assert_empty();

        if !plant_killed && !teardown_killed {
            assert!(calls >= 10, "{calls} calls");
            break;
        }
    }
}

#[tokio::test]
async fn concurrent_cluster_creations_yield_one_cluster_that_can_grow() {
    let fake = FakeHetzner::start();
    let share = TempShare::new();
    let offers = server_offers().await;
    let (one, other) =
        tokio::join!(plant(&fake, &share, &offers, "one"), plant(&fake, &share, &offers, "other"));
    one.unwrap();
    other.unwrap();
    assert_complete(&fake, 2);
    grow(&fake, &share, &offers, 4).await.unwrap();
    assert_complete(&fake, 6);
    assert_eq!(share.plan().unwrap().next_node, 7);
    teardown(&fake, &share).await.unwrap();
    assert_no_resources(&fake);
    share.assert_empty();
}

/// A second CLI starts a teardown after each cloud API call of `plant` (forest creation), and both commands run to
/// completion.
#[tokio::test]
#[ignore = "slow: make test-slow"]
async fn teardown_during_cluster_creation_leaves_no_cloud_resources() {
    let offers = server_offers().await;
    let mut calls = 0;
    let mut interrupted = 0;
    loop {
        let fake = FakeHetzner::start();
        let share = TempShare::new();
        let plant_task = plant(&fake, &share, &offers, "one");
        let teardown_task = async {
            while fake.project().request_count < calls || share.plan().is_none() {
                tokio::task::yield_now().await;
                if both_servers_run(&fake) {
                    break;
                }
            }
            let was_complete = both_servers_run(&fake);
            teardown(&fake, &share).await.map(|()| was_complete)
        };
        let (planted, was_complete) = tokio::join!(plant_task, teardown_task);
        let was_complete = was_complete.unwrap();
        if let Err(err) = planted {
            assert_eq!(
                (err.reason, err.exit_kind() as u8),
                (Reason::TornDown, 1),
                "after {calls} API calls: {err}"
            );
            assert!(err.message.contains("another command tore down forest grove"), "{err}");
            interrupted += 1;
        }
        assert_no_resources(&fake);
        share.assert_empty();
        if was_complete {
            break;
        }
        calls += 1;
    }
    assert!(calls >= 10 && interrupted >= 10, "{calls} API calls, {interrupted} plants interrupted");
}

/// Returns whether both of the test forest's cloud servers are running.
fn both_servers_run(fake: &FakeHetzner) -> bool {
    let servers = fake.project().resources("servers");
    servers.len() == 2 && servers.iter().all(|server| server["status"] == "running")
}

#[tokio::test]
async fn cloud_server_is_deleted_if_its_node_is_removed_from_the_cluster_during_creation() {
    let fake = FakeHetzner::start();
    let share = TempShare::new();
    let offers = server_offers().await;
    plant(&fake, &share, &offers, "one").await.unwrap();
    let api = client(&fake);
    let (plan, nodes) = record_growth(&share, 1).unwrap();
    let removal = async {
        while fake.project().resources("servers").len() < 3 {
            tokio::task::yield_now().await;
        }
        share.sign(&plan, |membership| drop(membership.members.pop())).unwrap();
    };
    let (grown, ()) = tokio::join!(create_servers(&api, &share.client, &plan, nodes, &offers), removal);
    let err = grown.unwrap_err();
    assert_eq!(err.reason, Reason::TornDown);
    assert!(err.message.contains("another command removed grove-node-3 from forest grove"), "{err}");
    assert_complete(&fake, 2);
}

#[tokio::test]
async fn teardown_cleans_up_after_the_cloud_api_token_expired_during_cluster_creation() {
    let fake = FakeHetzner::start();
    let share = TempShare::new();
    let offers = server_offers().await;
    fake.inject(
        ApiFaultInjectionRule::next_request(InjectedApiFault::Reject(401, "unauthorized")).after(9).always(),
    );
    let err = plant(&fake, &share, &offers, "one").await.unwrap_err();
    assert_eq!(err.reason, Reason::HetznerUnauthorized);
    assert!(share.plan().is_some());
    assert_eq!(teardown(&fake, &share).await.unwrap_err().reason, Reason::HetznerUnauthorized);
    assert!(share.plan().is_some(), "a failed teardown should keep the forest record");
    fake.project().fault_rules.clear();
    teardown(&fake, &share).await.unwrap();
    assert_no_resources(&fake);
    share.assert_empty();
}

#[tokio::test]
async fn deleting_the_registry_while_a_server_is_created_deletes_no_existing_server() {
    let fake = FakeHetzner::start();
    let share = TempShare::new();
    let offers = server_offers().await;
    plant(&fake, &share, &offers, "one").await.unwrap();
    let before = fake.project().resources("servers");
    let deletion = async {
        while fake.project().resources("servers").len() < 3 {
            tokio::task::yield_now().await;
        }
        for name in ["registry.json", ".registry.last-good.json"] {
            std::fs::remove_file(share.dir.path().join(name)).unwrap();
        }
    };

    let (grown, ()) = tokio::join!(grow(&fake, &share, &offers, 1), deletion);

    assert_eq!(grown.unwrap_err().reason, Reason::TornDown);
    assert_eq!(fake.project().resources("servers"), before);
}
