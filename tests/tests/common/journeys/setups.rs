//! The kinds of forest on which a journey can run. Each function prepares the hosts and passes them to `travel`.

use std::time::Duration;

use forest_tests::cloud::CloudServerSimulationMode;
use forest_tests::nats;
use forest_tests::netns::{SimulatedHostsBridgeNetwork, run_in_namespace};
use forest_tests::nimsforest::shop;
use forest_tests::pebble::{PebbleServer, SHORTLIVED_LIFETIME};
use forest_tests::previous_release::programs_dir;
use forest_tests::s3_server::{S3Implementation, S3Server};
use forest_tests::ssh::SimulatedSshMachines;

use super::certificates::SHORT_LIFETIME;
use super::devices;
use super::forest::{JourneyForest, JourneyHosts, OPERATOR_HOST};
use super::hand_made::HandMadeHosts;
use super::team::BackupBucket;
use crate::common::cli_host::LocalForestCliFixture;
use crate::common::cloud::cloud_with_backing;
use crate::common::ssh::machines_with_share;

/// The number of ssh machines. A journey uses each only once, because a machine keeps the store of a removed node.
const MACHINE_COUNT: usize = 9;

type Travel<'a> = &'a (dyn Fn(JourneyForest) + Sync);

/// A local forest of nats-servers that accepts external clients, MQTT and leaf nodes.
pub(super) fn local(travel: Travel<'_>) {
    travel(JourneyForest::on(JourneyHosts::Local(LocalForestCliFixture::new())));
}

/// Like [`local`], with the accounts and the applications of `examples/accounts.yaml` besides.
pub(super) fn local_with_accounts(travel: Travel<'_>) {
    local(&|forest| travel(JourneyForest { has_accounts: true, ..forest }));
}

/// A local NimsForest forest. It needs root for a network namespace, because NimsForest binds fixed ports on all
/// addresses.
pub(super) fn local_nimsforest(travel: Travel<'_>) {
    SimulatedHostsBridgeNetwork::new(1).unwrap().in_namespace(1, || {
        local(&|forest| travel(JourneyForest { runs_nimsforest: true, ..forest }));
    });
}

/// Like [`local`], on simulated ssh machines with a sudo user, no configuration and no common directory. It needs root.
pub(super) fn built_in_share(travel: Travel<'_>) {
    let machines = SimulatedSshMachines::without_config(MACHINE_COUNT);
    // The probe's external clients run on the operator's host.
    run_in_namespace(&machines.network.namespace(OPERATOR_HOST), || {
        travel(JourneyForest::on(JourneyHosts::Ssh(machines)));
    });
}

/// The forest of the production guide: [`built_in_share`] with two accounts, and scheduled backups in a bucket.
pub(super) fn production(travel: Travel<'_>) {
    let server = S3Server::start(S3Implementation::Minio);
    let node_key = server.add_key_without_delete();
    let machines = SimulatedSshMachines::without_config(MACHINE_COUNT);
    // `backup verify` runs a server on the operator's computer.
    std::os::unix::fs::symlink(nats::server(), machines.path("bin/nats-server")).unwrap();
    let listener = machines.network.listen(OPERATOR_HOST, (machines.network.address(OPERATOR_HOST), 0));
    let bucket = BackupBucket { endpoint: server.add_endpoint(listener), node_key };
    run_in_namespace(&machines.network.namespace(OPERATOR_HOST), || {
        let forest = JourneyForest::on(JourneyHosts::Ssh(machines));
        travel(JourneyForest { has_accounts: true, bucket: Some(bucket), ..forest });
    });
}

/// A NimsForest forest on the machines of [`built_in_share`].
pub(super) fn built_in_share_nimsforest(travel: Travel<'_>) {
    built_in_share(&|forest| travel(JourneyForest { runs_nimsforest: true, ..forest }));
}

/// A NimsForest forest on simulated ssh machines that have a common directory. It needs root.
pub(super) fn ssh_nimsforest(travel: Travel<'_>) {
    let hosts = JourneyHosts::Ssh(machines_with_share(MACHINE_COUNT));
    travel(JourneyForest { runs_nimsforest: true, ..JourneyForest::on(hosts) });
}

/// Like [`ssh_nimsforest`], with a capture of all links.
pub(super) fn captured_nimsforest(travel: Travel<'_>) {
    ssh_nimsforest(&|forest| {
        let capture = Some(forest.network().capture(&forest.home().join("links.pcap")));
        travel(JourneyForest { capture, ..forest });
    });
}

/// Like [`built_in_share`], with the programs of the previous release.
pub(super) fn previous_release(travel: Travel<'_>) {
    let programs = programs_dir();
    built_in_share(&|forest| travel(JourneyForest { previous_programs: Some(programs.clone()), ..forest }));
}

/// Like [`ssh_nimsforest`], with the programs of the previous release.
pub(super) fn previous_release_with_nimsforest(travel: Travel<'_>) {
    let programs = programs_dir();
    ssh_nimsforest(&|forest| travel(JourneyForest { previous_programs: Some(programs.clone()), ..forest }));
}

/// A NimsForest forest in the simulated cloud, whose machines run their user data. It needs root.
pub(super) fn cloud_nimsforest(travel: Travel<'_>) {
    let (cloud, cli) = cloud_with_backing(CloudServerSimulationMode::Machine);
    let hosts = JourneyHosts::Cloud { cloud: Box::new(cloud), cli };
    travel(JourneyForest { runs_nimsforest: true, ..JourneyForest::on(hosts) });
}

/// Like [`cloud_nimsforest`], with automatic certificates. A laptop plants it, and then takes turns with a phone.
pub(super) fn cloud_nimsforest_with_two_devices(travel: Travel<'_>) {
    cloud_nimsforest_with_pebble(SHORTLIVED_LIFETIME, &|forest| {
        travel(JourneyForest { idle_device: Some(devices::new_phone(&forest)), ..forest });
    });
}

/// Like [`cloud_nimsforest`], with automatic certificates that are renewed about once a minute.
pub(super) fn cloud_nimsforest_with_short_certificates(travel: Travel<'_>) {
    cloud_nimsforest_with_pebble(SHORT_LIFETIME, travel);
}

/// Adds a CA whose certificates are valid for `lifetime`, and a zone in which morpheus publishes the shop's name.
fn cloud_nimsforest_with_pebble(lifetime: Duration, travel: Travel<'_>) {
    cloud_nimsforest(&|forest| {
        forest.cloud().api.project().add_zone(shop::ZONE);
        travel(JourneyForest { pebble: Some(PebbleServer::start(forest.cloud(), lifetime)), ..forest });
    });
}

/// A forest of nats-servers whose agents are started from agent.yaml and a share. morpheus only observes it.
pub(super) fn hand_made(travel: Travel<'_>) {
    travel(JourneyForest::on(JourneyHosts::HandMade(HandMadeHosts::new())));
}
