//! On remote machines, the provider ends the node's access to the share, or the operator does.

use forest_core::keys::OperatorKey;
use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::cloud::cli_host::{run_command, stripped_agent_binary};
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_until;
use forest_tests::{nats, nimsforest};
use serde_json::json;

use super::attacker::{AttackedShare, FORGED_NODE, REGISTRY, SIGNED_DOCUMENT};
use crate::common::cloud::{cloud_with_backing, reported_node_ids};
use crate::common::ssh::{
    machines_with_share, morpheus_command, retry_until_success, run_morpheus, run_plant,
};

const SURVIVORS: [&str; 2] = ["grove-node-1", "grove-node-2"];

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_deletes_the_share_account_and_the_cloud_server_although_the_forest_record_is_forged() {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    run_command(&mut cli.plant_command(&nats::server(), &["medium", "--name", "grove"])).assert_exit_code(0);
    cloud.grant_ssh_access(&cli);
    let healthy_status = || {
        wait_until("the forest is healthy", || {
            Some(cli.run(&["status", "grove", "--json"])).filter(|status| status.code == Some(0))
        })
    };
    healthy_status();
    let account = cloud.subaccount("grove-node-3");
    let url = format!("https://{}/{REGISTRY}", cloud.storage.subaccount_host());
    let read_share = || cli.http_status(&url, &format!("{}:{}", account.username, account.password));
    assert_eq!(read_share(), "200");
    let share = AttackedShare(cloud.share_dir());
    share.forge_membership("grove-node-2", "2001:db8:f0e5:ffff::1");
    share.edit(REGISTRY, |registry| registry["forests"]["grove"]["network"] = "canary".into());
    share.obstruct_updates();

    cli.run(&["auth", "revoke", "grove", FORGED_NODE, "--yes"]).assert_exit_code(3);
    cli.run(&["auth", "revoke", "grove", "grove-node-3", "--yes"]).assert_exit_code(0);

    assert_eq!(read_share(), "401");
    assert_eq!(Vec::from_iter(cloud.api.project().names("servers")), SURVIVORS);
    share.assert_members(&SURVIVORS);
    assert_eq!(reported_node_ids(&healthy_status().json()), SURVIVORS);

    // The command can be repeated although the server is gone.
    cli.run(&["auth", "revoke", "grove", "grove-node-3", "--yes"]).assert_exit_code(0);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_removes_a_node_that_still_runs_and_reaches_the_share_and_offers_to_rotate_the_root() {
    let machines = machines_with_share(3);
    let _ = run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --json --yes")
        .assert_exit_code(0);
    let _ = retry_until_success(&machines, "status grove");
    let share = AttackedShare(machines.path("share"));
    let root = || forest_tests::signed::read_document(&share.0, "grove").root.fingerprint();
    let old_root = root();
    // A frozen agent reads nothing from the share, and does not stop its server.
    let _ = machines.run(3, "kill -STOP $(pgrep -x forest-agent)").assert_exit_code(0);
    share.forge_membership("grove-node-2", "192.0.2.99");
    share.obstruct_updates();

    let mut revoke = PtySession::start(&mut morpheus_command(&machines, "auth revoke grove grove-node-3"));
    for (prompt, answer) in
        [("type grove to confirm", "grove"), ("Start that now?", "y"), ("apply this plan?", "y")]
    {
        revoke.wait_for_text(prompt);
        revoke.type_line(answer);
    }
    let (status, output) = revoke.wait_with_output();
    assert!(status.success() && output.contains("reaches the share"), "{output}");
    assert_ne!(root(), old_root);

    share.assert_members(&SURVIVORS);
    let _ = machines.run(3, "pgrep -f nats-server.conf").assert_exit_code(0);
    assert_eq!(reported_node_ids(&retry_until_success(&machines, "status grove --json").json()), SURVIVORS);
}

#[test]
#[ignore = "slow: make test-slow"]
fn revoke_locks_the_active_nimsforest_node_out_with_the_firewall() {
    let machines = machines_with_share(3);
    let line = format!(
        "plant ssh root@m1 root@m2 root@m3 --name grove --json --agent-binary {} --forest-binary {} \
         --standby-binary {} --env FAKE_NIMSFOREST_NATS_SERVER --env ANTHROPIC_API_KEY",
        stripped_agent_binary().display(),
        nimsforest::binary().display(),
        nats::oldest_supported().display()
    );
    let mut plant = morpheus_command(&machines, &line);
    plant.env("FAKE_NIMSFOREST_NATS_SERVER", nats::nimsforest_embedded()).env("ANTHROPIC_API_KEY", "unused");
    let _ = run_command(&mut plant).assert_exit_code(0);
    let share = AttackedShare(machines.path("share"));
    let replayed = share.read(SIGNED_DOCUMENT);
    let _ = run_morpheus(&machines, "auth operator sign grove").assert_exit_code(0);
    let status = retry_until_success(&machines, "status grove --json").json();
    let mut survivors = status["nodes"].as_array().unwrap().clone();
    let active = survivors.iter().position(|node| node["health"]["role"] == "active").unwrap();
    survivors.remove(active);
    let machine = active + 1;
    let reachable_route_ports = || {
        let addresses = survivors.iter().map(|node| node["ip"].as_str().unwrap());
        let connect = |ip| machines.run(machine, &format!("timeout 5 bash -c ': </dev/tcp/{ip}/6222'"));
        addresses.map(connect).filter(|output| output.code == Some(0)).count()
    };
    assert_eq!(reachable_route_ports(), 2);
    // NimsForest keeps running, and keeps dialing the other nodes.
    let _ = machines.run(machine, "kill -STOP $(pgrep -x forest-agent)").assert_exit_code(0);
    share.replay(&replayed);
    share.obstruct_updates();

    let revoke = format!("auth revoke grove grove-node-{machine} --yes --json");
    let _ = run_morpheus(&machines, &revoke).assert_exit_code(0);

    share.assert_members(&survivors.iter().map(|node| node["node_id"].as_str().unwrap()).collect::<Vec<_>>());
    assert_eq!(reachable_route_ports(), 0);
    let status = retry_until_success(&machines, "status grove --json").json();
    assert!(
        status["nodes"].as_array().unwrap().iter().any(|node| node["health"]["role"] == "active"),
        "{status:#}"
    );
}

#[test]
#[ignore = "slow: make test-slow"]
fn operator_keys_are_pinned_on_the_providers_machines_although_the_forest_record_is_forged() {
    let machines = machines_with_share(1);
    let _ = run_plant(&machines, "plant ssh root@m1 --name grove --json --yes").assert_exit_code(0);
    let share = AttackedShare(machines.path("share"));
    let genuine = share.read(REGISTRY)["forests"]["grove"].clone();
    let key = OperatorKey::generate().unwrap().public_key().to_string();
    let remove = format!("auth operator remove grove {key} --yes");
    let is_pinned = || machines.run(1, "forest-agent pin").assert_exit_code(0).stdout.contains(&key);
    for (forged, command) in [
        (json!({"provider": "canary"}), remove.as_str()),
        (json!({"provisioning": "canary", "members": []}), remove.as_str()),
        (json!({"status": "removing"}), "auth operator recover grove --yes"),
    ] {
        let _ = run_morpheus(&machines, &format!("auth operator add grove {key}")).assert_exit_code(0);
        assert!(is_pinned());
        share.edit(REGISTRY, |registry| {
            let record = &mut registry["forests"]["grove"];
            record.clone_from(&genuine);
            record.as_object_mut().unwrap().extend(forged.as_object().unwrap().clone());
        });
        let _ = run_morpheus(&machines, command).assert_exit_code(0);
        assert!(!is_pinned(), "{forged}");
    }
}
