//! Tests the Hetzner Cloud client against the fake API, including error responses and timeouts.

use std::time::{Duration, Instant};

use forest_basics::reason::Reason;
use forest_core::testing::ssh_key_of;
use forest_hetzner::types::{
    CloudFirewallRef, CloudServerStatus, CreateServerRequest, FirewallRule, HetznerAction,
    NewServerIpFamilies, ResourceLabels,
};
use forest_hetzner::{
    HetznerApiCredentials, HetznerApiError, HetznerApiTiming, HetznerClient, HetznerErrorCode,
};
use forest_tests::fake_hetzner::{ApiFaultInjectionRule, FakeHetzner, InjectedApiFault, TOKEN};
use morpheus::testing::CliError;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn timing() -> HetznerApiTiming {
    let delay = Duration::from_millis(5);
    // The request timeout is long, so that a slow response under load is not mistaken for a hang.
    HetznerApiTiming {
        request_timeout: WAIT_TIMEOUT,
        min_retry_delay: delay,
        max_retry_delay: delay,
        poll_interval: delay,
        locked_retry_delay: delay,
    }
}

fn client_for(endpoint: &str, token: &str, timing: HetznerApiTiming) -> HetznerClient {
    HetznerClient::new(HetznerApiCredentials::new(endpoint, token.into()).unwrap(), timing).unwrap()
}

fn client(fake: &FakeHetzner) -> HetznerClient {
    client_for(&fake.endpoint(), TOKEN, timing())
}

fn labels() -> ResourceLabels {
    [("managed-by", "morpheus"), ("forest", "grove")].map(|(k, v)| (k.to_owned(), v.to_owned())).into()
}

fn server(name: &str) -> CreateServerRequest {
    CreateServerRequest {
        name: name.to_owned(),
        server_type: "cpx22".to_owned(),
        location: "fsn1".to_owned(),
        image: 1000,
        ssh_keys: Vec::new(),
        user_data: "#cloud-config\n".into(),
        labels: labels(),
        firewalls: vec![CloudFirewallRef { firewall: 1 }],
        placement_group: None,
        public_net: NewServerIpFamilies { enable_ipv4: false, enable_ipv6: true },
        networks: Vec::new(),
        start_after_create: true,
    }
}

#[track_caller]
fn reason<T: std::fmt::Debug>(result: Result<T, HetznerApiError>) -> Reason {
    result.unwrap_err().reason()
}

#[tokio::test]
async fn hetzner_client_creates_lists_and_deletes_a_server() {
    let fake = FakeHetzner::start();
    let client = client(&fake);
    let created = client.create_server(&server("grove-node-1")).await.unwrap();
    assert_eq!(created.server.status, CloudServerStatus::Initializing);
    let finished = client.wait_for_actions(created.actions().cloned(), WAIT_TIMEOUT).await.unwrap();
    assert!(
        finished.len() == 2 && finished.values().all(|action| action.failure().is_none()),
        "{finished:?}"
    );
    let servers = client.servers("managed-by=morpheus,forest=grove").await.unwrap();
    assert_eq!((servers.len(), servers[0].status), (1, CloudServerStatus::Running));
    assert!(servers[0].address().unwrap().is_ipv6());
    assert_eq!(client.servers("forest=elm").await.unwrap(), []);
    assert_eq!(client.server_by_name("grove-node-1").await.unwrap().unwrap().id, servers[0].id);
    let action = client.delete_server(servers[0].id).await.unwrap();
    client.wait_for_actions(action, WAIT_TIMEOUT).await.unwrap();
    assert_eq!(
        client.delete_server(servers[0].id).await.unwrap(),
        None,
        "a missing resource should not be an error"
    );
    assert_eq!(fake.project().resources("servers").len(), 0);
}

#[tokio::test]
async fn hetzner_client_reads_all_pages_of_a_paginated_server_list() {
    let fake = FakeHetzner::start();
    let client = client(&fake);
    for n in 0..7 {
        client.create_server(&server(&format!("grove-node-{n}"))).await.unwrap();
    }
    fake.project().max_page_size = 2;
    let names: Vec<String> =
        client.servers("forest=grove").await.unwrap().into_iter().map(|server| server.name).collect();
    assert_eq!(names, (0..7).map(|n| format!("grove-node-{n}")).collect::<Vec<_>>());
    let page_requests =
        fake.project().request_log.iter().filter(|request| request.query.contains("per_page=50")).count();
    assert_eq!(page_requests, 4);
}

#[tokio::test]
async fn hetzner_client_parses_server_types_locations_images_and_currency() {
    let fake = FakeHetzner::start();
    let client = client(&fake);
    let types = client.server_types().await.unwrap();
    let cx23 = types.iter().find(|kind| kind.name == "cx23").unwrap();
    assert_eq!((cx23.cores, cx23.architecture.as_str(), cx23.prices.len()), (2, "x86", 4));
    assert_eq!(
        (cx23.prices[0].price_monthly.net.as_str(), cx23.locations[0].available),
        ("3.4900", Some(true))
    );
    let zones: Vec<String> = client.locations().await.unwrap().into_iter().map(|l| l.network_zone).collect();
    assert_eq!(zones, ["eu-central", "eu-central", "eu-central", "us-east"]);
    let images = client.images("debian-12").await.unwrap();
    assert_eq!(images.iter().map(|image| image.architecture.as_str()).collect::<Vec<_>>(), ["x86", "arm"]);
    assert_eq!(client.currency().await.unwrap(), "EUR");
}

#[tokio::test]
async fn ssh_keys_firewalls_and_placement_groups_are_created_and_deleted() {
    let fake = FakeHetzner::start();
    let client = client(&fake);
    let text = ssh_key_of("me").to_string();
    let key = client.create_ssh_key("workstation", &text, &labels()).await.unwrap();
    assert_eq!(client.ssh_keys().await.unwrap().len(), 1);
    let duplicate = client.create_ssh_key("other", &format!("{text} again"), &labels()).await;
    assert!(duplicate.unwrap_err().has_code(&HetznerErrorCode::Uniqueness));
    client.delete_ssh_key(key.id).await.unwrap();
    let with_deleted_key = CreateServerRequest { ssh_keys: vec![key.id], ..server("grove-node-1") };
    assert!(client.create_server(&with_deleted_key).await.is_err());
    let ssh = FirewallRule {
        direction: "in".to_owned(),
        protocol: "tcp".to_owned(),
        port: Some("22".to_owned()),
        source_ips: vec!["::/0".to_owned()],
        destination_ips: Vec::new(),
        description: None,
    };
    let firewall = client.create_firewall("grove", &labels(), &[ssh], "forest=grove").await.unwrap();
    assert_eq!(firewall.applied_to[0]["label_selector"]["selector"], "forest=grove");
    assert!(client.delete_firewall(firewall.id).await.unwrap_err().has_code(&HetznerErrorCode::InUse));
    client.wait_for_actions(client.set_rules(firewall.id, &[]).await.unwrap(), WAIT_TIMEOUT).await.unwrap();
    let actions = client.detach_firewall(firewall.id, "forest=grove").await.unwrap();
    client.wait_for_actions(actions, WAIT_TIMEOUT).await.unwrap();
    client.delete_firewall(firewall.id).await.unwrap();
    assert_eq!(
        client.detach_firewall(firewall.id, "forest=grove").await.unwrap(),
        [],
        "a missing resource should not be an error"
    );
    let group = client.create_placement_group("grove-1", &labels()).await.unwrap();
    assert_eq!(client.placement_groups("forest=grove").await.unwrap()[0].id, group.id);
    client.delete_placement_group(group.id).await.unwrap();
    let remaining =
        ["ssh_keys", "firewalls", "placement_groups"].map(|kind| fake.project().resources(kind).len());
    assert_eq!(remaining, [0, 0, 0]);
}

#[tokio::test]
async fn hetzner_request_with_transient_errors_is_attempted_at_most_six_times() {
    for fault in [
        InjectedApiFault::Reject(409, "conflict"),
        InjectedApiFault::Reject(429, "rate_limit_exceeded"),
        InjectedApiFault::Reject(504, "timeout"),
        InjectedApiFault::Reject(502, "bad_gateway"),
        InjectedApiFault::ProxyErrorPage(502),
        InjectedApiFault::ProxyErrorPage(503),
        InjectedApiFault::Reject(503, "unavailable"),
        InjectedApiFault::ProxyErrorPage(504),
        InjectedApiFault::LostResponse,
    ] {
        let fake = FakeHetzner::start();
        let client = client(&fake);
        fake.inject(ApiFaultInjectionRule::next_request(fault.clone()).times(5));
        assert_eq!(client.locations().await.unwrap().len(), 4, "{fault:?}");
        assert_eq!(fake.project().request_count, 6);
        fake.inject(ApiFaultInjectionRule::next_request(fault.clone()).times(6));
        client.locations().await.unwrap_err();
        assert_eq!(fake.project().request_count, 12, "{fault:?}");
    }
}

#[tokio::test]
async fn non_transient_hetzner_api_errors_are_not_retried() {
    for (fault, expected) in [
        (InjectedApiFault::Reject(401, "unauthorized"), Reason::HetznerUnauthorized),
        (InjectedApiFault::Reject(403, "forbidden"), Reason::HetznerForbidden),
        (InjectedApiFault::Reject(403, "token_readonly"), Reason::HetznerForbidden),
        (InjectedApiFault::Reject(403, "resource_limit_exceeded"), Reason::HetznerLimit),
        (InjectedApiFault::Reject(412, "resource_unavailable"), Reason::HetznerUnavailable),
        (InjectedApiFault::Reject(409, "placement_error"), Reason::HetznerUnavailable),
        (InjectedApiFault::Reject(409, "uniqueness_error"), Reason::HetznerNameTaken),
        (InjectedApiFault::Reject(500, "server_error"), Reason::HetznerFault),
        (InjectedApiFault::ProxyErrorPage(500), Reason::HetznerFault),
        (InjectedApiFault::ProxyErrorPage(200), Reason::HetznerFault),
        (InjectedApiFault::ProxyErrorPage(302), Reason::HetznerRefused),
    ] {
        let fake = FakeHetzner::start();
        fake.inject(ApiFaultInjectionRule::next_request(fault.clone()));
        let err = client(&fake).create_server(&server("grove-node-1")).await.unwrap_err();
        assert_eq!((err.reason(), fake.project().request_count), (expected, 1), "{fault:?}");
        let message = CliError::from(err).message;
        assert!(message.contains("POST http://127.0.0.1") && message.contains("/v1/servers"), "{message}");
        assert!(!message.contains(TOKEN) && !message.contains("proxy's page"), "{message}");
    }
}

#[tokio::test]
async fn hetzner_server_deletion_is_retried_while_the_server_is_locked() {
    let fake = FakeHetzner::start();
    fake.project().action_duration = 9;
    let client = client(&fake);
    let created = client.create_server(&server("grove-node-1")).await.unwrap();
    client.delete_server(created.server.id).await.unwrap();
    assert!(fake.project().count_requests("DELETE", &format!("/servers/{}", created.server.id)) > 6);
    assert_eq!(fake.project().resources("servers").len(), 0);
}

#[tokio::test]
async fn hetzner_create_request_with_a_lost_response_does_not_duplicate_the_server() {
    let fake = FakeHetzner::start();
    fake.inject(ApiFaultInjectionRule::on("POST", "/servers", InjectedApiFault::LostResponse));
    let err = client(&fake).create_server(&server("grove-node-1")).await.unwrap_err();
    assert!(err.has_code(&HetznerErrorCode::Uniqueness), "{err}");
    assert_eq!(fake.project().resources("servers").len(), 1);
}

#[tokio::test]
async fn waiting_for_a_failed_asynchronous_hetzner_action_returns_its_error() {
    let fake = FakeHetzner::start();
    fake.project().failing_actions.push(("create_server", "resource_unavailable"));
    let client = client(&fake);
    let created = client.create_server(&server("grove-node-1")).await.unwrap();
    let finished = client.wait_for_actions(created.actions().cloned(), WAIT_TIMEOUT).await.unwrap();
    let failures: Vec<HetznerApiError> = finished.values().filter_map(HetznerAction::failure).collect();
    assert!(failures.len() == 1 && failures[0].has_code(&HetznerErrorCode::Unavailable), "{failures:?}");
    assert_eq!(
        failures[0].to_string(),
        "action create_server failed: create_server failed (resource_unavailable)"
    );
}

#[tokio::test]
async fn pending_hetzner_actions_are_polled_together_in_one_request_until_the_timeout() {
    let fake = FakeHetzner::start();
    fake.project().action_duration = u64::from(u32::MAX);
    let client = client(&fake);
    let mut actions = Vec::new();
    for n in 0..3 {
        actions.extend(client.create_server(&server(&format!("n{n}"))).await.unwrap().actions().cloned());
    }
    let err = client.wait_for_actions(actions, Duration::from_millis(20)).await.unwrap_err();
    assert!(err.reason() == Reason::HetznerSlow && err.to_string().contains("start_server"), "{err}");
    let project = fake.project();
    let polls: Vec<_> = project.request_log.iter().filter(|request| request.path == "/actions").collect();
    assert!(
        !polls.is_empty() && polls.iter().all(|request| request.query.matches("id=").count() == 6),
        "{polls:?}"
    );
}

#[tokio::test]
async fn hanging_hetzner_api_request_times_out() {
    let fake = FakeHetzner::start();
    fake.inject(ApiFaultInjectionRule::next_request(InjectedApiFault::Hang).always());
    let timing = HetznerApiTiming { request_timeout: Duration::from_millis(50), ..timing() };
    let started_at = Instant::now();
    let err = client_for(&fake.endpoint(), TOKEN, timing).locations().await.unwrap_err();
    assert_eq!(err.reason(), Reason::HetznerUnreachable);
    assert!(err.to_string().contains("timed out after 0.05 s"), "{err}");
    // The fake may not have counted a request that timed out before it arrived.
    assert!((1..=6).contains(&fake.project().request_count));
    assert!(started_at.elapsed() < WAIT_TIMEOUT);
}

#[tokio::test]
async fn hetzner_client_reports_a_refused_connection_and_an_invalid_api_token() {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let endpoint = format!("http://127.0.0.1:{port}/v1");
    let err = client_for(&endpoint, TOKEN, HetznerApiTiming::default()).locations().await.unwrap_err();
    assert!(err.to_string().contains(&endpoint) && err.to_string().contains("refused"), "{err}");
    assert_eq!(err.reason(), Reason::HetznerUnreachable);
    let fake = FakeHetzner::start();
    let wrong = client_for(&fake.endpoint(), "hunter2", timing());
    assert_eq!(reason(wrong.locations().await), Reason::HetznerUnauthorized);
}

#[tokio::test]
async fn rate_limited_hetzner_request_fails_after_a_bounded_number_of_retries() {
    let fake = FakeHetzner::start();
    // This hourly limit refills one request per millisecond.
    fake.project().rate_limit = (3_600_000, 2);
    let client = client(&fake);
    client.locations().await.unwrap();
    client.locations().await.unwrap();
    assert_eq!(reason(client.locations().await), Reason::HetznerRateLimit);
    assert_eq!(fake.project().request_count, 8);
}
