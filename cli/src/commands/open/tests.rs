//! Tests of the rendered page and of the access to it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use forest_basics::binary::Sha256;
use forest_basics::http::{ProxyPolicy, TrustRoots, client_builder};
use forest_basics::reason::{HealthStatus, Reason};
use forest_core::diagnosis::{Problem, ProblemSubject, Remedy};
use forest_core::health::HealthCheckName;
use forest_core::output::{AgentEventLogEntry, ClientListOutput, ConnectedClient, EventStatus, EventSubject};
use forest_core::status_page::ForestHalt;
use forest_core::status_page::widgets::MessageRenderer;
use forest_core::streams::{InventoryStream, StreamInventory};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::collector::{PageData, PageDataReader, RecentBackups, SectionReading};
use super::server::LocalPageServer;
use super::view::{adapt_message, build_page};
use crate::error::CliError;
use crate::machines::discovery::NodeWithoutAddress;
use crate::transport::probe::samples::{NOW, healthy_probe, kill_node, report_mut};
use crate::ui::Ui;

fn healthy_forest(node_count: u8) -> PageData {
    let probes = (1..=node_count).map(healthy_probe).collect();
    PageData {
        forest: "grove".to_owned(),
        probes,
        probed_at: NOW.parse().unwrap(),
        provider: Some(forest_core::spec::MachineProviderKind::Local),
        ..PageData::default()
    }
}

fn render(page_data: &PageData) -> String {
    respond(page_data, Timestamp::now()).1
}

fn respond(page_data: &PageData, now: Timestamp) -> ([(&'static str, String); 5], String) {
    let ui = Ui::non_interactive();
    ui.set_forest(&page_data.forest);
    let adapt = |message: &str, node: Option<&str>| adapt_message(&ui, message, node);
    build_page(page_data, now, MessageRenderer { adapt: &adapt }).to_http_response()
}

fn stream(name: &str, availability: &str) -> InventoryStream {
    let replicas = json!([
        {"node_id": "grove-node-1", "state": "current", "lag": 0},
        {"node_id": "grove-node-2", "state": "behind", "lag": 12},
        {"node_id": "grove-node-3", "state": "unreachable", "lag": 0},
    ]);
    let stream = json!({
        "name": name,
        "replication": {"availability": availability, "leader": "grove-node-1", "replicas": replicas},
        "contents": {"messages": 1_002_030, "bytes": 1, "first_seq": 1, "last_seq": 1},
        "message_times": {},
        "consumers": [],
    });
    serde_json::from_value(stream).unwrap()
}

fn client(name: &str) -> ConnectedClient {
    ConnectedClient {
        name: name.to_owned(),
        library: "go 1.48.0".to_owned(),
        node_id: "grove-node-1".parse().unwrap(),
        user: None,
        ip: "127.0.0.1".to_owned(),
        protocol: "nats".to_owned(),
        connected_at: Timestamp::now(),
        subscriptions: 0,
        published_messages: 0,
        received_messages: 0,
    }
}

fn set_streams(page_data: &mut PageData, streams: Vec<InventoryStream>) {
    page_data.streams =
        Some(SectionReading::new(Ok(StreamInventory { streams, ..StreamInventory::default() })));
}

#[track_caller]
fn assert_in_order(page: &str, parts: &[&str]) {
    let mut rest = page;
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("`{part}` is missing from: {rest}")).1;
    }
}

#[test]
fn status_page_leads_with_a_dead_node_and_shows_its_peers_as_up() {
    let mut page_data = healthy_forest(3);
    kill_node(&mut page_data.probes, 1);
    let page = render(&page_data);
    assert_in_order(
        &page,
        &[
            "grove-node-2: the node is unreachable</h1>",
            "2 of 3 nodes up",
            "morpheus node repair grove",
            "Symptoms",
        ],
    );
    assert_in_order(&page, &["<b>grove-node-2</b>", ">unreachable<", "<b>grove-node-1</b>", ">up<", ">up<"]);
}

#[test]
fn status_page_warns_about_nodes_that_cannot_reach_a_running_peer() {
    let mut page_data = healthy_forest(3);
    kill_node(&mut page_data.probes, 1);
    page_data.probes[1] = healthy_probe(2);
    assert_eq!(render(&page_data).matches(">warning<").count(), 2);
}

#[test]
fn status_page_lists_the_worst_streams_first_with_the_state_of_each_replica() {
    let mut page_data = healthy_forest(3);
    set_streams(&mut page_data, vec![stream("ORDERS", "under_replicated"), stream("LOST", "leaderless")]);
    let page = render(&page_data);
    assert_in_order(&page, &["LOST", ">leaderless<", "ORDERS", "1,002,030"]);
    assert_in_order(
        &page,
        &["grove-node-1 <b>leader", "grove-node-2 <b>12 behind", "grove-node-3 <b>unreachable"],
    );
}

#[test]
fn status_page_distinguishes_pending_failed_and_old_sections() {
    let mut page_data = healthy_forest(1);
    page_data.clients = Some(SectionReading::new(Err(CliError::new(Reason::SshFailed, "login refused"))));
    let time = Timestamp::now() - SignedDuration::from_hours(48);
    page_data.backups = Some(SectionReading { time, result: Ok(RecentBackups::default()) });
    assert_in_order(&render(&page_data), &["Loading", "login refused", "as of 2 d", "has no backup"]);
}

#[test]
fn status_page_escapes_all_text_from_nodes_and_clients() {
    let injection = || "</style><script>alert(1)</script>`<script>`\" onload=\"x".to_owned();
    let mut page_data = healthy_forest(2);
    let report = report_mut(&mut page_data.probes[0]);
    report.engine.version = Some(injection());
    report.leader = Some(injection());
    report.checks[HealthCheckName::ShareMounted].status = HealthStatus::Warn;
    report.checks[HealthCheckName::ShareMounted].output = injection();
    page_data.absent.push(NodeWithoutAddress { node_id: injection(), error: injection() });
    let event = AgentEventLogEntry {
        time: Timestamp::now(),
        step: EventSubject::Unknown(injection()),
        status: EventStatus::Info,
        reason: None,
        message: injection(),
    };
    page_data.events.push((page_data.probes[0].target.node.clone(), vec![event]));
    set_streams(&mut page_data, vec![stream(&injection(), "available")]);
    let client = ConnectedClient {
        library: injection(),
        ip: injection(),
        protocol: injection(),
        ..client(&injection())
    };
    page_data.clients = Some(SectionReading::new(Ok(ClientListOutput { total: 1, clients: vec![client] })));

    let page = render(&page_data);

    assert_eq!(page.matches("<script").count(), 1, "{page}");
    assert!(!page.contains("\" onload=\"x"), "{page}");
}

#[test]
fn status_page_of_thirty_nodes_is_small_self_contained_and_in_numeric_order() {
    let mut page_data = healthy_forest(30);
    for (own, probe) in (1..).zip(&mut page_data.probes) {
        let peer = |number| json!({"node_id": format!("grove-node-{number}"), "tcp": true, "route": true, "rtt_ms": 0.4});
        let peers = (1..=30).filter(|number| ![own, 12].contains(number)).map(peer).collect();
        let report = report_mut(probe);
        report.checks[HealthCheckName::PeersReachable].peers = serde_json::from_value(peers).unwrap();
        report.leader = Some("grove-node-4".to_owned());
        report.cpu_history = [0, 130, 50].repeat(20);
    }
    kill_node(&mut page_data.probes, 11);
    page_data.probes.reverse();

    let page = render(&page_data);

    assert_in_order(&page, &["<b>grove-node-12</b>", "<b>grove-node-9</b>", "<b>grove-node-10</b>"]);
    assert_in_order(&page, &["peaked at 130 %", "57,130 58,0 59,80", "406 of 435 up"]);
    assert!(page.len() < 200_000, "{} bytes", page.len());
    assert!(!["<link", "src=", "url("].iter().any(|reference| page.contains(reference)));
    // `make pictures` checks this file in a browser.
    if let Some(file) = std::env::var_os("FOREST_PAGE") {
        std::fs::write(file, page).unwrap();
    }
}

#[test]
fn status_page_suggests_running_a_nodes_command_on_that_node() {
    let mut page_data = healthy_forest(1);
    report_mut(&mut page_data.probes[0]).checks[HealthCheckName::EngineProcess].output =
        "run `forest-agent restart`".to_owned();
    assert_in_order(&render(&page_data), &["morpheus ssh grove grove-node-1 -- forest-agent restart"]);
}

#[test]
fn status_page_of_a_stopped_forest_suggests_starting_it() {
    let mut page_data = PageData { is_stopped: true, ..healthy_forest(1) };
    kill_node(&mut page_data.probes, 0);
    assert_in_order(&render(&page_data), &[">Stopped<", "morpheus node start grove"]);
}

#[test]
fn status_page_of_a_torn_down_forest_says_so_unless_nodes_respond() {
    let mut page_data =
        PageData { is_stopped: true, teardown: Some(ForestHalt::TornDown), ..healthy_forest(1) };
    let feigned = respond(&page_data, page_data.probed_at).1;
    assert_in_order(
        &feigned,
        &["verdict warn", "the share says that the forest is torn down", "grove-node-1"],
    );

    kill_node(&mut page_data.probes, 0);
    let page = render(&page_data);
    assert!(page.contains(">Torn down<") && !page.contains("node start"), "{page}");
    page_data.teardown = Some(ForestHalt::PartlyTornDown);
    assert_in_order(&render(&page_data), &[">Partly torn down<", "morpheus teardown grove"]);
}

/// Returns a healthy forest whose nodes report these `changes` to a complete and clean inventory of the streams.
fn forest_with_stream_health(changes: &Value) -> PageData {
    let mut health = json!({"completeness": "complete", "replicas_behind": 0, "problems": []});
    health.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    let jetstream = json!({
        "storage_bytes": 0, "storage_limit_bytes": 1_000_000_000, "memory_bytes": 0,
        "streams": 2, "consumers": 0, "messages": 0, "stream_health": health,
    });
    let mut page_data = healthy_forest(3);
    for probe in &mut page_data.probes {
        report_mut(probe).jetstream = serde_json::from_value(jetstream.clone()).unwrap();
    }
    page_data
}

#[track_caller]
fn assert_not_green(page: &str, explanation: &str) {
    assert!(!page.contains("verdict pass") && !page.contains("Healthy"), "{page}");
    assert_in_order(page, &["verdict warn", explanation, "totals"]);
}

#[test]
fn status_page_is_green_only_while_the_streams_are_known_to_be_available() {
    let render_fresh = |page_data: &PageData| respond(page_data, page_data.probed_at).1;
    let mut page_data = forest_with_stream_health(&json!({}));
    assert_in_order(&render_fresh(&page_data), &["verdict pass", "Healthy", "all streams available"]);

    for (changes, explanation) in [
        (json!({"streams_without_leader": 2}), "2 streams without a known leader"),
        (json!({"streams_offline": 1}), "1 stream offline"),
        (json!({"completeness": "unknown"}), "stream availability unknown"),
        (json!({"settling": true}), "Not confirmed"),
    ] {
        assert_not_green(&render_fresh(&forest_with_stream_health(&changes)), explanation);
    }

    set_streams(&mut page_data, vec![stream("ORDERS", "leaderless")]);
    assert_not_green(&render_fresh(&page_data), "1 stream offline or without a leader");
}

#[test]
fn status_page_shows_the_problems_of_the_backups_and_counts_the_clients_once() {
    let mut page_data = forest_with_stream_health(&json!({}));
    let remedy = Remedy::manual("grove", "take another");
    page_data.backup_problems =
        vec![Problem::new(ProblemSubject::Backups, Reason::BackupLost, "all are gone", "none", remedy)];
    let clients = ClientListOutput { total: 7, clients: vec![client("shop")] };
    page_data.clients = Some(SectionReading::new(Ok(clients)));

    let page = respond(&page_data, page_data.probed_at).1;
    assert_not_green(&page, "all are gone");
    assert_in_order(&page, &["id=\"client-count\">7<", "7 connections"]);
}

#[test]
fn status_page_is_not_green_with_old_probes() {
    let page_data = forest_with_stream_health(&json!({}));
    let page = respond(&page_data, page_data.probed_at + SignedDuration::from_hours(3)).1;
    assert_not_green(&page, "the nodes were last read 3 h");
}

#[test]
fn status_page_has_a_row_for_every_client_and_stream() {
    let mut page_data = healthy_forest(1);
    let clients = (1..=58).map(|n| client(&format!("client-{n}"))).collect();
    page_data.clients = Some(SectionReading::new(Ok(ClientListOutput { total: 58, clients })));
    set_streams(&mut page_data, (1..=58).map(|n| stream(&format!("STREAM_{n}"), "available")).collect());

    let page = render(&page_data);

    assert_eq!([page.matches(">client-").count(), page.matches(">STREAM_").count()], [58, 58]);
    assert_eq!(page.matches("<summary>8 more").count(), 2);
}

#[test]
fn policy_of_the_status_page_also_allows_the_style_of_the_next_refresh() {
    let page_data = healthy_forest(1);
    let (headers, _) = respond(&page_data, Timestamp::now());
    let (_, policy) = headers.iter().find(|(name, _)| *name == "content-security-policy").unwrap();

    let next_page = render(&page_data);

    for element in ["style", "script"] {
        let (_, rest) = next_page.split_once(&format!("<{element}>")).unwrap();
        let (text, _) = rest.split_once(&format!("</{element}>")).unwrap();
        let digest = STANDARD.encode(Sha256::digest(text).0);
        assert!(policy.contains(&format!("{element}-src 'sha256-{digest}';")), "{policy}");
    }
}

#[tokio::test]
async fn status_page_is_served_only_at_its_secret_address_and_once_through_the_browsers_link() {
    let published = watch::channel(Arc::new(healthy_forest(1))).1;
    let reader = PageDataReader { requests: watch::Sender::new(()), published };
    let server = LocalPageServer::start(None, reader, Ui::non_interactive()).await.unwrap();
    let client = client_builder(ProxyPolicy::Direct, TrustRoots::Empty)
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .unwrap();
    let (origin, token) = server.url.rsplit_once('/').unwrap();

    let page = client.get(&server.url).send().await.unwrap();
    assert!(page.headers()["content-security-policy"].to_str().unwrap().starts_with("default-src 'none'"));
    assert!(page.text().await.unwrap().contains("grove-node-1"));
    let redirect = client.get(&server.single_use_url).send().await.unwrap();
    assert_eq!(redirect.headers()["location"], format!("/{token}"));

    for url in [origin, &server.url[..server.url.len() - 1], server.single_use_url.as_str()] {
        let response = client.get(url).send().await.unwrap();
        assert_eq!(response.status(), 403, "{url}");
        assert!(!response.text().await.unwrap().contains("grove"));
    }
}
