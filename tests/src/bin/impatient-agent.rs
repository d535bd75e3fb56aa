//! forest-agent with a configurable registry lease timeout: it breaks the lease of an unresponsive holder after
//! `STALE_MS` milliseconds.

use std::process::ExitCode;
use std::time::Duration;

use forest_agent::Environment;
use forest_core::registry::Limits;

fn main() -> ExitCode {
    let stale = std::env::var("STALE_MS").ok().and_then(|text| text.parse().ok()).map(Duration::from_millis);
    let (stale, limits) = (stale.expect("STALE_MS must be set to a number of milliseconds"), Limits::default());
    let limits = Limits { stale, give_up: limits.give_up.min(stale * 10), ..limits };
    forest_agent::main(&Environment { limits, ..Environment::of_process() })
}
