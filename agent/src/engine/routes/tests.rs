use std::path::Path;

use forest_core::cluster_record::ClusterRecordDocument;
use forest_core::registry::SharedDocument as _;
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::engine::nats_config::{
    NatsClusterConfig, NatsServerConfigInputs, NatsServerRole, StoreOptionsSource,
};
use crate::engine::routes::pooling::RoutePooling;

/// Returns the cluster record at each stage of two route password rotations.
fn rotation_stages() -> Vec<SharedClusterRecord> {
    let secrets =
        ClusterRecordDocument::empty().bootstrap(&"n1".parse().unwrap(), "f", Timestamp::UNIX_EPOCH).unwrap();
    let mut record = secrets.record().unwrap().clone();
    let mut records = vec![record.clone()];
    while records.len() < 7 {
        let next = record.credentials.advance_rotation(record.rotation_progress());
        record.credentials = next.or_else(|| record.credentials.begin_rotation(None)).unwrap();
        if record.credentials.is_rotating {
            records.push(record.clone());
        }
    }
    records
}

fn config(record: &SharedClusterRecord, new_password_only: bool, nodes: u8) -> RenderedNatsConfig {
    let routes: Vec<_> = (1..=nodes).map(|n| ([127, 0, 0, n], 6222).into()).collect();
    let credentials = record.active_credentials();
    let cluster = NatsClusterConfig {
        name: "grove",
        listen: routes[0],
        advertise: routes[0],
        routes: &routes,
        expected_voters: 0,
        pooling: RoutePooling::Pooled,
        route_auth: Some(credentials.accept),
        dial_credentials: &engine_dial_credentials(record, new_password_only),
        system_user: credentials.sys,
        tls: None,
    };
    let store_options = StoreOptionsSource::WITHOUT_STREAMS;
    let name = "n1";
    let client_listen = ([127, 0, 0, 1], 4222).into();
    let store_dir = Path::new("/s");
    NatsServerConfigInputs {
        name,
        role: NatsServerRole::Witness,
        client_listen,
        store_dir,
        store_options,
        cluster: Some(cluster),
    }
    .render()
}

/// Model of nats-server's measured behaviour: the loaded config, and the URL that identifies each route.
struct SimulatedNatsClusterRoutes {
    loaded: RenderedNatsConfig,
    connected: Vec<RouteUrl>,
    closed: usize,
}

impl SimulatedNatsClusterRoutes {
    fn start(config: &RenderedNatsConfig) -> Self {
        let loaded = config.clone();
        let connected = config.routes.clone();
        Self { loaded, connected, closed: 0 }
    }

    /// Reloads `config`. Routes whose URL was removed are closed, and newly listed URLs are dialed.
    fn reload(&mut self, config: &RenderedNatsConfig) {
        let before = &self.loaded.routes;
        let after = &config.routes;
        let new: Vec<&RouteUrl> = after.iter().filter(|route| !before.contains(route)).collect();
        let is_removed = |route: &RouteUrl| before.contains(route) && !after.contains(route);
        let (closed, remaining): (Vec<_>, Vec<_>) = self.connected.drain(..).partition(is_removed);
        self.connected = remaining;
        for route in new {
            if !self.connected.iter().any(|existing| existing.target == route.target) {
                self.connected.push(route.clone());
            }
        }
        // Routes to removed nodes are expected to close.
        for lost in closed.iter().filter(|route| route_targets(config).contains(&route.target)) {
            self.closed += 1;
            assert!(
                self.connected.iter().any(|route| route.target == lost.target),
                "the closed route to {} is never redialed",
                lost.target
            );
        }
        self.loaded = config.clone();
    }

    /// Reloads the simulated nats-server if its config differs from `desired`, as the agent does.
    fn reload_if_needed(&mut self, desired: &RenderedNatsConfig, all_routes_up: bool) {
        if needs_reload(&self.loaded, desired, all_routes_up) {
            self.reload(&transitional_config(&self.loaded, desired, all_routes_up));
        }
    }
}

#[test]
fn route_credential_rotation_closes_no_connected_route_and_reloads_only_as_needed() {
    let records = rotation_stages();
    let mut model = SimulatedNatsClusterRoutes::start(&config(&records[0], false, 3));
    let mut reloads = 0;
    for record in &records {
        let desired = config(record, false, 3);
        reloads += usize::from(needs_reload(&model.loaded, &desired, true));
        model.reload_if_needed(&desired, true);
        assert_eq!(
            model.loaded.without_routes(),
            desired.without_routes(),
            "the accepted credentials must be reloaded immediately"
        );
    }
    assert_eq!(reloads, 2);
    // Add a node, then remove it.
    model.reload_if_needed(&config(records.last().unwrap(), false, 4), true);
    model.reload_if_needed(&config(records.last().unwrap(), false, 3), true);
    assert_eq!(route_targets(&model.loaded).len(), 3);
    assert_eq!(model.closed, 0);
}

#[test]
fn route_that_is_down_after_credential_rotation_causes_all_routes_to_be_redialed() {
    let records = rotation_stages();
    let final_config = config(&records[3], false, 3);
    let mut model = SimulatedNatsClusterRoutes::start(&config(&records[0], false, 3));
    for record in &records[..4] {
        model.reload_if_needed(&config(record, false, 3), true);
    }
    assert!(model.loaded != final_config);
    model.reload_if_needed(&final_config, false);
    assert!(model.loaded == final_config);
    assert!(model.connected.iter().all(|route| final_config.routes.contains(route)));
}

#[test]
fn changed_route_list_is_reloaded_as_is_when_no_credential_rotation_is_under_way() {
    let records = rotation_stages();
    let three = config(&records[0], false, 3);
    let four = config(&records[0], false, 4);
    for (from, to) in [(&three, &four), (&four, &three)] {
        assert!(needs_reload(from, to, true) && transitional_config(from, to, true) == *to);
        assert!(!needs_reload(from, from, true) && !needs_reload(from, from, false));
    }
}

#[test]
fn quorum_witness_dials_with_only_the_new_route_credentials_once_they_are_accepted() {
    let counts: Vec<_> =
        rotation_stages()[..4].iter().map(|record| witness_dial_credentials(record).len()).collect();
    assert_eq!(counts, [1, 2, 1, 1]);
}

proptest! {
    /// No route is lost permanently, at any stage of a password rotation and whichever routes are missing, even if the
    /// server restarts or the agent forgets which config it has loaded.
    #[test]
    fn every_route_closed_by_a_config_reload_during_credential_rotation_is_redialed(
        scenario in proptest::collection::vec((any::<bool>(), any::<bool>(), any::<bool>(), 2u8..5), 7),
    ) {
        let records = rotation_stages();
        let mut model = SimulatedNatsClusterRoutes::start(&config(&records[0], false, 3));
        for (record, (forgets, all_routes_up, restarts, nodes)) in records.iter().zip(&scenario) {
            let desired = config(record, !all_routes_up, *nodes);
            if *restarts {
                model = SimulatedNatsClusterRoutes::start(&desired);
            } else if *forgets {
                // The agent does not know the loaded config, so it reloads unconditionally.
                model.reload(&desired);
            } else {
                model.reload_if_needed(&desired, *all_routes_up);
            }
        }
    }
}

#[test]
fn outdated_url_is_replaced_only_for_a_target_without_a_solicited_route() {
    let stages = rotation_stages();
    let desired = config(&stages[3], false, 3);
    let loaded = transitional_config(&config(&stages[0], false, 3), &desired, true);
    assert!(!needs_reload(&without_unused_urls(&loaded, &desired, &BTreeSet::new()), &desired, true));

    let restarted = desired.routes[1].target;
    let in_use = without_unused_urls(&loaded, &desired, &[restarted].into());
    assert!(needs_reload(&in_use, &desired, true));
    let next = transitional_config(&in_use, &desired, true);
    assert_eq!(next.routes.len(), desired.routes.len());
    assert!(next.routes.iter().all(|route| desired.routes.contains(route) == (route.target == restarted)));
    assert!(!needs_reload(&without_unused_urls(&next, &desired, &[restarted].into()), &desired, true));
}

#[test]
fn consecutive_rotation_stages_share_a_password_and_a_replacement_in_one_step_does_not() {
    let configs: Vec<_> = rotation_stages().iter().map(|record| config(record, true, 3)).collect();
    assert!(configs.windows(2).all(|pair| shares_password(&pair[0], &pair[1])));
    assert!(!shares_password(&configs[0], &configs[3]));
}
