//! Pending routes: records that the running engine still uses the route list it last loaded, although its config file
//! lists different routes. The record is kept in `runtime_dir` for the next agent, which cannot get this from the
//! engine.

use forest_core::program::Sha256;
use serde::{Deserialize, Serialize};

use crate::engine::nats_config::Config;
use crate::fault::Fault;
use crate::state::{File, Kept, StateFile};

/// Record of an engine process whose route list is out of date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Behind {
    pid: u32,
    /// SHA-256 of the loaded config, excluding the routes.
    digest: String,
}

impl Behind {
    fn new(pid: u32, config: &Config) -> Self {
        Self { pid, digest: Sha256::of(config.rest()).to_string() }
    }
}

impl Kept for Behind {
    const FILE: File = File::EngineBehind;
}

/// State file that holds the record.
pub type BehindFile = StateFile<Behind>;

impl BehindFile {
    /// Returns whether the process `pid` is recorded as having loaded all of `config` except the routes.
    pub fn is_noted(&self, pid: u32, config: &Config) -> bool {
        self.read() == Some(Behind::new(pid, config))
    }

    /// Records that the process `pid` has loaded all of `config` except the routes.
    pub fn note(&self, pid: u32, config: &Config) -> Result<(), Fault> {
        self.write(&Behind::new(pid, config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::nats_config::Route;
    use crate::state::tests::settings;

    #[test]
    fn record_matches_the_same_pid_and_config_regardless_of_routes() {
        let dir = tempfile::tempdir().unwrap();
        let file = BehindFile::new(&settings(dir.path()));
        let config = |rest: &str, to: u8| {
            let route = Route { to: ([127, 0, 0, to], 6222).into(), url: String::new() };
            Config { routes: vec![route], ..rest.to_owned().into() }
        };
        file.note(7, &config("a", 1)).unwrap();
        assert!(file.is_noted(7, &config("a", 2)));
        assert!(!file.is_noted(8, &config("a", 1)) && !file.is_noted(7, &config("b", 1)));
    }
}
