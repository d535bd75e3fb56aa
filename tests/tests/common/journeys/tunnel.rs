//! The steps about the WireGuard tunnel for NimsForest's routes, on ssh machines.

use std::collections::BTreeSet;

use forest_tests::application_probe::SINGLE_STREAM;
use forest_tests::cloud::CapturedCommandOutput;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nimsforest::shop::{self, Webhook};
use forest_tests::nimsforest::{self, WebhookTransport};
use forest_tests::wait::{wait_for_value, wait_until};

use super::agreement::{Journey, doctor_findings};
use super::commands::replace;
use super::deploy::wait_until_in_soil;
use super::forest::{JourneyForest, JourneyHosts, JourneyNode};

const CHAT: &str = "canary-of-a-chat";
const HEADER: &str = "canary-of-a-header";
/// The texts of a header, of every message on a route, of a request to a monitoring port, and last those of a chat.
const MARKERS: [&str; 5] = [HEADER, "RMSG ", "GET /jsz", CHAT, "/telegram/3f9a1c0be47d52a8b6c1d09e7f3a5b24"];

pub(super) fn machine_without_wireguard_or_behind_nat_is_refused(journey: &mut Journey) {
    const SPARE_MACHINE: usize = 9;
    let forest = &journey.forest;
    let assert_refused = |machine: &str, cause: &str| {
        let error =
            forest.run(&format!("grow grove --nodes 1 --machine {machine} --dry-run")).json()["error"].take();
        assert_eq!(error["reason"], "tunnel_unavailable", "{error:#}");
        assert!(
            [cause, "encrypt_routes: false"].iter().all(|text| error.to_string().contains(text)),
            "{error:#}"
        );
    };

    assert_refused(&format!("m{SPARE_MACHINE},address=2001:db8::1"), "NAT");

    // The machines share this host's kernel.
    if run_on(forest, SPARE_MACHINE, "modprobe -n wireguard || { ip link del forest0 && echo missing; }")
        == "missing"
    {
        assert_refused(&format!("m{SPARE_MACHINE}"), "no module wireguard");
    }
}

pub(super) fn nothing_leaks_through_a_failover_a_replacement_and_a_revocation(journey: &mut Journey) {
    let forest = &mut journey.forest;
    apply_shop(forest, "").assert_exit_code(0);
    send_markers(forest, &forest.nodes());

    let mut survivors = forest.nodes();
    let active = expendable_node(forest);
    survivors.retain(|node| *node != active);
    forest.run_ok(&format!("node promote grove {} --timeout 5m", active.id));
    forest.kill(&active);
    wait_until("a survivor runs NimsForest", || {
        let mut reports = survivors.iter().map(|node| forest.health(node));
        reports.find(|health| health["role"] == "active" && health["nimsforest_start"].is_object())
    });
    replace(forest, &active);
    send_markers(forest, &forest.nodes());

    let revoked = expendable_node(forest);
    forest.run_ok(&format!("auth revoke grove {} --timeout 5m", revoked.id));
    send_markers(forest, &forest.nodes());

    assert_eq!(forest.capture.take().unwrap().stop_and_search(&MARKERS.map(String::from)), [""; 0]);
    assert_locked_out_without_a_firewall(forest, &revoked);
}

fn assert_locked_out_without_a_firewall(forest: &JourneyForest, revoked: &JourneyNode) {
    let nodes = forest.nodes();
    let machine = forest.machine_of(revoked);
    with_frozen_agent(forest, &nodes[0], || {
        run_on(forest, machine, "pkill -STOP -x forest-agent; nft flush ruleset");
        assert!(can_connect(forest, &nodes[1], &nodes[0]));
        assert!(!can_connect(forest, revoked, &nodes[0]), "its own tunnel should lead nowhere");

        close_a_route_with_unsent_data(forest, revoked, &nodes[0]);
        run_on(forest, machine, "pkill -CONT -x forest-agent; forest-agent uninstall");
        let leftovers = "ip -br link | grep forest0; for f in -4 -6; do ip $f rule; ip $f route show table all; done | grep 6222";
        assert_eq!(run_on(forest, machine, leftovers), "");
        assert_eq!(routes_with_unsent_data(forest, revoked), "", "the kernel would send it in plain text");
        assert!(!can_connect(forest, revoked, &nodes[0]), "a route in plain text should get no reply");
    });
}

/// Leaves what a server leaves if it stops while its peer does not respond. `TCP_REPAIR` connects without a handshake.
fn close_a_route_with_unsent_data(forest: &JourneyForest, from: &JourneyNode, to: &JourneyNode) {
    const TCP_REPAIR: u8 = 19;
    let script = format!(
        "from socket import *; route = socket(AF_INET6); route.setsockopt(SOL_TCP, {TCP_REPAIR}, 1); \
         route.connect(('{}', 6222)); route.setsockopt(SOL_TCP, {TCP_REPAIR}, 0); route.send(b'RMSG ')",
        to.ip
    );
    run_on(forest, forest.machine_of(from), &format!("python3 -c \"{script}\""));
    assert_ne!(routes_with_unsent_data(forest, from), "");
}

fn routes_with_unsent_data(forest: &JourneyForest, node: &JourneyNode) -> String {
    run_on(forest, forest.machine_of(node), "ss -Htn state fin-wait-1 '( sport 6222 or dport 6222 )'")
}

pub(super) fn routes_need_no_agent_and_never_leave_the_tunnel(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let machine = forest.machine_of(&nodes[1]);
    let capture = forest.network().capture(&forest.home().join("failed-tunnel.pcap"));

    with_frozen_agent(forest, &nodes[1], || {
        assert!(can_connect(forest, &nodes[1], &nodes[0]));
        run_on(forest, machine, "ip link set forest0 down");
        assert!(!can_connect(forest, &nodes[1], &nodes[0]) && !can_connect(forest, &nodes[0], &nodes[1]));
    });
    wait_until("the agent has repaired the device", || {
        can_connect(forest, &nodes[1], &nodes[0]).then_some(())
    });

    // The firewall holds the routes back while their rules are gone.
    wait_until("the agent has restored its firewall", || {
        run_on(forest, machine, "nft list ruleset").contains("tunnel only").then_some(())
    });
    run_on(forest, machine, "ip -6 rule flush table 6222");
    wait_until("the agent has restored the rules", || {
        can_connect(forest, &nodes[1], &nodes[0]).then_some(())
    });

    send_markers(forest, &nodes);
    assert_eq!(capture.stop_and_search(&["RMSG ".to_owned(), CHAT.to_owned()]), [""; 0]);
}

/// Also shows that the capture finds the markers when there is no tunnel.
pub(super) fn closed_port_keeps_a_forest_plain_until_it_is_opened(journey: &mut Journey) {
    let forest = &journey.forest;
    let nodes = forest.nodes();
    let machines: Vec<_> = nodes.iter().map(|node| forest.machine_of(node)).collect();

    apply_shop(forest, ", encrypt_routes: false").assert_exit_code(0);
    forest.renew_wireguard(&nodes);
    let capture = forest.network().capture(&forest.home().join("plain.pcap"));
    send_markers(forest, &nodes);

    let block =
        "nft 'table inet other { chain input { type filter hook input priority 0; udp dport 6222 drop; }; }'";
    run_on(forest, machines[1], block);
    let error = apply_shop(forest, "").assert_exit_code(1).json()["error"].take();
    assert!(error["message"].as_str().unwrap().contains("no handshake with"), "{error:#}");
    let findings = doctor_findings(forest);
    assert!(matches!(&findings[..], [only] if only["reason"] == "tunnel_no_handshake"), "{findings:#?}");
    assert!(findings[0]["next"].as_str().unwrap().contains("UDP 6222"), "{findings:#?}");
    send_markers(forest, &nodes);
    let sent = if nimsforest::is_fake() { &MARKERS[..] } else { &MARKERS[..3] };
    assert_eq!(capture.stop_and_search(&MARKERS.map(String::from)), sent);

    let routes = route_connections(forest);
    run_on(forest, machines[1], "nft delete table inet other");
    forest.run_ok("node repair grove --timeout 5m");

    assert_routes_are_encrypted(forest);
    assert_eq!(route_connections(forest), routes, "a route was cut");
}

/// Asserts that the nodes report the tunnel, and that webhooks cross no link in plain text.
pub(super) fn assert_routes_are_encrypted(forest: &JourneyForest) {
    let capture = forest.network().capture(&forest.home().join("converted.pcap"));
    let nodes = forest.nodes();
    send_markers(forest, &nodes);

    assert_eq!(capture.stop_and_search(&MARKERS.map(String::from)), [""; 0]);
    assert!(nodes.iter().all(|node| forest.health(node)["routes_encrypted"] == true));
}

/// Returns both ends of each connection to the route port of an engine.
fn route_connections(forest: &JourneyForest) -> BTreeSet<String> {
    let list = "ss -Htn state established sport 6222 | while read -r _ _ ends; do echo $ends; done";
    let listings: Vec<_> =
        forest.nodes().iter().map(|node| run_on(forest, forest.machine_of(node), list)).collect();
    listings.iter().flat_map(|listing| listing.lines()).map(str::to_owned).collect()
}

fn apply_shop(forest: &JourneyForest, engine_keys: &str) -> CapturedCommandOutput {
    shop::write_files(&forest.home().join("shop"));
    let engine = shop::ENGINE_KEYS.replace(" }", &format!("{engine_keys} }}"));
    let keys = format!("{engine}\nports: {{ webhooks: {{ port: 8081, from: [] }} }}");
    run_command(forest.apply_command(&keys).envs(shop::VARIABLES))
}

/// Posts a chat and a payment on each of `nodes` itself, so that only the forest's own traffic can carry them over a link.
fn send_markers(forest: &JourneyForest, nodes: &[JourneyNode]) {
    for node in nodes {
        let number = rand::random();
        // The real NimsForest would need an AI service for a chat.
        let chat = nimsforest::is_fake().then(|| Webhook::chat(number, CHAT));
        for webhook in chat.into_iter().chain([Webhook::payment(number)]) {
            let webhook = webhook.with_header("x-marker", HEADER);
            let post = || forest.on_host(node, |_| WebhookTransport::Http.post(node.ip, webhook.clone()));
            wait_for_value("the node accepts the webhook", post, Result::is_ok).unwrap();
        }
        wait_until_in_soil(forest, &[number]);
    }
}

/// Returns a node that has not the probe's single replica.
fn expendable_node(forest: &JourneyForest) -> JourneyNode {
    let keeper = forest.leader_of(SINGLE_STREAM);
    forest.nodes().into_iter().rfind(|node| *node != keeper).unwrap()
}

/// Runs `work` while `node` has neither a firewall nor an agent that could restore it.
fn with_frozen_agent(forest: &JourneyForest, node: &JourneyNode, work: impl FnOnce()) {
    let machine = forest.machine_of(node);
    run_on(forest, machine, "pkill -STOP -x forest-agent; nft flush ruleset");
    work();
    run_on(forest, machine, "pkill -CONT -x forest-agent");
}

fn can_connect(forest: &JourneyForest, from: &JourneyNode, to: &JourneyNode) -> bool {
    let host = forest.machine_of(from) + 1;
    let script = format!("timeout 2 bash -c 'exec 3<>/dev/tcp/{}/6222'", to.ip);
    forest.network().shell_as(host, "root", &script).output().unwrap().status.success()
}

/// Runs `script` on a machine, which has its own process IDs, and returns its output.
fn run_on(forest: &JourneyForest, machine: usize, script: &str) -> String {
    let JourneyHosts::Ssh(machines) = &forest.hosts else { panic!("this step needs ssh machines") };
    machines.run(machine, script).stdout.trim().to_owned()
}
