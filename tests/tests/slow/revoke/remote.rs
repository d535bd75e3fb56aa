//! On remote machines, the provider ends the node's access to the share, or the operator does.

use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::cloud::cli_host::run_command;
use forest_tests::nats;
use forest_tests::terminal::PtySession;
use forest_tests::wait::wait_until;

use super::attacker::{AttackedShare, FORGED_NODE, REGISTRY};
use crate::common::cloud::{cloud_with_backing, reported_node_ids};
use crate::common::ssh::{
    machines_with_share, morpheus_command, retry_until_success, run_morpheus, run_plant,
};

const SURVIVORS: [&str; 2] = ["grove-node-1", "grove-node-2"];

#[test]
#[ignore = "slow: make test-full"]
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

    cli.run(&["revoke", "grove", "grove-node-3", "--yes"]).assert_exit_code(0);

    assert_eq!(read_share(), "401");
    assert_eq!(Vec::from_iter(cloud.api.project().names("servers")), SURVIVORS);
    share.assert_rebuilt(&SURVIVORS);
    assert_eq!(reported_node_ids(&healthy_status().json()), SURVIVORS);
}

/// The operator confirms without having disconnected the machine, so its server keeps running and its routes are open.
#[test]
#[ignore = "slow: make test-full"]
fn revoke_waits_for_the_operator_to_end_share_access_and_removes_a_node_that_still_runs() {
    let machines = machines_with_share(3);
    let _ = run_plant(&machines, "plant ssh root@m1 root@m2 root@m3 --name grove --json --yes")
        .assert_exit_code(0);
    let _ = retry_until_success(&machines, "status grove");
    let share = AttackedShare(machines.path("share"));
    let stolen = share.credentials();
    // A frozen agent reads nothing from the share, and does not stop its server.
    let _ = machines.run(3, "kill -STOP $(pgrep -x forest-agent)").assert_exit_code(0);
    share.forge_membership("grove-node-2", "192.0.2.99");

    let refused =
        run_morpheus(&machines, "revoke grove grove-node-3 --yes --json").assert_exit_code(2).json();
    assert_eq!(refused["error"]["reason"], "confirmation_needed");
    assert_eq!(share.credentials(), stolen);

    let mut revoke = PtySession::start(&mut morpheus_command(&machines, "revoke grove grove-node-3"));
    for (prompt, answer) in
        [("type grove to confirm", "grove"), ("Have you done this?", "y"), (FORGED_NODE, "grove")]
    {
        revoke.wait_for_text(prompt);
        revoke.type_line(answer);
    }
    let (status, output) = revoke.wait_with_output();
    assert!(status.success() && output.contains("every route leads to a member"), "{output}");

    share.assert_rebuilt(&SURVIVORS);
    let _ = machines.run(3, "pgrep -f nats-server.conf").assert_exit_code(0);
    assert_eq!(reported_node_ids(&retry_until_success(&machines, "status grove --json").json()), SURVIVORS);
}
