//! Creates and deletes a forest's servers against the fake Hetzner Cloud API, with kills and faults at every call,
//! sold-out server types and concurrent commands. Afterwards each resource exists exactly once, or none is left.

mod forest;

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use forest_basics::id::NodeId;
use forest_basics::reason::Reason;
use forest_basics::secret::Secret;
use forest_basics::testing::sampling;
use forest_basics::wait::Poller;
use forest_core::testing::ssh_key_of;
use forest_hetzner::types::ResourceLabels;
use forest_hetzner::{HetznerApiCredentials, HetznerApiTiming, HetznerClient};
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, FakeHetzner, InjectedApiFault, TOKEN};
use futures::future::LocalBoxFuture;
use morpheus::testing::hetzner::{
    CloudFirewallPolicy, CloudInitUserDataGenerator, CloudServerCreation, DesiredCloudResources,
    ForestCloudLabels, HetznerServerCatalogue, HetznerServerOffer, NewNodesConcurrentRemovalStatus,
    NodeUserData, OfferRequest, SshPublicKey, delete_unused_ssh_keys, destroy_resources, rank_offers,
};
use morpheus::testing::{CliError, CloudMachineConfig, ProgressReporter};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn client(fake: &FakeHetzner) -> HetznerClient {
    let delay = Duration::from_millis(2);
    let timing = HetznerApiTiming {
        request_timeout: WAIT_TIMEOUT,
        min_retry_delay: delay,
        max_retry_delay: delay,
        poll_interval: delay,
        locked_retry_delay: delay,
    };
    HetznerClient::new(HetznerApiCredentials::new(&fake.endpoint(), TOKEN.into()).unwrap(), timing).unwrap()
}

fn forest_labels(instance_id: &str) -> ForestCloudLabels {
    ForestCloudLabels { forest: "grove".parse().unwrap(), instance_id: instance_id.to_owned() }
}

fn desired_servers(nodes: usize) -> DesiredCloudResources {
    DesiredCloudResources {
        forest_labels: forest_labels("ours"),
        nodes: (1..=nodes).map(|n| format!("grove-node-{n}").parse().unwrap()).collect(),
        ssh_keys: vec![SshPublicKey { name: "workstation".to_owned(), text: ssh_key_of("me").to_string() }],
        firewall: CloudFirewallPolicy::default(),
    }
}

/// Returns the offers of a server type that is in stock.
async fn server_offers() -> Vec<HetznerServerOffer> {
    offers_for(Some("cpx22")).await
}

/// Returns the offers in a fresh fake Hetzner API, before any fault is injected.
async fn offers_for(server_type: Option<&str>) -> Vec<HetznerServerOffer> {
    let fake = FakeHetzner::start();
    let api = client(&fake);
    let catalogue = HetznerServerCatalogue::fetch(&api, "debian-12").await.unwrap();
    let machine =
        CloudMachineConfig { server_type: server_type.map(str::to_owned), ..CloudMachineConfig::default() };
    rank_offers(
        &OfferRequest::for_new_forest(&machine.spec_defaults()),
        &catalogue,
        "2026-11-22T20:16:55Z".parse().unwrap(),
    )
    .unwrap()
}

/// User data that has neither keys nor a subaccount.
struct KeylessUserData;

impl CloudInitUserDataGenerator for KeylessUserData {
    fn admit(&self, _: &[&NodeId]) -> Result<(), CliError> {
        Ok(())
    }

    fn user_data_for<'a>(&'a self, node: &'a NodeId) -> LocalBoxFuture<'a, Result<NodeUserData, CliError>> {
        let text = Secret::from(format!("#cloud-config\n# {node}\n"));
        Box::pin(std::future::ready(Ok(NodeUserData { text, labels: ResourceLabels::new() })))
    }
}

async fn create_servers(
    fake: &FakeHetzner,
    desired: &DesiredCloudResources,
    offers: &[HetznerServerOffer],
) -> Result<Vec<String>, CliError> {
    let api = client(fake);
    let check_membership = &|| Ok(NewNodesConcurrentRemovalStatus::AllMembers);
    let creation = CloudServerCreation {
        api: &api,
        desired,
        offers,
        confirm_price: &|_| Ok(()),
        user_data_source: &KeylessUserData,
        ipv4: false,
        network: None,
        require_binaries: &|| Ok(()),
        check_membership,
    };
    let servers = creation.run(WAIT_TIMEOUT, &mut ProgressReporter::silent()).await?;
    Ok(servers
        .into_iter()
        .map(|server| format!("{} {} {}", server.name, server.server_type.name, server.location.name))
        .collect())
}

async fn destroy_all(fake: &FakeHetzner) -> Result<(), CliError> {
    let api = client(fake);
    destroy_resources(&api, &forest_labels("ours"), WAIT_TIMEOUT).await?;
    Ok(delete_unused_ssh_keys(&api).await?)
}

#[track_caller]
fn assert_complete(fake: &FakeHetzner, nodes: usize) {
    let project = fake.project();
    let expected: BTreeSet<String> = (1..=nodes).map(|n| format!("grove-node-{n}")).collect();
    assert_eq!(project.names("servers"), expected);
    for server in project.resources("servers") {
        assert_eq!(server["status"], "running", "{server:#}");
        assert_eq!(server["labels"]["node"], server["name"]);
        assert_eq!(server["public_net"]["ipv4"], serde_json::Value::Null);
    }
    assert_eq!(project.names("firewalls"), BTreeSet::from(["morpheus-grove".to_owned()]));
    assert_eq!(project.names("placement_groups"), BTreeSet::from(["morpheus-grove-1".to_owned()]));
    assert_eq!(project.resources("placement_groups")[0]["servers"].as_array().unwrap().len(), nodes);
    assert_eq!(project.resources("ssh_keys").len(), 1);
}

#[track_caller]
fn assert_no_resources(fake: &FakeHetzner) {
    let project = fake.project();
    let remaining = ["servers", "firewalls", "placement_groups", "ssh_keys"].map(|kind| project.names(kind));
    assert_eq!(remaining, [const { BTreeSet::new() }; 4]);
}

/// Runs `work` until API call number `n` has taken effect, then drops it to simulate SIGKILL. Returns `false` if `work`
/// finished first.
async fn killed_after(fake: &FakeHetzner, n: u64, work: impl Future) -> bool {
    let before = fake.project().request_count;
    let skip = usize::try_from(n).unwrap();
    fake.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::HangAfterExecuting).after(skip));
    fake.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::Hang).after(skip).always());
    let is_reached = || async { fake.project().request_count > before + n };
    let reached = Poller::without_timeout(Duration::from_millis(1)).until_true(is_reached);
    let killed = tokio::select! {
        _ = work => false,
        _ = reached => true,
    };
    fake.project().fault_rules.clear();
    killed
}

#[tokio::test]
async fn creating_and_deleting_three_cloud_servers_is_idempotent() {
    let fake = FakeHetzner::start();
    let offers = server_offers().await;
    let created = create_servers(&fake, &desired_servers(3), &offers).await.unwrap();
    assert_eq!(created, [1, 2, 3].map(|n| format!("grove-node-{n} cpx22 fsn1")));
    assert_complete(&fake, 3);
    let before = fake.project().request_count;
    create_servers(&fake, &desired_servers(3), &offers).await.unwrap();
    assert_eq!(
        fake.project().request_count,
        before + 4,
        "an idempotent rerun should only list each resource kind once"
    );
    for request in fake
        .project()
        .request_log
        .iter()
        .filter(|request| request.method == "POST" && request.path == "/servers")
    {
        assert_eq!(
            request.body["user_data"],
            format!("#cloud-config\n# {}\n", request.body["name"].as_str().unwrap())
        );
        assert!(request.body.get("datacenter").is_none(), "the Hetzner API no longer accepts `datacenter`");
    }
    destroy_all(&fake).await.unwrap();
    assert_no_resources(&fake);
    destroy_all(&fake).await.unwrap();
}

#[tokio::test]
async fn cloud_server_creation_completes_when_rerun_after_a_kill_at_any_api_call() {
    let offers = server_offers().await;
    for calls in sampling::one_in(5, 0..) {
        let fake = FakeHetzner::start();
        let killed = killed_after(&fake, calls, create_servers(&fake, &desired_servers(3), &offers)).await;
        create_servers(&fake, &desired_servers(3), &offers).await.unwrap();
        assert_complete(&fake, 3);
        let deletes = fake.project().request_log.iter().filter(|request| request.method == "DELETE").count();
        assert_eq!(deletes, 0, "the rerun should not delete any resource");
        if !killed {
            assert!(calls >= 10, "{calls} calls");
            break;
        }
    }
}

#[tokio::test]
async fn cloud_resource_teardown_completes_when_rerun_after_a_kill_at_any_api_call() {
    let offers = server_offers().await;
    for calls in sampling::one_in(5, 0..) {
        let fake = FakeHetzner::start();
        create_servers(&fake, &desired_servers(3), &offers).await.unwrap();
        let killed = killed_after(&fake, calls, destroy_all(&fake)).await;
        destroy_all(&fake).await.unwrap();
        assert_no_resources(&fake);
        if !killed {
            assert!(calls >= 10, "{calls} calls");
            break;
        }
    }
}

#[tokio::test]
async fn cloud_server_creation_and_deletion_succeed_despite_a_lost_response_to_any_api_call() {
    let offers = server_offers().await;
    for call in sampling::one_in(5, 0..) {
        let fake = FakeHetzner::start();
        fake.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::LostResponse).after(call));
        create_servers(&fake, &desired_servers(1), &offers).await.unwrap();
        assert_complete(&fake, 1);
        destroy_all(&fake).await.unwrap();
        assert_no_resources(&fake);
        if fake.project().fault_rules[0].times > 0 {
            assert!(call > 15, "{call} calls");
            break;
        }
    }
}

#[tokio::test]
async fn sold_out_server_falls_back_to_another_location_or_type() {
    let fake = FakeHetzner::start();
    let offers = server_offers().await;
    fake.project().sell_out_except("hel1");
    let created = create_servers(&fake, &desired_servers(3), &offers).await.unwrap();
    assert_eq!(created, [1, 2, 3].map(|n| format!("grove-node-{n} cpx22 hel1")));
    assert_complete(&fake, 3);

    // Only one server of the cheapest type is in stock, so the second node gets the cheapest type of another family.
    let fake = FakeHetzner::start();
    let offers = offers_for(None).await;
    fake.project().capacity.insert(("cx23".to_owned(), "fsn1".to_owned()), 1);
    let mut created = create_servers(&fake, &desired_servers(2), &offers).await.unwrap();
    created.iter_mut().for_each(|text| *text = text.split_once(' ').unwrap().1.to_owned());
    created.sort();
    assert_eq!(created, ["cpx22 fsn1", "cx23 fsn1"]);

    let fake = FakeHetzner::start();
    fake.project().sell_out_except("ash");
    let err = create_servers(&fake, &desired_servers(3), &offers).await.unwrap_err();
    assert_eq!(err.reason, Reason::HetznerUnavailable);
    assert!(err.message.contains("all requested server types are sold out"), "{err}");
    destroy_all(&fake).await.unwrap();
    assert_no_resources(&fake);
}

#[tokio::test]
async fn cloud_server_is_created_again_when_hetzners_asynchronous_create_action_fails() {
    let offers = server_offers().await;
    for (code, expected) in [("resource_unavailable", "nbg1"), ("server_error", "fsn1")] {
        let fake = FakeHetzner::start();
        fake.project().failing_actions.push(("create_server", code));
        let created = create_servers(&fake, &desired_servers(1), &offers).await.unwrap();
        assert_eq!(created, [format!("grove-node-1 cpx22 {expected}")]);
        assert_complete(&fake, 1);
    }
}

#[tokio::test]
async fn concurrent_provisioning_runs_create_each_cloud_resource_only_once() {
    let fake = FakeHetzner::start();
    let offers = server_offers().await;
    let desired = desired_servers(3);
    let (one, other) =
        tokio::join!(create_servers(&fake, &desired, &offers), create_servers(&fake, &desired, &offers));
    assert_eq!(one.unwrap(), other.unwrap());
    assert_complete(&fake, 3);
    let (one, other) = tokio::join!(destroy_all(&fake), destroy_all(&fake));
    one.unwrap();
    other.unwrap();
    assert_no_resources(&fake);
}

#[tokio::test]
async fn exceeded_hetzner_server_quota_is_reported_and_already_created_servers_are_kept() {
    let fake = FakeHetzner::start();
    let offers = server_offers().await;
    fake.project().server_limit = 2;
    let err = create_servers(&fake, &desired_servers(3), &offers).await.unwrap_err();
    assert_eq!(err.reason, Reason::HetznerLimit);
    assert!(err.next_step().unwrap().contains("Limits"), "{err}");
    assert_eq!(fake.project().resources("servers").len(), 2);
    fake.project().server_limit = 3;
    create_servers(&fake, &desired_servers(3), &offers).await.unwrap();
    assert_complete(&fake, 3);
}

#[tokio::test]
async fn cloud_resources_of_another_cluster_with_the_same_name_are_not_touched() {
    let fake = FakeHetzner::start();
    let offers = server_offers().await;
    let foreign = DesiredCloudResources { forest_labels: forest_labels("theirs"), ..desired_servers(1) };
    create_servers(&fake, &foreign, &offers).await.unwrap();
    let err = create_servers(&fake, &desired_servers(1), &offers).await.unwrap_err();
    assert_eq!(err.reason, Reason::HetznerNameTaken);
    assert!(err.message.contains("another forest named grove: grove-node-1, morpheus-grove"), "{err}");
    destroy_all(&fake).await.unwrap();
    assert_complete(&fake, 1);
}
