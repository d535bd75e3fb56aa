//! forest-agent with a configurable registry lease timeout: it breaks the lease of an unresponsive holder after
//! `STALE_MS` milliseconds.

use std::process::ExitCode;
use std::time::Duration;

use forest_agent::ProcessEnv;
use forest_shared_file::RegistryTimeouts;

fn main() -> ExitCode {
    let stale = std::env::var("STALE_MS").ok().and_then(|text| text.parse().ok()).map(Duration::from_millis);
    let stale_after = stale.expect("STALE_MS must be set to a number of milliseconds");
    let defaults = RegistryTimeouts::default();
    let registry_timeouts =
        RegistryTimeouts { stale_after, overall: defaults.overall.min(stale_after * 10), ..defaults };
    forest_agent::main(&ProcessEnv { registry_timeouts, ..ProcessEnv::from_process() })
}
