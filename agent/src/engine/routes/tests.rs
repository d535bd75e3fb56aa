use std::path::Path;

use forest_core::registry::Document as _;
use forest_core::secrets::Secrets;
use jiff::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::engine::nats_config::{Cluster, NatsConfig, Role};
use crate::node::Limits;

/// Returns the cluster record at each stage of two rotations.
fn stages() -> Vec<Record> {
    let mut secrets = Secrets::empty().found(&"n1".parse().unwrap(), "f", Timestamp::UNIX_EPOCH).unwrap();
    let mut all = vec![secrets.record().unwrap().clone()];
    while all.len() < 7 {
        let progress = secrets.record().unwrap().progress();
        let next = secrets.advance_rotation(progress);
        secrets = next.or_else(|| secrets.begin_rotation(None, Timestamp::UNIX_EPOCH)).unwrap();
        if secrets.record().unwrap().is_rotating {
            all.push(secrets.record().unwrap().clone());
        }
    }
    all
}

fn config(record: &Record, renewed: bool, nodes: u8) -> Config {
    let routes: Vec<_> = (1..=nodes).map(|n| ([127, 0, 0, n], 6222).into()).collect();
    let force = record.in_force();
    let cluster = Cluster {
        name: "grove",
        listen: routes[0],
        advertise: routes[0],
        routes: &routes,
        expects: 0,
        route: Some(force.accept),
        dial: &dials(record, renewed),
        sys: force.sys,
        tls: None,
    };
    let limits = Limits { max_memory: 1, max_file: 1 };
    let (name, client, store_dir) = ("n1", ([127, 0, 0, 1], 4222).into(), Path::new("/s"));
    NatsConfig { name, role: Role::Witness, client, store_dir, limits, cluster: Some(cluster) }.render()
}

/// Model of nats-server's measured behaviour: the loaded config, and the URL that identifies each route.
struct Model {
    loaded: Config,
    known_by: Vec<Route>,
    closed: usize,
}

impl Model {
    fn start(config: &Config) -> Self {
        let (loaded, known_by) = (config.clone(), config.routes.clone());
        Self { loaded, known_by, closed: 0 }
    }

    /// Reloads `config`. Routes whose URL was removed are closed, and newly listed URLs are dialed.
    fn read(&mut self, config: &Config) {
        let (before, after) = (&self.loaded.routes, &config.routes);
        let new: Vec<&Route> = after.iter().filter(|route| !before.contains(route)).collect();
        let goes = |route: &Route| before.contains(route) && !after.contains(route);
        let (closed, stand): (Vec<_>, Vec<_>) = self.known_by.drain(..).partition(goes);
        self.known_by = stand;
        for route in new {
            if !self.known_by.iter().any(|known| known.to == route.to) {
                self.known_by.push(route.clone());
            }
        }
        // Routes to removed nodes are expected to close.
        for lost in closed.iter().filter(|route| ends(config).contains(&route.to)) {
            self.closed += 1;
            assert!(
                self.known_by.iter().any(|route| route.to == lost.to),
                "the closed route to {} is never redialed",
                lost.to
            );
        }
        self.loaded = config.clone();
    }

    /// Reloads if necessary, as the engine step does.
    fn tell(&mut self, planned: &Config, all_stand: bool) {
        if is_due(&self.loaded, planned, all_stand) {
            self.read(&passing(&self.loaded, planned, all_stand));
        }
    }
}

#[test]
fn rotation_closes_no_connected_route_and_needs_one_reload() {
    let all = stages();
    let mut model = Model::start(&config(&all[0], false, 3));
    let mut told = 0;
    for record in &all {
        let planned = config(record, false, 3);
        told += usize::from(is_due(&model.loaded, &planned, true));
        model.tell(&planned, true);
        assert_eq!(model.loaded.rest(), planned.rest(), "the accepted credentials must be reloaded immediately");
    }
    assert_eq!(told, 2);
    // Add a node, then remove it.
    model.tell(&config(all.last().unwrap(), false, 4), true);
    model.tell(&config(all.last().unwrap(), false, 3), true);
    assert_eq!(ends(&model.loaded).len(), 3);
    assert_eq!(model.closed, 0);
}

#[test]
fn missing_route_causes_all_routes_to_be_redialed() {
    let all = stages();
    let done = config(&all[3], false, 3);
    let mut model = Model::start(&config(&all[0], false, 3));
    for record in &all[..4] {
        model.tell(&config(record, false, 3), true);
    }
    assert!(model.loaded != done);
    model.tell(&done, false);
    assert!(model.loaded == done);
    assert!(model.known_by.iter().all(|route| done.routes.contains(route)));
}

#[test]
fn route_list_is_loaded_unchanged_without_a_rotation() {
    let all = stages();
    let (three, four) = (config(&all[0], false, 3), config(&all[0], false, 4));
    for (from, to) in [(&three, &four), (&four, &three)] {
        assert!(is_due(from, to, true) && passing(from, to, true) == *to);
        assert!(!is_due(from, from, true) && !is_due(from, from, false));
    }
}

#[test]
fn witness_uses_only_the_new_credentials_once_they_are_accepted() {
    let told: Vec<_> = stages()[..4].iter().map(|record| dials_of_witness(record).len()).collect();
    assert_eq!(told, [1, 2, 1, 1]);
}

proptest! {
    /// No route is lost permanently, at any stage of a rotation and whichever routes are missing, even if the server
    /// restarts or the agent forgets which config it has loaded.
    #[test]
    fn every_closed_route_is_redialed(
        how in proptest::collection::vec((any::<bool>(), any::<bool>(), any::<bool>(), 2u8..5), 7),
    ) {
        let all = stages();
        let mut model = Model::start(&config(&all[0], false, 3));
        for (record, (forgets, all_stand, restarts, nodes)) in all.iter().zip(&how) {
            let planned = config(record, !all_stand, *nodes);
            if *restarts {
                model = Model::start(&planned);
            } else if *forgets {
                // The agent does not know the loaded config, so it reloads unconditionally.
                model.read(&planned);
            } else {
                model.tell(&planned, *all_stand);
            }
        }
    }
}
