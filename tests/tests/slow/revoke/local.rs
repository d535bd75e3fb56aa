//! A local forest has no firewall, so only the pinned certificates keep the attacker out.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::jetstream::stream;
use forest_tests::application_probe::ExternalLogin;
use forest_tests::client::{BackgroundPublisher, BlockingJetStreamTestClient, create_stream_with_retry};
use forest_tests::command::run_with_timeout;
use forest_tests::process::{processes_using, signal};
use forest_tests::stolen_server::{StolenServer, routed_servers};
use forest_tests::wait::{wait_for_value, wait_until};
use forest_tests::{http, signed};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::attacker::{AttackedShare, FORGED_NODE, SIGNED_DOCUMENT};
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::schema::assert_matches_schema;
use crate::common::streams::{assert_none_lost, create_orders_stream, orders_message_count};

const REVOKE: [&str; 4] = ["auth", "revoke", "grove", "grove-node-3"];
const SURVIVORS: [&str; 2] = ["grove-node-1", "grove-node-2"];

fn three_node_forest() -> (LocalForestCliFixture, AttackedShare) {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "medium", "--name", "grove"]);
    cli.wait_for_members("grove");
    let share = AttackedShare(cli.share_dir());
    (cli, share)
}

fn node_dir(cli: &LocalForestCliFixture, number: u8) -> PathBuf {
    cli.share_dir().join(format!("forests/grove/grove-node-{number}"))
}

fn wait_for_more_acknowledgements(publisher: &BackgroundPublisher) {
    let before = publisher.acknowledged_count();
    wait_until("more messages are acknowledged", || {
        (publisher.acknowledged_count() > before + 20).then_some(())
    });
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_closes_the_routes_while_the_share_is_locked_and_replayed_and_restarts_no_other_server() {
    let (cli, share) = three_node_forest();
    cli.run_ok(&["user", "add", "grove", "app", "--unrestricted"]);
    cli.run_ok(&["user", "add", "grove", "former", "--unrestricted"]);
    let replayed = share.read(SIGNED_DOCUMENT);
    cli.run_ok(&["user", "remove", "grove", "former"]);
    let [clients, engine_routes, ingress_routes] =
        [4222, 6222, 6224].map(|port| cli.addresses("grove", port));
    let clients = &clients[..2];
    create_orders_stream(&BlockingJetStreamTestClient::connect(clients));
    let publisher =
        BackgroundPublisher::start_with_timeout(clients.to_vec(), "orders.new", Duration::from_secs(5));
    wait_for_more_acknowledgements(&publisher);
    let mut servers = [1, 2].map(|number| processes_using(&node_dir(&cli, number))).concat();
    servers.retain(|(_, line)| line.contains("nats-server.conf") || line.contains("ingress.conf"));
    assert_eq!(servers.len(), 4, "{servers:?}");

    let stolen = StolenServer::start(
        &node_dir(&cli, 3),
        FORGED_NODE,
        &[&engine_routes[..], &ingress_routes].concat(),
        false,
    );
    assert!(orders_message_count(&BlockingJetStreamTestClient::connect(&[(stolen.ip, 4222).into()])) > 0);
    let lease = share.hold_lease();
    share.replay(&replayed);
    share.forge_membership("grove-node-2", &stolen.ip.to_string());
    // This is now the machine of an operator who has never seen the removal of the user.
    fs::remove_dir_all(cli.state.path().join("morpheus/documents")).unwrap();

    let command = cli.start(&REVOKE);
    stolen.assert_refused_by(&[&engine_routes[..2], &ingress_routes[..2]].concat());
    assert!(
        share.read(SIGNED_DOCUMENT) == replayed,
        "the routes should close before the share can be written"
    );
    fs::remove_dir_all(lease).unwrap();
    let output = command.wait_with_output();
    assert!(output.status.success(), "{output:?}");

    share.assert_members(&SURVIVORS);
    assert_eq!(signed::read_document(&share.0, "grove").spec.users().len(), 1);
    assert!(servers.iter().all(|server| cli.processes().contains(server)), "a server was restarted");
    wait_for_more_acknowledgements(&publisher);
    assert_none_lost(&BlockingJetStreamTestClient::connect(clients), &publisher.stop().acknowledged);
    cli.run_ok(&["grow", "grove", "--nodes", "1"]);
    assert_eq!(cli.wait_for_members("grove"), ["grove-node-1", "grove-node-2", "grove-node-4"]);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoking_a_former_member_lists_commands_that_replace_the_root_and_the_mqtt_password() {
    let cli = LocalForestCliFixture::new();
    let spec = "name: grove\nnodes: 2\nclients: { mqtt: true }\nusers: { sensor: { unrestricted: true } }\n\
                server: { jetstream: { key: '${STORE_KEY}' }, server_metadata: { rack: '${RACK}' } }";
    let applied = run_with_timeout(
        cli.apply_command(spec, &[]).env("STORE_KEY", "canary-key").env("RACK", "canary-rack"),
    );
    assert!(applied.status.success(), "{applied:?}");
    cli.run_ok(&["auth", "rotate", "grove", "--ca"]);
    let seen = signed::read_document(&cli.share_dir(), "grove");
    cli.run_ok(&["shrink", "grove", "grove-node-2"]);
    let new_login = cli.run_ok(&["user", "add", "grove", "sensor"])["details"].take();
    let mut old_login = new_login.clone();
    let stolen_password = cli.state.path().join("stolen-password");
    fs::copy(new_login["mqtt_password_file"].as_str().unwrap(), &stolen_password).unwrap();
    old_login["mqtt_password_file"] = json!(stolen_password);
    let publish = |login: &Value| {
        serde_json::from_value::<ExternalLogin>(login.clone()).unwrap().publish_over_mqtt("site.a", "1")
    };
    wait_until("the stolen password works", || publish(&old_login).ok());

    let details = cli.run_ok(&["auth", "revoke", "grove", "grove-node-2"])["details"].take();

    assert_matches_schema("revoke", &details);
    let commands_for = |name: &str| {
        let found = details["exposed"].as_array().unwrap().iter().find(|exposed| exposed["secret"] == name);
        found.map(|exposed| exposed["commands"].as_array().unwrap().clone())
    };
    assert_eq!((commands_for("store key"), commands_for("variable STORE_KEY")), (Some(Vec::new()), None));
    assert_eq!(commands_for("variable RACK").unwrap()[0], "morpheus env grove RACK");
    for command in ["key of its intermediate CA", "MQTT password of user sensor"]
        .map(|name| commands_for(name).unwrap())
        .concat()
    {
        cli.run_ok(&command.as_str().unwrap().split(' ').skip(1).collect::<Vec<_>>());
    }
    let document = signed::read_document(&cli.share_dir(), "grove");
    assert!(document.former_members()[0].is_revoked);
    assert!(!seen.client_ca_bundle().contains(&document.root.certificate));
    wait_until("the new password works", || publish(&new_login).ok());
    // The return code 5 means "not authorized".
    let refusal = publish(&old_login).unwrap_err().to_string();
    assert!(refusal.contains("[0, 5]"), "{refusal}");
}

#[test]
#[ignore = "slow: make test-slow"]
fn killed_revocation_closes_the_routes_but_keeps_the_only_copy_of_a_stream_until_the_loss_is_accepted() {
    let (cli, share) = three_node_forest();
    let placement =
        stream::Placement { tags: vec!["node:grove-node-3".to_owned()], ..stream::Placement::default() };
    let config =
        stream::Config { name: "single".to_owned(), placement: Some(placement), ..stream::Config::default() };
    BlockingJetStreamTestClient::connect(&cli.addresses("grove", 4222))
        .run(async |jetstream| drop(create_stream_with_retry(&jetstream, config).await));
    let key_count = || signed::read_document(&share.0, "grove").admitted().count();
    let store = node_dir(&cli, 3).join("data");

    assert_eq!(cli.run(&["auth", "revoke", "grove", "grove-node-7"]).0, Some(3));
    assert_matches_schema("change", &cli.run_ok(&[&REVOKE[..], &["--dry-run"]].concat()));
    assert_eq!(key_count(), 3);

    let routes = cli.addresses("grove", 6222);
    let stolen = StolenServer::start(&node_dir(&cli, 3), FORGED_NODE, &routes, false);
    fs::write(share.0.join(SIGNED_DOCUMENT), "{").unwrap();
    silent_member_does_not_keep_the_others_routes_open(&cli, &stolen);

    let (code, refused) = cli.run(&REVOKE);
    assert_eq!((code, &refused["error"]["reason"]), (Some(1), &json!("data_at_risk")), "{refused:#}");
    assert!(store.exists() && key_count() == 2);
    stolen.assert_refused_by(&routes[..2]);

    assert_eq!(cli.run(&["node", "repair", "grove"]).1["error"]["reason"], "data_at_risk");
    assert!(store.exists(), "repair should not take the node's directory for a leftover");
    cli.run_ok(&["node", "repair", "grove", "--accept-data-loss"]);
    assert!(!store.exists());
    share.assert_members(&SURVIVORS);
    // The lost stream stays offline until it is restored, so the forest as a whole still has a warning.
    wait_for_value(
        "both survivors are healthy",
        || cli.run(&["status", "grove"]).1,
        |status| (0..2).all(|index| status["nodes"][index]["health"]["status"] == "pass"),
    );
}

/// Starts a revocation while the first node's agent is frozen, and kills it once the other routes are closed.
fn silent_member_does_not_keep_the_others_routes_open(cli: &LocalForestCliFixture, stolen: &StolenServer) {
    let (agent, _) =
        processes_using(&node_dir(cli, 1)).into_iter().find(|(_, line)| line.contains("agent.yaml")).unwrap();
    signal(agent, Signal::STOP);

    let mut command = cli.start(&REVOKE);

    wait_until("only the silent member has a route", || {
        routed_servers(stolen.ip).filter(|servers| *servers == ["grove-node-1"])
    });
    let _ = command.kill();
    signal(agent, Signal::CONT);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_restores_the_quorum_and_removes_a_voter_with_which_the_attacker_has_half_of_the_votes() {
    // The agent removes a voter whose name is not a node ID, and morpheus any other.
    for name in ["Canary_1", "extra-voter"] {
        let (cli, _) = three_node_forest();
        let monitor = cli.addresses("grove", 8222)[0];
        let wait_for_voters = |count: u64| {
            wait_until(&format!("the meta group has {count} voters"), || {
                (http::get(monitor, "/jsz").ok()?.json()["meta_cluster"]["cluster_size"] == count)
                    .then_some(())
            });
        };
        let _stolen = StolenServer::start(&node_dir(&cli, 3), name, &cli.addresses("grove", 6222), true);
        wait_for_voters(4);

        cli.run_ok(&REVOKE);

        cli.wait_until_healthy("grove", 2);
        // These are the two nodes and their witness.
        wait_for_voters(3);
    }
}

#[test]
#[ignore = "slow: make test-slow"]
fn health_check_reports_a_route_to_a_non_member_until_it_closes() {
    let cli = LocalForestCliFixture::new();
    cli.run_ok(&["plant", "local", "small", "--name", "grove"]);
    let stolen = StolenServer::start(&node_dir(&cli, 1), "canary", &cli.addresses("grove", 6222), false);

    let peers_check =
        || cli.run(&["status", "grove"]).1["nodes"][0]["health"]["checks"]["peers:reachable"][0].clone();
    let check = wait_for_value("the route is reported", peers_check, |check| {
        check["reason"] == "route_to_non_member"
    });
    assert!(check["output"].as_str().unwrap().contains("canary"), "{check:#}");
    drop(stolen);
    wait_for_value("the warning ends", peers_check, |check| check["status"] == "pass");
}
