//! Pending routes: records that the running engine still uses the route list it last loaded, although its config file
//! lists different routes. The record is kept in `runtime_dir` for the next agent, which cannot get this from the
//! engine.

use forest_core::binary::Sha256;
use serde::{Deserialize, Serialize};

use crate::engine::nats_config::RenderedNatsConfig;
use crate::fault::Fault;
use crate::state_file::{AgentStateFile, AgentStateFileContents, StateFileKind};

/// Record of an engine process whose route list is out of date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineWithOutdatedRoutes {
    pid: u32,
    /// SHA-256 of the loaded config, excluding the routes.
    digest: String,
}

impl EngineWithOutdatedRoutes {
    fn new(pid: u32, config: &RenderedNatsConfig) -> Self {
        Self { pid, digest: Sha256::digest(config.without_routes()).to_string() }
    }
}

impl AgentStateFileContents for EngineWithOutdatedRoutes {
    const KIND: StateFileKind = StateFileKind::PendingRoutes;
}

/// State file that holds the pid of an engine whose loaded route list is out of date.
pub type PendingRoutesFile = AgentStateFile<EngineWithOutdatedRoutes>;

impl PendingRoutesFile {
    /// Returns whether the process `pid` is recorded as having loaded all of `config` except the routes.
    pub fn is_recorded(&self, pid: u32, config: &RenderedNatsConfig) -> bool {
        self.read() == Some(EngineWithOutdatedRoutes::new(pid, config))
    }

    /// Records that the process `pid` has loaded all of `config` except the routes.
    pub fn record(&self, pid: u32, config: &RenderedNatsConfig) -> Result<(), Fault> {
        self.write(&EngineWithOutdatedRoutes::new(pid, config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::nats_config::RouteUrl;
    use crate::state_file::tests::settings;

    #[test]
    fn saved_pending_route_reload_applies_to_the_same_pid_and_config_whatever_the_routes() {
        let dir = tempfile::tempdir().unwrap();
        let file = PendingRoutesFile::new(&settings(dir.path()));
        let config = |rest: &str, to: u8| {
            let route = RouteUrl { target: ([127, 0, 0, to], 6222).into(), url: String::new() };
            RenderedNatsConfig { routes: vec![route], ..rest.to_owned().into() }
        };
        file.record(7, &config("a", 1)).unwrap();
        assert!(file.is_recorded(7, &config("a", 2)));
        assert!(!file.is_recorded(8, &config("a", 1)) && !file.is_recorded(7, &config("b", 1)));
    }
}
