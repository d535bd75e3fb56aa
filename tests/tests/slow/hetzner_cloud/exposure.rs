//! What a cloud forest shows to the internet, and what morpheus believes of what comes back from it.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use forest_tests::client::{BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::cloud::cli_host::run_command;
use forest_tests::cloud::{
    CLI_HOST, CloudServerSimulationMode, FakeAgentResponses, OperatorMachineFixture, SimulatedCloud,
};
use forest_tests::executables::write_script;
use forest_tests::netns::TcpConnectOutcome;
use forest_tests::wait::wait_for_value;
use forest_tests::{http, nats, signed};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, RootCertStore};
use serde_json::{Value, json};

use crate::common::cloud::{cloud_with_backing, healthy_cloud};

/// Every path that the agent's port serves.
const AGENT_PATHS: [&str; 8] =
    ["/", "/health", "/livez", "/readyz", "/events", "/forest", "/streams", "/metrics"];

/// An ssh that runs the real one against a real sshd, which has the host key in `$HOME/host_key`.
const SSH_TO_REAL_SSHD: &str = r#"#!/bin/sh
sshd="mount -t tmpfs none /run; mkdir /run/sshd; exec /usr/sbin/sshd -i -f /dev/null -h $HOME/host_key"
exec /usr/bin/ssh -F /dev/null -o "ProxyCommand=unshare --mount sh -c '$sshd'" "$@"
"#;

fn plant(cli: &OperatorMachineFixture, args: &[&str]) -> forest_tests::cloud::CapturedCommandOutput {
    run_command(&mut cli.plant_command(&nats::server(), &[&["--name", "grove"], args].concat()))
}

fn firewall_rules(cloud: &SimulatedCloud) -> Vec<Value> {
    cloud.api.project().resources("firewalls").remove(0)["rules"].as_array().unwrap().clone()
}

/// Returns the sources that the provider's firewall allows on port 8222, without the forest's own servers.
fn other_monitoring_sources(cloud: &SimulatedCloud) -> Vec<Value> {
    let rules = firewall_rules(cloud);
    let sources = |port: &str| {
        rules.iter().find(|rule| rule["port"] == port).unwrap()["source_ips"].as_array().unwrap()
    };
    sources("8222").iter().filter(|source| !sources("6222").contains(source)).cloned().collect()
}

/// Completes a TLS handshake that verifies `name` against the forest's CA, and returns the server's certificate.
fn fetch_certificate(mut stream: TcpStream, ca_pem: &str, name: ServerName<'static>) -> Vec<u8> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes()).unwrap()).unwrap();
    let config =
        forest_basics::http::tls_client_builder().with_root_certificates(roots).with_no_client_auth();
    let mut connection = ClientConnection::new(Arc::new(config), name).unwrap();
    connection.complete_io(&mut stream).unwrap();
    connection.peer_certificates().unwrap()[0].to_vec()
}

fn lists_address(certificate: &[u8], address: Ipv6Addr) -> bool {
    certificate.windows(16).any(|bytes| bytes == address.octets())
}

#[test]
#[ignore = "slow: make test-slow"]
fn default_forest_reveals_no_stream_name_subject_or_node_address_to_an_outside_host() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    plant(&cli, &["--nodes", "2", "--monitoring", "operator"]).assert_exit_code(0);
    cli.run(&["user", "add", "grove", "shop", "--publish", "canary.>"]).assert_exit_code(0);
    let network = cloud.network();
    let servers = cloud.server_hosts();
    let (first_host, first_ip) = servers[0];
    network.in_namespace(first_host, || {
        BlockingJetStreamTestClient::connect(&[([127, 0, 0, 1], 4222).into()]).run(async |jetstream| {
            let subjects = vec!["canary.orders".to_owned()];
            let config =
                async_nats::jetstream::stream::Config { name: "CANARY".into(), subjects, ..<_>::default() };
            create_stream_with_retry(&jetstream, config).await;
        });
    });
    // A node has a public address and one on the simulated network's own prefix.
    let addresses = |(host, ip): &(usize, Ipv6Addr)| [*ip, network.address(*host)];
    let all_addresses: Vec<Ipv6Addr> = servers.iter().flat_map(addresses).collect();
    let leaks = |text: &str| -> Vec<String> {
        let canaries = all_addresses.iter().map(ToString::to_string).chain(["canary".to_owned()]);
        canaries.filter(|canary| text.to_lowercase().contains(canary)).collect()
    };
    let get = |host, address: SocketAddr, path: &str| {
        network.in_namespace(host, || http::get(address, path)).unwrap().body
    };

    // The operator and the nodes do see these things.
    let monitor = SocketAddr::from((first_ip, 8222));
    let is_open = |outcome: &TcpConnectOutcome| *outcome == TcpConnectOutcome::Open;
    wait_for_value("the operator reaches port 8222", || network.try_connect(CLI_HOST, monitor), is_open);
    assert!(!leaks(&get(CLI_HOST, monitor, "/routez")).is_empty());
    assert!(!leaks(&get(first_host, (first_ip, 8223).into(), "/forest")).is_empty());
    assert!(get(first_host, (first_ip, 8223).into(), "/streams").contains("CANARY"));
    assert_eq!(other_monitoring_sources(&cloud), ["2001:db8:f0e5::/64"]);

    let outside = cloud.add_outside_host();
    let ca = signed::read_document(&cloud.share_dir(), "grove").root.certificate;
    for server @ (host, ip) in &servers {
        let listeners = network.run(*host, &["ss", "-Hltn"]).unwrap();
        let port = |line: &str| line.split_whitespace().nth(3)?.rsplit(':').next()?.parse::<u16>().ok();
        let mut ports: BTreeSet<u16> = listeners.lines().filter_map(port).collect();
        assert!(ports.contains(&8222) && ports.contains(&6222), "{listeners}");
        ports.retain(|port| is_open(&network.try_connect(outside, (*ip, *port))));
        assert_eq!(ports, BTreeSet::from([4224, 8223]));

        for path in AGENT_PATHS {
            let body = get(outside, (*ip, 8223).into(), path);
            assert_eq!(leaks(&body), [""; 0], "{path}: {body}");
        }
        let livez: Value = serde_json::from_str(&get(outside, (*ip, 8223).into(), "/livez")).unwrap();
        let node = livez["node_id"].as_str().unwrap();
        let connect = |port: u16| network.in_namespace(outside, || TcpStream::connect((*ip, port))).unwrap();
        // The agent's certificate is self-signed, so any other of its name and key verifies it.
        let own = cloud
            .node_key(node)
            .issue_agent_certificate(&node.parse().unwrap(), jiff::Timestamp::now())
            .unwrap();
        let certificate =
            fetch_certificate(connect(8223), &own.certificate, node.to_owned().try_into().unwrap());
        assert!(!all_addresses.iter().any(|address| lists_address(&certificate, *address)));

        let ingress = connect(4224);
        let mut greeting = String::new();
        BufReader::new(&ingress).read_line(&mut greeting).unwrap();
        assert!(greeting.starts_with("INFO ") && leaks(&greeting).is_empty(), "{greeting}");
        // Clients verify the address that they dialed, so this certificate has the addresses of its own machine.
        let certificate = fetch_certificate(ingress, &ca, ServerName::IpAddress((*ip).into()));
        let mut listed = all_addresses.iter().filter(|address| lists_address(&certificate, **address));
        assert!(
            lists_address(&certificate, *ip) && listed.all(|address| addresses(server).contains(address))
        );
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn both_firewalls_follow_the_monitoring_and_client_settings() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    plant(&cli, &["small", "--monitoring", "open"]).assert_exit_code(0);
    monitoring_open_allows_any_address_on_the_node_and_in_the_cloud_firewall(&cloud);
    applied_monitoring_from_closes_and_opens_the_port_on_the_node_and_in_the_cloud_firewall(&cloud, &cli);
    application_port_follows_the_spec_in_both_firewalls(&cloud, &cli);
    enabled_protocols_are_open_to_the_client_networks_on_the_node_and_in_the_cloud_firewall(&cloud, &cli);
    foreign_rules_survive_a_repair_and_a_growth_and_an_exposing_one_is_reported(&cloud, &cli);
}

fn foreign_rules_survive_a_repair_and_a_growth_and_an_exposing_one_is_reported(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let foreign = [
        json!({"direction": "in", "protocol": "tcp", "port": "9100", "source_ips": ["::/0"], "description": "metrics"}),
        json!({"direction": "in", "protocol": "tcp", "port": "6000-7000", "source_ips": ["::/0"], "description": null}),
        json!({"direction": "out", "protocol": "tcp", "port": "any", "destination_ips": ["::/0"], "description": null}),
    ];
    let mut rules = firewall_rules(cloud);
    rules.retain(|rule| rule["port"] != "8223");
    rules.extend_from_slice(&foreign);
    cloud.api.project().table("firewalls").values_mut().next().unwrap()["rules"] = json!(rules);
    cloud.grant_ssh_access(cli);

    let doctor = cli.run(&["doctor", "grove", "--json"]).assert_exit_code(4).json();
    let findings = doctor["findings"].as_array().unwrap();
    assert_eq!(
        findings.iter().filter(|finding| finding["reason"] == "port_exposed").count(),
        1,
        "{doctor:#}"
    );
    assert!(doctor["notes"].to_string().contains("8223/tcp"), "{doctor:#}");

    let repair = cli.run(&["node", "repair", "grove", "--yes", "--json"]).assert_exit_code(0).json();
    assert!(repair["changes"].to_string().contains("opens 8223/tcp"), "{repair:#}");
    assert!(repair["warnings"].to_string().contains("6000-7000/tcp"), "{repair:#}");
    assert!(firewall_rules(cloud).iter().any(|rule| rule["port"] == "8223"));

    cli.run(&["grow", "grove", "--nodes", "1", "--yes"]).assert_exit_code(0);
    let rules = firewall_rules(cloud);
    assert!(rules.ends_with(&foreign), "{rules:?}");
}

fn application_port_follows_the_spec_in_both_firewalls(cloud: &SimulatedCloud, cli: &OperatorMachineFixture) {
    let (host, ip) = cloud.server_hosts()[0];
    let _application = cloud.network().listen(host, (Ipv6Addr::UNSPECIFIED, 8081));
    let outside = cloud.add_outside_host();
    let rule = || firewall_rules(cloud).into_iter().find(|rule| rule["port"] == "8081");
    for (network, source, is_open) in [("192.0.2.0/24", "192.0.2.0/24", false), ("any", "0.0.0.0/0", true)] {
        let spec = format!("name: grove\nports: {{ webhooks: {{ port: 8081, from: [{network}] }} }}");
        fs::write(cli.path("spec.yaml"), spec).unwrap();
        cli.run(&["apply", "-f", "spec.yaml", "--yes"]).assert_exit_code(0);
        assert_eq!(rule().unwrap()["source_ips"][0], source);
        wait_for_value(
            "the node's firewall follows the spec",
            || cloud.network().try_connect(outside, (ip, 8081)),
            |outcome| (*outcome == TcpConnectOutcome::Open) == is_open,
        );
    }
    fs::write(cli.path("spec.yaml"), "name: grove").unwrap();
    cli.run(&["apply", "-f", "spec.yaml", "--yes"]).assert_exit_code(2);
    cli.run(&["apply", "-f", "spec.yaml", "--yes", "--prune"]).assert_exit_code(0);
    assert_eq!(rule(), None);
}

fn monitoring_open_allows_any_address_on_the_node_and_in_the_cloud_firewall(cloud: &SimulatedCloud) {
    let (_, ip) = cloud.server_hosts()[0];
    assert_eq!(cloud.network().try_connect(cloud.add_outside_host(), (ip, 8222)), TcpConnectOutcome::Open);
    assert_eq!(other_monitoring_sources(cloud), ["0.0.0.0/0", "::/0"]);
}

fn applied_monitoring_from_closes_and_opens_the_port_on_the_node_and_in_the_cloud_firewall(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let (_, ip) = cloud.server_hosts()[0];
    let outside = cloud.add_outside_host();
    for (network, sources, is_open) in
        [("192.0.2.0/24", &["192.0.2.0/24"][..], false), ("any", &["0.0.0.0/0", "::/0"], true)]
    {
        fs::write(cli.path("spec.yaml"), format!("name: grove\nmonitoring_from: [{network}]")).unwrap();
        cli.run(&["apply", "-f", "spec.yaml", "--yes"]).assert_exit_code(0);
        assert_eq!(other_monitoring_sources(cloud), sources);
        wait_for_value(
            "the node's firewall follows the spec",
            || cloud.network().try_connect(outside, (ip, 8222)),
            |outcome| (*outcome == TcpConnectOutcome::Open) == is_open,
        );
    }
}

fn enabled_protocols_are_open_to_the_client_networks_on_the_node_and_in_the_cloud_firewall(
    cloud: &SimulatedCloud,
    cli: &OperatorMachineFixture,
) {
    let (_, ip) = cloud.server_hosts()[0];
    let outside = cloud.add_outside_host();
    let cloud_sources = |port: u16| {
        let rules = cloud.api.project().resources("firewalls").remove(0)["rules"].take();
        let rule =
            rules.as_array()?.iter().find(|rule| rule["port"].as_str() == Some(port.to_string().as_str()))?;
        Some(rule["source_ips"].clone())
    };
    for (network, is_open) in [("any", true), ("192.0.2.0/24", false)] {
        let clients = format!("from: [{network}], websocket: 9443, mqtt: true, leafnodes: true");
        fs::write(
            cli.path("spec.yaml"),
            format!("name: grove\nusers: {{ app: {{}} }}\nclients: {{ {clients} }}"),
        )
        .unwrap();
        cli.run(&["apply", "-f", "spec.yaml", "--yes"]).assert_exit_code(0);
        assert_eq!(cloud_sources(8443), None);
        for port in [7422, 8883, 9443] {
            assert_eq!(cloud_sources(port).unwrap(), cloud_sources(4224).unwrap());
            wait_for_value(
                "the node's firewall follows the spec",
                || cloud.network().try_connect(outside, (ip, port)),
                |outcome| (*outcome == TcpConnectOutcome::Open) == is_open,
            );
        }
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn forged_load_without_tls_makes_auto_grow_add_no_node() {
    let responses = FakeAgentResponses { forged_cpu: Some(99.0), ..FakeAgentResponses::healthy() };
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::FakeAgent(responses));
    plant(&cli, &["small", "--monitoring", "operator"]).assert_exit_code(0);
    cloud.register_members("grove");

    let report = cli.run(&["grow", "grove", "--auto", "-vv"]).assert_exit_code(0);

    assert!(report.stderr.contains(":8222/varz: 200"), "the forged figure was not fetched: {report:?}");
    let report = report.json();
    assert_eq!((&report["avg_cpu_percent"], &report["added"]), (&json!(1.0), &json!([])), "{report:#}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn agent_that_responds_only_without_tls_is_never_believed() {
    let responses = FakeAgentResponses { accepts_tls: false, ..FakeAgentResponses::healthy().with_cpu(99.0) };
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::FakeAgent(responses));
    let refusal = plant(&cli, &["small", "--timeout", "2s"]);
    assert!(refusal.code != Some(0) && refusal.stderr.contains("TLS connection"), "{refusal:?}");
    cloud.register_members("grove");

    let assert_not_believed = |cli: &OperatorMachineFixture, cause: &str| {
        let status = cli.run(&["status", "grove"]).assert_exit_code(4).stdout;
        assert!(status.contains(cause) && !status.contains("pass"), "{status}");
        let report = cli.run(&["grow", "grove", "--auto"]).assert_exit_code(0).json();
        assert_eq!((&report["cpu_high"], &report["added"]), (&json!(false), &json!([])), "{report:#}");
    };
    assert_not_believed(&cli, "TLS connection");
    // A machine that has never seen the forest knows no key.
    fs::remove_dir_all(cloud.share_dir().join("secrets")).unwrap();
    assert_not_believed(&cloud.cli_host(), "grove-node-1");
}

#[test]
#[ignore = "slow: make test-slow"]
fn first_ssh_contact_accepts_only_the_host_key_from_the_user_data() {
    let (cloud, planter) = healthy_cloud();
    plant(&planter, &["--nodes", "2"]).assert_exit_code(0);
    cloud.register_members("grove");
    let host_key = |node: &str| {
        let project = cloud.api.project();
        let created = project
            .request_log
            .iter()
            .rfind(|request| request.body["name"] == node && request.body["user_data"].is_string());
        let user_data: Value =
            serde_saphyr::from_str(created.unwrap().body["user_data"].as_str().unwrap()).unwrap();
        user_data["ssh_keys"]["ed25519_private"].as_str().unwrap().to_owned()
    };
    let log_in_to_first_node = |key: String| {
        let cli = cloud.cli_host();
        fs::create_dir(cli.path("bin")).unwrap();
        write_script(&cli.path("bin/ssh"), SSH_TO_REAL_SSHD);
        fs::write(cli.path("host_key"), key).unwrap();
        fs::set_permissions(cli.path("host_key"), fs::Permissions::from_mode(0o600)).unwrap();
        cli.run(&["logs", "grove", "grove-node-1"]).assert_exit_code(1).stderr
    };

    // This sshd has no authorized key. It is asked only after ssh has accepted the host.
    let genuine = log_in_to_first_node(host_key("grove-node-1"));
    assert!(genuine.contains("Permission denied"), "{genuine}");
    let impostor = log_in_to_first_node(host_key("grove-node-2"));
    assert!(impostor.contains("Host key verification failed"), "{impostor}");
}
