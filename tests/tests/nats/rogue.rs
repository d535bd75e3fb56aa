//! Rogue servers try to join a forest with the correct cluster name, and in some cases the correct password.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use forest_core::ca::{CertificateAuthority, DEFAULT_CERTIFICATE_TTL};
use forest_core::cluster_record::{ClusterRecordDocument, SharedClusterRecord};
use forest_core::registry::SharedDocument as _;
use forest_tests::node::{Node, node_builder};
use forest_tests::process::signal;
use forest_tests::wait::wait_until;
use forest_tests::{http, nats, rogue_server};
use jiff::Timestamp;
use rustix::process::Signal;
use serde_json::{Value, json};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// The kinds of invalid credentials that a rogue server presents.
const ROGUE_CASES: [&str; 4] =
    ["no password", "no certificate", "another forest's certificate", "an expired certificate"];

/// Returns the TLS lines of the rogue server's `cluster` block for the case `case`.
fn tls_config_for(case: &str, record: &SharedClusterRecord, ip: IpAddr, dir: &Path) -> String {
    let ca = record.credentials.ca.as_ref().unwrap();
    let now = Timestamp::now();
    match case {
        "no certificate" => String::new(),
        "another forest's certificate" => {
            let other = CertificateAuthority::generate(&"grove".parse().unwrap(), now).unwrap();
            // The rogue trusts the forest's CA, so any rejection comes from the forest.
            rogue_server::tls_config(
                &rogue_server::issue_certificate(&other, ip, now, DEFAULT_CERTIFICATE_TTL),
                ca,
                dir,
            )
        }
        "an expired certificate" => {
            rogue_server::tls_config(&rogue_server::issue_certificate(ca, ip, now - DAY * 9, DAY), ca, dir)
        }
        _ => rogue_server::trusted_tls_config(record, ip, dir),
    }
}

fn start_rogue_server(server: &Path, grove: &Node, case: &str, ip: IpAddr) -> Child {
    let secrets = fs::read(grove.path("share/secrets/grove.json")).unwrap();
    let record = ClusterRecordDocument::parse(&secrets).unwrap().record().unwrap().clone();
    let user = match case {
        "no password" => String::new(),
        _ => format!("{}:{}@", record.credentials.route.user, record.credentials.route.password.expose()),
    };
    let text = format!(
        "server_name: rogue\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\n\
         jetstream {{ store_dir: \"{store}\" }}\n\
         cluster {{ name: grove, listen: \"{ip}:6222\", {tls}\nroutes: [\"nats://{user}{node_ip}:6222\", \"nats://{user}{node_ip}:6223\"] }}\n",
        store = grove.path("rogue").display(),
        node_ip = grove.ip,
        tls = tls_config_for(case, &record, ip, &grove.path("")),
    );
    let config = grove.path("rogue.conf");
    fs::write(&config, text).unwrap();
    Command::new(server).arg("-c").arg(&config).stderr(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()
}

#[test]
#[ignore = "needs nats-server: make test"]
fn server_without_a_valid_password_and_certificate_cannot_join() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).start();
    grove.wait_until_healthy();
    let ip: IpAddr = "127.254.254.254".parse().unwrap();
    for case in ROGUE_CASES {
        let rejection_counts = || {
            let log = |name: &str| fs::read_to_string(grove.path(&format!("state/log/{name}.log"))).unwrap();
            ["engine", "witness"].map(|name| {
                let log = log(name).to_lowercase();
                ["tls route handshake error", "authentication error"].map(|word| log.matches(word).count())
            })
        };
        let before = rejection_counts();
        let mut rogue = start_rogue_server(&server, &grove, case, ip);
        // Both the engine and the witness must reject it.
        wait_until(&format!("the engine and the witness both reject the rogue server ({case})"), || {
            rejection_counts().iter().zip(&before).all(|(now, before)| now != before).then_some(())
        });
        let id = http::get((ip, 8222).into(), "/varz").unwrap().json();
        let id = id["server_id"].as_str().unwrap().to_owned();
        let routes = http::get((grove.ip, 8222).into(), "/routez").unwrap().body;
        let meta = http::get((grove.ip, 8222).into(), "/jsz").unwrap().json();
        signal(rogue.id(), Signal::KILL);
        rogue.wait().unwrap();
        assert!(!routes.contains(&id), "{case}: {routes}");
        assert_eq!(
            meta["meta_cluster"]["cluster_size"], 2,
            "{case}: the meta group should have only the node and its witness: {meta:#}"
        );
    }
    grove.wait_until_healthy();
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}

/// An attacker with write access to the share can register a node whose server uses a certificate stolen from another
/// node.
#[test]
#[ignore = "needs nats-server: make test"]
fn no_route_is_opened_to_a_server_with_another_address_in_its_certificate() {
    let server = nats::server();
    let mut grove = node_builder("grove-node-1", &server).start();
    grove.wait_until_healthy();
    let secrets = fs::read(grove.path("share/secrets/grove.json")).unwrap();
    let record = ClusterRecordDocument::parse(&secrets).unwrap().record().unwrap().clone();
    let (ip, other_ip): (IpAddr, IpAddr) =
        ("127.254.254.253".parse().unwrap(), "127.254.254.252".parse().unwrap());
    let text = format!(
        "server_name: grove-node-2\nlisten: \"{ip}:4222\"\nhttp: \"{ip}:8222\"\n\
         cluster {{ name: grove, listen: \"{ip}:6222\", {} }}\n",
        rogue_server::trusted_tls_config(&record, other_ip, &grove.path("")),
    );
    let config = grove.path("rogue.conf");
    fs::write(&config, text).unwrap();
    let mut rogue = Command::new(&server)
        .arg("-c")
        .arg(&config)
        .stderr(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("the rogue server responds on its monitoring port", || {
        http::get((ip, 8222).into(), "/varz").ok()
    });

    let mut registry: Value = serde_json::from_slice(&fs::read(&grove.registry).unwrap()).unwrap();
    let entry = json!({"id": "grove-node-2", "ip": ip, "forest_id": "grove"});
    registry["nodes"]["grove"].as_array_mut().unwrap().push(entry);
    let new = grove.registry.with_extension("new");
    fs::write(&new, registry.to_string()).unwrap();
    fs::rename(&new, &grove.registry).unwrap();

    wait_until("the engine logs the certificate's address mismatch", || {
        let log = fs::read_to_string(grove.path("state/log/engine.log")).unwrap();
        log.contains(&format!("certificate is valid for {other_ip}, not {ip}")).then_some(())
    });
    let check = grove.wait_for_reason("peers:reachable", "peer_no_route");
    assert!(check["output"].as_str().unwrap().contains("grove-node-2"), "{check:#}");
    signal(rogue.id(), Signal::KILL);
    rogue.wait().unwrap();
    assert_eq!(grove.stop(), Some(0));
    assert_eq!(grove.processes(), []);
}
