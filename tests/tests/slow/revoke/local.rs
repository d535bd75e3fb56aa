//! A local forest has no firewall, so only the credentials and the restarts keep the attacker out.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use async_nats::ConnectOptions;
use async_nats::jetstream::stream;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::command::run_with_timeout;
use forest_tests::http;
use forest_tests::wait::{wait_for_value, wait_until};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::attacker::{
    AttackedShare, CLUSTER_RECORD, FORGED_NODE, REGISTRY, RogueCredentials, RogueServer, SIGNED_DOCUMENT,
};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{assert_none_lost, create_orders_stream, orders_message_count};

const REVOKE: [&str; 3] = ["revoke", "grove", "grove-node-3"];

fn three_node_forest() -> (LocalForestCliFixture, AttackedShare) {
    let cli = LocalForestCliFixture::new();
    let mut plant = cli.command(&["plant", "local", "medium", "--name", "grove", "--env", "API_KEY"]);
    let planted = run_with_timeout(plant.env("API_KEY", "secret-value"));
    assert!(planted.status.success(), "{planted:?}");
    cli.wait_for_members("grove");
    let share = AttackedShare(cli.state.path().join("morpheus/local"));
    (cli, share)
}

/// Returns a value of the `nats` CLI context of `user`.
fn context_value(cli: &LocalForestCliFixture, user: &str, key: &str) -> String {
    let path = cli.state.path().join(format!("config/nats/context/grove.{user}.json"));
    serde_json::from_slice::<Value>(&fs::read(path).unwrap()).unwrap()[key].as_str().unwrap().to_owned()
}

/// Adds a user, and returns the seed of its nkey.
fn add_user(cli: &LocalForestCliFixture, user: &str) -> String {
    cli.run_ok(&["user", "add", "grove", user]);
    fs::read_to_string(context_value(cli, user, "nkey")).unwrap().trim().to_owned()
}

/// Returns whether the server at `address` accepts the nkey `seed`. `ca` is the file of the CA that it must present.
fn accepts_nkey(address: SocketAddr, seed: &str, ca: Option<&str>) -> bool {
    let runtime = Runtime::new().unwrap();
    wait_until(&format!("{address} accepts or rejects the key"), || {
        let options = ConnectOptions::with_nkey(seed.to_owned());
        let options = match ca {
            Some(ca) => options.add_root_certificates(ca.into()).require_tls(true),
            None => options,
        };
        match runtime.block_on(options.connect(address.to_string())) {
            Ok(_) => Some(true),
            Err(err) => err.to_string().contains("authorization violation").then_some(false),
        }
    })
}

fn wait_for_more_acknowledgements(publisher: &BackgroundPublisher) {
    let before = publisher.acknowledged_count();
    wait_until("more messages are acknowledged", || {
        (publisher.acknowledged_count() > before + 20).then_some(())
    });
}

/// Adds a user with the nkey in `attacker`, gives that key to the user `app` too, and changes a variable. It does so both
/// in the signed document and in the cluster record.
fn forge_operator_changes(share: &AttackedShare, attacker: &Value) {
    let clients = json!({"users": {"app": attacker, "canary": attacker}, "from": []});
    share.edit(SIGNED_DOCUMENT, |file| {
        file["document"]["user_credentials"] = clients["users"].clone();
        file["document"]["spec"]["users"]["canary"] = json!({"unrestricted": true});
        file["document"]["env"]["API_KEY"] = "canary".into();
        file["document"]["credentials"]["route"]["password"] = "canary".into();
        file["document"]["counter"] = u64::MAX.into();
    });
    share.edit(CLUSTER_RECORD, |record| {
        record["clients"] = clients;
        record["env"] = json!({"API_KEY": "canary"});
        let credentials = json!({"user": "canary", "password": "canary"});
        record["rotation"] =
            json!({"epoch": 9, "stage": "accepted", "route": credentials, "sys": credentials});
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_locks_out_an_attacker_who_rewrote_the_share_and_no_acknowledged_message_is_lost() {
    let (cli, share) = three_node_forest();
    fs::write(share.0.join("secrets/elm.signed.json"), "{}").unwrap();
    let app_seed = add_user(&cli, "app");
    // A removed user provides a key pair that the forest does not know.
    let attacker_seed = add_user(&cli, "spare");
    let attacker_user = share.read(SIGNED_DOCUMENT)["document"]["user_credentials"]["spare"].clone();
    cli.run_ok(&["user", "remove", "grove", "spare"]);
    let [clients, ingresses, engine_routes, ingress_routes] =
        [4222, 4224, 6222, 6224].map(|port| cli.addresses("grove", port)[..2].to_vec());
    let route_ports = [engine_routes, ingress_routes].concat();
    create_orders_stream(&BlockingJetStreamTestClient::connect(&clients));
    let publisher =
        BackgroundPublisher::start_with_timeout(clients.clone(), "orders.new", Duration::from_secs(5));
    wait_for_more_acknowledgements(&publisher);

    // The attacker opens routes, reads a stream through them, and rewrites the share.
    let stolen = share.credentials();
    let stolen_system_seed = stolen.sys.system_nkey(4222).seed;
    assert!(accepts_nkey(clients[0], stolen_system_seed.expose(), None));
    // Any of the three engines may lead the stream, and requests travel over one route only.
    let all_route_ports = [6222, 6224].map(|port| cli.addresses("grove", port)).concat();
    let rogue = RogueServer::start(FORGED_NODE, 200, &RogueCredentials::from(&stolen), &all_route_ports);
    wait_for_value(
        "the rogue server is routed to all engines and ingress servers",
        || rogue.peers(),
        |peers| peers.len() >= all_route_ports.len(),
    );
    assert!(orders_message_count(&BlockingJetStreamTestClient::connect(&[(rogue.ip, 4222).into()])) > 0);
    forge_operator_changes(&share, &attacker_user);
    share.forge_membership("grove-node-2", &rogue.ip.to_string());
    wait_until("a file takes the place of the lease", || {
        fs::write(share.0.join(".registry.lease"), "canary").ok()
    });
    wait_until("the forged tombstone has stopped the second engine", || {
        http::get((clients[1].ip(), 8222).into(), "/varz").is_err().then_some(())
    });
    wait_for_more_acknowledgements(&publisher);

    let result = cli.run_ok(&REVOKE)["details"].take();
    assert_matches_schema("revoke", &result);
    assert_eq!(result["unknown_nodes"], json!([FORGED_NODE]));
    assert_eq!(
        (&result["exposed_variables"], &result["exposed_forests"]),
        (&json!(["API_KEY"]), &json!(["elm"]))
    );
    share.assert_rebuilt(&["grove-node-1", "grove-node-2"]);

    // No connection and no credential of the attacker's works, even together with the other half of the new ones.
    assert_eq!(rogue.peers(), [""; 0]);
    drop(rogue);
    let new = share.credentials();
    let [old_ca, new_ca] = [&stolen, &new].map(|credentials| credentials.ca.as_ref().unwrap());
    for (route, issuer) in [(&stolen.route, new_ca), (&new.route, old_ca)] {
        let credentials = RogueCredentials { route, issuer, trusted: new_ca };
        RogueServer::start("second-attempt", 201, &credentials, &route_ports).assert_refused_by(&route_ports);
    }
    let ca = context_value(&cli, "app", "ca");
    for (client, ingress) in clients.iter().zip(ingresses) {
        assert!(!accepts_nkey(*client, stolen_system_seed.expose(), None));
        assert!(!accepts_nkey(ingress, &attacker_seed, Some(&ca)));
        assert!(accepts_nkey(ingress, &app_seed, Some(&ca)));
    }

    wait_for_more_acknowledgements(&publisher);
    assert_none_lost(&BlockingJetStreamTestClient::connect(&clients), &publisher.stop().acknowledged);
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    assert_eq!(cli.wait_for_members("grove"), ["grove-node-1", "grove-node-2", "grove-node-4"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_replaces_the_credentials_but_keeps_the_only_copy_of_a_stream_until_the_loss_is_accepted() {
    let (cli, share) = three_node_forest();
    let placement =
        stream::Placement { tags: vec!["node:grove-node-3".to_owned()], ..stream::Placement::default() };
    let config =
        stream::Config { name: "single".to_owned(), placement: Some(placement), ..stream::Config::default() };
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
        .run(async |jetstream| drop(create_stream_with_retry(&jetstream, config).await));
    let stolen = share.credentials();
    let store = share.0.join("forests/grove/grove-node-3/data");

    assert_eq!(cli.run(&["revoke", "grove", "grove-node-7"]).0, Some(3));
    assert_matches_schema("change", &cli.run_ok(&[&REVOKE[..], &["--dry-run"]].concat()));
    assert_eq!(share.credentials(), stolen);

    let (code, refused) = cli.run(&REVOKE);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &json!("data_at_risk")), "{refused:#}");
    assert!(store.exists() && share.credentials().ca != stolen.ca);

    assert_eq!(cli.run(&["repair", "grove"]).1["error"]["reason"], "data_at_risk");
    assert!(store.exists(), "repair should not take the node's directory for a leftover");
    cli.run_ok(&["repair", "grove", "--accept-data-loss"]);
    assert!(!store.exists());
    share.assert_rebuilt(&["grove-node-1", "grove-node-2"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_restores_the_quorum_if_the_attacker_has_taken_half_of_the_votes() {
    let (cli, share) = three_node_forest();
    let monitor = cli.addresses("grove", 8222)[0];
    share.edit(REGISTRY, |registry| {
        registry["forests"]["grove"]["removed"] = json!({"grove-node-2": "2026-01-01T00:00:00Z"});
    });
    // Without the second node, one of the others starts a witness. The attacker makes sure that it is the third.
    wait_until("the witness of the third node has a vote", || {
        if share.read(CLUSTER_RECORD)["witness"]["node"] != "grove-node-3" {
            share.edit(CLUSTER_RECORD, |record| {
                record["witness"] = json!({"node": "grove-node-3", "name": "w-grove-node-3-7", "epoch": 7});
                record["witness_epoch"] = 7.into();
            });
        }
        (http::get(monitor, "/jsz").ok()?.json()["meta_cluster"]["cluster_size"] == 4).then_some(())
    });

    cli.run_ok(&REVOKE);
    cli.wait_until_healthy("grove", 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_signs_no_user_of_a_replayed_document_after_the_nodes_have_deleted_theirs() {
    let (cli, share) = three_node_forest();
    add_user(&cli, "former");
    let replayed = share.read(SIGNED_DOCUMENT);
    cli.run_ok(&["user", "remove", "grove", "former"]);
    let lost_counter = forest_tests::signed::read_document(&share.0, "grove").counter;
    let monitors = cli.addresses("grove", 8222);
    share.edit(REGISTRY, |registry| {
        let since = "2026-01-01T00:00:00Z";
        registry["forests"]["grove"]["removed"] = json!({"grove-node-1": since, "grove-node-2": since});
    });
    wait_until("the forged tombstones have stopped both engines", || {
        monitors[..2].iter().all(|monitor| http::get(*monitor, "/varz").is_err()).then_some(())
    });
    share.replay(&replayed);
    // This is now the machine of an operator who has never seen the removal of the user.
    fs::remove_dir_all(cli.state.path().join("morpheus/documents")).unwrap();

    let result = cli.run_ok(&REVOKE);

    let document = forest_tests::signed::read_document(&share.0, "grove");
    assert!(document.spec.users.is_empty() && document.counter > lost_counter);
    assert!(result["details"]["next_steps"].to_string().contains("former"), "{result:#}");
    cli.wait_until_healthy("grove", 2);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_removes_a_voter_whose_name_is_not_a_node_id() {
    let (cli, share) = three_node_forest();
    let monitor = cli.addresses("grove", 8222)[0];
    let wait_for_voters = |count: u64| {
        wait_until(&format!("the meta group has {count} voters"), || {
            (http::get(monitor, "/jsz").ok()?.json()["meta_cluster"]["cluster_size"] == count).then_some(())
        });
    };
    let stolen = share.credentials();
    let routes = cli.addresses("grove", 6222);
    let rogue =
        RogueServer::start_with_jetstream("Canary_1", 200, &RogueCredentials::from(&stolen), &routes, true);
    wait_for_voters(4);
    drop(rogue);

    cli.run_ok(&REVOKE);

    cli.wait_until_healthy("grove", 2);
    // These are the two nodes and their witness.
    wait_for_voters(3);
}

#[test]
#[ignore = "slow: make test-slow"]
fn health_check_reports_a_route_to_a_non_member_until_it_closes() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let stolen = AttackedShare(cli.state.path().join("morpheus/local")).credentials();
    let rogue =
        RogueServer::start("canary", 200, &RogueCredentials::from(&stolen), &cli.addresses("grove", 6222));

    let peers_check =
        || cli.run(&["status", "grove"]).1["nodes"][0]["health"]["checks"]["peers:reachable"][0].clone();
    let check = wait_for_value("the route is reported", peers_check, |check| {
        check["reason"] == "route_to_non_member"
    });
    assert!(check["output"].as_str().unwrap().contains("canary at 127."), "{check:#}");
    drop(rogue);
    wait_for_value("the warning ends", peers_check, |check| check["status"] == "pass");
}
